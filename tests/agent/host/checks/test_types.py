"""Every type of check but http, each against a real counterpart on a socket, or a command."""

import json
import os
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from cryptography import x509
from hyperframe.frame import GoAwayFrame

from agent.common.definitions import check_definition
from agent.system.checks.docker import ContainerOutputs
from agent.system.commands import Tail
from mesh.model.check import CheckStatus
from tests.support.agents.processes import gone
from tests.support.credentials.certificates import CA, KEY, LEAF, OTHER_KEY, key_pem, pem
from tests.support.host.loopback import free_ports
from tests.support.peers.check_targets import health, http2_server, listening, run_check, self_signed


async def run(**fields: object) -> tuple[CheckStatus, str]:
    return await run_check(check_definition({"Name": "c", "Interval": "10s", **fields}))


# -- tcp, udp


async def test_a_tcp_connection_is_enough_to_pass() -> None:
    async with listening() as address:
        assert await run(TCP=address) == ("passing", f"TCP connect {address}: Success")
    assert await run(TCP=address) == ("critical", f"TCP connect {address}: Connection refused")


async def test_a_tcp_check_with_tls_needs_a_trusted_certificate(tmp_path: Path) -> None:
    async with encrypted(self_signed("app.internal", tmp_path)) as address:
        status, output = await run(TCP=address, TCPUseTLS=True)
        assert status == "critical"
        assert "certificate verify failed" in output
        assert await run(TCP=address, TCPUseTLS=True, TLSSkipVerify=True) == (
            "passing",
            f"TCP+TLS connect {address}: Success",
        )


async def test_udp_passes_unless_the_port_is_unreachable() -> None:
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as silent:
        await silent.bind(("127.0.0.1", free_ports(1)[0]))
        address = "{}:{}".format(*silent.getsockname())
        assert await run(UDP=address, Timeout="50ms") == ("passing", f"UDP connect {address}: Success")
    assert await run(UDP=address) == ("critical", f"UDP connect {address}: Connection refused")


# -- HTTP/2


@asynccontextmanager
async def encrypted(context: ssl.SSLContext) -> AsyncIterator[str]:
    """A server that shakes hands and waits."""

    async def serve(stream: trio.SocketStream) -> None:
        tls = trio.SSLStream(stream, context, server_side=True)
        try:
            await tls.do_handshake()
            await tls.receive_some()
        except trio.BrokenResourceError:
            return
        finally:
            await trio.aclose_forcefully(tls)

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, listeners)
        yield "{}:{}".format(*listeners[0].socket.getsockname())
        nursery.cancel_scope.cancel()


async def test_grpc_checks_the_health_of_the_server_or_of_one_service() -> None:
    async with http2_server(health({b"": 1, b"shop.Cart": 2, b"shop.New": 0})) as address:
        assert await run(GRPC=address) == ("passing", f"gRPC check {address}: success")
        assert await run(GRPC=f"{address}/shop.Cart") == (
            "critical",
            f"gRPC {address}/shop.Cart serving status: NOT_SERVING",
        )
        assert (await run(GRPC=f"{address}/shop.New"))[1].endswith("serving status: UNKNOWN")
        assert await run(GRPC=f"{address}/x") == ("critical", f"gRPC {address}/x: error 5: unknown service")
    assert await run(GRPC=address) == ("critical", f"gRPC {address}: Connection refused")


@pytest.mark.parametrize(
    ("last_stream", "error", "status"),
    [(1, 0, "passing"), (2**31 - 1, 0, "passing"), (1, 2, "critical"), (0, 0, "critical")],
)
async def test_a_server_that_is_shutting_down_still_passes(last_stream: int, error: int, status: str) -> None:
    goaway = GoAwayFrame(0, last_stream_id=last_stream, error_code=error).serialize()
    async with http2_server(health({b"": 1}), before_answers=goaway) as address:
        assert (await run(GRPC=address))[0] == status


