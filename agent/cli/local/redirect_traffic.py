"""`mesh redirect-traffic`: sets up transparent proxying of an application's connections through its sidecar."""

import pwd
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Any

import click
from msgspec.structs import asdict, replace

from agent.cli.common import installation
from agent.cli.common.client import Json, connect
from agent.cli.common.flags import GoCommand, api_flags, format_flag
from agent.cli.common.output import printable
from agent.cli.common.platform import require_linux
from agent.cli.common.repeats import Repeat, Setting, reset_flag
from agent.cli.local import kept_redirections, nftables, stored_redirections
from agent.cli.local.redirection_output import announce_closing, print_redirections, user_name
from agent.cli.local.stored_redirections import Flags, Stored
from agent.common.http.api_basics import segment
from agent.system.net.addresses import has_ipv6
from mesh.capture.redirection import ALWAYS_DIRECT, OUTBOUND_PORT, Redirection, upstream_ports
from mesh.errors import ConfigError
from mesh.model.addresses.discovered import AUTO_SIDECAR_KEY
from mesh.model.catalog import VIRTUAL_NETWORK
from mesh.names import fold
from mesh.proxy_settings import ProxySettings

_SIDECAR_SUFFIX = "-sidecar-proxy"
_GOSSIP_PORT = 8301  # assumed if the agent is down, or the token lacks agent:read
_PORT = click.IntRange(0, 65535)


@click.command("redirect-traffic", cls=GoCommand)
@click.option("-service", default="", metavar="ID", help="The service whose traffic to redirect.")
@click.option("-proxy-id", default="", metavar="ID", help="The sidecar's ID. [default: SERVICE-sidecar-proxy]")
@click.option(
    "-proxy-uid", cls=Setting, metavar="USER", help="The sidecar's user. [default: the owner of its listening sockets]"
)
@click.option(
    "-proxy-outbound-port",
    cls=Setting,
    type=_PORT,
    metavar="PORT",
    help="The sidecar's outbound port. 0: no outbound redirection.",
)
@click.option("-proxy-inbound-port", cls=Setting, type=_PORT, metavar="PORT", help="The sidecar's inbound port.")
@click.option(
    "-service-port", cls=Setting, metavar="PORT,...", help="The application's ports. 0: no inbound redirection."
)
@click.option("-only-uid", cls=Setting, multiple=True, metavar="USER", help="Redirect connections of this user only.")
@click.option(
    "-exclude-uid",
    cls=Setting,
    multiple=True,
    metavar="USER",
    help="Do not redirect this user's connections, including those to the service.",
)
@click.option(
    "-exclude-outbound-port",
    cls=Setting,
    multiple=True,
    type=_PORT,
    metavar="PORT",
    help="Do not redirect connections to this port.",
)
@click.option(
    "-exclude-outbound-cidr",
    cls=Setting,
    multiple=True,
    metavar="NETWORK",
    help="Do not redirect connections to this network.",
)
@click.option(
    "-virtual-ip-cidr",
    cls=Setting,
    metavar="NETWORK",
    help="The servers' virtual_ip_cidr_v4, if it is set.",
)
@click.option(
    "-ipv6",
    cls=Setting,
    is_flag=True,
    default=None,
    help="Redirect IPv6 without first testing the destination, or with =false not at all.",
)
@click.option(
    "-exclude-inbound-port",
    cls=Setting,
    multiple=True,
    type=_PORT,
    metavar="PORT",
    help="Leave this port of the application open to callers outside the mesh.",
)
@click.option(
    "-open-other-ports",
    cls=Setting,
    is_flag=True,
    default=None,
    help="Leave all but the service's ports open to callers outside the mesh.",
)
@click.option("-netns", metavar="NAME|PATH", help="Work in this network namespace, such as /proc/PID/ns/net.")
@click.option("-dry-run", is_flag=True, help="Print the nftables script and change nothing.")
@click.option("-yes", is_flag=True, help="Do not ask about clients that lose access.")
@click.option("-show", is_flag=True, help="Show the installed redirections.")
@click.option("-remove", is_flag=True, help="Remove this service's redirection, or all of them if no service is given.")
@click.option("-restore", type=click.Choice(["boot", "early", "current", "upgrade"]), hidden=True)
@reset_flag
@api_flags
@format_flag
def redirect_traffic(
    *,
    service: str,
    proxy_id: str,
    netns: str | None,
    dry_run: bool,
    show: bool,
    yes: bool,
    remove: bool,
    output_format: str,
    restore: str | None = None,
    **options: Any,
) -> None:
    """Redirect a service's outbound and inbound TCP connections through its sidecar (transparent proxy).

    The other TCP ports of the application's user are closed to other hosts. These are not redirected: connections to
    loopback, the agent's connections to other agents, and connections that are already open. Ports that are not
    specified come from the local agent. The -only-uid and -exclude-* flags may be repeated.

    Running the command again changes only what its flags name. If a firewall deletes the rules,
    mesh-workloads.service restores them. So does each boot, until -remove. The command needs root and nftables.
    """
    require_linux("redirect-traffic")
    if service and not proxy_id:
        proxy_id = service + _SIDECAR_SUFFIX
    if netns and restore == "early":  # the namespace does not exist yet
        return
    if netns:
        nftables.enter_namespace(netns)
    if show:
        print_redirections(_find_installed(proxy_id), output_format)
        return
    if remove:
        _remove(proxy_id)
        return
    if restore == "upgrade":
        for installed_id, rules in _find_installed(proxy_id).items():
            if rules is not None and not rules.local_users:
                _upgrade(installed_id, rules)
            kept_redirections.keep_unbound(installed_id)
        kept_redirections.update_boot_unit()
        kept_redirections.start_restorer()
        return
    if restore == "boot":
        _restore_kept(output_format)
        return
    if not proxy_id:
        raise click.UsageError("specify the service, as in -service web")
    flags = Flags(**{name: options[name] for name in Flags.__struct_fields__})
    if restore and service and not dry_run:
        kept_redirections.bind(proxy_id, service)
    _redirect(proxy_id, flags, restore, output_format, yes=yes, dry_run=dry_run)


