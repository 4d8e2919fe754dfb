"""Final adjustments to an authorized write command before it is appended to the Raft log."""

from msgspec.structs import replace

from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.entries import governed_destination
from mesh.acl.transaction_reads import with_hidden_keys_optional
from mesh.model.catalog import MESH_GATEWAY_KIND
from mesh.model.command import (
    Command,
    CommandResult,
    ConfigEntryDelete,
    ConfigEntrySet,
    Register,
    RestoreEnd,
    Transaction,
)
from mesh.model.remote.mesh_gateways import with_authorization
from mesh.model.transaction import Operation, ServiceOperation
from mesh.state.screening import result_without_log
from mesh.state.store import Store


def command_to_append(store: Store, authorizer: AclAuthorizer, command: Command) -> Command | CommandResult:
    """Return the command to append to the Raft log for a write that has already been authorized.

    The command may be adjusted first: for example, a config entry write can become a check-and-set. If the write must
    not enter the log, for example because it is rejected in advance, return the result for the caller (a CommandResult)
    instead of a command.
    """
    if isinstance(command, Transaction) and authorizer is not ALLOW_ALL:
        operations = with_hidden_keys_optional(authorizer, command.operations)
        command = command if operations is command.operations else Transaction(operations)
    if isinstance(command, RestoreEnd) and authorizer.accessor:
        command = replace(command, operator=authorizer.accessor)
    command = _with_gateways_authorized(authorizer, command)
    result = result_without_log(store, command)
    if result is not None:
        return result
    return (
        _as_check_and_set(store, authorizer, command)
        if isinstance(command, ConfigEntrySet | ConfigEntryDelete)
        else command
    )


def _with_gateways_authorized(authorizer: AclAuthorizer, command: Command) -> Command:
    """Mark the mesh gateways that a caller with mesh:write registers in the catalog.

    Agents, which always skip the node update, set the mark themselves: their own token did not register the gateway.
    """
    if isinstance(command, Register) and not command.skip_node_update:
        service = command.service
        if service is not None and service.kind == MESH_GATEWAY_KIND and authorizer.allows("mesh", "write"):
            return replace(command, service=with_authorization(service))
    operations = command.operations if isinstance(command, Transaction) else ()
    if any(map(_has_gateway, operations)) and authorizer.allows("mesh", "write"):
        return Transaction(tuple(map(_authorized_operation, operations)))
    return command


def _has_gateway(operation: Operation) -> bool:
    return isinstance(operation, ServiceOperation) and operation.service.kind == MESH_GATEWAY_KIND


def _authorized_operation(operation: Operation) -> Operation:
    if isinstance(operation, ServiceOperation):
        return replace(operation, service=with_authorization(operation.service))
    return operation


def _as_check_and_set(store: Store, authorizer: AclAuthorizer, command: ConfigEntrySet | ConfigEntryDelete) -> Command:
    """Turn a config entry write into a check-and-set if its authorization depended on the stored entry.

    A caller without intention:write may keep audit mode on, but may not turn it on. Without the check-and-set, such a
    write could be applied just after another write ends audit mode, and would turn it on again.
    """
    named = command.entry if isinstance(command, ConfigEntrySet) else command
    destination = governed_destination(named.kind, named.name)
    if destination is None or command.cas_index is not None:
        return command
    if authorizer.unrecorded.allows("intention", "write", destination):
        return command
    stored = store.config.get(named.kind, named.name)
    return replace(command, cas_index=0 if stored is None else stored.modify_index)
