"""Problems in the traffic configuration as a whole, for `mesh analyze` and `mesh check`."""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import partial

from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import offload, proposed_entries, stored_entries
from agent.interfaces.analysis.checks.finding import Finding, config_finding
from agent.interfaces.analysis.checks.ports import port_problems
from agent.interfaces.analysis.checks.remote_references import remote_problems
from agent.interfaces.analysis.located import Located, namespace_advice
from mesh.effective.compiler import ConfigCompiler
from mesh.effective.config import EffectiveConfig
from mesh.effective.conflicts import conflicts, undefined_hosts
from mesh.errors import ConfigError
from mesh.model.catalog import EDGE_KINDS, Upstream
from mesh.model.check import ServiceHealth
from mesh.model.config_entry import ConfigEntry
from mesh.model.intention import WILDCARD, Intention, wildcard_for
from mesh.model.kubernetes_services import declared_namespace
from mesh.model.match import RouteMatch
from mesh.model.query import ListIntentions, ReadOptions
from mesh.proxyconfig.off_mesh import gateway_names, originates, other_spellings, registered_services
from mesh.proxyconfig.upstreams import CallerContext, UpstreamInputs, UpstreamRender, are_unmeshed
from mesh.resources.names import meta_namespace
from mesh.traffic.chain import Chain, ChainTarget, Instances, compile_chain
from mesh.traffic.entries.defaults import ProxyDefaults, ServiceDefaults
from mesh.traffic.external_hosts import display_name, is_external
from mesh.traffic.neutral import SERVICE_TRAFFIC, ServiceTrafficEntry, TargetPolicy, target_names
from mesh.traffic.route import Rule
from mesh.traffic.service_resources import service_label
from mesh.traffic.tcp_route import tcp_target_names

_ROUTING_KINDS = ("service-router", "service-splitter", "service-resolver")


async def analyse(backend: Backend, proposed: Iterable[ConfigEntry], *, datacenter: str) -> tuple[Finding, ...]:
    """Return the findings for every configured service, as if the proposed entries were stored."""
    stored = await stored_entries(backend)
    stored |= proposed_entries(proposed, stored)
    compiler, located = ConfigCompiler(), Located(backend)
    is_new = True
    while is_new:
        config = await offload(stored, partial(compiler.compile, stored, located.homes))
        chains, invalid = await offload(stored, partial(_chains, config, datacenter))
        others = (name for chain in chains for name in other_spellings(chain, is_backend=True))
        is_new = await located.read((*others, *(service for chain in chains for service in _services_of(chain))))
    instances = located.instances
    # Counting instances needs all of them.
    partly_hidden = {chain.service for chain in chains if not located.filtered.isdisjoint(_services_of(chain))}
    # An egress gateway has no sidecars to count.
    labels = ((chain.service, *chain.service.rpartition("/")) for chain in chains)
    names = {(label, name) for label, namespace, _, short in labels for name in gateway_names(short, namespace)}
    backends = ((target.name, target.instances[0]) for chain in chains for target in chain.targets)
    names |= {(label, name) for label, group in backends for name in gateway_names(group.service, group.namespace)}
    await located.read_registered(name for _label, name in names if not instances.get(name) and not is_external(name))
    gateways = {
        label
        for label, name in names
        if any(row.service.kind in EDGE_KINDS for row in located.registered.get(name, ()))
    }
    # A Kubernetes Service without routes may be scaled to zero, like a canary between releases.
    unrouted = (chain.service for chain in chains if not (chain.routes.hosts or chain.tcp_routes or chain.targets))
    idle = {
        name for name in unrouted if not instances.get(name) and declared_namespace(stored.get((SERVICE_TRAFFIC, name)))
    }
    intentions = (await backend.read(ListIntentions(), ReadOptions())).value
    remote = await remote_problems(backend, chains, intentions)
    return await offload(
        stored,
        lambda: (
            *remote,
            *_check_resources(config),
            *_check_invalid_chains(invalid, config),
            *_check_permissive(config),
            *_shadowed_intentions(intentions),
            *dict.fromkeys(_check_chains(chains, partly_hidden | gateways | idle, instances, datacenter, gateways)),
        ),
    )


