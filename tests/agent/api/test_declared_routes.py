"""Each route declares its ACL permission."""

import json

import pytest

from agent.api.common.endpoints import Endpoints, route
from agent.api.middleware.permissions import with_permission_checks
from agent.common.http.permission import PUBLIC, by_agent
from agent.common.http.request import Route
from tests.support.host.needs import needs_history
from tests.support.state.declared_routes import PERMISSIONS
from tests.tools.record_release import RELEASES, run_in_release


class Things(Endpoints):
    def __init__(self, name):
        self._name = name

    @route("GET /v1/things", "List things", PUBLIC)
    @route("GET /v1/things/:name", "Read a thing", by_agent("mesh", "read"))
    def _get(self, request):
        return self._name, request


class MoreThings(Things):
    @route("PUT /v1/things", "Create a thing", by_agent("mesh", "write"))
    def _put(self, request):
        return "created", request


def test_each_route_of_a_handler_has_its_own_permission_and_calls_its_own_object():
    found = [(one.pattern, one.permission, one.handler("request")) for one in Things("first").routes()]
    assert found == [
        ("/v1/things", PUBLIC, ("first", "request")),
        ("/v1/things/:name", by_agent("mesh", "read"), ("first", "request")),
    ]


def test_a_subclass_adds_routes_without_changing_its_base():
    assert [one.method for one in MoreThings("more").routes()] == ["GET", "GET", "PUT"]
    assert [one.method for one in Things("base").routes()] == ["GET", "GET"]


def test_a_route_without_a_permission_cannot_be_served():
    with pytest.raises(KeyError, match="GET /v1/things declares no permission"):
        with_permission_checks([Route("GET", "/v1/things", print)], None, "n1")


def test_a_permission_names_only_parameters_of_its_own_path():
    named = [(pattern, need.name) for (_, pattern), one in PERMISSIONS.items() for need in one.needs]
    assert [(pattern, name) for pattern, name in named if name[:1] == ":" and name not in pattern.split("/")] == []


@pytest.mark.slow
@needs_history
def test_released_routes_keep_their_permissions():
    script = (
        "import json; from tests.support.state.declared_routes import PERMISSIONS\n"
        "print(json.dumps([*PERMISSIONS.items()]))"
    )
    released = json.loads(run_in_release(RELEASES[-1], script))
    assert len(released) > 200
    changed = {(*key,): former for key, former in released if json.dumps(PERMISSIONS[*key]) != json.dumps(former)}
    assert changed == {}
