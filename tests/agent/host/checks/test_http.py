"""The http check, and what a hostile server can do to the agent that checks it: nothing."""

import gzip
import struct
import tracemalloc
from pathlib import Path

import pytest
import trio

from agent.common.definitions import check_definition
from mesh.model.check import CheckDefinition
from tests.support.peers.check_targets import answer_with, listening, run_check, self_signed


def http_check(url: str, **fields: object) -> CheckDefinition:
    return check_definition({"Name": "c", "HTTP": url, "Interval": "10s", **fields})


@pytest.mark.parametrize(
    ("line", "status"),
    [("200 OK", "passing"), ("204 No Content", "passing"), ("299", "passing"), ("429 Too Many Requests", "warning"),
     ("404 Not Found", "critical"), ("500 Internal Server Error", "critical"), ("304 Not Modified", "critical")],
)  # fmt: skip
async def test_the_http_response_decides_the_status_and_is_shown(line: str, status: str) -> None:
    async with listening(answer_with(line, b"body")) as address:
        body = "" if line.startswith(("204", "304")) else "body"
        assert await run_check(http_check(f"http://{address}/x")) == (
            status,
            f"HTTP GET http://{address}/x: {line} Output: {body}",
        )


async def test_an_http_check_sends_the_configured_request() -> None:
    heads: list[bytes] = []

    def answer(head: bytes) -> bytes:
        heads.append(head)
        return answer_with("200 OK")(head)

    async with listening(answer) as address:
        await run_check(http_check(f"http://{address}/p?q=1", Method="put", Header={"X-A": ["1", "2"]}, Body="hello"))
        await run_check(http_check(f"http://{address}/", Header={"User-Agent": ["mine"]}))
    first, second = (head.decode().lower() for head in heads)
    assert first.startswith("put /p?q=1 http/1.1")
    assert "user-agent: consul health check" in first
    assert "x-a: 1" in first
    assert "x-a: 2" in first
    assert "content-length: 5" in first
    assert second.count("user-agent") == 1
    assert "user-agent: mine" in second


async def test_redirects_are_followed_unless_disabled() -> None:
    async with listening(answer_with("200 OK")) as target:
        redirect = answer_with("302 Found", b"", f"Location: http://{target}/")
        async with listening(redirect) as address:
            assert (await run_check(http_check(f"http://{address}/")))[0] == "passing"
            assert (await run_check(http_check(f"http://{address}/", DisableRedirects=True)))[0] == "critical"


async def test_a_redirect_loop_ends() -> None:
    async with listening(answer_with("302 Found", b"", "Location: /again")) as address:
        status, output = await run_check(http_check(f"http://{address}/"))
    assert status == "critical"
    assert "redirect" in output


async def test_only_the_first_bytes_of_a_body_are_shown() -> None:
    async with listening(answer_with("200 OK", b"x" * 1_000_000)) as address:
        status, output = await run_check(http_check(f"http://{address}/"))
    assert status == "passing"
    assert output.endswith("Output: " + "x" * 4096)


@pytest.mark.parametrize(
    "garbage", [b"", b"SSH-2.0\r\n\r\n", b"HTTP/1.1 999999 X\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n"]
)
async def test_a_malformed_response_is_critical(garbage: bytes) -> None:
    async with listening(lambda head: garbage) as address:
        assert (await run_check(http_check(f"http://{address}/")))[0] == "critical"


async def test_an_untrusted_certificate_is_critical_unless_verification_is_skipped(tmp_path: Path) -> None:
    context = self_signed("app.internal", tmp_path)
    names: list[str | None] = []
    context.sni_callback = lambda connection, name, old: names.append(name)
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    host, port = listeners[0].socket.getsockname()
    url = f"https://{host}:{port}/"

    async def serve(stream: trio.SocketStream) -> None:
        tls = trio.SSLStream(stream, context, server_side=True)
        try:
            await tls.do_handshake()
            await tls.receive_some()
            await tls.send_all(answer_with("200 OK")(b""))
        except trio.BrokenResourceError:
            return
        finally:
            await trio.aclose_forcefully(tls)

    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, listeners)
        status, output = await run_check(http_check(url))
        assert status == "critical"
        assert "certificate" in output.lower()
        assert (await run_check(http_check(url, TLSSkipVerify=True, TLSServerName="app.internal")))[0] == "passing"
        nursery.cancel_scope.cancel()
    assert names[-1] == "app.internal"