def _services_of(chain: Chain) -> Iterator[str]:
    return (
        part.service
        for target in (chain.target, *chain.targets)
        for part in target.instances
        if not is_external(part.service) and not part.is_peer
    )


def _chains(config: EffectiveConfig, datacenter: str) -> tuple[list[Chain], dict[str, str]]:
    """Compile the chain of each configured service, for every namespace whose callers may see it differently.

    Also return the error for each service whose chain is invalid.
    """
    chains: list[Chain] = []
    invalid: dict[str, str] = {}
    names = {entry.name: frozenset((name,)) for (_kind, name), entry in config.entries.items() if _routes(entry)}
    for one in (one for named in config.resources.values() for one in named):
        if one.route_sets or one.tcp_routes or one.destinations or one.version_subsets:
            names[service_label(one.service)] = one.related_names
    for name, related in sorted(names.items()):
        for view in config.distinct_views(related):
            try:
                chains.append(compile_chain(name, view, datacenter=datacenter))
            except ConfigError as error:
                invalid[name] = str(error)
    return chains, invalid


def _routes(entry: ConfigEntry) -> bool:
    """Return whether an entry affects routing. An empty one only declares a Service, which may have no pods."""
    if entry.kind == SERVICE_TRAFFIC:
        return bool(ServiceTrafficEntry.of(entry).traffic)
    return entry.kind in _ROUTING_KINDS


def _check_invalid_chains(errors: Mapping[str, str], config: EffectiveConfig) -> Iterator[Finding]:
    """Report the invalid chains of a secondary datacenter. The primary validates no write against its entries."""
    if errors and any(entry.is_replicated for entry in config.entries.values()):
        advice = "change or delete the local entry that conflicts with the primary's; see `mesh replication status`"
        for service, error in errors.items():
            yield config_finding(
                "replication-conflict", service, f"{error}, so sidecars keep their previous routes", advice
            )


def _check_resources(config: EffectiveConfig) -> Iterator[Finding]:
    for translation in config.translations.values():
        subject = str(translation.source)
        for text in undefined_hosts(translation, config):
            yield config_finding(
                "does-not-count", subject, text, "add a ServiceEntry for the host, or correct its name"
            )
        try:
            for text in conflicts(translation, config, once=True):
                yield config_finding(
                    "does-not-count", subject, text, "delete the resource or config entry that you do not need"
                )
        except ConfigError as error:
            yield config_finding("does-not-count", subject, str(error), "merge them into one resource")


def _check_permissive(config: EffectiveConfig) -> Iterator[Finding]:
    kinds: dict[str, type[ServiceDefaults | ProxyDefaults]] = {
        "service-defaults": ServiceDefaults,
        "proxy-defaults": ProxyDefaults,
    }
    bodies = (kinds[one.kind].of(one) for one in config.entries.values() if one.kind in kinds)
    subjects = [body.where for body in bodies if body.mutual_tls_mode == "permissive"]
    for subject in (*subjects, *(["PeerAuthentication"] if config.policies.is_permissive else [])):
        yield config_finding(
            "permissive-mtls",
            subject,
            "sidecars accept plaintext connections without a client certificate",
            "switch to strict mTLS once every caller has a sidecar",
        )


def _shadowed_intentions(intentions: Iterable[Intention]) -> Iterator[Finding]:
    """Find the intentions and permissions that never decide, because another one takes precedence."""
    rules = [rule for rule in intentions if not rule.audit]
    for_all_callers = [
        rule for rule in rules if rule.source == wildcard_for(rule.source) and rule.destination != WILDCARD
    ]
    for wide in rules:
        if wide.destination != WILDCARD or wide.source == wildcard_for(wide.source):
            continue
        for narrow in (one for one in for_all_callers if one.source == wildcard_for(wide.source)):
            own = any((one.source, one.destination) == (wide.source, narrow.destination) for one in rules)
            if wide.action != narrow.action and not own:
                yield config_finding(
                    "hidden-intention",
                    f"{wide.source} => {WILDCARD}",
                    f"this intention does not apply to calls to {narrow.destination}: "
                    f"{narrow.source} => {narrow.destination} has higher precedence because it names the destination",
                    f"create an intention for {wide.source} => {narrow.destination}",
                )
    for rule in rules:
        for number, permission in enumerate(rule.own_permissions[:-1]):
            if permission.get("HTTP") in ({"PathPrefix": "/"}, {}, None):
                yield config_finding(
                    "hidden-intention",
                    f"{rule.source} => {rule.destination}",
                    f"permission {number + 1} matches every request, so the permissions after it are never used",
                    "move that permission to the end",
                )
                break


