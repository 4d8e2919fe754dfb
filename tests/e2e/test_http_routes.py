"""What the Gateway API asks of a mesh, case by case: routes of our own with services as parents, on real sidecars."""

import re
from collections import Counter

import pytest

from tests.e2e.echo_services import world


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    """`shop` has two instances, each of which is a service by itself, too."""
    with world(tmp_path_factory.mktemp("routes"), "-proxy-workers=1") as made:
        made.mesh("apply", "-f", "-", stdin="kind: proxy-defaults\nconfig: {protocol: http}\n")
        made.serve("shop")
        for name in ("red", "blue"):
            made.serve(name)
        made.call_from("web", "shop", "red", "blue", "red:80", "red:8080")
        made.call_from("guest", "shop", "red", namespace="guests")
        made.start_proxies(proxies)
        made.wait(lambda: all(made.ask(of=name).app == name for name in ("shop", "red", "blue")))
        made.wait(lambda: made.ask(of="red", caller="guest").app == "red")
        yield made


@pytest.fixture
def route(mesh):
    """Applies a route for `shop` with these rules, and waits until it is in force; afterwards it is gone."""
    applied = []

    def run(
        rules: str, *, parents: str = "[{group: '', kind: Service, name: shop, port: 80}]", namespace: str = "default"
    ):
        marker = f"/in-force-{len(applied)}"
        redirect = "{type: RequestRedirect, requestRedirect: {port: 1}}"
        ready = f"{{matches: [{{path: {{value: {marker}}}}}], filters: [{redirect}]}}"
        text = (
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\n"
            f"metadata: {{name: r{len(applied)}, namespace: {namespace}}}\n"
            f"spec:\n  parentRefs: {parents}\n  rules:\n  - {ready}\n{rules}"
        )
        parent, caller = re.search(r"name: (\w+)", parents)[1], "guest" if namespace == "guests" else "web"

        def marked():
            return mesh.ask(marker, of=parent, caller=caller).status

        applied.append((text, marked))
        mesh.mesh("apply", "-f", "-", stdin=text)
        mesh.wait(lambda: marked() == 302)

    yield run
    for text, _ in applied:
        mesh.mesh("delete", "-f", "-", stdin=text)
    mesh.wait(lambda: all(marked() == 200 for _, marked in applied))


def answered_by(mesh, path, **headers):
    response = mesh.ask(path, of="shop", headers=headers)
    return response.app or response.status


def test_a_route_leads_to_another_service(mesh, route):
    """MeshBasic, MeshHTTPRouteSimpleSameNamespace"""
    assert answered_by(mesh, "/") == "shop"
    route("  - backendRefs: [{name: red, port: 8080}]")
    assert answered_by(mesh, "/") == "red"


def test_exact_paths_lead_to_their_services(mesh, route):
    """MeshTrafficSplit"""
    route("""\
  - matches: [{path: {type: Exact, value: /one}}]
    backendRefs: [{name: red, port: 80}]
  - matches: [{path: {type: Exact, value: /two}}]
    backendRefs: [{name: blue, port: 80}]
""")
    assert [answered_by(mesh, path) for path in ("/one", "/two", "/one/", "/three")] == ["red", "blue", 404, 404]


def test_the_most_specific_match_wins_regardless_of_order(mesh, route):
    """MeshHTTPRouteMatching"""
    route("""\
  - matches: [{path: {type: PathPrefix, value: /}}, {headers: [{name: Edition, value: one}]}]
    backendRefs: [{name: red, port: 8080}]
  - matches: [{path: {type: PathPrefix, value: /new}}, {headers: [{name: Edition, value: two}]}]
    backendRefs: [{name: blue, port: 8080}]
""")
    of_red = [answered_by(mesh, path) for path in ("/", "/any", "/newer", "/old/new")]
    assert of_red == ["red"] * 4
    assert [answered_by(mesh, path) for path in ("/new", "/new/", "/new/any")] == ["blue"] * 3
    assert [answered_by(mesh, "/", edition=edition) for edition in ("one", "two", "three")] == ["red", "blue", "red"]