def _restore_kept(output_format: str) -> None:
    failures = []
    for proxy_id in stored_redirections.kept():
        try:
            _redirect(proxy_id, Flags(), "early", output_format, yes=True, dry_run=False)
        except click.ClickException as error:  # the other sidecars must still get their rules
            failures.append(f"cannot restore the redirection to {printable(proxy_id)}: {error.message}")
    if failures:
        raise click.ClickException("\n".join(failures))


def _redirect(
    proxy_id: str, flags: Flags, restore: str | None, output_format: str, *, yes: bool, dry_run: bool
) -> None:
    """Install and store the rules. The units `restore` them: `early` as stored, and then with the `current` ports."""
    former, stored = _former_rules(proxy_id), stored_redirections.load(proxy_id)
    try:
        if restore and former and not stored:
            stored = _adopt(former)
        if restore == "early":
            if stored and not former:
                flags = flags.over(stored.given).over(stored.found)
                _install(_build(proxy_id, flags, stored, asks_agent=False)[0], flags)
            return
        if not restore:
            flags = _with_kept(flags, stored, former)
        elif stored:
            flags = flags.over(stored.given)
        known = stored or Stored(application_users=former.closed_users if former else frozenset())
        wanted, updated = _build(proxy_id, flags, known, is_command=not restore)
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
    _warn_of_agent(wanted, updated.agent_user)
    if not restore:
        announce_closing(wanted, former, asks=not (yes or dry_run))
    if dry_run:
        click.echo(nftables.script_for_kernel(wanted, flags.virtual_ip_cidr or VIRTUAL_NETWORK), nl=False)
        return
    _install(wanted, flags)
    if not restore:  # the units start the restorer themselves, and REDIRECT_FLAGS apply only while they are set
        kept_redirections.bind(proxy_id, "")
        kept_redirections.start_restorer()
        only, excluded = (_texts(_user_ids(users)) for users in (flags.only_uid, flags.exclude_uid))
        sidecar = flags.proxy_uid and updated.found.proxy_uid  # names may need a directory service, which starts later
        given = replace(flags, only_uid=only, exclude_uid=excluded, proxy_uid=sidecar)
        updated = replace(updated, given=given, is_kept=True)
    if updated != stored:
        stored_redirections.store(proxy_id, updated)
    if not restore:
        kept_redirections.update_boot_unit()
    print_redirections({proxy_id: wanted}, output_format)
    if updated.found.proxy_uid == "0" and not wanted.only_users:
        click.echo("Warning: the sidecar runs as root, so root's outbound connections are not redirected.", err=True)


