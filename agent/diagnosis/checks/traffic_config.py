"""Problems in the traffic configuration as a whole, for `mesh analyze` and `mesh check`."""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import partial

from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import offload, proposed_entries, stored_entries
from agent.diagnosis.checks.ports import check_ports
from agent.diagnosis.checks.remote_references import remote_problems
from agent.diagnosis.checks.targets import (
    RouteProblem,
    advice_for_no_instances,
    has_endpoints,
    is_in_catalog,
    without_endpoints,
)
from agent.diagnosis.located import LOOKED_AT_MAX, Located, shared_compiler
from mesh.diagnosis import kinds
from mesh.diagnosis.checks.causes import Causes, service_of, with_definition
from mesh.diagnosis.checks.external_hosts import check_external_hosts
from mesh.diagnosis.checks.undeclared_ports import (
    check_mixed_instances,
    check_undeclared_ports,
    declare_no_port,
    fewest_replicas,
)
from mesh.diagnosis.finding import Finding, merged
from mesh.diagnosis.objects import ObjectRef, entry_ref, intentions_ref, label_ref, source_ref
from mesh.errors import ConfigError
from mesh.model.catalog import EDGE_KINDS, Upstream
from mesh.model.check import ServiceHealth
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.intentions.intention import WILDCARD, Intention, destination_namespace, wildcard_for
from mesh.model.intentions.permission import matches_every_request
from mesh.model.kubernetes_services import declared_namespace
from mesh.model.patterns.match import RouteMatch
from mesh.model.query import ListIntentions, ReadOptions
from mesh.names import fold
from mesh.proxyconfig.egress.off_mesh import gateway_names, originates, other_spellings, registered_services
from mesh.proxyconfig.ineffective_rules import ejection_problem
from mesh.proxyconfig.upstreams import CallerContext, UpstreamInputs, UpstreamRender
from mesh.rules.effective.compiler import ConfigCompiler
from mesh.rules.effective.config import EffectiveConfig, require_permissive_allowed
from mesh.rules.effective.conflicts import conflicts, undefined_hosts
from mesh.rules.resources.mesh_wide import workload_policies
from mesh.rules.traffic.chain import Chain, ChainTarget, compile_chain
from mesh.rules.traffic.effective import ANY_NAMESPACE, Entries
from mesh.rules.traffic.entries.defaults import ProxyDefaults, ServiceDefaults
from mesh.rules.traffic.external_hosts import display_name, is_external
from mesh.rules.traffic.neutral import SERVICE_TRAFFIC, ServiceTrafficEntry, TargetPolicy, target_names
from mesh.rules.traffic.service_resources import service_label
from mesh.rules.traffic.tcp_route import tcp_target_names
lazy from agent.diagnosis.checks.route_rules import service_rule_findings
lazy from agent.diagnosis.checks.tls_mismatches import origination_findings

_ROUTING_KINDS = ("service-router", "service-splitter", "service-resolver")


async def analyse(backend: Backend, proposed: Iterable[ConfigEntry], *, datacenter: str) -> tuple[Finding, ...]:
    """Return the findings for every configured service, as if the proposed entries were stored."""
    before = await stored_entries(backend)
    stored = before | proposed_entries(proposed, before)
    located = Located(backend)
    is_new = True
    while is_new:
        config = await offload(stored, partial(shared_compiler.compile, stored, located.homes))
        compiled, invalid = await offload(stored, partial(_chains, config, datacenter))
        chains = [chain for chain, _view in compiled]
        spellings = (name for chain in chains for name in other_spellings(chain, is_backend=True))
        is_new = await located.read((*spellings, *(service for chain in chains for service in _services_of(chain))))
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
    remote = await remote_problems(backend, compiled, intentions)
    # A call by the full name needs an intention, so these are the services without rules that may get such calls.
    destinations = {fold(rule.destination) for rule in intentions if rule.action != "deny"}
    allowed = destinations - {WILDCARD, *instances}
    declared = destinations | {name for kind, name in stored if kind in (SERVICE_TRAFFIC, "service-defaults")}
    others = Located(backend)
    await others.read(sorted(name for name in allowed if not is_external(name))[:LOOKED_AT_MAX])
    by_service = sorted((instances | others.instances).items())
    return await offload(
        stored,
        lambda: (
            *remote,
            *_check_resources(config),
            *check_external_hosts(config),
            *_check_invalid_chains(invalid, config),
            *_check_permissive(config),
            *_check_new_permissive(before, config),
            *_shadowed_intentions(intentions),
            *(finding for name, rows in by_service for finding in check_mixed_instances(name, rows)),
            *merged(
                _check_chains(compiled, partly_hidden | gateways | idle, instances, datacenter, gateways, declared)
            ),
        ),
    )


