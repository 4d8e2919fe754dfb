"""`mesh redirect-traffic`: sets up transparent proxying of an application's connections through its sidecar."""

import pwd
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_network

import click
from msgspec.structs import replace

from agent.cli.common.client import Json, connect
from agent.cli.common.flags import GoCommand, api_flags, format_flag
from agent.cli.common.output import print_json, print_table, printable
from agent.cli.common.platform import require_linux
from agent.cli.common.repeats import note_kept, reset_flag
from agent.cli.local import kept_redirections, nftables, stored_redirections
from agent.cli.local.stored_redirections import Flags, Stored
from agent.common.http.api_basics import segment
from agent.system.net.addresses import has_ipv6
from mesh.errors import ConfigError
from mesh.model.catalog import VIRTUAL_NETWORK
from mesh.model.discovered import AUTO_SIDECAR_KEY
from mesh.names import fold
from mesh.proxy_settings import ProxySettings
from mesh.redirection import AGENT_PORTS, OUTBOUND_PORT, Redirection

_SIDECAR_SUFFIX = "-sidecar-proxy"
# Inbound connections to SSH and the agent are never redirected, so that a broken mesh can still be repaired.
_ALWAYS_DIRECT = frozenset({22, *AGENT_PORTS})
_GOSSIP_PORT = 8301  # assumed if the agent is down, or the token lacks agent:read
_PORT = click.IntRange(0, 65535)


@click.command("redirect-traffic", cls=GoCommand)
@click.option("-service", default="", metavar="ID", help="The service whose traffic to redirect.")
@click.option("-proxy-id", default="", metavar="ID", help="The sidecar's ID. [default: SERVICE-sidecar-proxy]")
@click.option("-proxy-uid", metavar="USER", help="The sidecar's user. [default: the owner of its listening sockets]")
@click.option(
    "-proxy-outbound-port", type=_PORT, metavar="PORT", help="The sidecar's outbound port. 0: no outbound redirection."
)
@click.option("-proxy-inbound-port", type=_PORT, metavar="PORT", help="The sidecar's inbound port.")
@click.option("-service-port", metavar="PORT,...", help="The application's ports. 0: no inbound redirection.")
@click.option("-only-uid", multiple=True, metavar="USER", help="Redirect connections of this user only.")
@click.option(
    "-exclude-uid",
    multiple=True,
    metavar="USER",
    help="Do not redirect this user's connections, including those to the service.",
)
@click.option(
    "-exclude-outbound-port",
    multiple=True,
    type=_PORT,
    metavar="PORT",
    help="Do not redirect connections to this port.",
)
@click.option(
    "-exclude-outbound-cidr", multiple=True, metavar="NETWORK", help="Do not redirect connections to this network."
)
@click.option(
    "-virtual-ip-cidr",
    metavar="NETWORK",
    help="The servers' virtual_ip_cidr_v4, if it is set.",
)
@click.option("-ipv6", is_flag=True, default=None, help="Redirect connections over IPv6, too.")
@click.option(
    "-exclude-inbound-port",
    multiple=True,
    type=_PORT,
    metavar="PORT",
    help="Do not redirect inbound connections to this port.",
)
@click.option("-netns", metavar="NAME|PATH", help="Work in this network namespace, such as /proc/PID/ns/net.")
@click.option("-dry-run", is_flag=True, help="Print the nftables script and change nothing.")
@click.option("-show", is_flag=True, help="Show the installed redirections.")
@click.option("-remove", is_flag=True, help="Remove this service's redirection, or all of them if no service is given.")
@click.option("-restore", type=click.Choice(["early", "current", "upgrade"]), hidden=True)
@reset_flag
@api_flags
@format_flag
def redirect_traffic(
    *,
    service: str,
    proxy_id: str,
    proxy_uid: str | None,
    proxy_outbound_port: int | None,
    proxy_inbound_port: int | None,
    service_port: str | None,
    only_uid: Sequence[str],
    exclude_uid: Sequence[str],
    exclude_outbound_port: Sequence[int],
    exclude_outbound_cidr: Sequence[str],
    ipv6: bool | None,
    exclude_inbound_port: Sequence[int],
    netns: str | None,
    dry_run: bool,
    show: bool,
    remove: bool,
    output_format: str,
    virtual_ip_cidr: str | None = None,
    restore: str | None = None,
    reset: bool = False,
    **_: object,
) -> None:
    """Redirect a service's outbound and inbound TCP connections through its sidecar (transparent proxy).

    These are not redirected: IPv6 (unless -ipv6 is set), connections to loopback, the agent's connections to other
    agents, inbound connections to other ports, and connections that are already open. Ports that are not specified come
    from the local agent. The -only-uid and -exclude-* flags may be repeated.

    Running the command again replaces the service's rules, but keeps -only-uid, -ipv6 and -service-port. If a
    firewall deletes the rules, mesh-workloads.service restores them. A reboot removes them, unless the unit
    mesh-redirect@SERVICE is enabled. The command needs root and nftables.
    """
    require_linux("redirect-traffic")
    if service and not proxy_id:
        proxy_id = service + _SIDECAR_SUFFIX
    if netns and restore == "early":  # the namespace does not exist yet
        return
    if netns:
        nftables.enter_namespace(netns)
    if show:
        _print(_find_installed(proxy_id), output_format)
        return
    if remove:
        _remove(proxy_id)
        return
    if restore == "upgrade":
        for installed_id, rules in _find_installed(proxy_id).items():
            if rules is not None and not rules.local_users:
                _upgrade(installed_id, rules)
        kept_redirections.start_restorer()
        return
    if not proxy_id:
        raise click.UsageError("specify the service, as in -service web")
    flags = Flags(
        proxy_uid=proxy_uid, proxy_outbound_port=proxy_outbound_port, proxy_inbound_port=proxy_inbound_port,
        service_port=service_port, only_uid=tuple(only_uid), exclude_uid=tuple(exclude_uid), ipv6=ipv6,
        exclude_outbound_port=tuple(exclude_outbound_port), exclude_outbound_cidr=tuple(exclude_outbound_cidr),
        exclude_inbound_port=tuple(exclude_inbound_port), virtual_ip_cidr=virtual_ip_cidr,
    )  # fmt: skip
    if restore and service and not dry_run:
        kept_redirections.bind(proxy_id, service)
    _redirect(proxy_id, flags, restore, output_format, reset=reset, dry_run=dry_run)