def _build(
    proxy_id: str, flags: Flags, stored: Stored, *, asks_agent: bool = True, is_command: bool = False
) -> tuple[Redirection, Stored]:
    """Return the rules for the flags, and `stored` with the values that were looked up. Raises ConfigError.

    Only an operator's command replaces the application's stored users, because any user could have taken its port.
    """
    if flags.ipv6 and not has_ipv6():
        raise click.UsageError("this host has no IPv6 (::1 is missing); add -ipv6=false")
    outbound_port, inbound_port, own_ports = _ports(proxy_id, flags)
    found = _port_flags(outbound_port, inbound_port, own_ports)
    own_ports = [port for port in own_ports if port and port not in ALWAYS_DIRECT.union(flags.exclude_inbound_port)]
    if not own_ports:
        inbound_port = 0
    sidecar_user = _sidecar_user(proxy_id, flags.proxy_uid, [port for port in (outbound_port, inbound_port) if port])
    only_users, exempt_users = _user_ids(flags.only_uid), _user_ids(flags.exclude_uid) | {sidecar_user}
    exempt_users |= installation.agent_users() - only_users - {0}  # the installed agent has a user of its own
    if sidecar_user in only_users:
        raise click.UsageError(
            f"-only-uid cannot include {user_name(sidecar_user)}, who runs the sidecar: its traffic would loop"
        )
    if both := only_users & exempt_users:
        raise click.UsageError(
            f"{user_name(min(both))} is in both -only-uid and -exclude-uid; remove one, or add -reset"
        )
    listening = nftables.users_listening()
    agent = connect(answer_timeout_s=5).aside("/v1/agent/self") if asks_agent else None
    agent_user = listening.get(_number(_field(agent, "Member"), "Port") or _GOSSIP_PORT, stored.agent_user)
    agents = frozenset(() if agent_user is None else (agent_user,))
    owners = frozenset(listening[port] for port in own_ports if port in listening)
    owners = owners if owners and is_command else stored.application_users or owners
    v6 = bool(outbound_port) and (has_ipv6() if flags.ipv6 is None else flags.ipv6)
    closes = bool(own_ports) and not flags.open_other_ports
    if asks_agent and isinstance(sidecar := connect(answer_timeout_s=5).aside(_path(proxy_id)), dict):
        stored = replace(stored, upstream_ports=upstream_ports(sidecar))
    wanted = Redirection(
        proxy_id=proxy_id,
        outbound_port=outbound_port,
        only_users=only_users,
        excluded_users=frozenset() if only_users else exempt_users,
        excluded_ports=frozenset(flags.exclude_outbound_port),
        excluded_networks=_networks(flags.exclude_outbound_cidr, ipv6=v6),
        v6=v6,
        probes_v6=v6 and not flags.ipv6,
        service_port=own_ports[0] if own_ports else 0,
        other_service_ports=frozenset(own_ports).difference(own_ports[:1]),
        inbound_port=inbound_port,
        sidecar_users=frozenset({sidecar_user} if inbound_port else ()),
        local_users=exempt_users | agents | (only_users or owners),  # the agent runs the health checks
        upstream_ports=stored.upstream_ports if only_users else frozenset(),
        closes_other_ports=not flags.open_other_ports,
        closed_users=(only_users or owners) - exempt_users - agents - {0} if closes else frozenset(),
        open_ports=frozenset(flags.exclude_inbound_port) - {0},
    )
    # The agent may run as another user than an Envoy, and must reach its servers whatever the sidecar allows.
    wanted = replace(wanted, agent_users=frozenset(filter(wanted.redirects, agents)))
    found = replace(found, proxy_uid=str(sidecar_user))
    return wanted, replace(stored, found=found, agent_user=agent_user, application_users=owners)


