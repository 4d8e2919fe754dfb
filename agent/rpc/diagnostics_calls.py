"""The RPC call that collects each server's status of scheduled backups and overload protection."""

import msgspec

from agent.rpc.call import Call


class BackupStatus(msgspec.Struct, frozen=True):
    """A server's backup schedule and its latest results.

    `file` is the newest backup in the directory `path`. Times are Unix times, or 0 for never. `error` is the reason
    for the latest failure, or "" if the server has recovered since.
    """

    path: str
    interval_s: float
    retain: int
    file: str = ""
    succeeded_at_s: float = 0.0
    failed_at_s: float = 0.0
    error: str = ""


class ThrottledCaller(msgspec.Struct, frozen=True):
    """A caller whose reads of the kind `query` exceeded its share `count` times, most recently `age_s` seconds ago."""

    accessor: str
    node: str
    address: str
    query: str
    count: int
    age_s: float


class OverloadStatus(msgspec.Struct, frozen=True):
    """An agent's setting of `limits.overload_protection`, and the callers that it throttled recently."""

    mode: str = ""
    is_contended: bool = False
    callers: tuple[ThrottledCaller, ...] = ()


class ServerDiagnostics(msgspec.Struct, frozen=True):
    """The report of one server. `error` is set, and the rest is empty, if the server could not be queried.

    `streams` has the result of `SubscriptionServer.stream_ages_s` if the call asks for it. Earlier releases omit it.
    """

    node: str
    is_leader: bool = False
    backups: BackupStatus | None = None
    error: str = ""
    overload: OverloadStatus = OverloadStatus()
    streams: dict[str, float] | None = None


class DiagnosticsCall(Call[tuple[ServerDiagnostics, ...]], frozen=True, tag="diagnostics"):
    """A request for the reports of all live servers, or only of the called server if `here_only` is true."""

    here_only: bool = False
    with_streams: bool = False