def _redirect(
    proxy_id: str, flags: Flags, restore: str | None, output_format: str, *, reset: bool, dry_run: bool
) -> None:
    """Install and store the rules. The units `restore` them: `early` as stored, and then with the `current` ports."""
    former = None if reset else _former_rules(proxy_id)
    try:
        stored = (stored_redirections.load(proxy_id) or (former and _adopt(former))) if restore else None
        if restore == "early":
            if stored and not former:
                flags = flags.over(stored.given).over(stored.found)
                _install(_build(proxy_id, flags, stored, asks_agent=False)[0], flags)
            return
        if stored:
            flags = flags.over(stored.given)
        elif former:
            flags = _with_kept(flags, former)
        wanted, updated = _build(proxy_id, flags, stored or Stored())
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
    _warn_of_agent(wanted, updated.agent_user)
    if dry_run:
        click.echo(nftables.script_for_kernel(wanted, flags.virtual_ip_cidr or VIRTUAL_NETWORK), nl=False)
        return
    _install(wanted, flags)
    if not restore:  # the units start the restorer themselves, and REDIRECT_FLAGS apply only while they are set
        kept_redirections.bind(proxy_id, "")
        kept_redirections.start_restorer()
        only, excluded = (_texts(_user_ids(users)) for users in (flags.only_uid, flags.exclude_uid))
        sidecar = flags.proxy_uid and updated.found.proxy_uid  # names may need a directory service, which starts later
        updated = replace(updated, given=replace(flags, only_uid=only, exclude_uid=excluded, proxy_uid=sidecar))
    if updated != stored:
        stored_redirections.store(proxy_id, updated)
    _print({proxy_id: wanted}, output_format)
    if updated.found.proxy_uid == "0" and not wanted.only_users:
        click.echo("Warning: the sidecar runs as root, so root's outbound connections are not redirected.", err=True)