def test_query_parameters_decide_between_equal_paths(mesh, route):
    """MeshHTTPRouteQueryParamMatching"""
    route("""\
  - matches: [{queryParams: [{name: fruit, value: plum}]}]
    backendRefs: [{name: red, port: 8080}]
  - matches: [{queryParams: [{name: fruit, value: pear}]}]
    backendRefs: [{name: blue, port: 8080}]
  - matches: [{headers: [{name: edition, value: one}], queryParams: [{name: fruit, value: plum}]}]
    backendRefs: [{name: blue, port: 8080}]
  - matches:
    - {path: {value: /a}, queryParams: [{name: fruit, value: fig}]}
    - {path: {value: /b}, queryParams: [{name: fruit, value: date}], headers: [{name: edition, value: two}]}
    backendRefs: [{name: red, port: 8080}]
  - matches: [{path: {value: /c}}]
    backendRefs: [{name: red, port: 8080}]
""")
    asked = {
        "/?fruit=plum": "red", "/?fruit=pear": "blue", "/x?fruit=plum&more=1": "red", "/?more=1": 404, "/": 404,
        "/?fruit=plumpear": 404, "/a?fruit=fig": "red", "/?fruit=fig": 404, "/b?fruit=date": 404,
        "/c?fruit=pear": "red",
    }  # fmt: skip
    assert {path: answered_by(mesh, path) for path in asked} == asked
    assert answered_by(mesh, "/?fruit=plum", edition="one") == "blue"
    assert answered_by(mesh, "/b?fruit=date", edition="two") == "red"


def test_requests_are_shared_by_weight(mesh, route):
    """MeshHTTPRouteWeight"""
    route("""\
  - backendRefs:
    - {name: red, port: 80, weight: 70}
    - {name: blue, port: 80, weight: 30}
    - {name: shop, port: 80, weight: 0}
""")
    shares = Counter(answered_by(mesh, "/") for _ in range(1000))
    assert shares.keys() == {"red", "blue"}
    assert 613 <= shares["red"] <= 787  # six standard deviations


def test_a_rule_may_have_a_name(mesh, route):
    """MeshHTTPRouteNamedRule"""
    route("""\
  - name: first
    matches: [{path: {value: /named}}]
    backendRefs: [{name: red, port: 8080}]
  - matches: [{path: {value: /unnamed}}]
    backendRefs: [{name: blue, port: 8080}]
""")
    assert [answered_by(mesh, path) for path in ("/named", "/unnamed")] == ["red", "blue"]


EDITS = """\
{type: RequestHeaderModifier, requestHeaderModifier: {
        set: [{name: X-Set, value: new}], add: [{name: X-Add, value: more}], remove: [X-Remove]}}"""


@pytest.mark.parametrize("of_backend", [False, True])
def test_request_headers_are_set_added_and_removed(mesh, route, of_backend):
    """MeshHTTPRouteRequestHeaderModifier, MeshHTTPRouteBackendRequestHeaderModifier"""
    of_rule, backend = ("", f", filters: [{EDITS}]") if of_backend else (f"    filters: [{EDITS}]\n", "")
    route(f"  - name: edited\n{of_rule}    backendRefs: [{{name: red, port: 8080{backend}}}]\n")
    for given, added in (
        ({}, "more"),
        ({"x-set": "old", "X-Add": "some", "x-remove": "gone", "Other": "kept"}, "some, more"),
    ):
        seen = mesh.ask(of="shop", headers=given).seen["headers"]
        assert (seen["x-set"], re.sub(", ?", ", ", seen["x-add"])) == ("new", added)
        assert "x-remove" not in seen
        assert seen.get("other") == given.get("Other")


