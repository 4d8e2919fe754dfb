"""A real agent with one object of each kind, and a valid request for each route of its table."""

import http.client
import json

from mesh.acl.authorizer import RESOURCES, WITHOUT_NAMES
from mesh.model.security.acl import ANONYMOUS_ACCESSOR
from tests.support.agents.processes import AgentProcess

ROOT = "7f6b7a4e-0000-4000-8000-000000000001"
SETTINGS = {
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT}},
    "log_level": "warn",
}

Answer = tuple[int, bytes]

NAME = "x"
SERVICE = {
    "Name": NAME,
    "ID": NAME,
    "Port": 80,
    "Meta": {"external-source": "kubernetes", "pod-name": NAME},
    "Connect": {"Native": True},
    "Check": {"CheckID": "c", "TTL": "1h", "Status": "passing"},
}
INTENTION = {"SourceName": NAME, "DestinationName": NAME, "Action": "allow"}
DOCUMENT = {
    "apiVersion": "networking.istio.io/v1", "kind": "DestinationRule", "metadata": {"name": NAME},
    "spec": {"host": NAME, "trafficPolicy": {"tls": {"mode": "DISABLE"}}},  # no team may write or read this
}  # fmt: skip
WAIT = {"index": "", "wait": "1ms"}


class Client:
    """Sends requests on one connection."""

    def __init__(self, agent: AgentProcess) -> None:
        self._connection = http.client.HTTPConnection(*agent.url.removeprefix("http://").split(":"), timeout=60)

    def send(self, method: str, path: str, body: object = None, *, token: str = "") -> Answer:
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        self._connection.request(method, path, data, {"X-Consul-Token": token} if token else {})
        response = self._connection.getresponse()
        return response.status, response.read()

    def close(self) -> None:
        self._connection.close()

    def put(self, path: str, body: object = None, *, method: str = "PUT") -> object:
        status, response = self.send(method, path, body, token=ROOT)
        assert status == 200, f"{method} {path}: {status} {response.decode()}"
        return json.loads(response) if response else None


def policy(resource: str, level: str) -> str:
    """All of one resource, and nothing of another."""
    if resource in WITHOUT_NAMES:
        return f'{resource} = "{level}"'
    if resource == "intention":
        return f'service_prefix "" {{ policy = "deny" intentions = "{level}" }}'
    denied = ' intentions = "deny"' if resource == "service" else ""
    return f'{resource}_prefix "" {{ policy = "{level}"{denied} }}'


class World:
    """One agent with one thing of each kind, all called `x`, and a token for each permission."""

    def __init__(self, agent: AgentProcess) -> None:
        self.agent = agent
        self.client = Client(agent)
        self.ids: dict[str, str] = {}
        self.tokens = {
            (resource, level): self._token(resource, level) for resource in RESOURCES for level in ("read", "write")
        }
        rules = "".join(policy(resource, "write") for resource in ("service", "node"))
        self.tokens["instances", "write"] = self._token("instances", "write", rules)

    def _token(self, resource: str, level: str, rules: str = "") -> str:
        name = f"{resource}-{level}"
        self.client.put("/v1/acl/policy", {"Name": name, "Rules": rules or policy(resource, level)})
        made = self.client.put("/v1/acl/token", {"Policies": [{"Name": name}]})
        assert isinstance(made, dict)
        return str(made["SecretID"])

    def begin(self, method: str, path: str, token: str) -> Answer:
        """The head of an answer that does not end."""
        connection = http.client.HTTPConnection(self.agent.address, self.agent.http, timeout=60)
        connection.request(method, path, headers={"X-Consul-Token": token})
        status = connection.getresponse().status
        connection.close()
        return status, b""

    def settle(self) -> None:
        """Has everything be there again, whatever was asked before."""
        put = self.client.put
        put("/v1/agent/service/register", SERVICE)
        put("/v1/agent/check/register", {"CheckID": "n", "Name": "n", "TTL": "1h", "Status": "passing"})
        put("/v1/kv/x", "x")
        rows = json.loads(self.client.send("GET", "/v1/connect/intentions", token=ROOT)[1]) or []
        made = next((row["ID"] for row in rows if row.get("ID") and row["SourceName"] == NAME), "")
        if not made:
            put("/v1/connect/intentions/exact?source=x&destination=x", method="DELETE")
            made = put("/v1/connect/intentions", INTENTION, method="POST")["ID"]
        self.ids["intention"] = made
        put("/v1/config", {"Kind": "service-defaults", "Name": NAME})
        put("/v1/resources", DOCUMENT)
        put("/v1/event/fire/x")
        put("/v1/coordinate/update", {"Node": "n1", "Coord": {"Vec": [0] * 8, "Error": 1.5, "Height": 0.00001}})
        sessions = json.loads(self.client.send("GET", "/v1/session/list", token=ROOT)[1]) or []
        session = {"Name": NAME, "LockDelay": "0s"}
        self.ids["session"] = sessions[0]["ID"] if sessions else put("/v1/session/create", session)["ID"]
        put(f"/v1/kv/x?acquire={self.ids['session']}", "x")
        queries = {
            query["Name"]: query["ID"] for query in json.loads(self.client.send("GET", "/v1/query", token=ROOT)[1])
        }
        query = {"Name": NAME, "Service": {"Service": NAME}}
        self.ids["query"] = queries.get(NAME) or put("/v1/query", query, method="POST")["ID"]