def _check_chains(
    chains: Iterable[Chain],
    uncounted: Set[str],
    instances: Mapping[str, Sequence[ServiceHealth]],
    datacenter: str,
    gateways: Set[str],
) -> Iterator[Finding]:
    here = CallerContext(datacenter, "", None)
    for chain in chains:
        service = display_name(chain.service)
        yield from _unreachable_rules(service, [rule for host in chain.routes.hosts for rule in host.rules])
        if service in uncounted or is_external(chain.service):  # its routes may lead to a gateway
            continue
        yield from (
            config_finding(code, service, text, advice) for code, text, advice in port_problems(chain, instances)
        )
        render = UpstreamRender(
            Upstream(service),
            UpstreamInputs(chain, {name: tuple(rows) for name, rows in instances.items()}),
            chain,
            here,
            [],
        )
        for target in _routed_targets(chain):
            is_unmeshed = are_unmeshed(instances.get(target.instances[0].service, ()))
            if is_external(target.name) or originates(chain, target) or is_unmeshed:
                continue  # it has no sidecars to count
            if any(group.elsewhere for group in target.instances):
                continue  # a datacenter's instances are known here only while they are called
            made = render.target(target)
            count = len(made.endpoints)
            if not count and target.name in gateways:
                if target.instances[0].service not in registered_services(chain) and not chain.selected:
                    text = f"{target.name} is a gateway, so callers that have no TLS settings for it get 503"
                    advice = "in a DestinationRule in its namespace, set tls.mode ISTIO_MUTUAL with tls.sni, or DISABLE"
                    yield config_finding("no-instance", service, text, advice)
            elif not count:
                what = "a subset" if target.instances[0].filter else "a service"
                yield config_finding(
                    "no-instance",
                    service,
                    f"{target.name} is {what} with no instances, so requests routed to it get 503",
                    _advice_for_no_instances(target.instances[0], instances),
                )
            elif chain.policies.get(made.name.lower(), TargetPolicy()).outlier and made.outlier is not None:
                percent = made.outlier.max_ejection_percent
                if made.outlier.is_enforcing and count * percent < 100 and not made.outlier.always_eject_one_host:
                    yield config_finding(
                        "no-ejection",
                        service,
                        f"outlier detection cannot eject any instance of {target.name}: "
                        f"{percent}% of {count} instances is less than one",
                        f"set maxEjectionPercent to {-(-100 // count)} or more",
                    )


def _routed_targets(chain: Chain) -> list[ChainTarget]:
    """Return the targets without the subsets that no route leads to, such as the one that a canary has replaced."""
    routed = {*target_names(chain.routes), *tcp_target_names(chain.tcp_routes)}
    return [chain.target, *(one for one in chain.targets if one.name in routed or not one.instances[0].filter)]


def _advice_for_no_instances(wanted: Instances, instances: Mapping[str, Sequence[ServiceHealth]]) -> str:
    name, rows = wanted.service, instances[wanted.service]
    other_namespaces = sorted({meta_namespace((row.service.meta,)) for row in rows} - {wanted.namespace})
    if wanted.namespace and other_namespaces:
        return f"{name} is in the namespace {other_namespaces[0]}: {namespace_advice(name, other_namespaces[0])}"
    if wanted.filter:
        return "start an instance with its labels; a subset that no DestinationRule defines uses `version` metadata"
    return "start an instance, or correct the service's name"


def _unreachable_rules(service: str, rules: Sequence[Rule]) -> Iterator[Finding]:
    if rules and not rules[-1].matches and rules[-1].name == service:
        rules = rules[:-1]  # the default route, which nobody has written, follows those of a service-router
    for number, rule in enumerate(rules[:-1]):
        if not rule.matches or RouteMatch() in rule.matches:
            rest = ", ".join(one.name for one in rules[number + 1 :])
            yield config_finding(
                "never-reached",
                service,
                f"rule {rule.name} matches every request, so no request reaches {rest}",
                "move that rule to the end",
            )
            return
