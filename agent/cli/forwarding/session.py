"""The local listeners of a forwarding command, which follow the instances of their services."""

import errno
import logging
import random
import re
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import click
import trio

from agent.cli.common.client import CallFailed
from agent.cli.common.output import printable
from agent.cli.common.platform import IS_LINUX
from agent.cli.forwarding.child import run_child
from agent.cli.forwarding.control import ControlPlane, Denied, Instance, LoginEnded, Upstream
from agent.cli.forwarding.relay import SidecarStream, dial, relay, reset
from mesh.errors import Unreachable

POLL_S: Final = 3.0
POLL_S_MIN: Final = 0.5  # between the requests that failed connections cause
ATTEMPTS_MAX: Final = 3  # instances for one connection
AVOID_S: Final = 10.0  # an instance is tried last for this long after a failure
CONNECTIONS_MAX: Final = 1024  # of one port
START_S: Final = 3.0  # for a new login or intention to reach the gateway and the sidecars
REJECTION_S: Final = 0.05  # added to a handshake's duration: TLS 1.3 reports a rejection only after the handshake
FLUSH_S: Final = 2.0  # for data that the command sent just before it exited


class _Problems:
    """The latest problem of each port and of the API. A problem is printed once while it lasts."""

    def __init__(self) -> None:
        self._latest: dict[object, str] = {}

    def report(self, subject: object, problem: str) -> None:
        if problem not in self._latest.values():
            click.echo(f"mesh: {printable(problem)}", err=True)
        self._latest[subject] = problem

    def clear(self, subject: object) -> bool:
        """Forget the subject's problem, and return whether it had one."""
        return self._latest.pop(subject, None) is not None


