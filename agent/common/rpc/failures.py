"""Conversion between exceptions and RPC Failure messages."""

from agent.common.rpc.frames import Failure
from mesh import errors
from mesh.errors import Code, LimitExceeded, MeshError, NotLeader, OverBudget, ProtocolError

_ERRORS: dict[str, type[MeshError]] = {
    kind.__name__: kind
    for kind in (
        errors.InvalidRequest,
        errors.NotFound,
        errors.Refused,
        errors.TooNew,
        errors.PermissionDenied,
        errors.UnknownToken,
        errors.AclDisabled,
        errors.LimitExceeded,
        errors.Overloaded,
        errors.Throttled,
        errors.NoLeader,
        errors.OutcomeUnknown,
        errors.Unreachable,
        errors.UnknownDatacenter,
        errors.DatacenterAway,
    )
}


def error_to_failure(request_id: int, error: MeshError) -> Failure:
    """Return the RPC Failure message that reports `error` to the caller of the request `request_id`."""
    leader_id = error.leader_id if isinstance(error, NotLeader) else None
    if isinstance(error, OverBudget):  # sent as its base class, with the delay
        return Failure(request_id, LimitExceeded.__name__, str(error), None, error.code, error.retry_after_s)
    return Failure(request_id, type(error).__name__, str(error), leader_id, error.code)


def failure_to_error(failure: Failure, server: str) -> MeshError:
    """Return the exception to raise for an RPC Failure message from the server at the address `server`.

    Errors that callers can handle, such as NotFound, keep their class. All others become a plain MeshError.
    """
    if failure.kind == NotLeader.__name__:
        return NotLeader(failure.leader_id)
    if failure.kind == ProtocolError.__name__:  # a server of this release can decode every request
        text = f"the server at {server} runs an older version of Mesh, which does not know this request"
        return MeshError(f"{text}: upgrade it, then try again ({failure.text})", code=Code.SERVER_TOO_OLD)
    if failure.kind == LimitExceeded.__name__ and failure.retry_after_s:
        return OverBudget(failure.retry_after_s)
    error = _ERRORS.get(failure.kind, MeshError)(failure.text)
    if failure.code != Code.OTHER:
        error.code = failure.code
    if isinstance(error, errors.OutcomeUnknown):
        error.is_relayed = True
    return error
