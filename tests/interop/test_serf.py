"""Real `serf` agents (Debian package serf) and ours in one pool, seen from both sides."""

import base64
import functools
import json
import random
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TextIO

import pytest
import trio

from agent.cluster.gossip.driver import GossipDriver
from mesh.gossip.config import LAN
from mesh.gossip.events import GossipEvent, QueryReceived, UserEventReceived
from mesh.gossip.internal_queries import KeyResponse, encode_key_request
from tests.support.agents import processes
from tests.support.agents.clusters import until
from tests.support.host.namespaces import hosts, needs_namespaces
from tests.support.host.needs import needs

pytestmark = needs("serf")
# A rumour that misses somebody is repaired by the next full exchange, 30 s later at most; all else takes seconds.
LIMIT_S = 120.0
KEY, NEW_KEY = bytes(range(32)), bytes(range(16))
# Three times as long as a suspicion lasts at least among six.
LOSS_S = 12.0


@contextmanager
def serf_agent(name: str, host: str, folder: Path, *arguments: str, join: str | None = None) -> Iterator[Serf]:
    command = ["serf", "agent", f"-node={name}", f"-bind={host}:7946", f"-rpc-addr={host}:7373", "-profile=lan"]
    # Retried, for the agent to join may not listen yet.
    command += [f"-retry-join={join}", "-retry-interval=200ms"] if join else []
    log = folder / f"{name}.log"
    with log.open("w") as output:
        process = subprocess.Popen([*command, *arguments], stdout=output, stderr=output, start_new_session=True)
    try:
        yield Serf(name, host, process, log)
    finally:
        if process.poll() is None:
            process.kill()
        process.wait(10)


class Serf:
    def __init__(self, name: str, host: str, process: subprocess.Popen, log: Path) -> None:
        self.name = name
        self.host = host
        self.process = process
        self.log = log

    async def wait_listening(self) -> None:
        async def accepts() -> bool:
            try:
                stream = await trio.open_tcp_stream(self.host, 7373)
            except OSError:
                return False
            await stream.aclose()
            return True

        with trio.fail_after(LIMIT_S):
            while not await accepts():
                assert self.process.poll() is None, self.log.read_text()
                await trio.sleep(0.05)

    async def members(self) -> dict[str, dict]:
        result = await self._run("members", "-format=json")
        assert result.returncode == 0, (result.stdout, result.stderr, self.process.poll(), self.log.read_text())
        return {member["name"]: member for member in json.loads(result.stdout)["members"]}

    async def wait_members(self, names: Iterable[str], status: str, **tags: str) -> None:
        members: dict[str, dict] = {}

        def fits(name: str) -> bool:
            found = members.get(name)
            return found is not None and found["status"] == status and tags.items() <= found["tags"].items()

        with trio.move_on_after(LIMIT_S):
            while True:
                members = await self.members()
                if all(map(fits, names)):
                    return
                await trio.sleep(0.1)
        raise AssertionError(f"{self.name} does not see {names} {status} {tags}: {members}")

    async def run(self, *command: str) -> int:
        """The exit status of that `serf` command."""
        return (await self._run(*command)).returncode

    async def output(self, *command: str) -> str:
        """What that `serf` command prints."""
        return (await self._run(*command)).stdout.decode()

    async def wait_response(self, node: str, query: str, response: bytes) -> None:
        """Send a query, and wait for that response. `serf query` itself always runs until its timeout."""
        command = ["serf", "query", f"-rpc-addr={self.host}:7373", f"-node={node}", f"-timeout={LIMIT_S}s", query]
        async with trio.open_nursery() as nursery:
            process = await nursery.start(functools.partial(trio.run_process, command, stdout=subprocess.PIPE))
            printed = b""
            while response not in printed:
                more = await process.stdout.receive_some()
                assert more, printed
                printed += more
            nursery.cancel_scope.cancel()

    async def _run(self, *command: str) -> subprocess.CompletedProcess:
        rpc = f"-rpc-addr={self.host}:7373"
        with trio.fail_after(LIMIT_S):
            return await trio.run_process(
                ["serf", command[0], rpc, *command[1:]], check=False, capture_stdout=True, capture_stderr=True
            )


@contextmanager
def octet(second: int) -> Iterator[str]:
    """A loopback network of our own: 127.<second>.x.y."""
    for third in random.SystemRandom().sample(range(1, 250), 20):
        with socket.socket() as probe:
            try:
                probe.bind((f"127.{second}.{third}.1", 7946))
            except OSError:
                continue
        yield f"127.{second}.{third}"
        return
    raise AssertionError("no free loopback network")


