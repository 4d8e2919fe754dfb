"""Parsing of the bodies of /v1/catalog/register and /v1/catalog/deregister, and of catalog rows in transactions.

Unlike agent registrations, these rows are stored as given: no agent defaults apply, and a check carries a status
instead of being run.
"""

import re
from typing import Literal, cast

from msgspec.structs import replace

from agent.common.config.checks import meta_problem
from agent.common.definitions import is_unspecified, proxy_definition, service_problems
from agent.common.definitions.fields import locality, ports, reject_tenancy, tagged_addresses
from mesh.errors import InvalidRequest, Refused, format_problems
from mesh.model.catalog import Node, Proxy, Service, ServiceKind, Weights
from mesh.model.check import Check, CheckDefinition, CheckStatus
from mesh.model.command import Deregister, Register
from mesh.names import fold
from mesh.parsing.strict_json import Fields

_TENANCY = ("Namespace", "Partition", "PeerName")
_INDEXES = ("CreateIndex", "ModifyIndex")  # clients send these back after a read; only transactions use them
_UINT64_MAX = 2**64 - 1
_UUID_CHARS = 36
_WEIGHT_MAX = 65535  # the maximum weight of a DNS SRV record
_UUID = re.compile("[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
REGISTER_FIELDS = (
    "Datacenter", "ID", "Node", "Address", "TaggedAddresses", "NodeMeta", "Service", "Check", "Checks",
    "SkipNodeUpdate", "Locality", "Token", *_INDEXES, *_TENANCY,
)  # fmt: skip
DEREGISTER_FIELDS = ("Datacenter", "Node", "Address", "ServiceID", "CheckID", "Token", *_TENANCY)
_NODE = ("ID", "Node", "Address", "Datacenter", "TaggedAddresses", "Meta", "Locality", *_INDEXES, *_TENANCY)
_SERVICE = (
    "Kind", "ID", "Service", "Tags", "Address", "TaggedAddresses", "Meta", "Port", "Ports", "SocketPath", "Weights",
    "EnableTagOverride", "Proxy", "Connect", "ContentHash", "Datacenter", "Locality", *_INDEXES, *_TENANCY,
)  # fmt: skip
_CHECK = (
    "Node", "CheckID", "Name", "Status", "Notes", "Output", "ServiceID", "ServiceName", "ServiceTags", "Type",
    "Interval", "Timeout", "ExposedPort", "Definition", "Gateway", *_INDEXES, *_TENANCY,
)  # fmt: skip
_DEFINITION = (
    "HTTP", "Header", "Method", "Body", "DisableRedirects", "TLSServerName", "TLSSkipVerify", "TCP", "TCPUseTLS",
    "UDP", "GRPC", "GRPCUseTLS", "OSService", "H2PING", "H2PingUseTLS", "AliasNode", "AliasService", "TTL",
    "Interval", "IntervalDuration", "Timeout", "TimeoutDuration", "DeregisterCriticalServiceAfter",
    "DeregisterCriticalServiceAfterDuration", "SessionName",
)  # fmt: skip
_KINDS = ("connect-proxy", "mesh-gateway", "terminating-gateway", "ingress-gateway", "api-gateway")
_STATUSES = ("passing", "warning", "critical")


def register_command(body: object, datacenter: str) -> tuple[Register, str]:
    """Parse the body of /v1/catalog/register. Return the registration command and the datacenter to apply it in.

    The argument `datacenter` is used if the body names none. Raise MalformedJson, InvalidRequest or Refused if the body
    is invalid.
    """
    fields = Fields(body, REGISTER_FIELDS)
    datacenter = fields.text("Datacenter") or datacenter
    _reject_peers_and_tenancy(fields)
    node_name, address = fields.text("Node"), fields.text("Address")
    skip_node_update = fields.boolean("SkipNodeUpdate")
    if not node_name:
        raise Refused("Must provide node")
    node_id = fields.text("ID")
    if node_id and not _UUID.fullmatch(node_id):
        reason = "uuid is improperly formatted" if len(node_id) == _UUID_CHARS else "uuid string is wrong length"
        raise Refused(f"Bad node ID: {reason}")
    if not address and not skip_node_update:
        raise Refused("Must provide address if SkipNodeUpdate is not set")
    node = Node(
        node=node_name,
        address=address,
        node_id=node_id,
        datacenter=datacenter,
        tagged_addresses=fields.text_map("TaggedAddresses"),
        meta=fields.text_map("NodeMeta"),
        locality=locality(fields),
    )
    service = _parse_service(Fields(fields.raw("Service"), _SERVICE, where="Service")) if "Service" in fields else None
    if service is not None:
        _require_service(service, node_name)
    # If two checks have the same ID, the last one wins.
    raw_checks = [*fields.items("Checks"), *([fields.raw("Check")] if "Check" in fields else [])]
    checks = tuple(
        _check(Fields(raw, _CHECK, where=f"Checks[{position}]"), node_name, service)
        for position, raw in enumerate(raw_checks)
    )
    return Register(node, service, checks, skip_node_update), datacenter


def deregister_command(body: object, datacenter: str) -> tuple[Deregister, str]:
    """Parse the body of /v1/catalog/deregister. Return the deregistration command and the datacenter to apply it in.

    Raise MalformedJson, InvalidRequest or Refused if the body is invalid.
    """
    fields = Fields(body, DEREGISTER_FIELDS)
    _reject_peers_and_tenancy(fields)
    if not fields.text("Node"):
        raise Refused("Must provide node")
    command = Deregister(fields.text("Node"), fields.text("ServiceID"), fields.text("CheckID"))
    return command, fields.text("Datacenter") or datacenter


def node_row(value: object, datacenter: str) -> Node:
    """Parse a node in a transaction, including its ModifyIndex. Raises MalformedJson, InvalidRequest, Refused."""
    fields = Fields(value, _NODE, where="Node")
    _reject_peers_and_tenancy(fields)
    return Node(
        node=fields.text("Node"),
        address=fields.text("Address"),
        node_id=fields.text("ID"),
        datacenter=fields.text("Datacenter") or datacenter,
        tagged_addresses=fields.text_map("TaggedAddresses"),
        meta=fields.text_map("Meta"),
        modify_index=_modify_index(fields),
        locality=locality(fields),
    )


def service_row(value: object) -> Service:
    """Parse a service in a transaction, including its ModifyIndex. Raises MalformedJson, InvalidRequest, Refused."""
    fields = Fields(value, _SERVICE, where="Service")
    return replace(_parse_service(fields), modify_index=_modify_index(fields))


def check_row(value: object) -> Check:
    """Parse a check in a transaction, including its ModifyIndex. Raises MalformedJson, InvalidRequest, Refused."""
    fields = Fields(value, _CHECK, where="Check")
    return replace(_check(fields, fields.text("Node"), None), modify_index=_modify_index(fields))


def _modify_index(fields: Fields) -> int:
    return fields.integer("ModifyIndex", low=0, high=_UINT64_MAX)


def _reject_peers_and_tenancy(fields: Fields) -> None:
    reject_tenancy(fields)
    if fields.text("PeerName"):
        raise Refused("cannot register requests with PeerName in them")


def _parse_service(fields: Fields) -> Service:
    _reject_peers_and_tenancy(fields)
    name = fields.text("Service")
    port, several = ports(fields)
    connect = Fields(fields.raw("Connect"), ("Native", "SidecarService", "PeerMeta"), where="Service.Connect")
    if "SidecarService" in connect and connect.raw("SidecarService") != {}:
        raise InvalidRequest("Connect.SidecarService is only valid in /v1/agent/service/register")
    kind = cast(ServiceKind, fields.choice("Kind", _KINDS))
    proxy = proxy_definition(fields.raw("Proxy"), as_sent=True) if "Proxy" in fields else Proxy()
    return Service(
        service=name,
        service_id=fields.text("ID") or name,
        kind=kind,
        tags=fields.texts("Tags"),
        address=fields.text("Address"),
        tagged_addresses=tagged_addresses(fields),
        meta=fields.text_map("Meta"),
        port=port,
        ports=several,
        socket_path=fields.text("SocketPath"),
        weights=_parse_weights(fields.raw("Weights")),
        enable_tag_override=fields.boolean("EnableTagOverride"),
        proxy=proxy if kind else None,
        connect_native=connect.boolean("Native"),
        locality=locality(fields),
    )


def _parse_weights(value: object) -> Weights:
    """Parse a service's `Weights` object, and return the default weights if a weight is out of range.

    Consul does the same, because Go clients send zeroes when the weights are not set.
    """
    fields = Fields(value, ("Passing", "Warning"), where="Service.Weights")
    weights = Weights(fields.integer("Passing", 1), fields.integer("Warning", 1))
    is_right = 1 <= weights.passing <= _WEIGHT_MAX and 0 <= weights.warning <= _WEIGHT_MAX
    return weights if is_right else Weights()


def _require_service(service: Service, node_name: str) -> None:
    """Raise Refused, with Consul's messages, if the service is not valid for the catalog."""
    problems = service_problems(service)
    if problems:
        raise Refused(format_problems(problems))
    if not service.service:
        raise Refused("Must provide service name (Service.Service) when service ID is provided")
    if is_unspecified(service.address):
        raise Refused("Invalid service address")
    problem = meta_problem(service.meta)
    if problem:
        where = f"node {node_name} and serviceID {service.service_id}"
        raise Refused(f"failed inserting service: Invalid Service Meta for {where}: {problem}")


def _check(fields: Fields, node_name: str, service: Service | None) -> Check:
    _reject_peers_and_tenancy(fields)
    name = fields.text("Name")
    check_id = fields.text("CheckID") or name
    definition = _parse_definition(fields.raw("Definition")) if fields.mapping("Definition") else None
    if fold(fields.text("Node")) not in ("", fold(node_name)):
        given = f"Node '{fields.text('Node')}' for check '{check_id}'"
        raise Refused(f"{given} doesn't match register request node '{node_name}'")
    if not check_id:
        raise Refused("Must provide a CheckID or a Name for each check")
    service_id = fields.text("ServiceID")
    of_service = service if service is not None and service_id == service.service_id else None
    return Check(
        node=node_name,
        check_id=check_id,
        name=name,
        status=cast(CheckStatus, fields.choice("Status", _STATUSES) or "critical"),
        notes=fields.text("Notes"),
        output=fields.text("Output"),
        service_id=service_id,
        service_name=of_service.service if of_service is not None else fields.text("ServiceName"),
        service_tags=of_service.tags if of_service is not None else fields.texts("ServiceTags"),
        type=fields.text("Type") or (definition.type if definition is not None else ""),
        interval=fields.text("Interval"),
        timeout=fields.text("Timeout"),
        exposed_port=fields.integer("ExposedPort", low=0, high=65535),
        definition=definition,
    )


def _parse_definition(value: object) -> CheckDefinition:
    """Parse a check's definition, which is stored for external monitors."""
    fields = Fields(value, _DEFINITION, where="Definition")
    header: dict[str, tuple[str, ...]] = {}
    for key in fields.mapping("Header"):
        header[key] = Fields(fields.mapping("Header"), tuple(fields.mapping("Header")), snake=False).texts(key)

    def duration_s(name: Literal["Interval", "Timeout", "DeregisterCriticalServiceAfter"]) -> float:
        return fields.duration_s(name) or fields.duration_s(f"{name}Duration")

    return CheckDefinition(
        http=fields.text("HTTP"),
        method=fields.text("Method"),
        header=header,
        body=fields.text("Body"),
        disable_redirects=fields.boolean("DisableRedirects"),
        tls_server_name=fields.text("TLSServerName"),
        tls_skip_verify=fields.boolean("TLSSkipVerify"),
        tcp=fields.text("TCP"),
        tcp_use_tls=fields.boolean("TCPUseTLS"),
        udp=fields.text("UDP"),
        grpc=fields.text("GRPC"),
        grpc_use_tls=fields.boolean("GRPCUseTLS"),
        h2ping=fields.text("H2PING"),
        h2ping_use_tls=fields.boolean("H2PingUseTLS"),
        os_service=fields.text("OSService"),
        session_name=fields.text("SessionName"),
        ttl_s=fields.duration_s("TTL"),
        alias_node=fields.text("AliasNode"),
        alias_service=fields.text("AliasService"),
        interval_s=duration_s("Interval"),
        timeout_s=duration_s("Timeout"),
        deregister_critical_service_after_s=duration_s("DeregisterCriticalServiceAfter"),
    )