async def test_a_certificate_without_key_identifiers_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dates = {"not_before_s": time.time() - 60, "not_after_s": time.time() + 3600}
    root = CA.change(key=OTHER_KEY, **dates)
    leaf = LEAF.change(names=(x509.DNSName("app.internal"),), **dates)
    (tmp_path / "root.pem").write_text(pem(root.build()))
    (tmp_path / "leaf.pem").write_text(key_pem(KEY) + pem(leaf.build(root.build(), OTHER_KEY)))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "leaf.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "root.pem"))
    async with encrypted(context) as address:
        result = await run(TCP=address, TCPUseTLS=True, TLSServerName="app.internal")
    assert result == ("passing", f"TCP+TLS connect {address}: Success")


async def test_http2_checks_speak_tls_and_agree_on_the_protocol(tmp_path: Path) -> None:
    context = self_signed("app.internal", tmp_path)
    context.set_alpn_protocols(["h2"])
    async with http2_server(health({b"": 1}), context) as address:
        assert (await run(GRPC=address, GRPCUseTLS=True, TLSSkipVerify=True))[0] == "passing"
        assert await run(H2PING=address, TLSSkipVerify=True) == ("passing", "HTTP2 ping was successful")
        status, output = await run(H2PING=address)
    assert status == "critical"
    assert output.startswith(f"Failed to dial to {address}: ")
    assert "certificate verify failed" in output


async def test_a_ping_needs_an_http2_server() -> None:
    async with http2_server(health({})) as address:
        assert await run(H2PING=address, H2PingUseTLS=False) == ("passing", "HTTP2 ping was successful")
    async with listening(lambda head: b"HTTP/1.1 400 Bad Request\r\n\r\n") as address:
        status, output = await run(H2PING=address, H2PingUseTLS=False)
    assert status == "critical"
    assert output.startswith("HTTP2 ping failed: ")


# -- commands


@pytest.mark.parametrize(("code", "status"), [(0, "passing"), (1, "warning"), (2, "critical"), (127, "critical")])
async def test_a_scripts_exit_status_decides_and_its_output_is_shown(code: int, status: str) -> None:
    script = f"echo out; echo err >&2; exit {code}"
    assert await run(Args=["sh", "-c", script]) == (status, "out\nerr\n")


async def test_a_missing_script_is_critical() -> None:
    assert await run(Args=["/nowhere/check"]) == ("critical", "/nowhere/check: No such file or directory")


async def test_only_the_end_of_a_long_output_is_shown() -> None:
    status, output = await run(Args=["sh", "-c", "head -c 100000 /dev/zero | tr '\\0' x; echo end"])
    assert status == "passing"
    assert output == "Captured 4096 of 100004 bytes\n...\n" + "x" * 4092 + "end\n"


