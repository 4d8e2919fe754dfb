"""A running copy of the application, as its users and operators see it on either platform."""

import json
import subprocess
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path

import msgspec

from tests.acceptance.application import CLIENT, INSTANCES, Instance, url
from tests.k8s.support import PATIENCE_S, eventually

_END = "\n--end--\n"
_CURL = ("curl", "--silent", "--noproxy", "*", "--max-time", "30", "--write-out", f"\n%{{http_code}}{_END}")


class Response(msgspec.Struct, frozen=True, kw_only=True):
    status: int  # 0 if the connection failed
    body: str

    @property
    def responder(self) -> str:
        """The instance of podinfo that responded to `/`, or else the error."""
        return json.loads(self.body)["message"] if self.status == 200 else f"{self.status} {self.body}"


def statuses(responses: Sequence[Response]) -> Counter[int]:
    return Counter(response.status for response in responses)


def responders(responses: Sequence[Response]) -> Counter[str]:
    return Counter(response.responder for response in responses)


def _curl(run: Callable[..., str], arguments: Sequence[str]) -> list[Response]:
    output = run(*_CURL, *arguments)
    results = [result.rpartition("\n") for result in output.split(_END)[:-1]]
    assert results, output
    return [Response(status=int(status), body=body) for body, _, status in results]


class Shop(ABC):
    """The application, in the mesh or without it. In URLs, curl expands `[1-10]` to ten requests."""

    exposed: Instance  # `network` has a route to its address, but no permission to call it

    @abstractmethod
    def command_in(self, instance: Instance) -> Sequence[str]:
        """Return the start of a command that runs inside an instance."""

    @abstractmethod
    def log(self, instance: Instance) -> str: ...

    @abstractmethod
    def address(self, instance: Instance) -> str: ...

    @abstractmethod
    def site_address(self, service: str) -> str:
        """Return the host and port of a published service: the gateway's, or its own without Mesh."""

    @abstractmethod
    def network(self) -> AbstractContextManager[None]:
        """Enter the network of the host that runs the instances of node 0."""

    @abstractmethod
    def redeploy(self, instance: Instance) -> None: ...

    def run_outside(self, *command: str) -> str:
        """Run a command on that host, outside the mesh. Return its output, whether or not it succeeds."""
        with self.network():
            done = subprocess.run(command, input="", capture_output=True, errors="replace", timeout=PATIENCE_S)
        return done.stdout + done.stderr

    def run(self, instance: Instance, *command: str) -> str:
        return self.run_outside(*self.command_in(instance), *command)

    def call(self, *arguments: str, caller: Instance = CLIENT) -> list[Response]:
        """Run curl in an instance. podinfo drops log lines beyond 100 a second, hence the rate."""
        return _curl(partial(self.run, caller), ("--rate", "40/s", *arguments))

    def call_outside(self, *arguments: str) -> list[Response]:
        return _curl(self.run_outside, ("--rate", "40/s", *arguments))

    def visit(self, service: str, path: str, *options: str) -> list[Response]:
        """Request a page of a published service."""
        target = ("--connect-to", f"::{self.site_address(service)}", f"http://{service}.example{path}")
        return self.call_outside(*options, *target)

    def order(self, name: str, *options: str) -> list[Response]:
        return self.visit("storefront", f"/orders/{name}", "--data", "", *options)

    def ride(self, name: str, *options: str) -> list[Response]:
        return self.visit("frontend", f"/dispatch?customer=123&name={name}", *options)

    def requests(self) -> Counter[tuple[str, str]]:
        """Return the instance and the log line of each request that a server has executed."""
        servers = [instance for instance in INSTANCES.values() if instance.request_line]
        with ThreadPoolExecutor() as pool:
            logs = list(zip(servers, pool.map(self.log, servers), strict=True))
        lines = ((server, line) for server, log in logs for line in log.splitlines())
        return Counter((server.name, line) for server, line in lines if server.request_line in line)

    @contextmanager
    def executions(self) -> Iterator[Counter[str]]:
        """Count the requests that each instance executes in the block. The counts are available after it."""
        before, counts = self.requests(), Counter()
        yield counts
        counts.update(name for name, _ in (self.requests() - before).elements())

    def wait_until_serving(self) -> None:
        def failures():
            # podinfo reports the failure of its backend in a response with 200.
            responses = [*self.order("first"), *self.ride("first"), *self.visit("catalog", "/")]
            responses += self.call(url("reviews"), url("pricing"), url("jaeger", "/api/services"))
            return [response for response in responses if response.status != 200 or "backend" in response.body]

        eventually(failures, lambda failed: not failed)

    def save_logs(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        for instance in INSTANCES.values():
            (folder / f"{instance.name}.log").write_text(self.log(instance))


class MeshShop(Shop):
    """The copy in the mesh."""

    @abstractmethod
    def mesh(self, *arguments: str) -> str:
        """Run a command of Mesh on the server. Return its output, whether or not it succeeds."""

    @abstractmethod
    def check_on(self, host: str) -> str:
        """Return the output of `mesh check -format=json` on a host, or in one of Mesh's pods."""

    @abstractmethod
    def apply_settings(self, settings: dict) -> None:
        """Replace the mesh-wide settings."""

    @abstractmethod
    def host_name(self, service: str) -> str: ...

    @abstractmethod
    def catalog_name(self, service: str) -> str: ...

    @abstractmethod
    def access_log(self) -> str:
        """Return the proxies' standard output, from where the platform's users read it."""

    @abstractmethod
    def mesh_log(self) -> str: ...

    @abstractmethod
    def prometheus_config(self) -> dict:
        """Return the manual's configuration, for a Prometheus that runs in `network`."""

    def wait_until_serving(self) -> None:
        super().wait_until_serving()
        both = {f"{service}-{version}" for service in ("catalog", "pricing") for version in ("v1", "v2")}
        urls = url("catalog", "/?[1-30]"), url("pricing", "/?[1-6]")
        eventually(lambda: responders(self.call(*urls)), lambda responded: responded.keys() == both)

    def save_logs(self, folder: Path) -> None:
        super().save_logs(folder)
        (folder / "mesh.log").write_text(self.mesh_log())
        (folder / "access.log").write_text(self.access_log())
        (folder / "check.log").write_text(self.mesh("check"))
