"""The API's own description, held against a live agent: by schemathesis, and by every kind of bad request."""

import http.client
import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, urlencode

import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from schemathesis import GenerationMode

from agent.api.common import response_types
from agent.api.openapi import field_descriptions, request_descriptions
from tests.support.agents.processes import READY_S, AgentProcess, wait_until
from tests.support.host.loopback import free_ports
from tests.support.state.described_responses import Description

pytestmark = pytest.mark.extended

CHOICES = {  # what a path has a choice of
    "kind": "proxy-defaults", "state": "any", "type": "agent", "template": "builtin/service",
}  # fmt: skip
KNOWN = {"owner": "kubernetes",   # what there is, for reads
    "kind": "service-resolver", "state": "any", "service": "web", "node": "n1", "key": "a/b", "id": "web",
    "name": "web", "query": "web", "session": "none", "gateway": "none", "datacenter": "dc1", "path": "none",
    "address": "127.0.0.1:1", "type": "agent", "template": "builtin/service",
}  # fmt: skip
STATE = (
    "kv/?recurse", "internal/ui/nodes", "session/list", "connect/intentions", "query", "config/proxy-defaults",
    "config/service-resolver", "connect/ca/configuration", "operator/autopilot/configuration", "agent/services",
    "agent/checks",
)  # fmt: skip
TOO_LONG = {
    "/v1/acl/service-token/{service}": (400, "Invalid service name"),
    # what is more than a name that nothing has
    "/v1/event/fire/{name}": (500, "error broadcasting event"),
    "/v1/agent/connect/ca/leaf/{service}": (500, "SPIFFE ID of"),
    "/v1/agent/join/{address}": (500, ""),
}
HEAD_BYTES = 70_000  # more than a request's head may have
EXAMPLES = 3  # of each operation and mode
BODY_BYTES = 17 << 20  # more than documents of other meshes may have
# Whoever shows no token may do everything, so that no request ends before it is read.
_TOKEN = "7f6b7a4e-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": _TOKEN, "default": _TOKEN}}
_LOUD = re.compile(r".*(?:\[ERROR\]|\[CRITICAL\]).*")
_KEY = "/v1/kv/{key}"
_FOR_USERS = "/v1/forward/certificate"  # it denies any other token before it reads the body
_LEAVE = "/v1/agent/leave"  # once, at the end
_JOIN = "/v1/agent/join/{address}"  # nobody but a closed port is asked


@contextmanager
def filled_agent(folder: Path) -> Iterator[AgentProcess]:
    flags = "-dev", "-log-level=info", "-default-query-time=20ms", "-max-query-time=20ms", "-proxy-workers=1"
    made = AgentProcess("n1", folder, *flags, settings={"acl": ACL})
    made.start()
    try:
        made.wait_ready()
        wait_until(lambda: b"serfHealth" in made.get("/v1/health/node/n1"))
        wait_until(lambda: b"certified" in made.get("/v1/operator/tls"))
        fill(made)
        yield made
        assert_quiet(made)
        status, _ = made.request("PUT", _LEAVE)
        assert status == 200
        assert made.running.wait(READY_S) == 0
    finally:
        made.kill()


def fill(agent: AgentProcess) -> None:
    """Something of each kind, so that answers have rows."""
    inbound, outbound = free_ports(2)
    sidecar = {
        "Port": inbound,
        "Check": {"TTL": "1h"},
        "Proxy": {"Upstreams": [{"DestinationName": "db", "LocalBindPort": outbound}]},
    }
    web = {"Name": "web", "Port": 80, "Tags": ["a"], "Meta": {"a": "b"}, "Check": {"TTL": "1h"}}
    agent.put("/v1/agent/service/register", web | {"Connect": {"SidecarService": sidecar}})
    agent.put("/v1/kv/a/b", "x")
    agent.put("/v1/session/create", {"Name": "s", "TTL": "1h"})
    agent.put("/v1/config", {"Kind": "service-resolver", "Name": "web", "ConnectTimeout": "3s"})
    agent.put("/v1/connect/intentions/exact?source=web&destination=db", {"Action": "allow"})
    status, _ = agent.request("POST", "/v1/query", json.dumps({"Name": "web", "Service": {"Service": "web"}}).encode())
    assert status == 200
    agent.put("/v1/event/fire/deploy", "x")


