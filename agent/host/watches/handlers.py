"""Execution of the configured watches: each runs a blocking query and invokes its handler on changes."""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from urllib.parse import urlencode

import msgspec
import trio

from agent.host.watches.definition import WatchDefinition
from agent.host.watches.views import Progress, Update
from agent.system.checks.runs import CheckRuns
from agent.system.commands import Tail, run_command
from agent.system.variables import variables_for_child

_LOG = logging.getLogger("mesh.watches")

HANDLERS_MAX = 16  # handlers running concurrently
COMMAND_TIMEOUT_S = 300.0
OUTPUT_BYTES_MAX = 4096  # handler output that is logged

# Performs a GET on this agent's API: (path, query) -> (status, headers, body).
Get = Callable[[str, str], Awaitable[tuple[int, Mapping[str, str], bytes]]]


class WatchHandlers:
    """A runner of the configured watches, which invokes a watch's handler whenever its query result changes.

    Changes that occur while a handler is running are combined into its next invocation.
    """

    def __init__(self, get: Get, definitions: Sequence[WatchDefinition]) -> None:
        self._get = get
        self._wanted = tuple(definitions)
        self._changed = trio.Event()
        self._limiter = trio.CapacityLimiter(HANDLERS_MAX)
        self._http = CheckRuns()

    def reload(self, definitions: Sequence[WatchDefinition]) -> None:
        """Stop removed watches and their handlers, and start new ones. Unchanged watches keep running."""
        self._wanted = tuple(definitions)
        self._changed.set()

    async def run(self) -> None:
        """Run the watches until cancelled. Cancellation kills running handlers."""
        running: list[tuple[WatchDefinition, trio.CancelScope]] = []
        async with trio.open_nursery() as nursery:
            while True:
                self._changed = trio.Event()
                before, running = running, []
                for definition in self._wanted:
                    same = next((each for each in before if each[0] == definition), None)
                    if same is None:
                        same = definition, trio.CancelScope()
                        nursery.start_soon(self._follow, *same)
                    else:
                        before.remove(same)
                    running.append(same)
                for _, scope in before:
                    scope.cancel()
                await self._changed.wait()

    async def _follow(self, watch: WatchDefinition, scope: trio.CancelScope) -> None:
        progress = Progress(watch.view)
        with scope:
            while True:
                update = await self._next(watch, progress)
                if update is not None:
                    async with self._limiter:
                        problem = await self._invoke_handler(watch, update)
                    if problem:
                        _LOG.warning("the handler of the watch of %s failed: %s", _name(watch), problem)

    async def _next(self, watch: WatchDefinition, progress: Progress) -> Update | None:
        """Run the watch's next blocking query, retrying failures with backoff.

        Returns the data for the watch's handler, or None if the query result has not changed.
        """
        view = watch.view
        while True:
            status, headers, body = await self._get(view.path, urlencode(progress.params, doseq=True))
            if status == 200:
                return progress.hear(msgspec.json.decode(body), headers)
            if status == 404 and view.may_be_missing:
                return progress.hear(None, headers)
            wait_s = progress.fail()
            reason = body.decode("utf-8", "replace").strip()
            _LOG.warning("the watch of %s failed, retrying in %g s: %s", _name(watch), wait_s, reason)
            await trio.sleep(wait_s)

    async def _invoke_handler(self, watch: WatchDefinition, update: Update) -> str:
        """Invoke the watch's handler. Return an error message, or "" on success."""
        if not watch.args:
            header = {
                **watch.http.header,
                "Content-Type": ("application/json",),
                "X-Consul-Index": (str(update.index),),
            }
            request = msgspec.structs.replace(watch.http, header=header, body=update.encode().decode())
            result = await self._http.run(request, output_bytes_max=OUTPUT_BYTES_MAX)
            return "" if result.status == "passing" else result.output
        output = Tail(OUTPUT_BYTES_MAX)
        try:
            code = await run_command(
                watch.args,
                output,
                timeout_s=COMMAND_TIMEOUT_S,
                given=update.encode(),
                environment=variables_for_child("INDEX", str(update.index)),
            )
        except OSError as error:
            return f"cannot run {watch.args[0]}: {error.strerror}"
        _LOG.debug("the handler of the watch of %s printed: %s", _name(watch), output.report)
        if code is None:
            return f"{watch.args[0]} was killed after {COMMAND_TIMEOUT_S:g} s"
        return f"{watch.args[0]} ended with status {code}: {output.report}" if code else ""


def _name(watch: WatchDefinition) -> str:
    return f"{watch.kind} ({watch.view.path})"