def _with_kept(flags: Flags, stored: Stored | None, former: Redirection | None) -> Flags:
    """Add the omitted flags of earlier runs. Where none are stored, as without systemd, the rules show them."""
    kept = stored.given if stored else Flags()
    if former and not stored:
        kept = replace(_flags_of(former, flags.proxy_uid), proxy_outbound_port=None if former.outbound_port else 0)
        if former.service_ports and not flags.service_port:
            own_ports = [port for port in _ports(former.proxy_id, flags.over(kept))[2] if port]
            if others := sorted({*former.service_ports} - {*own_ports}):
                kept = replace(kept, service_port=",".join(map(str, (*own_ports, *others))))
    names = {
        field: tuple(user_name(int(user)) for user in getattr(kept, field)) for field in ("only_uid", "exclude_uid")
    }
    return Flags(**Repeat(asdict(kept) | names).flags)


def _flags_of(rules: Redirection, proxy_uid: str | None = None) -> Flags:
    """Return the flags that installed rules show, apart from those for the sidecar and the service's ports."""
    listening = nftables.users_listening()
    found = {listening.get(port) for port in (rules.outbound_port, rules.inbound_port)} | rules.sidecar_users
    found |= {*_user_ids([proxy_uid] if proxy_uid else ()), *(installation.agent_users() - {0})}
    applications = {listening.get(port) for port in (_GOSSIP_PORT, *rules.service_ports)} | rules.closed_users
    exempt = rules.excluded_users or rules.local_users - rules.only_users - applications
    network = nftables.installed_virtual_network(rules.proxy_id)
    return Flags(
        only_uid=_texts(rules.only_users),
        exclude_uid=_texts(exempt - found),
        exclude_outbound_port=tuple(sorted(rules.excluded_ports)),
        exclude_outbound_cidr=_texts(rules.excluded_networks),
        exclude_inbound_port=tuple(sorted(rules.open_ports)),
        virtual_ip_cidr=None if network == VIRTUAL_NETWORK else network,
        ipv6=None if rules.probes_v6 or not rules.outbound_port else rules.v6,
        open_other_ports=None if rules.closes_other_ports else True,
    )


def _adopt(rules: Redirection) -> Stored:
    """Derive the flags of installed rules. Ports that match the registration keep following it."""
    found = ports = _port_flags(rules.outbound_port, rules.inbound_port, rules.service_ports)
    off = Flags(proxy_outbound_port=None if rules.outbound_port else 0)
    with suppress(SystemExit):  # the lookup has printed its error
        if connect().aside(_path(rules.proxy_id)):
            outbound, inbound, own = _ports(rules.proxy_id, off)
            ports = off if found == _port_flags(outbound, inbound, sorted(own)) else found
    sidecar = min(
        rules.sidecar_users, default=nftables.users_listening().get(rules.outbound_port or rules.inbound_port)
    )
    given = _flags_of(rules)
    found = replace(found, proxy_uid=None if sidecar is None else str(sidecar))
    stored = Stored(given=given.over(ports), found=found, agent_user=min(rules.agent_users, default=None))
    stored_redirections.store(rules.proxy_id, stored)
    return stored


def _upgrade(proxy_id: str, rules: Redirection) -> None:
    """Store the flags of rules that lack the guard against local callers, and render the rules again from them."""
    stored = _adopt(rules)
    try:
        wanted, stored = _build(proxy_id, stored.given.over(stored.found), stored)
        _install(wanted, stored.given)
    except click.ClickException as error:  # the other sidecars' flags must still be stored
        click.echo(f"Warning: {printable(proxy_id)} keeps its rules: {error.message}", err=True)
        return
    stored_redirections.store(proxy_id, stored)
    for port in wanted.service_ports:
        click.echo(f"Local callers of port {port} now need {printable(proxy_id)}, too. -exclude-uid exempts a user.")
    for port in sorted(wanted.upstream_ports):
        click.echo(f"The upstream at port {port} now admits only its service's users. -exclude-uid exempts a user.")


def _port_flags(outbound: int, inbound: int, own: Sequence[int]) -> Flags:
    return Flags(proxy_outbound_port=outbound, proxy_inbound_port=inbound, service_port=",".join(map(str, own)) or "0")