def test_paths_are_rewritten(mesh, route):
    """MeshHTTPRouteRewritePath"""

    def rule(path, kind, field, value, more=""):
        new = f"{{type: URLRewrite, urlRewrite: {{path: {{type: {kind}, {field}: {value}}}}}}}"
        match = f"matches: [{{path: {{value: {path}}}}}]"
        return f"  - {match}\n    filters: [{new}{more}]\n    backendRefs: [{{name: red, port: 80}}]\n"

    prefix, full = ("ReplacePrefixMatch", "replacePrefixMatch"), ("ReplaceFullPath", "replaceFullPath")
    route(rule("/long/one", *prefix, "/one") + rule("/strip", *prefix, "/") + rule("/whole", *full, "/one")
          + rule("/both", *prefix, "/b", f", {EDITS}"))  # fmt: skip
    asked = {"/long/one/two": "/one/two", "/strip/three": "/three", "/strip": "/", "/whole/a/b?c=d": "/one?c=d"}
    assert {path: mesh.ask(path, of="shop").seen["path"] for path in asked} == asked
    seen = mesh.ask("/both/x", of="shop", headers={"X-Remove": "gone"}).seen
    assert (seen["path"], seen["headers"]["x-set"], "x-remove" in seen["headers"]) == ("/b/x", "new", False)


@pytest.mark.parametrize(
    ("redirect", "status", "location"),
    [
        pytest.param("statusCode: 303", 303, "http://shop/from/x", id="MeshHTTPRoute303Redirect"),
        pytest.param("statusCode: 307", 307, "http://shop/from/x", id="MeshHTTPRoute307Redirect"),
        pytest.param("statusCode: 308", 308, "http://shop/from/x", id="MeshHTTPRoute308Redirect"),
        pytest.param("hostname: a.example", 302, "http://a.example/from/x", id="MeshHTTPRouteRedirectHostAndStatus"),
        pytest.param("hostname: a.example, statusCode: 301", 301, "http://a.example/from/x", id="host and status"),
        pytest.param("scheme: https", 302, "https://shop/from/x", id="MeshHTTPRouteSchemeRedirect"),
        pytest.param("scheme: https, hostname: a.example, statusCode: 301", 301, "https://a.example/from/x", id="all"),
        pytest.param("port: 8083", 302, "http://shop:8083/from/x", id="MeshHTTPRouteRedirectPort"),
        pytest.param("port: 8083, hostname: a.example", 302, "http://a.example:8083/from/x", id="port and host"),
        pytest.param("path: {type: ReplacePrefixMatch, replacePrefixMatch: /to}", 302, "http://shop/to/x",
                     id="MeshHTTPRouteRedirectPath"),
        pytest.param("path: {type: ReplaceFullPath, replaceFullPath: /to}, statusCode: 301", 301, "http://shop/to",
                     id="full path"),
    ],
)  # fmt: skip
def test_requests_are_redirected(mesh, route, redirect, status, location):
    route(f"""\
  - matches: [{{path: {{value: /from}}}}]
    filters: [{{type: RequestRedirect, requestRedirect: {{{redirect}}}}}]
""")
    response = mesh.ask("/from/x", of="shop")
    assert (response.status, response.headers["location"]) == (status, location)


MARKED = """\
  - filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: {{set: [{{name: X-Route, value: {0}}}]}}}}]
    backendRefs: [{{name: {1}, port: 80}}]
"""


def test_a_route_applies_to_its_service_for_any_host_header(mesh, route):
    """MeshFrontend, MeshFrontendHostname"""
    route(MARKED.format("general", "red"), parents="[{kind: Service, name: red}]")
    assert mesh.ask(of="red", headers={"Host": "blue"}).headers["x-route"] == "general"
    other = mesh.ask(of="blue", headers={"Host": "red"})
    assert (other.app, "x-route" in other.headers) == ("blue", False)


def test_a_route_may_be_for_one_port(mesh, route):
    """MeshPorts"""
    route(MARKED.format("general", "red"), parents="[{kind: Service, name: red, port: 80}]")
    assert mesh.ask(of="red:80").headers["x-route"] == "general"
    other = mesh.ask(of="red:8080")
    assert (other.app, "x-route" in other.headers) == ("red", False)


def test_a_route_in_the_callers_namespace_applies_only_to_that_namespace(mesh, route):
    """MeshConsumerRoute"""
    route(
        MARKED.format("guests", "red"), parents="[{kind: Service, name: red, namespace: default}]", namespace="guests"
    )
    assert mesh.ask(of="red", caller="guest").headers["x-route"] == "guests"
    assert "x-route" not in mesh.ask(of="red").headers
