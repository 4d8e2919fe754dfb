"""What a filter can do with a real request: respond, wait, and change the response."""

import pytest
import trio

from agent.dataplane.downstream import http_acceptor
from mesh.filters.base import HttpFilter
from mesh.filters.chain import listener_filters
from mesh.http.head import ResponseHead
from mesh.proxy.replies import Reply
from tests.support.resources.field_table import manifest
from tests.support.sidecars.manifest_mesh import manifest_mesh

pytestmark = pytest.mark.sources  # the tests derive from a class, and replace a function, that would be compiled

HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}


class Filter(HttpFilter):
    def __init__(self, on_request):
        self._on_request = on_request

    def on_request(self, call):
        return self._on_request(call)


@pytest.fixture
def first(monkeypatch):
    """The filters that inbound listeners run before their own."""
    filters = []
    monkeypatch.setattr(
        http_acceptor,
        "listener_filters",
        lambda access, *more: (*(map(Filter, filters) if access else ()), *listener_filters(access, *more)),
    )
    return filters


async def start(mesh, *manifests):
    await mesh.apply(HTTP, *manifests)
    await mesh.add("api")
    await mesh.add("web", calls=("api",))


def waiting(mesh, seconds):
    def on_request(call):
        call.wait = lambda resume: mesh.reactor.call_at(mesh.reactor.now + seconds, resume)
        return False

    return on_request


async def test_a_filter_that_responds_ends_the_request(autojump_clock, first):
    def respond(call):
        call.reply = Reply(418, b"teapot", "")
        return False

    first += respond, pytest.fail
    async with manifest_mesh() as mesh:
        await start(mesh)
        response = await mesh.request()
        assert (response.status, response.body, response.received) == (418, "teapot", [])


async def test_the_later_filters_run_after_each_wait(autojump_clock, first):
    denial = {"action": "DENY", "rules": [{"to": [{"operation": {"paths": ["/admin"]}}]}]}
    async with manifest_mesh() as mesh:
        first += waiting(mesh, 2), waiting(mesh, 3)
        await start(mesh, manifest("AuthorizationPolicy", denial))
        responses = [await mesh.request(path) for path in ("/", "/admin")]
        assert [(one.status, round(one.elapsed_s), len(one.received)) for one in responses] == [
            (200, 5, 1),
            (403, 5, 0),
        ]


async def test_a_wait_is_cancelled_when_the_caller_leaves(autojump_clock, first):
    async with manifest_mesh() as mesh:
        first.append(waiting(mesh, 20))
        route = {"route": [{"destination": {"host": "api"}}], "timeout": "15s"}
        await start(mesh, manifest("VirtualService", {"hosts": ["api"], "http": [route]}))
        assert (await mesh.request()).status == 504
        await trio.sleep(60)
        assert mesh.apps["api"].connections == 0


@pytest.mark.parametrize("headers", [{}, {"x-body-delay": "1"}], ids=["one part", "several parts"])
async def test_filters_change_the_response_in_reverse_order(autojump_clock, first, headers):
    ends = []

    def replacing(old, new):
        def change_head(_call, head):
            return ResponseHead(head.status, (*head.headers, (b"x-filters", new)), head.content_length)

        def change_body(data, *, ended):
            ends.append(ended)
            return data.replace(old, new)

        def on_request(call):
            call.header_hooks += (change_head,)
            call.body_hooks += (change_body,)
            return True

        return on_request

    first += replacing(b"a", b"b"), replacing(b"o", b"a")
    async with manifest_mesh() as mesh:
        await start(mesh)
        response = await mesh.request(headers=headers)
        assert (response.body, response.headers["x-filters"]) == ("bk", "a,b")
        assert ends.count(True) == 2