def _build(proxy_id: str, flags: Flags, stored: Stored, *, asks_agent: bool = True) -> tuple[Redirection, Stored]:
    """Return the rules for the flags, and `stored` with the values that were looked up. Raises ConfigError."""
    if flags.ipv6 and not has_ipv6():
        raise click.UsageError("this host has no IPv6 (::1 is missing); omit -ipv6")
    outbound_port, inbound_port, own_ports = _ports(proxy_id, flags)
    found = _port_flags(outbound_port, inbound_port, own_ports)
    own_ports = [port for port in own_ports if port and port not in _ALWAYS_DIRECT.union(flags.exclude_inbound_port)]
    if not own_ports:
        inbound_port = 0
    sidecar_user = _sidecar_user(proxy_id, flags.proxy_uid, [port for port in (outbound_port, inbound_port) if port])
    only_users, exempt_users = _user_ids(flags.only_uid), _user_ids(flags.exclude_uid) | {sidecar_user}
    if sidecar_user in only_users:
        raise click.UsageError(
            f"-only-uid cannot include {_name(sidecar_user)}, who runs the sidecar: its traffic would loop"
        )
    if both := only_users & exempt_users:
        raise click.UsageError(f"{_name(min(both))} is in both -only-uid and -exclude-uid; remove one, or add -reset")
    listening = nftables.users_listening()
    agent = connect(answer_timeout_s=5).aside("/v1/agent/self") if asks_agent else None
    agent_user = listening.get(_number(_field(agent, "Member"), "Port") or _GOSSIP_PORT, stored.agent_user)
    agents = frozenset(() if agent_user is None else (agent_user,))
    owners = stored.application_users or frozenset(listening[port] for port in own_ports if port in listening)
    if asks_agent and isinstance(sidecar := connect(answer_timeout_s=5).aside(_path(proxy_id)), dict):
        stored = replace(stored, upstream_ports=nftables.upstream_ports(sidecar))
    wanted = Redirection(
        proxy_id=proxy_id,
        outbound_port=outbound_port,
        only_users=only_users,
        excluded_users=frozenset() if only_users else exempt_users,
        excluded_ports=frozenset(flags.exclude_outbound_port),
        excluded_networks=_networks(flags.exclude_outbound_cidr, ipv6=bool(flags.ipv6)),
        v6=bool(flags.ipv6),
        service_port=own_ports[0] if own_ports else 0,
        other_service_ports=frozenset(own_ports).difference(own_ports[:1]),
        inbound_port=inbound_port,
        sidecar_users=frozenset({sidecar_user} if inbound_port else ()),
        local_users=exempt_users | agents | (only_users or owners),  # the agent runs the health checks
        upstream_ports=stored.upstream_ports if only_users else frozenset(),
    )
    # The agent may run as another user than an Envoy, and must reach its servers whatever the sidecar allows.
    wanted = replace(wanted, agent_users=frozenset(filter(wanted.redirects, agents)))
    found = replace(found, proxy_uid=str(sidecar_user))
    return wanted, replace(stored, found=found, agent_user=agent_user, application_users=owners)


