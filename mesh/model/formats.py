"""Format levels: version numbers that let servers of different releases share one Raft log.

An older server would reject an unknown command and permanently drop an unknown field. So every change to the log or
snapshot format raises the format level by one, and each server advertises its level in gossip. The leader writes the
lowest level of all servers to the log. Commands that need a higher level are rejected.
"""

from enum import IntEnum
from functools import cache
from typing import Final

import msgspec
from msgspec import inspect

from mesh.model.acl import AclAuthMethod, AclBindingRule
from mesh.model.command import AclSet, Command, ConfigEntrySet, EntriesApply
from mesh.model.config_entry import CLUSTER_DEFAULTS, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.packed_entries import written_by
from mesh.model.private_keys import private_key_of
from mesh.names import is_service_wildcard


class Level(IntEnum):
    """The format levels at which the state's behaviour changes. Logs and backups store the numbers: never edit one.

    A change in how entries are validated or applied needs a new level, and takes effect only if
    `store.formats >= Level.NAME`. Stricter validation belongs in the API, before the log, and needs none.
    """

    ORDERED_INTENTIONS = 7
    INTENTION_JWTS = 19  # JWT requirements on an entry and on its permissions
    INTENTION_RENAMES = 31  # IntentionUpsert renames the intention with the same ID
    LINKED_VIRTUAL_IPS = 39  # the services of terminating gateways have virtual IPs
    ENTRY_OWNERS = 40  # only its owner changes an entry that has one
    PEER_INTENTIONS = 42
    RESTORE_IDS = 65  # a restore keeps the replicated ACLs and revives no removed datacenter
    RESTORE_KEEPS_NODES = 66
    RESTORE_KEEPS_CREDENTIALS = 71
    HOST_TOKENS = 84  # the hosts of a backup below this level have no tokens
    SHARED_INTENTIONS = 98  # single intentions and an owner's entry can share a destination
    WITHDRAWN_PAIRS = 123
    RESTORE_KEEPS_WITHDRAWALS = 124  # a restore restarts no learning and revives no user
    LABEL_CALLERS = 130  # EntriesApply keeps the intentions of labels
    WITHDRAWN_LABELS = 136  # a withdrawal outlasts a restore, and the host that had the label
    AUTOMATIC_INTENTIONS_YIELD = 137  # to the primary's restrictions; a secondary's labels have their own
    ONE_SET_OF_DEFAULTS = 138  # the built-in defaults are stored, and a restore migrates the backup's rows


