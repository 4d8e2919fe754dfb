"""Adapters for the released functions that read the parts of config entries from a `Table`."""

from collections.abc import Callable, Mapping
from typing import Any

from mesh.gateways.consul import settings
from mesh.gateways.consul.backends import Backend
from mesh.gateways.consul.jwt import Requirement, requirement_of
from mesh.model.config_entry import ConfigEntry
from mesh.model.match import NamedMatch, PathMatch, RouteMatch, StringMatch
from mesh.traffic import consul
from mesh.traffic.credentials import CredentialRef
from mesh.traffic.edge import TlsOptions
from mesh.traffic.effective import Entries
from mesh.traffic.entries.defaults import MeshEntry, PassiveHealthCheck, PathRateLimit
from mesh.traffic.entries.gateways import ApiListenerTls, IngressServiceTls, ListenerPolicy, ServiceLimits
from mesh.traffic.entries.routing import (
    HeaderChanges,
    HeaderCondition,
    HttpCondition,
    RouteDestination,
    ServiceResolver,
)
from mesh.traffic.entries.schema import Settings
from mesh.traffic.fields import LenientTable, Table
from mesh.traffic.gateway_rules import GATEWAY_CHECKS
from mesh.traffic.mesh_tls import MeshTls, mesh_tls_of
from mesh.traffic.neutral import TargetPolicy
from mesh.traffic.policy import LoadBalancing, OutlierDetection, RateLimit, RetryPolicy, Timeouts
from mesh.traffic.resolver import load_balancing_of, outlier_detection_of, rate_limit_of
from mesh.traffic.route import HeaderEdits
from mesh.traffic.rule_checks import check_tls_limits


def lenient_body(entry: ConfigEntry | None) -> LenientTable:
    return LenientTable(None if entry is None else entry.body)


def timeouts(destination: Table) -> Timeouts:
    return consul.timeouts_of(RouteDestination.decode(destination).checked())


def header_edits(table: Table) -> HeaderEdits:
    return consul.header_edits_of(HeaderChanges.decode(table).checked())


def retry_policy(destination: Table) -> RetryPolicy | None:
    return consul.retry_policy_of(RouteDestination.decode(destination).checked())


def path_match(table: Table) -> PathMatch | None:
    given = HttpCondition.decode(table).checked(deep=False)
    return consul.path_match_of(given, ignore_case=given.case_insensitive)


def text_match(table: Table) -> StringMatch:
    return consul.string_match_of(HeaderCondition.decode(table).checked())


def header_matches(table: Table) -> tuple[NamedMatch, ...]:
    return (route_match(Table({"Header": table.plain().get("Header")}, table.where)) or RouteMatch()).headers


def route_match(http: Table) -> RouteMatch | None:
    return consul.route_match_of(HttpCondition.decode(http).checked())


def load_balancing(resolver: Table) -> LoadBalancing | None:
    return load_balancing_of(ServiceResolver.decode(resolver))


def passive_health_check(table: Table) -> OutlierDetection:
    return outlier_detection_of(PassiveHealthCheck.decode(table))


def rate_limit(table: Table) -> RateLimit | None:
    return rate_limit_of(PathRateLimit.decode(table))


def mesh_tls(body: LenientTable) -> MeshTls:
    return mesh_tls_of(MeshEntry.decode(body))


def check_tls(table: Table, prefix: str, where: str = "") -> None:
    check_tls_limits(_tls(table, prefix), where)


def tls_options(*levels: Table) -> TlsOptions:
    return settings.tls_options_of(*(_tls(level, "", "TLS") for level in levels))


def _tls(table: Table, *prefixes: str) -> ApiListenerTls:
    versions = {
        name: next(filter(None, (table.text(prefix + name) for prefix in prefixes)), "")
        for name in ("MinVersion", "MaxVersion")
    }
    return ApiListenerTls.decode(Table(table.plain() | versions, table.where)).checked()


def sds_certificate(tls: Table, entries: Entries) -> tuple[CredentialRef, ...]:
    return settings.sds_certificate_of(IngressServiceTls.decode(tls), entries)


def target_policies(backend: Backend, *levels: Table | ServiceLimits) -> dict[str, TargetPolicy]:
    decoded = (ServiceLimits.decode(one) if isinstance(one, Table) else one for one in levels)
    return settings.limited_policies(backend, *decoded)


def requirement_in(table: Table) -> Requirement:
    return requirement_of(ListenerPolicy.decode(table))


def _of_table(kind: type[Settings], check: Callable[[Any], None]) -> Callable[[Table], None]:
    return lambda body: check(kind.decode(body))


GATEWAY_RULES: Mapping[str, Callable[[Table], None]] = {kind: _of_table(*one) for kind, one in GATEWAY_CHECKS.items()}