def ours(name: str, host: str, events: list[GossipEvent], keys: tuple[bytes, ...] = (), **tags: str) -> GossipDriver:
    return GossipDriver(
        name=name,
        bind=(host, 7946),
        advertise=(host, 7946),
        tags=tags,
        config=LAN,
        keys=keys,
        rng=random.Random(name),
        on_event=events.append,
    )


@contextmanager
def mesh_process(
    name: str, host: str, seed: str, keys: tuple[bytes, ...], log: TextIO | None = None
) -> Iterator[subprocess.Popen]:
    """An agent of ours in a process of its own, to be killed; its log has a line for each event."""
    program = (
        "import logging, random, sys, trio\n"
        "from agent.cluster.gossip.driver import GossipDriver\n"
        "from mesh.errors import Unreachable\n"
        "from mesh.gossip.config import LAN\n"
        "async def main():\n"
        f"    driver = GossipDriver(name={name!r}, bind=({host!r}, 7946), advertise=({host!r}, 7946), tags={{}},\n"
        f"        config=LAN, keys={keys!r}, rng=random.Random({name!r}), on_event=lambda event: None)\n"
        "    async with trio.open_nursery() as nursery:\n"
        "        await nursery.start(driver.run)\n"
        "        while len(driver.members()) < 2:\n"
        "            try:\n"
        f"                await driver.join([{seed!r}])\n"
        "            except Unreachable:\n"
        "                await trio.sleep(0.2)\n"
        "logging.basicConfig(level=logging.INFO, stream=sys.stdout)\n"
        "trio.run(main)\n"
    )
    process = subprocess.Popen([sys.executable, "-c", program], stdout=log or subprocess.DEVNULL)
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.wait(10)


def text(key: bytes) -> str:
    return base64.b64encode(key).decode()


def status(driver: GossipDriver, name: str) -> str | None:
    return {member.name: member.status for member in driver.members()}.get(name)


async def test_five_mesh_and_five_serf_agents_interoperate(tmp_path):
    with octet(79) as net, ExitStack() as stack:
        encrypt = f"-encrypt={text(KEY)}"
        serfs = [
            stack.enter_context(
                serf_agent(f"serf{n}", f"{net}.{n}", tmp_path, encrypt, join=f"{net}.1" if n > 1 else None)
            )
            for n in range(1, 6)
        ]
        for serf in serfs:
            await serf.wait_listening()
        killed = stack.enter_context(mesh_process("mesh5", f"{net}.15", f"{net}.1", (KEY,)))
        async with trio.open_nursery() as nursery:
            received: dict[str, list[GossipEvent]] = {f"mesh{n}": [] for n in range(1, 5)}
            meshes = [
                ours(name, f"{net}.{n}", events, (KEY,), side="python")
                for n, (name, events) in enumerate(received.items(), start=11)
            ]
            for mesh in meshes:
                await nursery.start(mesh.run)
                assert await mesh.join([f"{net}.1", f"{net}.99"]) == 1
            names = [f"{kind}{n}" for kind in ("serf", "mesh") for n in range(1, 6)]
            await everyone_sees(meshes, serfs, names, "alive")
            assert (await serfs[4].members())["mesh1"]["addr"] == f"{net}.11:7946"

            await change_tags(meshes, serfs)
            await speak(meshes, serfs, received)
            await rotate_keys(meshes, serfs)

            # Graceful leaves, both ways.
            await meshes.pop().leave()
            serfs.pop().process.send_signal(signal.SIGINT)
            await everyone_sees(meshes, serfs, ["mesh4", "serf5"], "left")

            # Killed processes, both ways.
            killed.kill()
            serfs.pop().process.kill()
            await everyone_sees(meshes, serfs, ["mesh5", "serf4"], "failed")

            # An operator removes a failed member: at our side, and at theirs.
            assert await meshes[0].force_leave("serf4")
            assert await serfs[0].run("force-leave", "mesh5") == 0
            await everyone_sees(meshes, serfs, ["mesh5", "serf4"], "left")
            for mesh in meshes:
                assert not any(
                    reason in mesh.counters for reason in ("msgpack", "field", "decrypt", "checksum", "type")
                )
            nursery.cancel_scope.cancel()


async def everyone_sees(meshes: list[GossipDriver], serfs: list[Serf], names: list[str], wanted: str) -> None:
    for mesh in meshes:
        await until(lambda mesh=mesh: all(status(mesh, name) == wanted for name in names), timeout_s=LIMIT_S)
    for serf in serfs:
        await serf.wait_members(names, wanted)


