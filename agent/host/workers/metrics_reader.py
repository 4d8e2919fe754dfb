"""Reading of one worker's metrics, page by page."""

import trio

from agent.common.telemetry.openmetrics import Example
from agent.dataplane.control import Stats, StatsReply
from agent.host.workers.control_client import ControlClient
from agent.host.workers.series import Series
from mesh.errors import Unreachable
from mesh.proxy.telemetry.istio_metrics import Increase

READING_S = 30.0  # for all pages, and for the readings that came first


class MetricsReader:
    """The metrics of one worker process, over all its control connections."""

    def __init__(self) -> None:
        self.latest = Series()  # of the last complete reading
        self.retired = self.latest  # the part that is in the totals of exited workers
        self.examples: dict[str, Example] = {}  # exemplars for `latest`
        self.istio: list[Increase] = []  # received, and not yet in the totals
        self._reading = trio.Lock()  # a worker has only one position in its pages

    async def read(self, client: ControlClient, page_timeout_s: float) -> Series:
        """Update and return `latest`. Raises Unreachable or LimitExceeded."""
        with trio.move_on_after(READING_S):
            async with self._reading:
                try:
                    self.latest, self.examples = await self._read_pages(client, page_timeout_s)
                except (IndexError, ValueError) as error:
                    raise Unreachable(f"worker {client.pid} sent malformed metrics: {error}") from error
                return self.latest
        raise Unreachable(f"worker {client.pid} did not send its metrics within {READING_S:g} s")

    async def _read_pages(self, client: ControlClient, timeout_s: float) -> tuple[Series, dict[str, Example]]:
        series, examples, request = Series(), dict[str, Example](), Stats()
        while True:
            reply = await self._request(client, request, timeout_s)
            if reply.page is not None:
                series.add(reply.page)
            examples |= reply.examples
            if not reply.has_more:
                return series, examples
            await trio.lowlevel.checkpoint_if_cancelled()
            request = Stats(continues=True)

    async def _request(self, client: ControlClient, request: Stats, timeout_s: float) -> StatsReply:
        with trio.CancelScope(shield=True):  # the worker reports each increase only once
            reply = await client.call(request, timeout_s=timeout_s)
        if not isinstance(reply, StatsReply):
            raise Unreachable(f"worker {client.pid} sent the unexpected reply {type(reply).__name__} to Stats")
        self.istio += reply.istio
        return reply