def assert_quiet(agent: AgentProcess) -> None:
    """Check that no request has caused an error in the log."""
    assert _LOUD.findall(agent.log.read_text()) == []


@pytest.fixture(scope="module")
def agent(tmp_path_factory) -> Iterator[AgentProcess]:
    """An agent whose state no test changes."""
    with filled_agent(tmp_path_factory.mktemp("api")) as made:
        yield made


@pytest.fixture
def disposable_agent(tmp_path) -> Iterator[AgentProcess]:
    with filled_agent(tmp_path) as made:
        yield made


@pytest.fixture(scope="module")
def document(agent) -> dict:
    return json.loads(agent.get("/v1/openapi.json"))


@pytest.fixture(autouse=True)
def quiet(agent) -> Iterator[None]:
    yield
    assert_quiet(agent)


def test_every_field_of_a_response_has_a_description(document):
    """Declare missing ones as `Annotated[TYPE, "description"]`. A note on the format alone does not count."""
    by_type, schemas = field_descriptions(), document["components"]["schemas"]
    assert by_type.keys() - schemas.keys() == {"*", "_types"}
    formats = (
        response_types.Nanoseconds,
        response_types.Duration,
        response_types.Time,
        response_types.Base64,
        response_types.Pem,
    )
    notes = {"", "any JSON", *(one.__metadata__[0].description for one in formats)}
    missing = [
        f"{name}.{field}"
        for name, schema in schemas.items()
        for field, member in schema["properties"].items()
        if member.get("description", "") in notes
    ]
    assert missing == []


def body_fields(schema: object, path: str) -> Iterator[tuple[str, dict]]:
    """Yield the path and schema of each field of a request body, at every depth."""
    if isinstance(schema, dict):
        for inner in (*schema.get("oneOf", ()), schema.get("items"), schema.get("additionalProperties")):
            yield from body_fields(inner, f"{path} {schema.get('title', '')}".strip())
        for name, member in schema.get("properties", {}).items():
            yield f"{path} {name}", member
            yield from body_fields(member, f"{path} {name}")


def test_every_field_of_a_request_has_a_description(operations):
    """Add missing ones to agent/api/request_descriptions.toml. A note on the format alone does not count."""
    texts = tuple(text for table in request_descriptions().values() for text in table.values())
    fields = [
        field
        for one in operations
        if one.takes_json
        for field in body_fields(one.details["requestBody"]["content"]["application/json"]["schema"], one.path)
    ]
    assert len(fields) > 500
    assert [path for path, member in fields if not member.get("description", "").startswith(texts)] == []


def test_every_parameter_has_a_description(operations):
    """Add missing ones to the route's `parameters`."""
    parameters = [(one.path, parameter) for one in operations for parameter in one.details["parameters"]]
    assert [(path, parameter["name"]) for path, parameter in parameters if not parameter["description"]] == []


# -- bad requests


@dataclass(frozen=True)
class Operation:
    """One method of one path."""

    method: str
    path: str
    details: dict

    def target(self, name: str = "x", **query: str) -> str:
        path = re.sub(r"\{(\w+)\}", lambda match: CHOICES.get(match[1]) or quote(name, safe=""), self.path)
        return f"{path}?{urlencode(query)}" if query else path

    @property
    def query(self) -> set[str]:
        return {one["name"] for one in self.details["parameters"] if one["in"] == "query"}

    @property
    def has_names(self) -> bool:
        """Whether its path has a place for any name."""
        return bool(set(re.findall(r"{(\w+)}", self.path)) - CHOICES.keys())

    @property
    def takes_json(self) -> bool:
        return "application/json" in self.details.get("requestBody", {}).get("content", {})

    @property
    def fields(self) -> dict[str, dict]:
        """Of its JSON body, by name, with their types; empty when it takes none, or anything."""
        content = self.details.get("requestBody", {}).get("content", {})
        return content.get("application/json", {}).get("schema", {}).get("properties", {})


@pytest.fixture(scope="module")
def operations(document) -> list[Operation]:
    return [
        Operation(method.upper(), path, details)
        for path, item in document["paths"].items()
        for method, details in item.items()
    ]