async def change_tags(meshes: list[GossipDriver], serfs: list[Serf]) -> None:
    meshes[0].set_tags({"side": "python", "dc": "dc2"})
    assert await serfs[1].run("tags", "-set", "side=gopher") == 0
    await serfs[2].wait_members(["mesh1"], "alive", dc="dc2")
    await until(
        lambda: {member.name: member.tags for member in meshes[1].members()}["serf2"] == {"side": "gopher"},
        timeout_s=LIMIT_S,
    )


async def speak(meshes: list[GossipDriver], serfs: list[Serf], heard: dict[str, list[GossipEvent]]) -> None:
    """User events and queries, both ways."""
    assert await serfs[0].run("event", "deploy", "1") == 0
    meshes[0].fire_event("restart", b"2")
    for events in heard.values():
        await until(
            lambda events=events: (
                {("deploy", b"1"), ("restart", b"2")}
                == {(event.name, event.payload) for event in events if isinstance(event, UserEventReceived)}
            )
        )
    for serf in serfs:
        await until(lambda serf=serf: "user-event: restart" in serf.log.read_text(), timeout_s=LIMIT_S)

    async def answer() -> None:
        def asked() -> list[QueryReceived]:
            return [
                event for event in heard["mesh2"] if isinstance(event, QueryReceived) and event.query.name == "disk"
            ]

        await until(asked, timeout_s=LIMIT_S)
        meshes[1].answer(asked()[0], b"42 percent")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        await serfs[0].wait_response("mesh2", "disk", b"42 percent")


async def rotate_keys(meshes: list[GossipDriver], serfs: list[Serf]) -> None:
    """Each side takes a step; the commands fail when one member does not follow."""
    assert await serfs[0].run("keys", f"-install={text(NEW_KEY)}") == 0
    used = await meshes[0].query("_serf_use-key", encode_key_request(NEW_KEY), wants_ack=True, relay_factor=2)
    assert used.acks == used.answers.keys() == {member.name for member in meshes[0].members()}
    assert all(KeyResponse.decode(response).succeeded for response in used.answers.values())
    assert await serfs[0].run("keys", f"-remove={text(KEY)}") == 0
    assert f"{text(NEW_KEY)}  [10/10]" in await serfs[1].output("keys", "-list")


@needs_namespaces
def test_mesh_agents_survive_packet_loss_as_long_as_serf_agents(tmp_path):
    """In clear text. All are on one host, whose kernel drops every fifth packet."""
    theirs, own = {"serf1", "serf2", "serf3"}, {"mesh1", "mesh2", "mesh3"}
    with hosts(1) as (host,), host.entered(), ExitStack() as stack:
        serfs = [
            stack.enter_context(serf_agent(name, f"127.0.0.{n}", tmp_path, join="127.0.0.1" if n > 1 else None))
            for n, name in enumerate(sorted(theirs), start=1)
        ]
        logs = [serf.log for serf in serfs]
        for n, name in enumerate(sorted(own), start=11):
            logs.append(tmp_path / f"{name}.log")
            with logs[-1].open("w") as log:
                stack.enter_context(mesh_process(name, f"127.0.0.{n}", "127.0.0.1", (), log))

        def seen(event: str) -> list[set[str]]:
            return [set(re.findall(rf"{event}: (\w+)", log.read_text())) for log in logs]

        processes.wait_until(lambda: seen("MemberJoin(?:ed)?") == [theirs | own] * 6, why=lambda: str(seen("Member.*")))
        drop = "meta l4proto { tcp, udp } numgen random mod 5 == 0 drop"
        rules = f"table ip loss {{ chain input {{ type filter hook input priority 0; {drop}; }}; }}"
        subprocess.run(["nft", rules], check=True)
        time.sleep(LOSS_S)
        failed = set().union(*seen("MemberFailed"))
        assert not failed & own or failed & theirs, failed


async def test_agent_without_the_key_neither_joins_nor_disturbs(tmp_path):
    events: list[GossipEvent] = []
    with octet(80) as net, serf_agent("serf1", f"{net}.1", tmp_path, f"-encrypt={text(KEY)}") as serf1:
        await serf1.wait_listening()
        async with trio.open_nursery() as nursery:
            with_key = ours("with-key", f"{net}.11", events, (KEY,))
            other_key = ours("other-key", f"{net}.12", [], (bytes(32),))
            for driver in (with_key, other_key):
                await nursery.start(driver.run)
            await with_key.join([f"{net}.1"])
            for seed in (f"{net}.1", f"{net}.11"):
                with pytest.raises(Exception, match="could be joined"):
                    await other_key.join([seed])
            await serf1.wait_members(["with-key"], "alive")
            assert "other-key" not in await serf1.members()
            assert status(with_key, "other-key") is None
            assert with_key.counters["decrypt"] == 1
            nursery.cancel_scope.cancel()
