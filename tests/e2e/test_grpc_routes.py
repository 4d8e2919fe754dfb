"""What the Gateway API asks of a mesh for calls of gRPC: own routes with services as parents, on real sidecars."""

from collections import Counter

import pytest

from tests.e2e.echo_services import world

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    """`shop` and what its calls can be routed to."""
    with world(tmp_path_factory.mktemp("routes"), "-proxy-workers=1") as made:
        made.mesh("apply", "-f", "-", stdin="kind: proxy-defaults\nconfig: {protocol: grpc}\n")
        made.called = {name: made.serve_calls(name) for name in ("shop", "red", "blue")}
        made.call_from("web", "shop")
        made.start_proxies(proxies)
        made.wait(lambda: answered_by(made) == Counter(shop=1))
        yield made


@pytest.fixture
def route(mesh):
    """Applies a route for `shop` with these rules, and waits until it is in force; afterwards it is gone."""
    text = ""

    def run(rules):
        nonlocal text
        text = (
            "apiVersion: gateway.networking.k8s.io/v1\nkind: GRPCRoute\nmetadata: {name: calls}\n"
            f"spec:\n  parentRefs: [{{group: '', kind: Service, name: shop, port: 7070}}]\n  rules:\n{rules}"
        )
        mesh.mesh("apply", "-f", "-", stdin=text)
        mesh.wait(lambda: "shop" not in answered_by(mesh))

    yield run
    mesh.mesh("delete", "-f", "-", stdin=text)
    mesh.wait(lambda: answered_by(mesh) == Counter(shop=1))


def answered_by(mesh, count=1, *metadata):
    """Make calls on one connection, and count them by the application or the gRPC status that responds."""
    with mesh.client("shop") as client:
        responses = [client.answer(client.call(b"/a.Echo/Say", *metadata)) for _ in range(count)]
        return Counter(response.headers.get(b"x-app", response.grpc_status).decode() for response in responses)


def test_calls_of_one_connection_are_shared_by_weight(mesh, route):
    """MeshGRPCRouteWeight"""
    route("""\
  - backendRefs:
    - {name: red, port: 7070, weight: 70}
    - {name: blue, port: 7070, weight: 30}
""")
    shares = answered_by(mesh, 1000)
    assert shares.keys() == {"red", "blue"}
    assert 613 <= shares["red"] <= 787  # six standard deviations


def test_metadata_is_set_added_and_removed_by_matching_rules(mesh, route):
    """MeshGRPCRouteRequestHeaderModifier"""

    def rule(kind, app, edits):
        match = f"matches: [{{headers: [{{name: X-Kind, value: {kind}}}]}}]"
        edit = f"filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {{{edits}}}}}]"
        return f"  - {match}\n    {edit}\n    backendRefs: [{{name: {app}, port: 7070}}]\n"

    put, more, less = "set: [{name: X-Set, value: new}]", "add: [{name: X-Add, value: more}]", "remove: [X-Remove]"
    route(rule("set", "red", put) + rule("add", "red", more) + rule("remove", "red", less)
          + rule("all", "blue", f"{put}, {more}, {less}"))  # fmt: skip
    given = {b"x-set": b"old", b"x-add": b"some", b"x-remove": b"gone", b"other": b"kept"}
    for kind, app, changed in (
        ("set", "red", {b"x-set": b"new"}),
        ("add", "red", {b"x-add": b"some, more"}),
        ("remove", "red", {b"x-remove": None}),
        ("all", "blue", {b"x-set": b"new", b"x-add": b"some, more", b"x-remove": None}),
    ):
        assert answered_by(mesh, 1, (b"x-kind", kind.encode()), *given.items()) == Counter({app: 1})
        seen = mesh.called[app].requests[-1]
        assert {name: seen.get(name) for name in given} == given | changed
    assert answered_by(mesh, 1, (b"x-kind", b"other")) == Counter({"12": 1})  # as HTTP's 404 is to a client of gRPC
