"""Mesh's exception classes, one for each kind of failure that callers handle differently.

Protocol violations by a peer have their own classes, separate from those for mistakes by the user or by Mesh itself.
I/O code that catches an OS, ssl or Trio error raises one of these classes instead.

A message is for people. Code that reacts to an error uses its class, its `code`, its `position` or its `path`.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum, auto
from typing import Final, NamedTuple, Self

CODE_HEADER: Final = "X-Mesh-Error-Code"
POSITION_HEADER: Final = "X-Mesh-Error-Position"


class Code(StrEnum):
    """The cause of an error. RPC failures and HTTP responses carry these names in lower case, so never rename one."""

    OTHER = auto()
    ACL_BOOTSTRAPPED = auto()
    ACL_DISABLED = auto()
    ACL_LINK_NOT_FOUND = auto()
    ACL_MODE_UNKNOWN = auto()
    ACL_NOT_BOOTSTRAPPED = auto()
    ACL_OBJECT_NOT_FOUND = auto()
    ALREADY_EXISTS = auto()
    AUTH_METHOD_NOT_FOUND = auto()
    CONNECT_DISABLED = auto()
    ENTERPRISE_ONLY = auto()
    ENTRY_NOT_FOUND = auto()
    GOSSIP_NOT_ENCRYPTED = auto()
    INTENTION_NOT_FOUND = auto()
    INVALID_QUERY = auto()
    INVALID_SESSION = auto()
    INVALID_TEMPLATE = auto()
    JOIN_FAILED = auto()
    INVITATION_REJECTED = auto()
    JOIN_REJECTED = auto()
    JWT_UNKNOWN_ISSUER = auto()
    JWT_UNKNOWN_KEY = auto()
    NEEDS_APPROVAL = auto()
    NEEDS_CERTIFICATE = auto()
    NEEDS_TOKEN = auto()
    NODE_NOT_FOUND = auto()
    NODE_REPLACED = auto()
    NOT_UPDATABLE = auto()
    NO_LEADER = auto()
    NO_OTHER_VOTER = auto()
    NO_SERVERS = auto()
    OUTCOME_UNKNOWN = auto()
    PERMISSION_DENIED = auto()
    QUERY_NOT_FOUND = auto()
    RAFT_PEER_NOT_FOUND = auto()
    RESOURCE_NOT_FOUND = auto()
    SERVER_ONLY = auto()
    SERVER_TOO_OLD = auto()
    SERVICE_NOT_FOUND = auto()
    TOO_MANY_CONNECTIONS = auto()
    UNKNOWN_ENDPOINT = auto()
    UNKNOWN_FIELD = auto()
    UNKNOWN_KIND = auto()
    UNKNOWN_TOKEN = auto()
    UNREACHABLE = auto()


# The request failed because of the servers' state, whatever it asked for.
OUTAGES: Final = (Code.NO_LEADER, Code.NO_SERVERS, Code.ACL_MODE_UNKNOWN, Code.OUTCOME_UNKNOWN, Code.UNREACHABLE)


class Position(NamedTuple):
    """A place in a source text, counted from 1."""

    line: int
    column: int = 1

    def __str__(self) -> str:
        return f"line {self.line} column {self.column}"


class CodedError(Exception):
    """An error with a code, and with the position of its cause if that is in a source text."""

    code: str = Code.OTHER
    position: Position | None = None
    path = ""  # of the invalid value in a resource or config entry, such as `Routes[0].Match`
    subjects: tuple[str, ...] = ()  # see `concerning`

    def __init__(self, *args: object, code: str = "", position: Position | None = None, path: str = "") -> None:
        super().__init__(*args)
        if path:
            self.path = path
        if code:
            self.code = code
        if position:
            self.position = position

    @classmethod
    def at(cls, path: str, problem: str) -> Self:
        """Return an error whose message starts with the `path` of the invalid value."""
        return cls(f"{path} {problem}", path=path)


class Located(str):
    """An error's message with its `path`, for checks that yield messages instead of raising an error."""

    path: str

    def __new__(cls, text: object, path: str) -> Self:
        """Return the message of `text`, which may be an error with a path of its own."""
        located = super().__new__(cls, text)
        located.path = path_in(text) or path
        return located


def path_in(problem: object) -> str:
    """Return the `path` of an error or of a located message, or ""."""
    return problem.path if isinstance(problem, CodedError | Located) else ""


@contextmanager
def at_path(path: str) -> Iterator[None]:
    """Give this `path` to an error that has none."""
    try:
        yield
    except CodedError as error:
        error.path = error.path or path
        raise


@contextmanager
def concerning(*names: str) -> Iterator[None]:
    """Add the names of the services or entries that are being validated to the `subjects` of an error."""
    try:
        yield
    except CodedError as error:
        error.subjects += names
        raise


class MeshError(CodedError):
    """The base class of Mesh's errors. The message states what failed, on which object, and what to do next."""


class ConfigError(MeshError):
    """An invalid configuration, which makes the agent exit with status 1. The message names the key, flag or path."""


class InvalidField(ConfigError):
    """An invalid value in a resource or config entry, at a key `path` such as `spec.http[0].route`."""

    def __init__(self, path: str, problem: object, separator: str = ": ") -> None:
        super().__init__(f"{path}{separator}{problem}", path=path)


class InvalidRequest(MeshError):
    """A malformed API request. The message is the body of the HTTP 400 response."""


class NotFound(MeshError):
    """A request for an object that does not exist. The message is the body of the HTTP 404 response."""