class Asker:
    """Sends requests one after the other, and says which was not answered as it should be."""

    def __init__(self, agent: AgentProcess) -> None:
        self._agent = agent
        self._connection = http.client.HTTPConnection(agent.address, agent.http, timeout=READY_S)
        self.wrong: list[str] = []

    def close(self) -> None:
        self._connection.close()

    def status(self, method: str, target: str) -> int:
        """How a request is answered."""
        self._connection.request(method, target)
        response = self._connection.getresponse()
        response.read()
        return response.status

    def ask(self, method: str, target: str, body: bytes | None, status: int, text: str) -> http.client.HTTPResponse:
        self._connection.request(method, target, body)
        response = self._connection.getresponse()
        said = response.read().decode()
        if response.status != status or not re.match(text, said):
            self.wrong.append(f"{method} {target[:80]} {(body or b'')[:60]!r}: {response.status} {said[:100]}")
        return response


@pytest.fixture
def asker(agent) -> Iterator[Asker]:
    """Afterwards nothing has changed."""

    def state() -> list[object]:
        return [agent.get(f"/v1/{path}") for path in STATE]

    before = state()
    made = Asker(agent)
    yield made
    made.close()
    assert not made.wrong, "\n".join(made.wrong)
    assert state() == before


def test_a_wrong_method_gets_the_allowed_methods(asker, operations):
    allowed: dict[str, set[str]] = {}
    for operation in operations:
        allowed.setdefault(operation.target(), {"OPTIONS"}).add(operation.method)
    for target, methods in allowed.items():
        for method in {"GET", "PUT", "POST", "DELETE", "PATCH"} - methods:
            response = asker.ask(method, target, None, 405, f"method {method} not allowed")
            assert set(response.headers["Allow"].split(",")) == methods
        assert set(asker.ask("OPTIONS", target, None, 200, "$").headers["Allow"].split(",")) == methods


def test_invalid_json_and_unknown_fields_are_rejected(asker, operations):
    with_json = [operation for operation in operations if operation.takes_json and operation.path != _FOR_USERS]
    assert len(with_json) > 15
    for operation in with_json:
        query = {"source": "a", "destination": "b"} if "source" in operation.query else {}
        for body, why in ((b"{", ""), (b'{"a":1,"a":2}', ""), (b'{"Nonsense":1}', '.*unknown field "Nonsense"')):
            text = f"(?s).*(decod|pars).*: {why if operation.fields else ''}"
            asker.ask(operation.method, operation.target(**query), body, 400, text)


def test_a_field_of_another_type_is_rejected(asker, operations):
    """So the types that the description gives are those that the readers want."""
    others = {"string": [1], "boolean": "yes", "integer": "one", "number": "one", "array": "a", "object": "a"}
    for operation in operations:
        query = {"source": "a", "destination": "b"} if "source" in operation.query else {}
        for name, schema in operation.fields.items():
            if "type" not in schema or operation.path == _FOR_USERS:
                continue
            body = json.dumps({name: others[schema["type"][0]]}).encode()
            asker.ask(operation.method, operation.target(**query), body, 400, f"(?s).*{name}")


def test_bad_parameters_are_rejected(asker, operations):
    for operation in operations:
        for name, value, status, text in (
            ("index", "-1", 400, "Invalid index"),
            ("wait", "soon", 400, "Invalid wait time"),
            ("max_stale", "old", 400, "Invalid max_stale value"),
            ("cas", "x", 400, "Invalid value for .cas|strconv.ParseUint"),
            ("flags", "x", 400, "strconv.ParseUint"),
            ("since", "x", 400, "Invalid value for .since"),
            ("relay-factor", "99", 400, "Invalid relay-factor"),
            ("loglevel", "loud", 400, "Unknown log level"),
            ("direction", "up", 400, "Invalid direction"),
            ("filter", "a ==", 500, "Failed to create boolean expression evaluator"),
        ):
            if name in operation.query:
                body = b"{}" if operation.takes_json else None
                asker.ask(operation.method, operation.target(**{name: value}), body, status, text)
        if {"stale", "consistent"} <= operation.query:
            asker.ask(operation.method, operation.target(stale="", consistent=""), None, 400, "Cannot specify .stale")