def _with_kept(flags: Flags, former: Redirection) -> Flags:
    """Add the omitted flags that restrict access in the installed rules."""
    _, inbound_port, own_ports = _ports(former.proxy_id, flags)
    ports = [] if flags.service_port or not inbound_port else sorted({*former.service_ports} - {*own_ports})
    users = () if flags.only_uid else tuple(sorted(map(_name, former.only_users)))
    kept = (*(f"-service-port {port}" for port in ports), *(f"-only-uid {user}" for user in users))
    note_kept([*["-ipv6"] * (former.v6 and not flags.ipv6), *kept])
    service_port = ",".join(map(str, (*own_ports, *ports))) if ports else None
    return replace(flags.over(Flags(only_uid=users, service_port=service_port)), ipv6=flags.ipv6 or former.v6)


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
    given = Flags(
        only_uid=_texts(rules.only_users),
        exclude_uid=_texts(rules.excluded_users - {sidecar}),
        exclude_outbound_port=tuple(sorted(rules.excluded_ports)),
        exclude_outbound_cidr=_texts(rules.excluded_networks),
        virtual_ip_cidr=nftables.installed_virtual_network(rules.proxy_id),
        ipv6=rules.v6,
    )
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
        users = " or ".join(sorted(map(_name, rules.excluded_users)))
        click.echo(
            f"Warning: no agent listens on port {_GOSSIP_PORT}, so none is exempt. Unless the agent runs as {users}, "
            "add its user with -exclude-uid, or it may not reach its servers.",
            err=True,
        )
    elif agent_user is not None and rules.agent_users:
        for port in rules.redirected_ports(agent_user, nftables.cluster_ports(connect().aside("/v1/agent/members"))):
            text = f"the agent's connections to other agents on port {port} are redirected"
            click.echo(f"Warning: {text}. Add -exclude-uid={_name(agent_user)}.", err=True)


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
                f"{_name(listeners[port])} listens on port {port}, but {_name(user_id)} runs {proxy_id}: connections "
                "would reach the wrong program. Stop that program, or specify the sidecar's ports and user"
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


def _name(user_id: int) -> str:
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:
        return str(user_id)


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


def _print(found: dict[str, Redirection | None], output_format: str) -> None:
    if output_format == "json":
        print_json([_json(proxy_id, one) for proxy_id, one in found.items()])
        return
    rows = [row for proxy_id, one in found.items() for row in _rows(proxy_id, one)]
    print_table(["Proxy", "Direction", "Source", "To port", "Except to"], rows)


def _rows(proxy_id: str, redirection: Redirection | None) -> Iterator[list[str]]:
    if redirection is None:
        yield [proxy_id, "?", "changed by hand: `nft list ruleset` shows it", "?", "?"]
        return
    if redirection.outbound_port:
        only = redirection.only_users
        users = ", ".join(sorted(map(_name, only or redirection.excluded_users)))
        excluded = [
            *sorted(map(str, redirection.excluded_networks)),
            *(f":{port}" for port in sorted(redirection.excluded_ports)),
            *(f"agent ports for {_name(user_id)}" for user_id in sorted(redirection.agent_users)),
        ]
        users_text = (users if only else f"everybody but {users}") + (", IPv6 too" if redirection.v6 else "")
        yield [proxy_id, "outbound", users_text, str(redirection.outbound_port), ", ".join(excluded)]
    if redirection.service_port:
        callers = f"callers of port {', '.join(map(str, redirection.service_ports))}"
        yield [proxy_id, "inbound", callers, str(redirection.inbound_port), ""]


def _json(proxy_id: str, redirection: Redirection | None) -> dict[str, object]:
    if redirection is None:
        return {"ProxyId": proxy_id, "ChangedByHand": True}
    return {
        "ProxyId": proxy_id,
        "OutboundPort": redirection.outbound_port,
        "OnlyUsers": sorted(redirection.only_users),
        "ExcludedUsers": sorted(redirection.excluded_users),
        "ExcludedPorts": sorted(redirection.excluded_ports),
        "ExcludedNetworks": sorted(map(str, redirection.excluded_networks)),
        "AgentUsers": sorted(redirection.agent_users),
        "LocalUsers": sorted(redirection.local_users),
        "UpstreamPorts": sorted(redirection.upstream_ports),
        "IPv6": redirection.v6,
        "ServicePort": redirection.service_port,
        "ServicePorts": redirection.service_ports,
        "InboundPort": redirection.inbound_port,
    }