class Refused(MeshError):
    """A well-formed request that policy or the current state forbids, such as a CSR for another service."""


class TooNew(Refused):
    """The error for a write that is rejected because servers of an older version could not store all of its data."""


class PermissionDenied(MeshError):
    """A request that the caller's ACL token does not allow (HTTP 403).

    The message names the missing permission and never contains a secret.
    """

    code: str = Code.PERMISSION_DENIED
    # An authorizer sets these, and RPC does not carry them.
    statement = ""  # the message without its advice
    service = ""  # the name on which the token lacks service:write


class UnknownToken(MeshError):
    """An ACL token that does not exist or has expired (HTTP 403). Consul's clients match on the default message."""

    def __init__(self, text: str = "ACL not found", *, code: str = Code.UNKNOWN_TOKEN) -> None:
        super().__init__(text, code=code)


class AclDisabled(MeshError):
    """An ACL request to a cluster that has ACLs disabled (HTTP 401)."""

    def __init__(self, text: str = "ACL support disabled") -> None:
        super().__init__(text, code=Code.ACL_DISABLED)


class LimitExceeded(MeshError):
    """A request that exceeds a limit. The caller can retry later or send less."""


class Throttled(LimitExceeded):
    """The error for a request that exceeded this server's rate limit.

    The request was not executed. The caller can retry it later or on another server.
    """

    def __init__(self, text: str = "rate limit exceeded, try again later or against a different server") -> None:
        super().__init__(text)


class OverBudget(LimitExceeded):
    """The error for a read whose caller has used its share of an overloaded agent's CPU time.

    The read was not executed. The caller can retry it after `retry_after_s` seconds.
    """

    def __init__(self, retry_after_s: int) -> None:
        reason = "the agent is overloaded and this caller's costly reads have used their share of CPU time"
        super().__init__(f"{reason}; retry in {retry_after_s} s")
        self.retry_after_s = retry_after_s


class Overloaded(MeshError):
    """The error for a request that exceeded the rate limit and that only the Raft leader can serve.

    Trying another server does not help. The caller must retry later.
    """

    def __init__(
        self,
        text: str = "rate limit exceeded for operation that can only be performed by the leader, try again later",
    ) -> None:
        super().__init__(text)


class ProtocolError(MeshError):
    """A protocol violation by a peer. Its connection or packet is dropped and counted."""


class InvalidIdentity(MeshError):
    """A certificate or SPIFFE ID that is invalid for its purpose. The connection closes before any data is used."""


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun: "1 call", "3 calls"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def shortened(items: Iterable[str], limit: int, *, total: int = 0, suffix: str = "") -> list[str]:
    """Return the first items, then "and 3 more" and `suffix` if there are others. `total` counts omitted items too."""
    given = list(items)
    shown = given[:limit]
    more = (total or len(given)) - len(shown)
    return [*shown, f"and {more} more{suffix}"] if more > 0 else shown


def format_list(items: Iterable[str], limit: int, separator: str = ", ", *, total: int = 0) -> str:
    """Format a `shortened` list on one line: "a, b and 3 more"."""
    parts = shortened(items, limit, total=total)
    return " ".join((separator.join(parts[:limit]), *parts[limit:]))


def format_problems(problems: Sequence[str]) -> str:
    """Format several problems as one message, in Consul's multi-error format."""
    heading = format_count(len(problems), "error")
    return f"{heading} occurred:\n\t" + "\n\t".join(f"* {problem}" for problem in problems) + "\n\n"


class Unreachable(MeshError):
    """A failure to connect to a peer, or a connection that broke before the peer responded."""

    code: str = Code.UNREACHABLE


class UnknownDatacenter(MeshError):
    """A request for a datacenter in which no server has ever been discovered."""


class DatacenterAway(MeshError):
    """A request for a known datacenter whose servers are all unreachable. Trying another local server won't help."""


class NoLeader(MeshError):
    """A request that needs a leader while none is known. Retry after the election."""

    code: str = Code.NO_LEADER


class NotLeader(MeshError):
    """A request to a server that is not the leader. `leader_id` is the likely leader, or None during an election."""

    def __init__(self, leader_id: str | None = None) -> None:
        super().__init__(
            "not the leader" if leader_id is None else f"not the leader; {leader_id} is", code=Code.NO_LEADER
        )
        self.leader_id = leader_id


class OutcomeUnknown(MeshError):
    """A submitted write that may or may not commit, because leadership was lost or the connection broke."""

    code: str = Code.OUTCOME_UNKNOWN
    is_relayed = False
    """True if the called server responded with this error, and so is itself reachable."""


class StorageFailed(MeshError):
    """A failed write or fsync, or corrupt stored data. The server must stop. The message names the file and offset."""


def unregistered_service(name: str, known: Collection[str]) -> str:
    """Return a note that no service has a name. It suggests the full name of a Compose service, or a similar name."""
    prefixed = sorted(service for service in known if service.endswith(f"-{name.lower()}"))
    close = " or ".join(prefixed[:3]) or nearest(name, known)
    return f"service {name} is not registered yet" + (f" (did you mean {close}?)" if close else "")


def nearest(name: str, known: Iterable[str], similarity: float = 0.6) -> str:
    """Return the known name that `name` probably misspells, whatever its letter case is, or ""."""
    import difflib

    spellings = {candidate.lower(): candidate for candidate in known}
    return "".join(
        spellings[close] for close in difflib.get_close_matches(name[:256].lower(), spellings, 1, similarity)
    )
