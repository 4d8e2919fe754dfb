"""The contents of the secured server that `record_release` records: ACLs, agent TLS and Istio resources.

`LENIENT` and the last steps of `fill_secured` hold input that `d954ec0b` accepted and later versions reject. They are
recorded only where the version accepts them. Tests check that such stored data still loads and fails closed.
"""

import json

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.support.agents.processes import AgentProcess, wait_until

MANAGEMENT = "5f0c6a52-0000-4b0c-9d57-000000000001"
READ_AND_WRITE = "5f0c6a52-0000-4b0c-9d57-000000000002"  # has a read rule and a write rule for the same prefix
SHOP = "5f0c6a52-0000-4b0c-9d57-000000000003"  # the service identity of shop, through a role


def policy(name: str, app: str, action: str, rule: dict, **metadata: object) -> dict:
    spec = {"selector": {"matchLabels": {"app": app}}, "action": action, "rules": [rule]}
    return resource("AuthorizationPolicy", name, spec, **metadata)


def resource(kind: str, name: str, spec: dict, **metadata: object) -> dict:
    return {"apiVersion": "security.istio.io/v1", "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}


VALID = policy("no-admin", "shop", "DENY", {"to": [{"operation": {"paths": ["/admin"]}}]})
LENIENT = (
    policy("empty-principals", "billing", "ALLOW", {"from": [{"source": {"principals": []}}]}),
    resource("PeerAuthentication", "no-selector", {"portLevelMtls": {"8081": {"mode": "PERMISSIVE"}}}),
)
SERVICE_PORTS = {"web": 8080, "shop": 8081, "billing": 8082}
UPSTREAM_PORTS = {"shop": 9191, "billing": 9192}  # of web


def with_token(path: str, token: str = MANAGEMENT) -> str:
    return f"{path}{'&' if '?' in path else '?'}token={token}"


def fill_secured(agent: AgentProcess) -> bytes:
    """Secure the server, write every kind of row that this adds, and return a backup."""

    def put(path: str, value: object) -> bytes:
        return agent.put(with_token(path), value)

    def put_if_accepted(path: str, value: object) -> None:
        agent.request("PUT", with_token(path), json.dumps(value).encode())

    wait_until(lambda: b"certified" in agent.get("/v1/operator/tls"))
    agent.put("/v1/operator/tls", {"Required": True, "ServersByToken": True})
    agent.put("/v1/acl/mode", {"Mode": "warn"})
    agent.put("/v1/acl/bootstrap", {"BootstrapSecret": MANAGEMENT})
    put("/v1/acl/mode", {"Mode": "deny"})
    put("/v1/operator/join-tokens", {"Node": "rebuilt", "Replace": True})

    for level in ("read", "write"):
        put("/v1/acl/policy", {"Name": level, "Rules": f'key_prefix "shop/" {{ policy = "{level}" }}'})
    put("/v1/acl/token", {"SecretID": READ_AND_WRITE, "Policies": [{"Name": "read"}, {"Name": "write"}]})
    put("/v1/acl/role", {"Name": "shop", "ServiceIdentities": [{"ServiceName": "shop"}]})
    put("/v1/acl/token", {"SecretID": SHOP, "Roles": [{"Name": "shop"}]})
    public_key = rsa.generate_private_key(65537, 2048).public_key()
    pem = public_key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()
    put("/v1/acl/auth-method", {"Name": "corp", "Type": "jwt", "Config": {"JWTValidationPubKeys": [pem]}})
    put("/v1/acl/binding-rule", {"AuthMethod": "corp", "BindType": "service", "BindName": "shop"})

    put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    put("/v1/config", {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True})
    put("/v1/connect/intentions/exact?source=web&destination=shop", {"Action": "allow"})
    upstreams = [{"destination_name": name, "local_bind_port": port} for name, port in UPSTREAM_PORTS.items()]
    for name, port in SERVICE_PORTS.items():
        sidecar = {"proxy": {"upstreams": upstreams if name == "web" else []}}
        put("/v1/agent/service/register", {"Name": name, "Port": port, "Connect": {"SidecarService": sidecar}})
    put("/v1/resources", VALID)

    for lenient in LENIENT:
        put_if_accepted("/v1/resources", lenient)
    misspelled = {"JWTValidationPubKeys": [pem], "BoundIsuer": "https://issuer.example"}
    put_if_accepted("/v1/acl/auth-method", {"Name": "misspelled", "Type": "jwt", "Config": misspelled})
    many_rules = "".join(f'key "{number}" {{ policy = "read" }}\n' for number in range(12_000))
    put_if_accepted("/v1/acl/policy", {"Name": "large", "Rules": many_rules})
    reserved = {"CheckID": "_node_maintenance", "TTL": "87600h", "Status": "passing"}
    put_if_accepted("/v1/agent/service/register", {"Name": "squatter", "Check": reserved})
    return agent.get(with_token("/v1/snapshot"))
