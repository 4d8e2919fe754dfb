"""RPC calls that collect traffic data from the sidecars of all agents.

Each agent keeps a long poll open at the leader. When a client asks the leader for traffic data, the leader sends the
query as the response to those polls and merges the agents' results.
"""

from typing import ClassVar

import msgspec

from agent.rpc.call import LeaderCall
from mesh.authz.observed import ObservedListener
from mesh.proxy.sync_status import NodeProxies, ProxySync
from mesh.proxy.tap import TapAsked, Tapped
from mesh.proxy.target_report import TargetReport
from mesh.signals.report import Signals, SignalsAsked


class EdgesAsked(msgspec.Struct, frozen=True):
    """The leader's request for an agent's traffic data, sent as the response to the agent's long poll.

    `question` is the request's number. If it is 0, the leader needs nothing and the agent polls again.

    By default, the leader asks for the traffic of the last `since_s` seconds. If `towards` is set to a service name, it
    asks for the health and response statistics of that service's instances. If `signals` is set, it asks for traffic
    metrics. If `tap` is set, it asks for individual requests that have recently finished. If `proxies` is true, it
    asks for the sync state of the agent's proxies.
    """

    question: int
    since_s: float
    towards: str = ""
    signals: SignalsAsked | None = None
    tap: TapAsked | None = None
    proxies: bool = False


class EdgesPollCall(LeaderCall[EdgesAsked], frozen=True, tag="edges_poll"):
    """An agent's long poll for the leader's next traffic query. It also carries the results of the previous query.

    The field `answers` is the number of the previous query, or 0 if there was none. Depending on that query, the
    results are in `listeners` (observed traffic), `reports` (instance health), `signals` (traffic metrics), `tapped`
    (individual requests) or `proxies`. The module `agent.workers.edges` makes these calls.

    The leader holds the poll for `hold_s` seconds, but at most `wait_s`. Earlier releases always hold it for 60 s.
    """

    repeatable: ClassVar[bool] = False
    wait_s: ClassVar[float] = 600.0
    held: ClassVar[bool] = False

    node: str
    answers: int = 0
    listeners: tuple[ObservedListener, ...] = ()
    reports: tuple[TargetReport, ...] = ()
    signals: Signals | None = None
    tapped: Tapped | None = None
    hold_s: float = 60.0
    proxies: tuple[ProxySync, ...] | None = None


class EdgesGathered(msgspec.Struct, frozen=True):
    """The merged traffic data of the agents that responded, and the names of those that timed out."""

    listeners: tuple[ObservedListener, ...]
    answered: tuple[str, ...]
    missing: tuple[str, ...]
    reports: tuple[TargetReport, ...] = ()
    signals: Signals | None = None
    tapped: tuple[Tapped, ...] = ()
    proxies: tuple[NodeProxies, ...] = ()


class EdgesGatherCall(LeaderCall[EdgesGathered], frozen=True, tag="edges_gather"):
    """A request that the leader collect traffic data from all agents.

    By default, it asks for the traffic of the last `since_s` seconds. If `towards` is set to a service name, it asks
    for the health of that service's instances. If `tap` is set, it asks for recently finished requests. If `signals` is
    set, it asks for traffic metrics, which may be a few seconds old. If `proxies` is true, it asks for the sync state
    of all proxies.
    """

    since_s: float
    towards: str = ""
    signals: SignalsAsked | None = None
    tap: TapAsked | None = None
    proxies: bool = False
