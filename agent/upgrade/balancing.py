"""The rules that changed a default of the load balancer in PREVIOUS without naming it, and no longer do."""

from collections.abc import Iterator, Mapping
from typing import Final

from agent.upgrade.change import Change
from agent.upgrade.cluster import StoredCluster, service_of
from mesh.effective.upstream import camel_cased
from mesh.traffic.entries.routing import ServiceResolver
from mesh.traffic.fields import LenientTable
from mesh.traffic.neutral import SERVICE_TRAFFIC
from mesh.traffic.service_resources import service_label

_EJECTS: Final = "its outlier detection sets no percentage, and begins to eject one of fewer than ten instances"
_KEEP: Final = "to keep today's behaviour, set"


def destination_rules(cluster: StoredCluster) -> Iterator[Change]:
    """Yield the DestinationRules whose outlier detection or algorithm changes."""
    with_resolver = {
        str(source)
        for by_name in cluster.config.resources.values()
        for resources in by_name
        for service in (cluster.config.service(service_label(resources.service)),)
        if ServiceResolver.of(service.entry("service-resolver")).load_balancer.policy
        for source in service.sources
    }
    for document in cluster.config.documents.values():
        subject = str(document.origin)
        for policy in _traffic_policies(LenientTable(document.spec)) if document.kind == "DestinationRule" else ():
            outlier, balancer = policy.table("outlierDetection"), policy.table("loadBalancer")
            if "outlierDetection" in policy and not outlier.count("maxEjectionPercent") and _may_eject(outlier):
                yield _moved(subject, _EJECTS, f"{_KEEP} maxEjectionPercent: 10")
            if errors := outlier.count("consecutiveErrors"):
                fix = f"replace it with consecutiveGatewayErrors: {errors} and consecutive5xxErrors: 0"
                yield _moved(subject, "consecutiveErrors loses its effect, as in Istio, so any five 5xx eject", fix)
            names_algorithm = "simple" in balancer or "consistentHash" in balancer
            if "loadBalancer" in policy and not names_algorithm and subject in with_resolver:
                text = "its loadBalancer names no algorithm, so that of the service-resolver begins to apply"
                yield _moved(subject, text, f"{_KEEP} simple: LEAST_REQUEST")


def passive_health_checks(cluster: StoredCluster) -> Iterator[Change]:
    """Yield the callers whose `PassiveHealthCheck` begins to eject."""
    for entry in (one for one in cluster.store.config.rows.values() if one.kind == "service-defaults"):
        upstreams = LenientTable(entry.body).table("UpstreamConfig")
        if any(map(_lacks_percentage, (upstreams.table("Defaults"), *upstreams.tables("Overrides")))):
            yield _moved(f"{entry.kind} {entry.name}", _EJECTS, f"{_KEEP} MaxEjectionPercent = 10")
    for sidecar in cluster.sidecars:
        for upstream in sidecar.proxy.upstreams if sidecar.proxy else ():
            if _lacks_percentage(LenientTable(camel_cased(upstream.config))):
                subject = f"upstream {upstream.destination_name} of {service_of(sidecar)}"
                yield _moved(subject, _EJECTS, f"{_KEEP} max_ejection_percent = 10 in its passive_health_check")


def service_traffic(cluster: StoredCluster) -> Iterator[Change]:
    """Yield the service-traffic entries that relied on the defaults for ejection and panic mode."""
    for entry in (one for one in cluster.store.config.rows.values() if one.kind == SERVICE_TRAFFIC):
        subject, targets = f"{entry.kind} {entry.name}", LenientTable(entry.body).table("Traffic").table("targets")
        for policy in map(targets.table, targets.plain()):
            outlier, balancing = policy.given("outlier"), policy.given("load_balancing")
            if (
                outlier is not None
                and "max_ejection_percent" not in outlier
                and not outlier.get("always_eject_one_host")
            ):
                yield _moved(subject, _EJECTS, f"{_KEEP} max_ejection_percent: 10")
            if balancing is not None and "panic_threshold" not in balancing:
                text = "its load_balancing no longer turns on panic mode, so unhealthy instances get no calls"
                yield _moved(subject, text, f"{_KEEP} panic_threshold: 50")


def _moved(subject: str, text: str, fix: str) -> Change:
    return Change(kind="moved", subject=subject, text=text, fix=fix)


def _traffic_policies(rule: LenientTable) -> Iterator[LenientTable]:
    for owner in (rule, *rule.tables("subsets")):
        policy = owner.table("trafficPolicy")
        yield from (policy, *policy.tables("portLevelSettings"))


def _may_eject(outlier: LenientTable) -> bool:
    counts = "consecutive5xxErrors", "consecutiveGatewayErrors", "consecutiveLocalOriginFailures"
    return "consecutive5xxErrors" not in outlier or any(map(outlier.count, counts))


def _lacks_percentage(upstream: LenientTable) -> bool:
    check: Mapping[str, object] = upstream.given("PassiveHealthCheck") or {}
    return bool(check) and check.get("MaxEjectionPercent") is None