def test_a_path_that_cannot_be_printed_is_rejected(asker, operations):
    for operation in operations:
        if operation.has_names:
            text = "Request path contains non-printable characters"
            asker.ask(operation.method, operation.target("a\x01b"), None, 400, text)


def test_an_overlong_name_is_not_found(asker, operations):
    for operation in operations:
        if not operation.has_names:
            continue
        query = {"cas": "1"} if operation.path == _KEY else {}  # a key may be as long as that
        too_long = "the request (line is too long|target is longer)"  # the latter if the line arrives in one piece
        asker.ask(operation.method, operation.target("n" * HEAD_BYTES), None, 414, too_long)
        status, text = TOO_LONG.get(operation.path, (0, ""))
        if not status:
            status = asker.status(operation.method, operation.target("unknown", **query))
        asker.ask(operation.method, operation.target("n" * 5000, **query), None, status, text)


def test_a_body_that_is_too_large_is_rejected_unread(agent, asker, operations):
    for operation in operations:
        if operation.method != "GET" and not operation.path.startswith("/v1/snapshot"):
            connection = http.client.HTTPConnection(agent.address, agent.http, timeout=READY_S)
            connection.putrequest(operation.method, operation.target())
            connection.putheader("Content-Length", str(BODY_BYTES))
            connection.endheaders(b"x" * 1000)
            assert connection.getresponse().status == 413, operation
            connection.close()
    asker.ask("PUT", "/v1/snapshot", b"x" * BODY_BYTES, 400, "failed to restore snapshot")  # it may be as large as that


# -- any request


def try_examples(
    operation: schemathesis.APIOperation, mode: GenerationMode, judge: Callable[[schemathesis.Case], None]
) -> None:
    @settings(
        max_examples=EXAMPLES,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(case=operation.as_strategy(mode))
    def try_all(case: schemathesis.Case) -> None:
        judge(case)

    try_all()


def test_every_operation_has_a_summary(operations):
    assert not [operation for operation in operations if not operation.details["summary"]]


@pytest.mark.parametrize("mode", GenerationMode, ids=lambda mode: mode.value)
def test_every_response_matches_the_openapi_document(disposable_agent, document, mode):
    description = Description(document)
    paths = {path: item for path, item in document["paths"].items() if path != _LEAVE}
    here = [one for one in paths[_JOIN]["put"]["parameters"] if one["name"] != "wan"]
    join = {"put": paths[_JOIN]["put"] | {"parameters": here}}
    schema = schemathesis.openapi.from_dict(document | {"paths": paths | {_JOIN: join}})
    names = "status_code_conformance", "content_type_conformance", "response_schema_conformance"
    checks = [schemathesis.checks.CHECKS.get_one(name) for name in names]
    wrong: list[str] = []
    session = requests.Session()

    def judge(case: schemathesis.Case) -> None:
        if case.path != _JOIN:
            ask(case)
        if case.path == _JOIN or (case.method == "GET" and case.path_parameters):
            case.path_parameters = {name: KNOWN[name] for name in re.findall(r"{(\w+)}", case.path)}
            ask(case)

    def ask(case: schemathesis.Case) -> None:
        request = case.as_transport_kwargs(disposable_agent.url)
        with session.request(**request, stream=True, timeout=READY_S) as response:
            path = response.request.path_url.partition("?")[0]
            headers = {name.lower(): value for name, value in response.headers.items()}
            is_whole = "content-length" in headers  # a stream does not end before its client leaves
            body = response.content if is_whole else None
            try:
                description.check(case.method, path, response.status_code, headers, body)
                if is_whole:
                    case.validate_response(response, checks=checks)
                    assert "Internal error" not in response.text
            except (AssertionError, schemathesis.checks.FailureGroup) as error:
                reasons = getattr(error, "exceptions", (error,))
                wrong.extend(f"{case.operation.label}: {reason}: {response.text[:200]}" for reason in reasons)

    operations = [result.ok() for result in schema.get_all_operations()]
    for operation in sorted(operations, key=lambda one: one.method != "get"):  # what is there is read before it is gone
        try_examples(operation, mode, judge)
    session.close()
    assert not wrong, "\n".join(wrong)