def _services_of(chain: Chain) -> Iterator[str]:
    return (
        part.service
        for target in (chain.target, *chain.targets)
        for part in target.instances
        if not is_external(part.service) and not part.is_peer
    )


def _chains(config: EffectiveConfig, datacenter: str) -> tuple[list[tuple[Chain, EffectiveConfig]], dict[str, str]]:
    """Compile the chain of each configured service, for every namespace whose callers may see it differently.

    Return each chain with the configuration that those callers see, and the error of each invalid chain.
    """
    chains: list[tuple[Chain, EffectiveConfig]] = []
    invalid: dict[str, str] = {}
    names = {entry.name: frozenset((name,)) for (_kind, name), entry in config.entries.items() if _routes(entry)}
    for one in (one for named in config.resources.values() for one in named):
        if one.route_sets or one.tcp_routes or one.destinations or one.selected or one.version_subsets:
            names[service_label(one.service)] = one.related_names
    for name, related in sorted(names.items()):
        for view in config.distinct_views(related):
            try:
                chains.append((compile_chain(name, view, datacenter=datacenter), view))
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
            yield Finding.of(
                kinds.REPLICATION_CONFLICT,
                f"{error}, so sidecars keep their previous routes",
                advice,
                label_ref(service),
            )


def _check_resources(config: EffectiveConfig) -> Iterator[Finding]:
    for translation in config.translations.values():
        subject = source_ref(translation.source)
        is_route = translation.source.kind == "VirtualService"
        at_gateway = "; to serve it at a gateway, list only that Gateway in spec.gateways" if is_route else ""
        for text in undefined_hosts(translation, config):
            yield Finding.of(
                kinds.DOES_NOT_COUNT,
                text,
                f"add a ServiceEntry for the host, or correct its name{at_gateway}",
                subject,
                qualifier="hosts",
            )
        try:
            for text in conflicts(translation, config, once=True):
                yield Finding.of(
                    kinds.DOES_NOT_COUNT, text, "delete the resource or config entry that you do not need", subject
                )
        except ConfigError as error:
            yield Finding.of(kinds.DOES_NOT_COUNT, str(error), "merge them into one resource", subject)


def _check_permissive(config: EffectiveConfig) -> Iterator[Finding]:
    schemas: dict[str, type[ServiceDefaults | ProxyDefaults]] = {
        "service-defaults": ServiceDefaults,
        "proxy-defaults": ProxyDefaults,
    }
    bodies = ((entry, schemas[entry.kind].of(entry)) for entry in config.entries.values() if entry.kind in schemas)
    subjects = {
        body.where: [entry_ref(entry.kind, entry.name)]
        for entry, body in bodies
        if body.mutual_tls_mode == "permissive"
    }
    if config.policies.is_permissive:
        subjects["PeerAuthentication"] = _permissive_policies(config)
    for subject, objects in subjects.items():
        yield Finding.of(
            kinds.PERMISSIVE_MTLS,
            "sidecars accept plaintext connections without a client certificate",
            "switch to strict mTLS once every caller has a sidecar",
            *objects,
            name=subject,
        )