# The format changes in order. The level of each is its position, from 1. Only append; never edit a released line.
# "Struct" is a new command or snapshot section, "Struct.field" a new field, and "Struct.field=value" a new value of a
# Literal. Any other name is a change in how entries are validated or applied: use the new behaviour only if
# `knows(store.formats, "the name")`. Stricter validation belongs in the API, before the log, and needs no line.
ADDITIONS: Final[tuple[str, ...]] = (
    "FormatsBegin",
    "Header.formats",
    "ServicePort",
    "Service.ports",
    "Upstream.destination_type=",
    "CheckDefinition.session_name",
    "IntentionEntry.order",
    "EntriesApply",
    "AgentTlsSet",
    "AgentTlsRows",
    "AclSet",
    "AclDelete",
    "AclModeSet",
    "AclBootstrap",
    "AclRows",
    "Header.acl",
    "Header.acl_mode",
    "Header.acl_bootstrap",
    "service-intentions JWT",  # JWT requirements on an entry and on its permissions
    "EntriesApply.packed",
    "Header.acl_rights",
    "EntriesApply.cas_index",
    "AclCopy",
    "AclToken.digest",
    "AclRows.are_copies",
    "Header.acl_source",
    "Header.acl_told",
    "IntentionDefaultSet",
    "Header.intention_default",
    "Header.intention_default_index",
    "IntentionUpsert renames by ID",
    "AgentKeySet",
    "AgentKeyRows",
    "JoinToken.replaces",
    "ServicePort.protocol",
    "Proxy.local_service_ports",
    "Upstream.destination_port",
    "private keys are hidden",  # an older server would return them to every reader, and order no certificates
    "linked services have virtual IPs",  # the services of terminating gateways
    "EntriesApply.owner",  # with it, no other command changes an entry that has an owner
    "ServicePort.service_port",
    "service-intentions Peer",
    "ConfigEntry.primary_create_index",
    "Intention.is_replicated",
    "IntentionEntry.is_replicated",
    "ReplicaRows",
    "ReplicationRows",
    "EntriesReplicate",
    "ReplicationSet",
    "RemoteClusterRows",
    "ImportRows",
    "Header.remote_clusters",
    "Header.imports",
    "RemoteClusterDelete",
    "ImportsApply",
    "RemoteClusterSet",  # last, because the others need a stored cluster
    "PeeringRows",
    "Header.peerings",
    "PeeringDelete",
    "PeeringSet",
    "Proxy.authorized",
    "AclSource.datacenter",
    "AclSource.restore_id",
    "Primary.restore_id",
    "Header.restore_id",  # with it, a restore keeps the replicated ACLs and revives no removed datacenter
    "a restore keeps the nodes of agents",
    "JoinToken.recent",
    "AclToken.gateway",
    "CaRoot.issuer_chain_pem",
    "CaRoot.is_pending",
    "a restore keeps credentials",
    "AgentTls.compromised",
    "AgentTls.clients_by_token",
    "wildcard DestinationRules",  # an older server would send them to only some of the agents
    "AclToken.addresses",
    "DNS-01 and external account binding",  # an older leader would order without them
    "oidc auth methods",  # an older server would show the client secret to readers
    "RemoteCluster.cause",
    "cluster-defaults",
    "Cloudflare and Route 53",  # an older leader would reject the issuer, and leave their records
    "JoinToken.used_at_s",
    "JoinToken.admitted",
    "AclToken.host",
    "AgentTls.host_tokens",
    "AgentTls.gossip_digests",
    "AclDelete.kind=owner",
    "AclCopy.gone=owner",
    "AclOwner",
    "AclSet.row=AclOwner",
    "AclCopy.rows=AclOwner",
    "AclRows.rows=AclOwner",
    "AclOwner.node",  # every such row has it, so that no command carries one to an older server
    "GatewayScope.is_of_host",
    "JoinToken.services",
    "SealedRows",
    "AgentTls.primary",
    "SharedSource",
    "IntentionEntry.shared",  # with it, single intentions and an owner's entry can share a destination
    "AclToken.user",
    "Revocation",
    "CaRoot.revoked",
    "CaRoot.overflow_until_s",
    "CaRoot.unmarked_until_s",
    "RemoteCluster.revoked",
    "AgentTls.admissions_since_s",
    "User.public_key",
    "Invitation",
    "AclToken.invitation",
    "RecoveryKey",
    "AgentTls.recovery_key",
    "AgentTls.lost_servers",
    "Pair",
    "Seen",
    "PairRows",
    "PairsExpire",
    "PairsRecord",
    "CaRoot.outage_s",
    "CaRoot.longer_until_s",
    "RemoteCluster.outage_s",
    "RemoteCluster.checks_revocations",
    "AclOwner.lost",
    "CaRoot.legacy_until_s",  # with it, leaves have the marks of `mesh.ca.holders.Holders`
    "WithdrawnPairRows",
    "RestoreEnd.with_report",  # with it, a restore restarts no learning and revives no user
    "AclOwner.upstreams",
    "AclOwner.projects",
    "Intention.applied_from",
    "Intention.label_hosts",
    "LabelCallerRows",
    "LabelCallersSet",  # with it, EntriesApply keeps the intentions of labels
    "ReportedProblem",
    "ReportedCertificate",
    "GatewayReport",
    "Check.gateway",
    "LabelCallersSet.sites",
    "LabelCallersSet.withdrawn",  # with it, a withdrawal outlasts a restore, and the host that had the label
    "automatic intentions yield",  # to the primary's restrictions; a secondary's labels have their own
    "one set of defaults",  # with it, a restore migrates the backup's rows
)

LEVEL: Final = len(ADDITIONS)
"""The format level of this version."""


def level_named(addition: str) -> int:
    """Return the format level that begins with the format change named `addition`."""
    return ADDITIONS.index(addition) + 1


def knows(level: int, addition: str) -> bool:
    """Return whether servers at the format level `level` support the format change named `addition`."""
    return ADDITIONS.index(addition) < level


def level_of(command: Command) -> int:
    """Return the lowest format level (version number) that a server must support to apply the command correctly.

    Commands that the first release supports need level 0.
    """
    level = max(_LEVELS.get(type(command).__name__, 0), _level_within(command))
    written: tuple[ConfigEntry, ...] = (command.entry,) if isinstance(command, ConfigEntrySet) else ()
    if isinstance(command, EntriesApply):
        written = written_by(command)
        level = max(level, _level_within(written)) if command.packed else level
    if any(private_key_of(one) or one.name.startswith(("Issuer/", "ClusterIssuer/")) for one in written):
        level = max(level, _LEVELS["private keys are hidden"])
    if any(map(_needs_dns01_or_binding, written)):
        level = max(level, _LEVELS["DNS-01 and external account binding"])
    if any(map(_needs_dns_api, written)):
        level = max(level, _LEVELS["Cloudflare and Route 53"])
    if any(map(_is_wildcard_rule, written)):
        level = max(level, _LEVELS["wildcard DestinationRules"])
    if isinstance(command, AclSet) and isinstance(command.row, AclAuthMethod) and command.row.kind == "oidc":
        level = max(level, _LEVELS["oidc auth methods"])
    if isinstance(command, AclSet) and _binds_users(command.row):  # the method's logins would fail
        level = max(level, _LEVELS["AclToken.user"])
    if any(one.kind == CLUSTER_DEFAULTS[0] for one in written):
        level = max(level, _LEVELS["cluster-defaults"])
    if any(map(names_peers, written)):
        level = max(level, _LEVELS["service-intentions Peer"])
    return max(level, _LEVELS["service-intentions JWT"]) if any(map(_requires_jwt, written)) else level