class _Forwarder:
    """One local port. Sidecars enforce every denial; this class only reports it."""

    def __init__(self, control: ControlPlane, upstream: Upstream, calling: trio.Lock, problems: _Problems) -> None:
        self._control, self._upstream, self._calling, self._problems = control, upstream, calling, problems
        self._instances: tuple[Instance, ...] = ()
        self._requests = 0  # of the instances, counted when they start
        self._failure: CallFailed | None = None  # of the latest request
        self._avoided: dict[Instance, float] = {}  # until these times
        self.has_lost_connection = False
        self._is_stale = trio.Event()
        self.listeners: list[trio.SocketListener] = []
        self._relays: dict[SidecarStream, trio.CancelScope] = {}
        self._open = 0
        self.idle = trio.Event()
        self.idle.set()

    async def listen(self) -> int:
        """Listen on the loopback addresses, and return the port. `localhost` may mean either of them."""
        port = self._upstream.port
        for host in ("127.0.0.1", "::1"):
            try:
                if not (IS_LINUX or self.listeners):
                    _require_unused(port)
                self.listeners += await trio.open_tcp_listeners(port, host=host)
            except OSError as error:
                if host == "127.0.0.1" or error.errno == errno.EADDRINUSE:
                    other = f"{self._upstream.service}:{port + 10000 if port < 50000 else port - 10000}"
                    text = f"cannot listen on local port {port}: {error.strerror}. Choose another, such as {other}"
                    raise Unreachable(text) from None
            port = self.listeners[0].socket.getsockname()[1]
        return port

    def close(self) -> None:
        for listener in self.listeners:
            listener.socket.close()

    async def resolve(self) -> None:
        """Request the instances. Waiting callers share one request, which bounds their wait. Raise CallFailed."""
        requests = self._requests
        async with self._calling:
            if requests == self._requests:
                self._requests += 1
                request = partial(self._control.resolve, self._upstream)
                try:
                    self._instances = await trio.to_thread.run_sync(request, abandon_on_cancel=True)
                    self._failure = None
                except CallFailed as error:
                    self._failure = error
                self._close_distrusted()
            if self._failure is not None:
                raise self._failure
        self._avoided = {one: end for one, end in self._avoided.items() if end > trio.current_time()}

    def _close_distrusted(self) -> None:
        """Reset the connections to revoked instances, whose own sidecars may not do so."""
        for sidecar, scope in self._relays.items():
            if reason := sidecar.distrust_reason(self._control.latest):
                self._problems.report(self, f"closed a connection to {self._upstream.service}: {reason}")
                scope.cancel()

    async def probe(self) -> None:
        """Raise Unreachable unless a sidecar accepts a connection soon."""
        deadline = trio.current_time() + START_S
        while True:
            try:
                return await self._probe_once()
            except Unreachable:
                if trio.current_time() >= deadline:
                    raise
            await trio.sleep(POLL_S_MIN / 2)
            await self.resolve()

    async def _probe_once(self) -> None:
        started = trio.current_time()
        sidecar, instance = await self._connect()
        is_rejected = False
        try:
            with trio.move_on_after(min(trio.current_time() - started, 1.0) + REJECTION_S):
                is_rejected = not await sidecar.receive_some()
            await sidecar.send_eof()
        except trio.BrokenResourceError, OSError:
            is_rejected = True
        finally:
            sidecar.tcp.socket.close()
        if is_rejected:
            self._avoided[instance] = trio.current_time() + AVOID_S
            causes = "the instance is down, or its sidecar is Envoy"
            raise Unreachable(self._closed("closes every connection", causes))

    def _closed(self, what: str, causes: str) -> str:
        service, name = self._upstream.service, self._control.name
        return (
            f"{service} {what} of {name}: {causes}, or a policy denies it. An operator can run: "
            f"mesh explain -from {name} -to {service}"
        )

    async def _connect(self) -> tuple[SidecarStream, Instance]:
        # A weighted random order (Efraimidis and Spirakis).
        order = sorted(self._instances, key=lambda one: (one in self._avoided, random.expovariate(one.share)))
        failure = Unreachable(f"{self._upstream.service} has no healthy instance with a sidecar in this datacenter")
        for instance in order[:ATTEMPTS_MAX]:
            try:
                sidecar = await dial(self._control, self._upstream, instance)
            except Unreachable as error:
                self._avoided[instance] = trio.current_time() + AVOID_S
                self._is_stale.set()
                failure = error
            else:
                self._avoided.pop(instance, None)
                return sidecar, instance
        raise failure

    async def serve(self, client: trio.SocketStream) -> None:
        """Relay one local connection."""
        self._open += 1
        self.idle = trio.Event() if self.idle.is_set() else self.idle
        try:
            if self._open > CONNECTIONS_MAX:
                raise Unreachable(f"{self._upstream.service} has reached the limit of {CONNECTIONS_MAX} connections")
            if self._control.may_have_expired:  # a sidecar would reject it only after the handshake
                with suppress(CallFailed):
                    await self.resolve()
            try:
                sidecar, _ = await self._connect()
            except Unreachable:  # the instances may be outdated
                await self.resolve()
                sidecar, _ = await self._connect()
            await self._relay(client, sidecar)
        except (Unreachable, CallFailed) as error:
            self._is_stale.set()
            self._problems.report(self, str(error))
            reset(client)
        finally:
            self._open -= 1
            if not self._open:
                self.idle.set()

    async def _relay(self, client: trio.SocketStream, sidecar: SidecarStream) -> None:
        with trio.CancelScope() as self._relays[sidecar]:
            try:
                if await relay(client, sidecar):
                    self._problems.clear(self)
                else:
                    self.has_lost_connection = True
                    self._is_stale.set()
            finally:
                del self._relays[sidecar]

    async def follow(self) -> None:
        """Keep the instances and the certificate current, and return when the login has ended."""
        while True:
            await trio.sleep(POLL_S_MIN)
            with trio.move_on_after(POLL_S - POLL_S_MIN):
                await self._is_stale.wait()
            self._is_stale = trio.Event()
            if await self.refresh():
                return

    async def refresh(self) -> bool:
        """Request the instances, and print why connections fail. Return True if the login has ended."""
        try:
            await self.resolve()
        except CallFailed as error:
            is_outage = not isinstance(error, Denied)
            self._instances = self._instances if is_outage else ()
            self._problems.report(self._control if is_outage else self, str(error))
            return isinstance(error, LoginEnded)
        else:
            if self._problems.clear(self._control):
                click.echo(f"mesh: {self._control.api.address} responds again", err=True)
            if self.has_lost_connection:
                text = self._closed("has closed a connection", "the application or the network has ended it")
                self._problems.report(self, text)
        finally:
            self.has_lost_connection = False
        return False


