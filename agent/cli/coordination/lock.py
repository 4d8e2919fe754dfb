"""`mesh lock`: a command that runs only while its lock is held."""

import math
import os
import signal
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import click
import trio

from agent.cli.common.client import Api, CallFailed, connect
from agent.cli.common.flags import Duration, GoCommand, api_flags
from agent.cli.coordination.cluster_lock import ClusterLock, Conflict, Mutex, Row, Semaphore
from agent.cli.coordination.watch import shell_arguments
from agent.common.http.api_basics import segment
from agent.system.variables import variables_for_child

_SESSION_TTL_S = 15
_WAIT_S = 15.0  # timeout of a blocking read of the lock
_DELAY_RETRY_S = 5.0  # retry interval during the lock-delay that follows a lost holder
_MONITOR_RETRY_S = 1.0
_GRACE_S = 5.0  # from SIGTERM to SIGKILL; well below the lock-delay, after which another process can take over
_CLEAN_UP_S = 10.0
_ENDING = (signal.SIGINT, signal.SIGTERM)
_PASSED_ON = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


@click.command(cls=GoCommand)
@click.argument("prefix")
@click.argument("command", nargs=-1, required=True)
@click.option(
    "-n",
    "limit",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Maximum number of processes that can hold the lock at the same time.",
)
@click.option("-name", default="", help="Name of the lock's session.")
@click.option(
    "-timeout", type=Duration(), default="0", help="Maximum time to wait for the lock, such as 30s. [default: no limit]"
)
@click.option("-try", "timeout", type=Duration(), help="The old name of -timeout.", hidden=True)
@click.option(
    "-monitor-retry",
    type=click.IntRange(min=0),
    default=3,
    show_default=True,
    help="Number of retries, 1 s apart, when reading the held lock fails. After that the lock counts as lost.",
)
@click.option("-child-exit-code", is_flag=True, help="Exit with status 2 instead of 0 if COMMAND fails.")
@click.option("-pass-stdin", is_flag=True, help="Pass standard input to COMMAND.")
@click.option("-shell", is_flag=True, flag_value=True, default=True, help="Run COMMAND in a shell. [default: true]")
@click.option("-verbose", is_flag=True, help="Print progress messages.")
@api_flags
def lock(
    *,
    prefix: str,
    command: tuple[str, ...],
    limit: int,
    name: str,
    timeout: float,
    monitor_retry: int,
    child_exit_code: bool,
    pass_stdin: bool,
    shell: bool,
    verbose: bool,
    **_: object,
) -> None:
    """Run COMMAND while holding a lock under PREFIX in the key-value store.

    If the lock is lost, COMMAND receives SIGTERM, and SIGKILL 5 s later. SIGINT and SIGTERM are forwarded to COMMAND,
    which then also has 5 s to exit.
    """
    prefix = prefix.strip("/")
    api = connect()
    behavior = "release" if limit == 1 else "delete"
    name = name or f"Mesh lock for '{' '.join(command)}' at '{prefix}'"
    session = api.put("/v1/session/create", body={"Name": name, "TTL": f"{_SESSION_TTL_S}s", "Behavior": behavior})
    assert isinstance(session, dict)
    session_id = str(session["ID"])
    wanted: ClusterLock
    if limit == 1:
        wanted = Mutex(api.attempt, prefix, session_id)
    else:
        wanted = Semaphore(api.attempt, prefix, session_id, limit)
    arguments = shell_arguments(command) if shell else list(command)
    holder = _Holder(api, wanted, session_id, retries=monitor_retry, verbose=verbose)
    trio.run(holder.run, timeout or math.inf, partial(_start, arguments, pass_stdin=pass_stdin))
    if holder.problem:
        api.fail(holder.problem)
    if holder.command_status and not holder.was_ended:
        click.echo(f"Error: the command ended with status {holder.command_status}", err=True)
    raise SystemExit(2 if holder.command_status and child_exit_code else 0)


async def _start(arguments: Sequence[str], *, pass_stdin: bool) -> trio.Process:
    # A separate process group lets signals reach COMMAND's children. To read the terminal, it must stay in ours.
    return await trio.lowlevel.open_process(
        arguments,
        stdin=None if pass_stdin else subprocess.DEVNULL,
        env={**os.environ, **variables_for_child("LOCK_HELD", "true")},
        process_group=None if pass_stdin else 0,
    )


