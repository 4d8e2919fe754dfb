"""Every field that names an address, a port, a file or a key has a rule that decides who may set it.

A new field with such a name fails here. Decide which guard covers it, test that, and add it to the table.
"""

import re
import typing
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase

import msgspec
import pytest

from mesh.acl.entries import require_write
from mesh.errors import PermissionDenied
from mesh.model.catalog import Service
from mesh.model.check import CheckDefinition
from mesh.rules.definitions.entry_schemas import KIND_CLASSES, Always, KeepZero, Named, schema_of
from mesh.rules.gateways.resource_access import TEAM_KINDS, may_manage, require_resources
from mesh.rules.resources.document import Document, entry_of
from mesh.rules.resources.kinds import ALL_KINDS, INGRESS_KINDS, KINDS, MESH_SETTINGS
from tests.support.resources.field_table import supported_fields
from tests.support.state.acl_states import authorizer_with

SUSPECT = re.compile(
    r"addr|(?<!ex)(?<!re)port|file|secret|credential|cert|key$|ur[il]$|host|socket|sds|json|endpoint|bind|sni|"
    r"^(http|tcp|udp|grpc|h2ping)$|config$",
    re.IGNORECASE,
)
TEAM = authorizer_with("service:write:team", "intention:write:team")
TLS = "*rafficPolicy.*tls"

# Only the kinds that a token can write without mesh:write need rows. The patterns are those of fnmatch.
RULES = {
    "needs mesh:write (resource_access)": {
        "DestinationRule": f"{TLS}.*Certificate* {TLS}.privateKey {TLS}.credentialName {TLS}.sni",
        "RequestAuthentication": "jwtRules.jwksUri",
    },
    "names a service, which must be the team's (resource_access)": {
        "VirtualService": "hosts *.destination.host http.mirror.host",
        "DestinationRule": "host",
        "Canary": "host",
        "*Route": "parentRefs.name *.backendRefs.name *.backendRef.name",
        "*": "targetRef.name targetRefs.name",
    },
    "names a Secret that must be the team's, or an operator's provider (test_login_settings)": {
        "HTTPRoute": "*.extensionRef.name"
    },
    "takes traffic at a gateway (route_claims)": {
        "*Route": "hostnames parentRefs.port",
        "Ingress": "rules.host tls.hosts",
    },
    "names a Secret, which needs its own permission": {"Ingress": "tls.secretName"},
    "is a port of a sidecar (Tenants.authorize and Tenants.objection)": {
        "service": "proxy.local_service_address proxy.local_service_port proxy.local_service_ports.port proxy.config "
        "proxy.upstreams.local_bind_address proxy.upstreams.local_bind_port proxy.expose.paths.*_port "
        "proxy.transparent_proxy.outbound_listener_port",
        "service-defaults": "Expose.Paths.*Port TransparentProxy.OutboundListenerPort",
    },
    "is called by a check (Tenants.check_objection)": {"check": "http grpc"},
    "is called without mTLS (Tenants.dial_objections, and AllowedAddresses for other hosts)": {
        "service": "address port ports.port",
        "service-defaults": "Destination.Addresses Destination.Port",
    },
    "is called by a check that sends nothing of the registrant's choice": {"check": "tcp udp h2ping"},
    "is used only by the service's own Envoy, or has no effect": {
        "service": "socket_path proxy.local_service_socket_path proxy.upstreams.local_bind_socket_path "
        "proxy.upstreams.config",
        "service-defaults": "UpstreamConfig.*.Envoy*JSON ExternalSNI",
    },
    "selects among the ports or addresses that a service has registered": {
        "service": "tagged_addresses.address tagged_addresses.port *.service_port proxy.upstreams.destination_port",
        "VirtualService": "*.port.number",
        "DestinationRule": "*.portLevelSettings.port.number",
        "Ingress": "*.port.number",
        "*Route": "*.backendRefs.port *.backendRef.port",
    },
    "matches or edits requests, and leads nowhere": {
        "VirtualService": "*.match.port tls.match.sniHosts http.redirect.* http.rewrite.uri *.allowCredentials "
        "*.retryIgnorePreviousHosts",
        "DestinationRule": "*.retryIgnorePreviousHosts",
        "HTTPRoute": "*.requestRedirect.* *.urlRewrite.hostname *.allowCredentials",
        "AuthorizationPolicy": "rules.to.operation.* rules.when.key",
    },
}


