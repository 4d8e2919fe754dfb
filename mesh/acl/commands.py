"""The permissions that each type of write command requires.

A denial names the missing permission. In a transaction, each denied operation gets its own error.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, Literal, assert_never

from mesh.acl import entries
from mesh.acl.addresses import moves_pod, require_own_addresses
from mesh.acl.agents import AgentAuthorizer, is_agent_of, may_be_server
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.host_addresses import changes_claims, require_host_entry, require_host_instance, require_host_node
from mesh.acl.owners import owner_row
from mesh.acl.transaction_reads import unseen_rows
from mesh.errors import PermissionDenied
from mesh.model.addresses.discovered import DISCOVERED_KEY, proof_in
from mesh.model.addresses.guarded_ports import GUARDED_PORTS_KEY
from mesh.model.catalog import Node, Service
from mesh.model.check import Check
from mesh.model.command import (
    AclBootstrap,
    AclCopy,
    AclDelete,
    AclModeSet,
    AclSet,
    AdmissionsChange,
    AgentKeySet,
    AgentTlsSet,
    AuditReport,
    AutopilotSet,
    CaRootsSet,
    ConfigEntryDelete,
    ConfigEntrySet,
    CoordinatesUpdate,
    Deregister,
    EntriesApply,
    EntriesReplicate,
    FormatsBegin,
    ImportsApply,
    IntentionDefaultSet,
    IntentionDelete,
    IntentionUpsert,
    KvDelete,
    KvLock,
    KvSet,
    KvUnlock,
    LabelCallersSet,
    LockDelaysEnd,
    PairsExpire,
    PairsRecord,
    PeeringDelete,
    PeeringSet,
    PreparedQueryDelete,
    PreparedQuerySet,
    Register,
    RemoteClusterDelete,
    RemoteClusterSet,
    ReplicationSet,
    RestoreChunk,
    RestoreEnd,
    SessionCreate,
    SessionDestroy,
    TombstonesReap,
    Transaction,
    VirtualIpsAssign,
    VirtualIpsBegin,
)
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.config.packed_entries import written_by
from mesh.model.kubernetes_services import is_unmeshed
from mesh.model.prepared_query import PreparedQuery
from mesh.model.remote.mesh_gateways import gains_authorization
from mesh.model.reserved import is_server_service
from mesh.model.security.authors import authorized_name
from mesh.model.transaction import (
    CheckOperation,
    KvOperation,
    NodeOperation,
    Operation,
    OperationError,
    ServiceOperation,
    SessionOperation,
    is_read,
)
from mesh.names import SpiffeId, fold
from mesh.state.store import Store
from mesh.state.watch import connect_key, service_key


def require_write(store: Store, authorizer: AclAuthorizer, command: object) -> None:
    """Raise PermissionDenied unless the caller may apply the command to the current state."""
    _RULES[type(command)](store, authorizer, command)


def writer_of(command: object) -> Literal["leader", "server", "caller"]:
    """Return the kind of sender that may submit this type of command.

    The result is "leader" (only the Raft leader), "server" (any server) or "caller" (any authorized client). This
    restriction applies even if ACLs are off.
    """
    rule = _RULES[type(command)]
    return "leader" if rule is _require_leader else "server" if rule is _require_server else "caller"


def denied_operations(
    store: Store, authorizer: AclAuthorizer, operations: tuple[Operation, ...]
) -> tuple[OperationError, ...]:
    """Return an error for each operation of a transaction that the caller is not authorized to run.

    If every operation is authorized, return a "doesn't exist" error for each `get` of a node, service or check that is
    missing or that the caller may not read. An empty result means that the transaction may run.
    """
    denied = []
    for position, operation in enumerate(operations):
        try:
            _require_operation(store, authorizer, operation)
        except PermissionDenied as error:
            denied.append(OperationError(position, str(error), code=error.code))
    return tuple(denied or unseen_rows(store, authorizer, operations))


# -- the catalog


def _register(store: Store, authorizer: AclAuthorizer, command: Register) -> None:
    node, service = command.node, command.service
    if service is None and not command.checks:  # a node-only registration needs this even if it changes nothing
        authorizer.require("node", "write", node.node)
    _require_node(store, authorizer, node, keeps_row=command.skip_node_update)
    if service is not None:
        _require_service(store, authorizer, node.node, service)
    for check in command.checks:
        registered = service if service is not None and fold(service.service_id) == fold(check.service_id) else None
        _require_check(store, authorizer, node.node, check, registered)


def _require_node(store: Store, authorizer: AclAuthorizer, node: Node, *, keeps_row: bool = False) -> None:
    """Raise PermissionDenied if the registration creates or changes the node and the caller lacks node:write.

    If `keeps_row` is true, the registration leaves an existing node as it is, so only a new node needs the permission.
    """
    old = store.catalog.nodes.get(fold(node.node))
    if old is None or not (keeps_row or _is_node_unchanged(node, old)):
        _require_node_written(store, authorizer, node)


def _require_node_written(store: Store, authorizer: AclAuthorizer, node: Node) -> None:
    """Require node:write on the node.

    If the node's ID is registered under another name, the write renames that node, so it also needs node:write on the
    old name.
    """
    authorizer.require("node", "write", node.node)
    require_host_node(store, authorizer, node)
    former = store.catalog.node_with_id(node.node_id) if node.node_id else None
    if former is not None and former != fold(node.node):
        authorizer.require("node", "write", store.catalog.nodes[former].node)


def _is_node_unchanged(node: Node, old: Node) -> bool:
    return (node.address, node.node_id, node.tagged_addresses, node.meta, node.locality) == (
        old.address, old.node_id, old.tagged_addresses, old.meta, old.locality,
    )  # fmt: skip


def _require_service(store: Store, authorizer: AclAuthorizer, node: str, service: Service) -> None:
    """Raise PermissionDenied unless the caller has service:write on every service that the registration affects.

    These are the service itself, its destination if it is a proxy, and any existing service with the same ID. An agent
    needs no permission for the names in a registration that already exists on its own node, unless it moves a pod
    or, where hosts have their own tokens, claims an address. An adopted instance counts as existing, because a host's
    shutdown removes its instances from the catalog.
    """
    old = store.catalog.services.get((fold(node), fold(service.service_id)))
    if old is None and is_agent_of(authorizer, node):
        old = owner_row(store.acl, node).adopted.get(fold(service.service_id))
    known = () if old is None or not is_agent_of(authorizer, node) or moves_pod(service, old) else _names_of(old)
    if old is not None and known and store.agent_tls.host_tokens and changes_claims(store, node, service, old):
        known = ()
    for name in {*_names_of(service), *(() if old is None else (authorized_name(old),))}:
        if name not in known:
            authorizer.require("service", "write", name)
            if is_server_service(name):  # clients find servers by this service, so a wildcard rule is not enough
                authorizer.require("operator", "write")
    require_own_addresses(authorizer, service)
    require_host_instance(store, authorizer, node, service, old)
    if gains_authorization(service, old) or is_unmeshed(service):  # callers drop mTLS for the latter
        authorizer.require("mesh", "write")


def _names_of(service: Service) -> tuple[str, ...]:
    before = service.proxy.destination_service_name if service.proxy is not None else ""
    return (authorized_name(service), before) if before else (service.service,)


def _require_check(
    store: Store, authorizer: AclAuthorizer, node: str, check: Check, registered: Service | None = None
) -> None:
    """Require write permission on the service or node that the check belongs to.

    If the check replaces one with the same ID, also require write permission on the old check's service or node.
    """
    if proof_in(check):
        authorizer.require("mesh", "write")
    old = store.catalog.checks.get((fold(node), fold(check.check_id)))
    if old is not None:
        owner = store.catalog.services.get((fold(node), fold(old.service_id)))
        name = authorized_name(owner) if owner else old.service_name
        _require_owner(authorizer, node, name if old.service_id else None)
    if not check.service_id:
        _require_owner(authorizer, node, None)
        return
    service = registered or store.catalog.services.get((fold(node), fold(check.service_id)))
    if service is not None and registered is None:
        _require_owner(authorizer, node, authorized_name(service))
    elif service is None:
        # Unknown service: the state machine rejects the check.
        _require_owner(authorizer, node, check.service_name or check.service_id)


def _require_owner(authorizer: AclAuthorizer, node: str, service: str | None) -> None:
    if service is None:
        authorizer.require("node", "write", node)
    elif not is_agent_of(authorizer, node):
        authorizer.require("service", "write", service)


def _deregister(store: Store, authorizer: AclAuthorizer, command: Deregister) -> None:
    node = fold(command.node)
    # `warn` mode must record this permission only for a caller that has it. Others need less.
    if authorizer.actual.allows("node", "write", command.node) and authorizer.allows("node", "write", command.node):
        return
    service = store.catalog.services.get((node, fold(command.service_id))) if command.service_id else None
    if service is not None:
        authorizer.require("service", "write", service.service)
        return
    check = store.catalog.checks.get((node, fold(command.check_id))) if command.check_id else None
    if check is not None and check.service_id and not command.service_id:
        authorizer.require("service", "write", check.service_name)
        return
    authorizer.require("node", "write", command.node)


def _authorize_coordinates(_: Store, authorizer: AclAuthorizer, command: CoordinatesUpdate) -> None:
    for row in command.rows:
        authorizer.require("node", "write", row.node)


# -- keys, sessions, entries


def _authorize_key(_: Store, authorizer: AclAuthorizer, command: KvSet | KvLock | KvUnlock) -> None:
    authorizer.require("key", "write", command.key)


def _key_deleted(_: Store, authorizer: AclAuthorizer, command: KvDelete) -> None:
    if command.recurse:
        authorizer.require_tree("key", command.key)
    else:
        authorizer.require("key", "write", command.key)


def _session_created(_: Store, authorizer: AclAuthorizer, command: SessionCreate) -> None:
    authorizer.require("session", "write", command.session.node)


def _session_ended(store: Store, authorizer: AclAuthorizer, command: SessionDestroy) -> None:
    require_session(store, authorizer, command.session_id)


def require_session(store: Store, authorizer: AclAuthorizer, session_id: str) -> None:
    """Raise PermissionDenied unless the caller may renew or destroy the session. Do nothing if it does not exist."""
    session = store.sessions.rows.get(session_id)
    if session is not None:
        authorizer.require("session", "write", session.node)


def _entry_set(store: Store, authorizer: AclAuthorizer, command: ConfigEntrySet) -> None:
    _require_entry(store, authorizer, command.entry.kind, command.entry.name, command.entry)


def _entry_deleted(store: Store, authorizer: AclAuthorizer, command: ConfigEntryDelete) -> None:
    _require_entry(store, authorizer, command.kind, command.name, None)


def _entries_applied(store: Store, authorizer: AclAuthorizer, command: EntriesApply) -> None:
    # Only the routes for resources pack entries or name an owner. Authorize before decompressing.
    if command.packed or command.owner:
        authorizer.require("mesh", "write")
    for entry in written_by(command):
        _require_entry(store, authorizer, entry.kind, entry.name, entry)
    for kind, name in command.deleted:
        _require_entry(store, authorizer, kind, name, None)


def _require_entry(store: Store, authorizer: AclAuthorizer, kind: str, name: str, entry: ConfigEntry | None) -> None:
    entries.require_write(authorizer, kind, name, entry)
    require_host_entry(store, authorizer, entry)
    if entry is None and (replica := store.replicas.rows.get((kind, fold(name)))):
        entry = replica.entry  # deleting an override puts the primary's entry into effect
    entries.require_intentions_kept(store.config, authorizer, kind, name, entry)


def _authorize_intention(_: Store, authorizer: AclAuthorizer, command: IntentionUpsert) -> None:
    authorizer.require("intention", "write", command.intention.destination)


def _intention_deleted(_: Store, authorizer: AclAuthorizer, command: IntentionDelete) -> None:
    authorizer.require("intention", "write", command.destination)


def _authorize_label_callers(_: Store, authorizer: AclAuthorizer, command: LabelCallersSet) -> None:
    authorizer.require("intention", "write", command.service)
    if fold(authorizer.actual.host) not in ("", fold(command.node)):  # a host cannot withdraw the list of another
        authorizer.require("node", "write", command.node)


def _query_set(store: Store, authorizer: AclAuthorizer, command: PreparedQuerySet) -> None:
    for query in (store.prepared_queries.rows.get(command.query.query_id), command.query):
        _require_query(store, authorizer, query)
    if command.query.is_template:  # a template also matches every longer name
        authorizer.require_tree("query", command.query.name)


def _query_deleted(store: Store, authorizer: AclAuthorizer, command: PreparedQueryDelete) -> None:
    _require_query(store, authorizer, store.prepared_queries.rows.get(command.query_id))


def _require_query(store: Store, authorizer: AclAuthorizer, query: PreparedQuery | None) -> None:
    """Require the permission to write a prepared query.

    A named query or a template needs query:write on its name. Any other query needs write permission on its session.
    """
    if query is None:
        return
    if query.name or query.is_template:
        authorizer.require("query", "write", query.name)
    else:
        require_session(store, authorizer, query.session)


# -- the cluster


def require_identity(store: Store, authorizer: AclAuthorizer, identity: SpiffeId) -> None:
    """Raise PermissionDenied unless the caller may obtain a certificate for the SPIFFE identity.

    An agent may obtain certificates for all services that are registered on its node.
    """
    match identity.path:
        case ("agent", "client", "dc", _, "id", node):
            authorizer.require("node", "write", node)
        case ("agent", "server", *_):
            authorizer.require("acl", "write")
        case (*_, "svc", service):
            if not (isinstance(authorizer, AgentAuthorizer) and _has_service(store, authorizer, service)):
                authorizer.require("service", "write", service)
        case _:
            authorizer.require("mesh", "write")  # gateways


def _has_service(store: Store, authorizer: AgentAuthorizer, service: str) -> bool:
    name = fold(service)
    groups = (service_key(name), connect_key(name))  # the service's instances and its proxies
    return any(authorizer.is_of(node) for group in groups for node, _ in store.catalog.instances(group))


def _require_mesh_write(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("mesh", "write")


def _require_operator_write(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("operator", "write")


def _require_acl_write(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("acl", "write")


def _require_server(_: Store, authorizer: AclAuthorizer, command: object) -> None:
    """Raise PermissionDenied unless a server sent the command. No ACL token can authorize such a command."""
    if not may_be_server(authorizer):
        raise PermissionDenied(f"Permission denied: only servers may send the command {type(command).__name__}")


def _require_leader(store: Store, authorizer: AclAuthorizer, command: object) -> None:
    """Raise PermissionDenied unless a server sent the command, which only the Raft leader may issue.

    The check is the same as for other server commands. It is a separate function so that `writer_of` can recognize
    leader-only commands, which must never be accepted over RPC.
    """
    _require_server(store, authorizer, command)


# -- transactions


def _authorize_transaction(store: Store, authorizer: AclAuthorizer, command: Transaction) -> None:
    for denied in denied_operations(store, authorizer, command.operations):
        raise PermissionDenied(denied.reason)


def _require_operation(store: Store, authorizer: AclAuthorizer, operation: Operation) -> None:
    match operation:
        case KvOperation(verb, key):
            if verb in ("check-index", "check-session"):
                authorizer.require("key", "read", key)
            elif verb == "delete-tree":
                authorizer.require_tree("key", key)
            elif verb == "check-not-exists" or not is_read(operation):
                authorizer.require("key", "write", key)
        case NodeOperation(verb, node):
            if verb.startswith("delete"):
                authorizer.require("node", "write", node.node)
            elif not is_read(operation):
                _require_node_written(store, authorizer, node)
        case ServiceOperation(verb, node_name, service):
            if verb.startswith("delete"):
                _deregister(store, authorizer, Deregister(node_name, service.service_id))
            elif not is_read(operation):
                _require_service(store, authorizer, node_name, service)
                if service.meta.keys() & {DISCOVERED_KEY, GUARDED_PORTS_KEY}:  # a transaction may have any metadata
                    authorizer.require("mesh", "write")
        case CheckOperation(verb, check):
            if verb.startswith("delete"):
                _deregister(store, authorizer, Deregister(check.node, check_id=check.check_id))
            elif not is_read(operation):
                _require_check(store, authorizer, check.node, check)
        case SessionOperation(verb, session_id):
            require_session(store, authorizer, session_id)
            # An invalid verb, which is only rejected after it is in the log.
            if verb != "delete" and not is_read(operation):
                authorizer.require("session", "write")
        case _:
            assert_never(operation)


_Rule = Callable[[Store, AclAuthorizer, Any], None]  # `Any` is the command type that the rule is stored under

_RULES: Final[Mapping[type[object], _Rule]] = {
    Register: _register,
    Deregister: _deregister,
    KvSet: _authorize_key,
    KvDelete: _key_deleted,
    KvLock: _authorize_key,
    KvUnlock: _authorize_key,
    SessionCreate: _session_created,
    SessionDestroy: _session_ended,
    ConfigEntrySet: _entry_set,
    ConfigEntryDelete: _entry_deleted,
    EntriesApply: _entries_applied,
    IntentionUpsert: _authorize_intention,
    IntentionDelete: _intention_deleted,
    LabelCallersSet: _authorize_label_callers,
    PreparedQuerySet: _query_set,
    PreparedQueryDelete: _query_deleted,
    CoordinatesUpdate: _authorize_coordinates,
    VirtualIpsAssign: _require_mesh_write,
    AutopilotSet: _require_operator_write,
    AclSet: _require_acl_write,
    AclDelete: _require_acl_write,
    AclModeSet: _require_acl_write,
    AclBootstrap: _require_leader,  # callers request the first token with FirstTokenCall
    RestoreChunk: _require_acl_write,
    RestoreEnd: _require_acl_write,
    Transaction: _authorize_transaction,
    AclCopy: _require_leader,
    AdmissionsChange: _require_leader,
    AgentKeySet: _require_leader,
    AgentTlsSet: _require_leader,
    AuditReport: _require_server,
    CaRootsSet: _require_leader,
    EntriesReplicate: _require_leader,
    FormatsBegin: _require_leader,
    ImportsApply: _require_leader,
    IntentionDefaultSet: _require_leader,
    PairsRecord: _require_leader,
    PairsExpire: _require_leader,
    LockDelaysEnd: _require_leader,
    PeeringDelete: _require_leader,
    PeeringSet: _require_leader,
    RemoteClusterDelete: _require_leader,
    RemoteClusterSet: _require_leader,
    ReplicationSet: _require_leader,
    TombstonesReap: _require_leader,
    VirtualIpsBegin: _require_leader,
}

RULED: Final = frozenset(_RULES)
"""The command types that have an ACL rule. A type that is missing here cannot be written."""