BODIES: dict[tuple[str, str], object] = {
    ("PUT", "/v1/agent/service/register"): SERVICE,
    ("PUT", "/v1/agent/check/register"): {"CheckID": "c", "Name": "c", "TTL": "1h", "ServiceID": NAME},
    ("PUT", "/v1/agent/check/update/:id"): {"Status": "passing"},
    ("PUT", "/v1/internal/pod-readiness/:id"): {"IsReady": True},
    ("PUT", "/v1/agent/proxy/owner/:id"): {"Owner": "worker"},
    ("PUT", "/v1/agent/workload/:id"): {"Service": "consul", "Kind": "unit"},  # invalid, so that no worker starts
    ("PUT", "/v1/agent/workloads/guest"): {"Service": NAME, "Kind": "container"},
    ("PUT", "/v1/agent/workloads/egress"): {"Service": NAME, "Kind": "unit"},
    ("PUT", "/v1/agent/workload/:id/failure"): {"Kind": "unit", "Reason": "a test"},
    ("PUT", "/v1/agent/workloads/batch"): {"Successors": ["a"]},
    ("PUT", "/v1/agent/workloads/failed-calls"): {"Service": "a", "Destination": "b", "Count": 1},
    ("POST", "/v1/agent/connect/authorize"): {"Target": NAME, "ClientCertURI": "spiffe://a/ns/default/dc/dc1/svc/x"},
    ("PUT", "/v1/agent/internal-errors"): {"Errors": []},
    ("PUT", "/v1/agent/token/:type"): {"Token": ""},
    ("POST", "/v1/peering/token"): {"PeerName": "west"},
    ("POST", "/v1/peering/establish"): {"PeerName": "east", "PeeringToken": "truncated"},
    ("PUT", "/v1/catalog/register"): {"Node": "other", "Address": "10.0.0.1"},
    ("PUT", "/v1/catalog/deregister"): {"Node": "other"},
    ("PUT", "/v1/coordinate/update"): {"Node": "n1", "Coord": {"Vec": [0] * 8, "Error": 1.5, "Height": 0.00001}},
    ("PUT", "/v1/txn"): [{"KV": {"Verb": "set", "Key": NAME, "Value": "eA=="}}],
    ("PUT", "/v1/session/create"): {"Name": "y"},
    ("POST", "/v1/query"): {"Name": "y", "Service": {"Service": NAME}},
    ("PUT", "/v1/query/:query"): {"Name": NAME, "Service": {"Service": NAME}},
    ("PUT", "/v1/connect/intentions/:id"): INTENTION,
    ("POST", "/v1/connect/intentions"): INTENTION | {"SourceName": "y"},
    ("PUT", "/v1/connect/intentions/exact"): INTENTION,
    ("PUT", "/v1/connect/intentions/dry-run"): {"Kind": "service-intentions", "Name": NAME},
    ("PUT", "/v1/config"): {"Kind": "service-defaults", "Name": NAME},
    ("PUT", "/v1/resources"): DOCUMENT,
    ("DELETE", "/v1/resources"): DOCUMENT,
    ("POST", "/v1/resources/analysis"): DOCUMENT,
    ("PUT", "/v1/owners/:owner"): [],
    ("POST", "/v1/agent/service-comparison"): SERVICE,
    ("POST", "/v1/connect/matrix"): {"Sources": ["x"], "Destinations": ["x"]},
    ("POST", "/v1/resources/plan"): DOCUMENT,
    ("POST", "/v1/resources/changes"): DOCUMENT,
    ("POST", "/v1/connect/expectations"): {"Expect": []},
    ("POST", "/v1/resources/dry-run"): DOCUMENT,
    ("POST", "/v1/resources/explanation"): DOCUMENT,
    ("PUT", "/v1/connect/ca/configuration"): {"Provider": "consul", "Config": {}},
    ("PUT", "/v1/connect/ca/csr"): {"Replace": True},
    ("PUT", "/v1/connect/ca/intermediate"): {"Chain": "no chain"},
    ("PUT", "/v1/connect/ca/retire"): {"Force": True},
    ("PUT", "/v1/internal/service-virtual-ip"): {"Service": NAME, "ManualVIPs": []},
    ("PUT", "/v1/snapshot"): b"no archive",
    ("POST", "/v1/snapshot/dry-run"): b"no archive",
    **{(method, "/v1/operator/keyring"): {"Key": "pUqJrVyVRj5jsiYEkM/tFQ=="} for method in ("POST", "PUT", "DELETE")},
    ("PUT", "/v1/operator/autopilot/configuration"): {},
    ("PUT", "/v1/operator/backups/key/adopt"): {"Key": "mesh-recovery-" + "0" * 64},
    ("PUT", "/v1/operator/primary-datacenter"): {"Datacenter": "dc1"},
    ("PUT", "/v1/operator/replication"): {"Enabled": False},
    ("PUT", "/v1/operator/tls"): {"Required": True},
    ("PUT", "/v1/operator/tls/approve"): {"Node": "waiting", "Key": "k" * 22},
    ("PUT", "/v1/operator/join-tokens"): {"Role": "client"},
    ("PUT", "/v1/import/query"): {
        "ID": "0000000a-0000-4000-8000-000000000000",
        "Name": "z",
        "Service": {"Service": NAME},
    },
    ("PUT", "/v1/import/acl"): {"Policies": [{"ID": "0000000a-0000-4000-8000-000000000000", "Name": "z"}]},
    ("PUT", "/v1/acl/owners/release"): {"Names": [NAME]},
    ("PUT", "/v1/connect/label-callers"): {"DestinationName": NAME, "Names": []},
    ("PUT", "/v1/acl/owners/claim"): {"Names": [NAME]},
    ("PUT", "/v1/acl/owners/grant"): {"Node": "n1", "Names": [NAME, "y"]},
    ("PUT", "/v1/acl/owners/revoke"): {"Node": "n1", "Names": ["y"]},
    ("PUT", "/v1/acl/mode"): {"Mode": "deny"},
    ("PUT", "/v1/acl/policy"): {"Name": "y"},
    ("PUT", "/v1/acl/role"): {"Name": "y"},
}
QUERIES = {
    ("PUT", "/v1/connect/learning"): "scope=service:x&duration=0s",
    ("GET", "/v1/internal/ui/exported-services"): "peer=west",
    ("PUT", "/v1/agent/maintenance"): "enable=false",
    ("PUT", "/v1/agent/service/maintenance/:id"): "enable=false",
    ("GET", "/v1/connect/intentions/exact"): "source=x&destination=x",
    ("PUT", "/v1/connect/intentions/exact"): "source=x&destination=x",
    ("DELETE", "/v1/connect/intentions/exact"): "source=x&destination=x",
    ("GET", "/v1/connect/intentions/match"): "by=source&name=x",
    ("GET", "/v1/connect/intentions/check"): "source=x&destination=x",
    ("POST", "/v1/resources/explanation"): "source=x&destination=x",
    ("DELETE", "/v1/operator/raft/peer"): "id=nobody",
    ("GET", "/v1/agent/proxy/tap"): "seconds=0.01",
}
CAPTURES = {
    "node": "n1", "state": "any", "kind": "service-defaults", "address": "127.0.0.1:1", "type": "replication",
    "datacenter": "dc1", "accessor": ANONYMOUS_ACCESSOR, "resource": "DestinationRule/default/x",
}  # fmt: skip
ENDLESS = ("/v1/agent/monitor", "/v1/agent/metrics/stream", "/v1/agent/proxy/tap")
LAST = ("/v1/agent/leave",)


def sample(world: World, method: str, pattern: str) -> tuple[str, object]:
    """A path that names what is there, and a body that makes sense."""
    parts = []
    for part in pattern.split("/"):
        name = part[1:]
        if "/intentions/" in pattern and name == "id":
            name = "intention"
        if pattern in ("/v1/acl/token/:id", "/v1/acl/policy/:id"):  # a policy that is built in has the same ID
            name = "accessor"
        if pattern == "/v1/resources/:name":
            name = "resource"
        parts.append((world.ids.get(name) or CAPTURES.get(name) or NAME) if part.startswith(":") else part)
    if "/check/" in pattern:
        parts[-1] = "c" if parts[-1] == NAME else parts[-1]
    query = QUERIES.get((method, pattern), "")
    return "/".join(parts) + (f"?{query}" if query else ""), BODIES.get((method, pattern))


def is_denied(answer: Answer) -> bool:
    return answer[0] == 403 or b"Permission denied" in answer[1]