def _texts(values: Iterable[object]) -> tuple[str, ...]:
    return tuple(sorted(map(str, values)))


def _former_rules(proxy_id: str) -> Redirection | None:
    try:
        return nftables.installed_redirections().get(proxy_id)
    except click.ClickException:  # -dry-run needs neither root nor nftables, and installing reports the error
        return None


def _warn_of_agent(rules: Redirection, agent_user: int | None) -> None:
    """Print a warning if the rules may keep the local agent from reaching its servers."""
    if agent_user is None and rules.outbound_port and not rules.only_users:
        users = " or ".join(sorted(map(user_name, rules.excluded_users)))
        click.echo(
            f"Warning: no agent listens on port {_GOSSIP_PORT}, so none is exempt. Unless the agent runs as {users}, "
            "add its user with -exclude-uid, or it may not reach its servers.",
            err=True,
        )
    elif agent_user is not None and rules.agent_users:
        for port in rules.redirected_ports(agent_user, nftables.cluster_ports(connect().aside("/v1/agent/members"))):
            text = f"the agent's connections to other agents on port {port} are redirected"
            click.echo(f"Warning: {text}. Add -exclude-uid={user_name(agent_user)}.", err=True)


def _ports(proxy_id: str, flags: Flags) -> tuple[int, int, Sequence[int]]:
    """Return the sidecar's outbound port, the sidecar's inbound port and the application's ports.

    Those that the flags omit are looked up in the sidecar's registration with the local agent.
    """
    outbound, inbound = flags.proxy_outbound_port, flags.proxy_inbound_port
    own = [] if flags.service_port is None else [_PORT(text) for text in flags.service_port.split(",")]
    if outbound is not None and inbound is not None and own:
        return outbound, inbound, own
    api = connect()
    sidecar = api.get_or_none(_path(proxy_id))
    if sidecar is None:
        known = api.get("/v1/agent/services", {"filter": 'Kind == "connect-proxy"'})
        sidecar = _automatic_sidecar(proxy_id, known if isinstance(known, dict) else {})
    proxy = _field(sidecar, "Proxy")
    if outbound is None:
        if _field(_field(sidecar, "Meta"), AUTO_SIDECAR_KEY):
            api.fail(
                f"{proxy_id} exists only while its application is registered, so every call during a start would "
                "fail. Use `mesh service add -unit`, or redirect only inbound traffic with -proxy-outbound-port=0"
            )
        if _field(proxy, "Mode") != "transparent":
            api.fail(
                f"{proxy_id} is not in transparent mode, so it cannot accept redirected connections. "
                f'Register it with "proxy": {{"mode": "transparent"}}, or redirect only inbound traffic '
                "with -proxy-outbound-port=0"
            )
        outbound = _number(_field(proxy, "TransparentProxy"), "OutboundListenerPort") or OUTBOUND_PORT
    if inbound is None:
        inbound = _number(_field(proxy, "Config"), ProxySettings.bind_port.key) or _number(sidecar, "Port")
    if not own:
        named = _field(proxy, "LocalServicePorts")
        own = [_number(proxy, "LocalServicePort")]
        own += [_number(one, "Port") for one in named] if isinstance(named, list) else []
    return outbound, inbound, own


def _automatic_sidecar(proxy_id: str, known: dict[str, Json]) -> Json:
    """Return the sidecar from `connect.auto_sidecars` of the service that `proxy_id` is named after, or fail.

    The application chooses its ID, which may change at each start. The rules keep `proxy_id` as their name.
    """
    found = [
        known_id
        for known_id, sidecar in sorted(known.items())
        if _field(_field(sidecar, "Meta"), AUTO_SIDECAR_KEY)
        and fold(f"{_field(_field(sidecar, 'Proxy'), 'DestinationServiceName')}{_SIDECAR_SUFFIX}") == fold(proxy_id)
    ]
    if len(found) > 1:
        connect().fail(
            f"the service has several sidecars here: {printable(', '.join(found))}. Deregister the instances that "
            "have ended, or choose one with -proxy-id"
        )
    if not found:
        listed = printable(", ".join(sorted(known))) or "none"
        connect().fail(f"the local agent has no sidecar {proxy_id!r}; it has {listed}")
    return known[found[0]]