async def test_a_closed_port_is_critical_with_the_reason() -> None:
    async with listening() as address:
        pass
    status, output = await run_check(http_check(f"http://{address}/"))
    assert status == "critical"
    assert output == f'GET "http://{address}/": Connection refused'


async def test_a_reset_after_a_complete_response_is_not_a_failure(nursery: trio.Nursery) -> None:
    async def serve(stream: trio.SocketStream) -> None:
        await stream.receive_some(65536)
        await stream.send_all(b"HTTP/1.1 200 OK\r\n\r\nfine")
        stream.socket.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_LINGER, struct.pack("ii", 1, 0))
        stream.socket.close()

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    url = "http://{}:{}/".format(*listeners[0].socket.getsockname())
    await nursery.start(trio.serve_listeners, serve, listeners)
    assert await run_check(http_check(url)) == ("passing", f"HTTP GET {url}: 200 OK Output: fine")


async def test_credentials_do_not_follow_a_redirect_to_another_host() -> None:
    heads: list[bytes] = []

    def answer(head: bytes) -> bytes:
        heads.append(head.lower())
        return answer_with("200 OK")(head)

    async with listening(answer) as target:
        redirect = answer_with("307 Temporary Redirect", b"", f"Location: http://{target}/")
        async with listening(redirect) as address:
            headers = {"Authorization": ["secret"], "Cookie": ["a=b"], "Host": ["app.internal"], "X-Kept": ["1"]}
            assert (await run_check(http_check(f"http://{address}/", Header=headers)))[0] == "passing"
    assert b"x-kept: 1" in heads[0]
    assert b"host: " + target.encode() in heads[0]
    assert b"secret" not in heads[0]
    assert b"cookie" not in heads[0]


@pytest.mark.parametrize("location", ["file:///etc/passwd", "ftp://127.0.0.1/", "unix:///run/docker.sock"])
async def test_a_redirect_leads_to_no_other_scheme(location: str) -> None:
    async with listening(answer_with("302 Found", b"", f"Location: {location}")) as address:
        status, output = await run_check(http_check(f"http://{address}/"))
    assert status == "critical"
    assert "is not an http or https URL" in output


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n"])
async def test_an_unfinished_head_is_critical_at_the_timeout(answer: bytes) -> None:
    async def stall(stream: trio.SocketStream) -> None:
        await stream.send_all(answer)
        await trio.sleep_forever()

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    host, port = listeners[0].socket.getsockname()
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, stall, listeners)
        result = await run_check(http_check(f"http://{host}:{port}/", Timeout="100ms"))
        nursery.cancel_scope.cancel()
    assert result == ("critical", f"GET http://{host}:{port}/: no answer within 0.1 s")


async def visit(answers: list[bytes]) -> tuple[list[str], list[bytes], int]:
    """Runs a check once per answer: the statuses, the requests' heads, and the most memory that was held."""
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    heads: list[bytes] = []
    statuses: list[str] = []

    async def serve(stream: trio.SocketStream) -> None:
        async with stream:
            heads.append(bytes(await stream.receive_some(65536)))
            await stream.send_all(answers[len(heads) - 1])

    url = f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}/"
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, serve, listeners)
            tracemalloc.start()
            for _ in answers:
                definition = check_definition({"Name": "c", "HTTP": url, "Interval": "10s"})
                statuses.append((await run_check(definition))[0])
            peak = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
            nursery.cancel_scope.cancel()
    return statuses, heads, peak


def answer(body: bytes, *headers: bytes) -> bytes:
    lines = [b"HTTP/1.1 200 OK", b"Content-Length: %d" % len(body), b"Connection: close", *headers]
    return b"\r\n".join(lines) + b"\r\n\r\n" + body


@pytest.mark.slow
async def test_a_compression_bomb_is_never_inflated() -> None:
    bomb = gzip.compress(gzip.compress(bytes(64 * 1024 * 1024)))
    statuses, heads, peak = await visit([answer(bomb, b"Content-Encoding: gzip, gzip")])
    assert statuses == ["passing"]
    assert b"accept-encoding: identity\r\n" in heads[0].lower()
    assert peak < 16 * 1024 * 1024


async def test_cookies_are_neither_kept_nor_sent_on() -> None:
    setting = answer(b"", b"Set-Cookie: session=mine; Path=/")
    statuses, heads, _ = await visit([setting, setting])
    assert statuses == ["passing", "passing"]
    assert b"cookie" not in heads[1].lower()