def _require_unused(port: int) -> None:
    """Raise OSError if a server has the port on all addresses. Except on Linux, a loopback listener would shadow it."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            with socket.socket(family) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, sys.platform != "win32")  # ignores TIME_WAIT
                sock.bind(("", port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise


def _allow_many_connections() -> None:
    """Raise the limit on open files, which is 256 on macOS. Call it after the command has inherited the original."""
    logging.getLogger("trio.serve_listeners").disabled = True  # at the limit, a failed dial already prints the cause
    if sys.platform != "win32":
        from agent.system.process import raise_descriptor_limit

        raise_descriptor_limit()


def serve(control: ControlPlane, upstreams: Sequence[Upstream], command: Sequence[str]) -> int:
    """Forward until the command exits or, without one, until a signal or the end of the login. Return the status."""
    try:
        return trio.run(_serve, control, upstreams, command)
    except* KeyboardInterrupt:  # before the command has started, or after it has exited
        raise KeyboardInterrupt from None


async def _probe_all(forwarders: Sequence[_Forwarder]) -> None:
    """Probe the services concurrently, and raise the first failure."""
    try:
        async with trio.open_nursery() as nursery:
            for one in forwarders:
                nursery.start_soon(one.probe)
    except* (Unreachable, CallFailed) as failures:
        raise failures.exceptions[0] from None


async def _serve(control: ControlPlane, upstreams: Sequence[Upstream], command: Sequence[str]) -> int:
    calling, problems, status = trio.Lock(), _Problems(), 0
    forwarders = [_Forwarder(control, upstream, calling, problems) for upstream in upstreams]
    with ExitStack() as listening:
        for one in forwarders:
            listening.callback(one.close)
        try:
            ports = [await one.listen() for one in forwarders]
            for one in forwarders:
                await one.resolve()
            if not control.service:  # Consul's proxy starts before its upstreams and intentions
                await _probe_all(forwarders)
        except (Unreachable, CallFailed) as error:
            click.echo(f"Error: {error}", err=True)
            return 1

        async def follow(forwarder: _Forwarder) -> None:
            nonlocal status
            await forwarder.follow()
            if not command:
                status = 1
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for one in forwarders:
                nursery.start_soon(follow, one)
                await nursery.start(partial(trio.serve_listeners, one.serve, one.listeners))
            if command:
                names = (re.sub(r"\W", "_", f"MESH_UPSTREAM_PORT_{one.service}").upper() for one in upstreams)
                variables = dict(zip(names, map(str, ports), strict=True))
                status = await run_child(command, variables, _allow_many_connections)
                with trio.move_on_after(FLUSH_S):
                    await trio.sleep(REJECTION_S / 5)  # a last connection may not have been accepted yet
                    for one in forwarders:
                        await one.idle.wait()
                with trio.move_on_after(FLUSH_S):
                    for one in forwarders:
                        if status or one.has_lost_connection:
                            await one.refresh()  # print the reason for a denial since the last poll
            else:
                _allow_many_connections()
                with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
                    for upstream, port in zip(upstreams, ports, strict=True):
                        click.echo(f"Forwarding 127.0.0.1:{port} to {upstream.service} as {control.name}")
                    await anext(signals)
            nursery.cancel_scope.cancel()
    return status