class _Holder:
    """A lock holder that acquires the lock, runs the command, and always releases the lock."""

    def __init__(self, api: Api, lock: ClusterLock, session_id: str, *, retries: int, verbose: bool) -> None:
        self.problem = ""  # the error message, if any
        self.was_ended = False  # True after SIGINT or SIGTERM
        self.command_status = 0
        self._api = api
        self._lock = lock
        self._session_id = session_id
        self._retries = retries
        self._verbose = verbose
        self._work = trio.CancelScope()
        self._is_giving_back = False
        self._child: trio.Process | None = None

    async def run(self, timeout_s: float, start: Callable[[], Awaitable[trio.Process]]) -> None:
        """Acquire the lock, call `start` to launch the command, and release the lock when the command has ended.

        `timeout_s` limits the wait for the lock. The outcome is stored in the attributes `problem`, `was_ended` and
        `command_status`.
        """
        async with trio.open_nursery() as nursery:
            await nursery.start(self._receive_signals)
            nursery.start_soon(self._renew)
            with self._work:
                try:
                    await self._hold(timeout_s, start, nursery)
                except (CallFailed, Conflict) as error:
                    self.problem = f"the lock was not acquired: {error}"
                except OSError as error:
                    self.problem = f"cannot run {error.filename}: {error.strerror}"
            if self._child is not None:
                await self._end_child(self._child)
            await self._release()
            nursery.cancel_scope.cancel()

    async def _hold(
        self, timeout_s: float, start: Callable[[], Awaitable[trio.Process]], nursery: trio.Nursery
    ) -> None:
        self._print_verbose("Attempting lock acquisition")
        with trio.move_on_after(timeout_s) as waiting:
            await self._acquire()
        if waiting.cancelled_caught:
            self.problem = f"the lock was not free within {timeout_s:g} s"
            return
        self._print_verbose("Lock acquired, starting the command")
        self._child = await start()
        nursery.start_soon(self._monitor)
        self.command_status = await self._child.wait()
        self._print_verbose(f"The command ended with status {self.command_status}, releasing the lock")

    async def _acquire(self) -> None:
        await _in_thread(self._lock.announce)
        index = 0
        while True:
            rows, index = await self._read(index)
            if self._lock.is_ours(rows):
                return
            if self._lock.is_free(rows):
                if await _in_thread(self._lock.take, rows):
                    return
                index = 0
                if (await self._read(index))[0] == rows:
                    self._print_verbose("Waiting for the lock-delay after a lost holder")
                    await trio.sleep(_DELAY_RETRY_S)

    async def _read(self, index: int) -> tuple[list[Row], int]:
        """Return the lock's KV entries and the new index, from a blocking query that waits for a change after `index`.

        Retry failed requests, for example during a leader election. Raise CallFailed when the retries run out.
        """
        failures = 0
        while True:
            try:
                return await _in_thread(self._lock.read, index, _WAIT_S)
            except CallFailed as error:
                failures += 1
                if failures > self._retries:
                    raise
                self._print_verbose(f"{error}\nTrying again")
                await trio.sleep(_MONITOR_RETRY_S)

    async def _monitor(self) -> None:
        index = 0
        try:
            while True:
                rows, index = await self._read(index)
                if not self._lock.is_ours(rows):
                    self._lose("it was released by another client, or its session expired")
                    return
        except (CallFailed, Conflict) as error:
            self._lose(str(error))

    async def _renew(self) -> None:
        """Renew the session at half its TTL. Treat the lock as lost if the TTL passes without a renewal."""
        path = f"/v1/session/renew/{segment(self._session_id)}"
        expires_at = trio.current_time() + _SESSION_TTL_S
        while True:
            await trio.sleep(_SESSION_TTL_S / 2)
            with trio.move_on_at(expires_at) as waiting:
                while True:
                    requested_at = trio.current_time()
                    try:
                        response = await _in_thread(partial(self._api.attempt, "PUT", path, accept=(404,)))
                        break
                    except CallFailed:
                        await trio.sleep(_MONITOR_RETRY_S)
            if waiting.cancelled_caught or response.status_code == 404:
                self._lose("its session could not be renewed in time")
                return
            expires_at = requested_at + _SESSION_TTL_S

    def _lose(self, reason: str) -> None:
        if not self._is_giving_back:
            self.problem = self.problem or f"the lock was lost: {reason}"
            self._work.cancel()

    async def _receive_signals(self, *, task_status: trio.TaskStatus[None]) -> None:
        with trio.open_signal_receiver(*_ENDING, *_PASSED_ON) as signals:
            task_status.started()
            async for number in signals:
                if self._child is not None:
                    self._signal(self._child, number)
                if number in _ENDING:
                    self.was_ended = True
                    self._work.cancel()

    async def _end_child(self, child: trio.Process) -> None:
        if child.returncode is not None:
            return
        self._print_verbose("Ending the command")
        if not self.was_ended:
            self._signal(child, signal.SIGTERM)
        with trio.move_on_after(_GRACE_S):
            await child.wait()
            return
        self._print_verbose(f"The command did not exit within {_GRACE_S:g} s, killing it")
        self._signal(child, signal.SIGKILL)
        await child.wait()

    def _signal(self, child: trio.Process, number: int) -> None:
        if child.returncode is None:
            if os.getpgid(child.pid) == child.pid:
                os.killpg(child.pid, number)
            else:
                child.send_signal(number)

    async def _release(self) -> None:
        """Release the lock and destroy the session. Continue after errors: destroying the session also frees it."""
        self._is_giving_back = True
        destroy = partial(self._api.attempt, "PUT", f"/v1/session/destroy/{segment(self._session_id)}")
        with trio.move_on_after(_CLEAN_UP_S):
            for step in (self._lock.give_back, self._lock.clean_up, destroy):
                try:
                    await _in_thread(step)
                except (CallFailed, Conflict) as error:
                    self._print_verbose(str(error))
            self._print_verbose("Lock released")

    def _print_verbose(self, text: str) -> None:
        if self._verbose:
            click.echo(text, err=True)


async def _in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    """Run a blocking API call in a thread and return its result.

    If the task is cancelled, do not wait for the thread. The call then ends by its own timeout, within a minute.
    """
    return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True)