def _path(proxy_id: str) -> str:
    return f"/v1/agent/service/{segment(proxy_id)}"


def _field(value: Json, name: str) -> Json:
    return value.get(name) if isinstance(value, dict) else None


def _number(value: Json, name: str) -> int:
    number = _field(value, name)
    return number if isinstance(number, int) else 0


# -- users and networks


def _sidecar_user(proxy_id: str, given: str | None, ports: Sequence[int]) -> int:
    """Return the ID of the Unix user that runs the sidecar, and check that this user listens on all `ports`.

    `given` is the value of -proxy-uid. If it is None, the user is the owner of the last port's socket. A port without a
    listener raises ClickException if `given` is None, and otherwise prints a warning. A port that another user listens
    on always raises ClickException, because that user would receive the redirected connections.
    """
    if not ports:
        raise click.UsageError("all ports are 0 or excluded: there is nothing to redirect")
    listeners = nftables.users_listening()
    user_id = listeners.get(ports[-1], 0) if given is None else _user_id(given)
    for port in ports:
        if port not in listeners:
            problem = f"nothing listens on port {port} for {proxy_id}, so connections fail until the sidecar does"
            if given is None:
                raise click.ClickException(
                    f"{problem}. Check `mesh proxy-config listeners`. To redirect before the sidecar "
                    "starts, specify its user with -proxy-uid"
                )
            click.echo(f"Warning: {problem}.", err=True)
        elif listeners[port] != user_id:
            raise click.ClickException(
                f"{user_name(listeners[port])} listens on port {port}, but {user_name(user_id)} runs {proxy_id}: "
                "connections would reach the wrong program. Stop that program, or specify the sidecar's ports and user"
            )
    return user_id


def _user_id(text: str) -> int:
    if text.isdecimal():
        return int(text)
    try:
        return pwd.getpwnam(text).pw_uid
    except KeyError:
        raise click.UsageError(f"there is no user {text!r} on this host; a numeric ID is also accepted") from None


def _user_ids(texts: Iterable[str]) -> frozenset[int]:
    return frozenset(map(_user_id, texts))


def _networks(texts: Iterable[str], *, ipv6: bool) -> frozenset[IPv4Network | IPv6Network]:
    """Parse networks in CIDR notation. Raise UsageError if one is invalid.

    If `ipv6` is false, IPv6 networks are dropped, because IPv6 traffic is then not redirected at all.
    """
    try:
        networks = [ip_network(text, strict=False) for text in texts]
    except ValueError as error:
        raise click.UsageError(f"{error}; specify a network in CIDR notation, such as 10.0.0.0/8") from error
    return frozenset(network for network in networks if ipv6 or network.version == 4)


# -- installed rules


def _find_installed(proxy_id: str) -> dict[str, Redirection | None]:
    """Return the installed redirection of one sidecar, or of all sidecars if `proxy_id` is empty."""
    return {one: redirection for one, redirection in nftables.installed_redirections().items() if proxy_id in ("", one)}


def _install(wanted: Redirection, flags: Flags) -> None:
    """Install the redirection, replacing this sidecar's previous one. Fail if it overlaps another sidecar's."""
    for other in _find_installed("").values():
        if other is not None and wanted.competes_with(other):
            raise click.ClickException(
                f"{printable(other.proxy_id)} already redirects the same connections. Give each service its "
                "own port and its own user (-only-uid), or remove the other redirection with -remove"
            )
    kept_redirections.install(wanted, flags.virtual_ip_cidr or VIRTUAL_NETWORK)


def _remove(proxy_id: str) -> None:
    kept_redirections.stop_waiting_units(proxy_id.removesuffix(_SIDECAR_SUFFIX))
    found = kept_redirections.remove(proxy_id)
    for removed_id in found:
        click.echo(
            f"Removed: {printable(removed_id)}. Redirected connections are cut, and new connections bypass the sidecar."
        )
    if found and stored_redirections.is_restorable():
        click.echo("Note: if the unit mesh-redirect@SERVICE is enabled, the next boot restores its rules.", err=True)
    if not found:
        click.echo(f"Nothing is redirected{f' to {printable(proxy_id)}' if proxy_id else ''}.")