def entry_fields(shape: object, path: str = "") -> Iterator[str]:
    if isinstance(shape, Named | Always | KeepZero | list):
        yield from entry_fields(shape[0], path)
    elif isinstance(shape, Mapping):
        for name, inner in shape.items():
            yield from entry_fields(inner, f"{path}.{name}".lstrip("."))
    else:
        yield path


def struct_fields(struct: type, path: str = "") -> Iterator[str]:
    for field in msgspec.structs.fields(struct):
        name, types = f"{path}.{field.name}".lstrip("."), (field.type, *typing.get_args(field.type))
        inner = [one for one in types if isinstance(one, type) and issubclass(one, msgspec.Struct)]
        yield from struct_fields(inner[0], name) if inner else (name,)


def needs_mesh_write(kind: str) -> bool:
    try:
        require_write(TEAM, kind, "team", None)
    except PermissionDenied:
        return True
    return False


def suspects() -> set[tuple[str, str]]:
    fields = {kind.name: supported_fields(kind.spec) for kind in (*KINDS, *INGRESS_KINDS) if kind.name in TEAM_KINDS}
    fields |= {
        kind: set(entry_fields(schema_of(one))) for kind, one in KIND_CLASSES.items() if not needs_mesh_write(kind)
    }
    fields |= {"service": set(struct_fields(Service)), "check": set(struct_fields(CheckDefinition))}
    return {
        (kind, path)
        for kind, paths in fields.items()
        for path in paths
        if SUSPECT.search(path.rpartition(".")[2]) or re.search(r"(Refs?\.name|port\.number)$", path)
    }


def covered(found: set[tuple[str, str]], kinds: str, pattern: str) -> set[tuple[str, str]]:
    return {(kind, path) for kind, path in found if fnmatchcase(kind, kinds) and fnmatchcase(path, pattern)}


def test_each_field_has_a_rule_and_each_rule_has_a_field():
    found = suspects()
    rows = [(kinds, one) for rule in RULES.values() for kinds, patterns in rule.items() for one in patterns.split()]
    assert sorted(found.difference(*(covered(found, *row) for row in rows))) == []
    assert [row for row in rows if not covered(found, *row)] == []


def test_the_kinds_without_rows_need_mesh_write():
    for kind in (*ALL_KINDS, MESH_SETTINGS):
        assert kind.name in TEAM_KINDS or not may_manage(
            authorizer_with("service:write:*"), Document(kind.name, "team")
        )


def with_field(path: str, value: object) -> dict[str, object]:
    lists = ("subsets", "portLevelSettings", "jwtRules", "http", "tcp", "route", "mirrors", "hosts", "rules", "filters")
    for depth, name in reversed(list(enumerate(path.split(".")))):
        is_list = name in lists or name.endswith("Refs") or (name, depth) == ("tls", 0)
        value = {name: [value] if is_list else value}
    return typing.cast(dict[str, object], value)


@pytest.mark.parametrize("rule", [rule for rule in RULES if "resource_access" in rule])
def test_a_team_cannot_set_these_fields_to_anything_of_another(rule):
    found, own = suspects(), {"host": "team", "hosts": ["team"], "selector": {"matchLabels": {"app": "team"}}}
    own["parentRefs"] = [{"name": "team"}]
    rows = ((kinds, one) for kinds, patterns in RULES[rule].items() for one in patterns.split())
    for kind, path in set().union(*(covered(found, *row) for row in rows)):
        assert may_manage(TEAM, Document(kind, "team", spec=own))
        foreign = Document(kind, "team", spec=own | with_field(path, "other"))
        if "externalAuth" in path:  # the stored mesh-wide settings can share a provider
            with pytest.raises(PermissionDenied, match="provider other is not shared"):
                require_resources({}, TEAM, [entry_of(foreign)])
        else:
            assert not may_manage(TEAM, foreign), (kind, path)