async def test_a_script_that_hangs_is_killed_with_its_children(tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    script = f"sleep 600 & echo $! $$ > {pids}; echo busy; wait"
    assert await run(Args=["sh", "-c", script], Timeout="1s") == ("critical", "Timed out (1s) running check\n\nbusy\n")
    for pid in pids.read_text().split():
        await gone(int(pid))


async def test_a_removed_check_leaves_no_process(tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    os.mkfifo(pids)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: run(Args=["sh", "-c", f"echo $$ > {pids}; sleep 600"]))
        pid = int(await trio.to_thread.run_sync(pids.read_text))
        nursery.cancel_scope.cancel()
    await gone(pid)


async def test_a_script_that_leaves_a_process_behind_is_not_waited_for() -> None:
    assert await run(Args=["sh", "-c", "echo done; sleep 60 & exit 0"]) == ("passing", "done\n")


@pytest.mark.parametrize(
    ("state", "code", "status", "output"),
    [
        ("active", 0, "passing", 'Service "web.service" is healthy'),
        ("activating", 3, "warning", 'OS Service unhealthy: "web.service": activating'),
        ("failed", 3, "critical", 'OS Service unhealthy: "web.service": failed'),
    ],
)
async def test_a_systemd_check_follows_the_state_of_the_unit(
    state: str, code: int, status: str, output: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f'#!/bin/sh\n[ "$*" = "is-active -- web.service" ] || exit 9\necho {state}\nexit {code}\n')
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert await run(OSService="web.service") == (status, output)


# -- docker


@asynccontextmanager
async def docker(folder: Path, exit_code: int, output: bytes) -> AsyncIterator[list[tuple[str, object]]]:
    """Docker's Engine API, as far as commands in one container called `web` go. Yields what was asked."""
    asked: list[tuple[str, object]] = []

    def answer(target: str) -> tuple[int, bytes]:
        match target:
            case "POST /containers/web/exec":
                return 201, b'{"Id": "e1"}'
            case "POST /containers/paused/exec":
                return 409, b'{"message": "paused"}'
            case "POST /exec/e1/start":
                return 200, output
            case "GET /exec/e1/json":
                return 200, json.dumps({"ExitCode": exit_code, "Running": False}).encode()
        return 404, b'{"message": "no such container"}'

    async def serve(stream: trio.SocketStream) -> None:
        async with stream:
            data = b""
            while b"\r\n\r\n" not in data:
                data += await stream.receive_some(65536)
            head, _, body = data.partition(b"\r\n\r\n")
            length = next(
                (int(line[15:]) for line in head.lower().split(b"\r\n") if line[:15] == b"content-length:"), 0
            )
            while len(body) < length:
                body += await stream.receive_some(65536)
            target = head.decode().partition(" HTTP/1.1")[0]
            asked.append((target, json.loads(body) if body else None))
            status, text = answer(target)
            await stream.send_all(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(text), text))

    listener = trio.socket.socket(trio.socket.AF_UNIX)
    await listener.bind(str(folder / "docker.sock"))
    listener.listen()
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, [trio.SocketListener(listener)])
        yield asked
        nursery.cancel_scope.cancel()


async def test_a_command_in_a_container_decides_as_a_script_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")
    outputs = b"\1\0\0\0\0\0\0\5slow\n" + b"\2\0\0\0\0\0\0\0" + b"\2\0\0\0\0\0\0\7no disk"
    async with docker(tmp_path, 1, outputs) as asked:
        assert await run(DockerContainerID="web", Args=["/check", "-v"]) == ("warning", "slow\nno disk")
        assert await run(DockerContainerID="gone", Args=["/check"]) == (
            "critical",
            "docker container gone: create exec failed for unknown container gone",
        )
        assert (await run(DockerContainerID="paused", Args=["/check"]))[1].endswith("is paused or stopped")
    assert asked[0][1] == {"AttachStdout": True, "AttachStderr": True, "Cmd": ["/check", "-v"]}
    assert asked[1][1] == {"Detach": False, "Tty": False}
    assert [target for target, _ in asked[:3]] == [
        "POST /containers/web/exec", "POST /exec/e1/start", "GET /exec/e1/json",
    ]  # fmt: skip
    status, output = await run(DockerContainerID="web", Args=["/check"])
    assert (status, output) == (
        "critical",
        f"docker container web: cannot reach Docker at {os.environ['DOCKER_HOST']}: Connection refused",
    )


async def test_stdout_and_stderr_are_separated_however_they_are_chunked() -> None:
    pieces = [b"a", b"", b"bcd" * 100, b"\1\0\0\0"]
    stream = b"".join(
        bytes((1 + number % 2, 0, 0, 0)) + len(piece).to_bytes(4, "big") + piece for number, piece in enumerate(pieces)
    )
    for size in range(1, 12):
        outputs = ContainerOutputs(1000)
        for at in range(0, len(stream), size):
            outputs.add(stream[at : at + size])
        assert outputs.text.encode() == b"".join(pieces)


def test_the_tail_keeps_the_last_bytes_for_any_chunking() -> None:
    tail = Tail(4)
    for piece in (b"ab", b"", b"cdefgh", b"i"):
        tail.add(piece)
    assert (tail.text, tail.total_bytes) == ("fghi", 9)