def _check_new_permissive(before: Entries, config: EffectiveConfig) -> Iterator[Finding]:
    """Report the proposed policies that a write would reject, because the mesh does not allow permissive mTLS."""
    if not config.policies.is_permissive:
        return
    prefix = fold("PeerAuthentication/")
    policies = {key: entry for key, entry in before.items() if key[0] == RESOURCE and key[1].startswith(prefix)}
    try:
        require_permissive_allowed(ConfigCompiler().compile(policies), config)
    except ConfigError as error:
        for policy in _permissive_policies(config):
            yield Finding.of(kinds.INVALID_RESOURCE, f"it will be rejected: {error}", "", policy)


def _permissive_policies(config: EffectiveConfig) -> list[ObjectRef]:
    policies = (document for document in config.documents.values() if document.kind == "PeerAuthentication")
    return [source_ref(policy.origin) for policy in policies if workload_policies((policy,)).is_permissive]


def _shadowed_intentions(intentions: Iterable[Intention]) -> Iterator[Finding]:
    """Find the intentions and permissions that never decide, because another one takes precedence."""
    rules = [rule for rule in intentions if not rule.audit]
    for_all_callers = [
        rule for rule in rules if rule.source == wildcard_for(rule.source) and rule.destination != WILDCARD
    ]
    for_all_callers = [
        rule for rule in for_all_callers if not destination_namespace(rule.destination)
    ]  # these come last
    for wide in rules:
        if wide.destination != WILDCARD or wide.source == wildcard_for(wide.source):
            continue
        for narrow in (one for one in for_all_callers if one.source == wildcard_for(wide.source)):
            own = any((one.source, one.destination) == (wide.source, narrow.destination) for one in rules)
            if wide.action != narrow.action and not own:
                yield Finding.of(
                    kinds.HIDDEN_INTENTION,
                    f"this intention does not apply to calls to {narrow.destination}: "
                    f"{narrow.source} => {narrow.destination} has higher precedence because it names the destination",
                    f"create an intention for {wide.source} => {narrow.destination}",
                    intentions_ref(WILDCARD),
                    intentions_ref(narrow.destination),
                    name=f"{wide.source} => {WILDCARD}",
                    qualifier=narrow.destination,
                )
    for rule in rules:
        for number, permission in enumerate(rule.own_permissions[:-1]):
            if matches_every_request(permission):
                yield Finding.of(
                    kinds.HIDDEN_INTENTION,
                    f"permission {number + 1} matches every request, so the permissions after it are never used",
                    "move that permission to the end",
                    intentions_ref(rule.destination),
                    name=f"{rule.source} => {rule.destination}",
                )
                break