def names_peers(entry: ConfigEntry) -> bool:
    """Return whether the entry is a service-intentions entry with a source in a cluster peer."""
    return entry.kind == SERVICE_INTENTIONS and any(one.get("Peer") for one in _objects([entry.body], "Sources"))


def _binds_users(row: object) -> bool:
    return isinstance(row, AclBindingRule) and row.bind_type in ("user", "group")


def _is_wildcard_rule(entry: ConfigEntry) -> bool:
    spec = entry.body.get("spec") if entry.name.startswith("DestinationRule/") else None
    return isinstance(spec, dict) and is_service_wildcard(str(spec.get("host")))


def _needs_dns01_or_binding(entry: ConfigEntry) -> bool:
    spec = entry.body.get("spec") if entry.name.startswith(("Issuer/", "ClusterIssuer/", "Secret/")) else None
    if not isinstance(spec, dict) or not isinstance(acme := spec.get("acme", {}), dict):
        return False
    has_dns01 = any("dns01" in one for one in _objects([acme], "solvers"))
    return has_dns01 or "externalAccountBinding" in acme or spec.get("holds") == "issuer"


def _needs_dns_api(entry: ConfigEntry) -> bool:
    spec = entry.body.get("spec") if entry.name.startswith(("Issuer/", "ClusterIssuer/")) else None
    if not isinstance(spec, dict) or not isinstance(acme := spec.get("acme"), dict):
        return False
    solvers = (one.get("dns01") for one in _objects([acme], "solvers"))
    return any(isinstance(one, dict) and ("cloudflare" in one or "route53" in one) for one in solvers)


def _requires_jwt(entry: ConfigEntry) -> bool:
    """Return whether the entry is a service-intentions entry with a JWT requirement."""
    if entry.kind != SERVICE_INTENTIONS:
        return False
    permissions = _objects(_objects([entry.body], "Sources"), "Permissions")
    return any(one.get("JWT") for one in (entry.body, *permissions))


def _objects(within: list[dict[str, object]], name: str) -> list[dict[str, object]]:
    lists = (one.get(name) for one in within)
    return [item for found in lists if isinstance(found, list | tuple) for item in found if isinstance(item, dict)]


_LEVELS: Final = {addition: level for level, addition in enumerate(ADDITIONS, start=1)}


class _Field(msgspec.Struct, frozen=True):
    """A field of a Raft command that older servers may not support.

    `level` is the format level that added the field, or 0 if it always existed. `values` maps each value that was
    added later to its format level. A field is also tracked if it contains a struct with such fields.
    """

    name: str
    default: object
    level: int
    values: dict[object, int]


def _level_within(value: object) -> int:
    if isinstance(value, tuple | list):
        return max(map(_level_within, value), default=0)
    if isinstance(value, dict):
        return max(map(_level_within, value.values()), default=0)
    level = 0
    for field in _new_fields().get(type(value), ()):
        content = getattr(value, field.name)
        if content != field.default:  # dropping a default value loses nothing
            level = max(level, field.level, _level_within(content))
            level = max(level, field.values.get(content, 0)) if field.values else level
    return level


@cache
def _new_fields() -> dict[type, tuple[_Field, ...]]:
    """Return, for each struct type that Raft commands use, the fields that older servers may not support."""
    table: dict[type, tuple[_Field, ...]] = {}

    def may_hold_new(found: inspect.Type) -> bool:
        match found:
            case inspect.StructType(cls=cls, fields=fields):
                if cls not in table:
                    described = [(_describe_field(cls, field), may_hold_new(field.type)) for field in fields]
                    table[cls] = tuple(one for one, holds_new in described if holds_new or one.level or one.values)
                return bool(table[cls])
            case inspect.UnionType(types=types) | inspect.TupleType(item_types=types):
                return max(map(may_hold_new, types), default=False)  # unlike any(), visits every type
            case inspect.VarTupleType(item_type=item) | inspect.DictType(value_type=item):
                return may_hold_new(item)
            case _:
                return False

    if any("." in addition for addition in ADDITIONS):  # inspecting the types takes 30 ms
        may_hold_new(inspect.type_info(Command))
    return table


def _describe_field(cls: type, field: inspect.Field) -> _Field:
    name = f"{cls.__name__}.{field.name}"
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    values = {value: _LEVELS[f"{name}={value}"] for value in _choices(field.type) if f"{name}={value}" in _LEVELS}
    return _Field(field.name, default, _LEVELS.get(name, 0), values)


def _choices(found: inspect.Type) -> tuple[object, ...]:
    match found:
        case inspect.LiteralType(values=values):
            return tuple(values)
        case inspect.UnionType(types=types):
            return tuple(value for item in types for value in _choices(item))
        case _:
            return ()