def _check_chains(
    chains: Iterable[tuple[Chain, EffectiveConfig]],
    uncounted: Set[str],
    instances: Mapping[str, Sequence[ServiceHealth]],
    datacenter: str,
    gateways: Set[str],
    declared: Set[str],
) -> Iterator[Finding]:
    here, catalog = CallerContext(datacenter, "", None), {name: tuple(rows) for name, rows in instances.items()}

    def check(chain: Chain, view: EffectiveConfig, causes: Causes) -> Iterator[Finding]:
        service = display_name(chain.service)
        subject = label_ref(service)
        yield from service_rule_findings(chain, view.service(chain.service).routes)
        if service in uncounted or is_external(chain.service):  # its routes may lead to a gateway
            return
        for wrong in check_ports(chain, instances, has_http_resources=bool(view.service(chain.service).routes.origins)):
            if (at := wrong.target) is None:
                yield wrong.problem.finding(subject, *causes.routes)
            else:
                objects = causes.of_policy(at) if wrong.is_of_policy else causes.of_target(at)
                yield wrong.problem.finding(subject, service_of(at), *objects)
        yield from origination_findings(chain, instances, view, causes)
        own_rows = instances.get(chain.service, ())
        for skipped in check_undeclared_ports(chain, own_rows):
            yield Finding.of(skipped.kind, skipped.text, skipped.advice, subject, *causes.all, qualifier="undeclared")
        known = UpstreamInputs(chain, catalog)
        render = UpstreamRender(Upstream(service), known, chain, here, [])
        for target in _routed_targets(chain, is_declared=fold(chain.service) in declared):
            if not is_in_catalog(target) or originates(chain, target):
                continue
            if empty := _empty_target(render, target, instances, view, causes, is_gateway=target.name in gateways):
                objects = with_definition(causes.of_target(target), view, target)
                yield empty.finding(subject, *objects, qualifier=target.name)
            made, rows = render.target(target), render.selected(target.instances[0], with_undeclared=True)
            count = len(made.endpoints) or (fewest_replicas(render, rows, view, here) if declare_no_port(rows) else 0)
            has_own_rule = chain.policies.get(made.name.lower(), TargetPolicy()).outlier
            if has_own_rule and (reason := ejection_problem(made, count)):
                text = f"outlier detection cannot eject any instance of {target.name}: {reason[0]}"
                objects = [service_of(target), *causes.of_policy(target)]
                yield Finding.of(kinds.NO_EJECTION, text, reason[1], subject, *objects, qualifier=target.name)

    general: dict[object, Finding] = {}  # by all but the fix, which shows a subset's labels only to their namespace
    for chain, view in chains:  # a service's first view is that of any namespace
        causes = Causes(view, chain.service)
        for finding in check(chain, view, causes):
            problem = replace(finding, fix="").shown
            if view.caller_namespace == ANY_NAMESPACE:
                general[problem] = finding
            if (known := general.get(problem)) is None:
                yield causes.for_own_callers(finding)
            elif known.shown == finding.shown or not set(finding.objects) <= set(known.objects):
                yield finding


def _empty_target(
    render: UpstreamRender,
    target: ChainTarget,
    instances: Mapping[str, Sequence[ServiceHealth]],
    config: EffectiveConfig,
    causes: Causes,
    *,
    is_gateway: bool,
) -> RouteProblem | None:
    """Return the problem of a target that has no endpoints."""
    if has_endpoints(render, target, instances):
        return None
    chain, wanted = render.chain, target.instances[0]
    if is_gateway:
        if wanted.service in registered_services(chain) or chain.selected:
            return None
        text = f"{target.name} is a gateway, so callers that have no TLS settings for it get 503"
        advice = "in a DestinationRule in its namespace, set tls.mode ISTIO_MUTUAL with tls.sni, or DISABLE"
        return RouteProblem(kinds.NO_INSTANCE, text, advice)
    is_routed = target.name in (*target_names(chain.routes), *tcp_target_names(chain.tcp_routes))
    if target.name == chain.service and not is_routed and not instances.get(wanted.service):
        text = (
            f"{target.name} is a service with no instances; "
            "if the name is misspelled, calls to the intended service succeed and skip these rules"
        )
        return RouteProblem(kinds.NO_INSTANCE, text, advice_for_no_instances(target, instances, config))
    return without_endpoints(
        render, target, instances, config, instances.get(chain.service, ()), causes.of_target(target)
    )


def _routed_targets(chain: Chain, *, is_declared: bool) -> list[ChainTarget]:
    """Return the targets without the subsets that no route leads to, such as the one that a canary has replaced.

    A service whose routes send every call elsewhere needs no instances, but one that is not declared may be a typo.
    """
    routed = {*target_names(chain.routes), *tcp_target_names(chain.tcp_routes)}
    conditions = [rule.matches for host in chain.routes.hosts for rule in host.rules]
    conditions += (rule.matches for rule in chain.tcp_routes)
    routes_all = any(not matches or RouteMatch() in matches for matches in conditions)
    own = () if is_declared and routes_all and chain.target.name not in routed else (chain.target,)
    return [*own, *(one for one in chain.targets if one.name in routed or not one.instances[0].filter)]
