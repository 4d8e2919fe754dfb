"""Records a cluster that a release's `mesh init`, `mesh join` and `mesh service add` set up.

`python -m tests.tools.record_installed COMMIT` adds it to `tests/released/COMMIT`. It needs root,
`.ci/install oidc_provider`, Docker's client and Compose 2 as `docker-compose`, but no Docker engine.

On `server1`, `api` runs. On `host1`, `web` calls it, and the gateway `edge` serves `web`. There, the unit `report` also
calls the container `cart`, the Compose project `blog` runs, and users have logged in. `stock` runs there in two
versions. Both versions of `mail` and the unit `audit` have stopped, and `server1` has sent a notification
that `pay` is down.
"""

import json
import re
import shlex
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.manual.hosts import Shell
from tests.manual.pages import Command, File
from tests.manual.setups import installed
from tests.support.agents.processes import READY_S
from tests.support.credentials import oidc_provider
from tests.tools.record_release import RELEASED, ROOT, checkout

HOSTS = ("server1", "host1")
APPLICATIONS = {"server1": ("api", 9001), "host1": ("web", 8000)}
FOLDER_ID = "0123456789abcdef site"
ISSUER = "http://127.0.0.1:5556"
SAVED = "/var/lib/mesh/user"  # files that people keep, such as an invitation or the recovery key
AS_USER = f"MESH_CONTEXT={SAVED}/context.json"
AS_INVITED = f"MESH_CONTEXT={SAVED}/invited.json"
MESSAGES = f"{SAVED}/messages"  # the notifications that were sent
SIDECAR_PORTS = f"{SAVED}/ports.json"  # of the workloads, by ID
STOPPED = ("mail-v1", "mail-v2", "audit")
PAY_PORT = 8003
PROJECT = "/var/lib/blog"
OWN_OVERRIDE = "services:\n  db:\n    restart: always\n"
AS_OPERATOR = '-H "X-Consul-Token: $(cat /etc/mesh.d/operator/token)"'
AS_HOST = '-H "X-Consul-Token: $(cat /var/lib/mesh/host-token)"'
_BROKER = "/run/netns.sock"
# What mesh-workloads.service sends. It needs systemd, so tests/packages/test_released_workloads.py covers its files.
_WORKLOADS = {
    "cart": {"Kind": "container", "Name": "shop-cart-1", "NetworkNamespace": "cart.1", "Ports": [8001]},
    "report": {
        "Kind": "unit",
        "Name": "report.service",
        "Upstreams": {"cart": 9192, "stock": 9195, "mail": 9196, "blog-web": 9197},
    },
    "audit": {"Kind": "unit", "Name": "audit.service", "Upstreams": {"cart": 9198, "mail": 9199}},
} | {
    name: {
        "Kind": "container",
        "Name": f"{name}-1",
        "NetworkNamespace": f"{name}.1",
        "Ports": [8001],
        "Meta": {"mesh-project": "blog"},
        "Project": "blog",
        "Interfaces": [interface],
        "AdmitsNeighbours": True,
        "Upstreams": {"cart": 9192, neighbour: 9193, "api": 9194},
    }
    for name, interface, neighbour in (
        ("blog-web", "172.30.0.2/24", "blog-db"),
        ("blog-db", "172.30.0.3/24", "blog-web"),
    )
}
_WORKLOADS |= {
    f"{service}-{version}": {
        "Service": service,
        "Kind": "container",
        "Name": f"{service}-{version}",
        "NetworkNamespace": f"{service}-{version}.1",
        "Ports": [8001],
        "Meta": {"version": version},
    }
    for service in ("stock", "mail")
    for version in ("v1", "v2")
}
_COMPOSE_FILE = """
services:
  web: {image: web, labels: {mesh.allow: 'report,web', mesh.upstreams: basket=basket-api}}
  db: {image: db}
  monitor: {image: monitor, network_mode: host}
"""
# The steps of mesh-workloads.service after `docker compose up`: it notes the containers, and applies their labels.
_DEPLOY_PROJECT = """
import time, trio
from unittest.mock import Mock
from agent.cli.common.installation import host_token
from agent.common.http.api_client import open_agent_client
from agent.integrations.workloads.label_effects import LabelEffects
from agent.integrations.workloads.project_keeper import ProjectKeeper
from agent.integrations.workloads.project_store import ProjectStore

async def main():
    store = ProjectStore(Mock())
    declared = store.records["blog"].declared
    containers = [Mock(compose_service=name, labels=declared[name], created_at=time.time()) for name in declared]
    store.observe(Mock(of_project=lambda name: containers))
    async with open_agent_client("http://127.0.0.1:8500", host_token()) as client:
        keeper = ProjectKeeper(store, Mock(), Mock(), LabelEffects(client), Mock(), {})
        for service in store.records["blog"].pending():
            assert not await keeper._apply_effects("blog", service)

trio.run(main)
"""
# The last step of `mesh compose add` configures Docker and systemd, which these hosts lack.
_WITHOUT_ENGINE = """from agent.cli.setup import compose, workloads
compose.enable_docker = workloads.enable_docker = lambda changes: True  # releases differ in its module
from agent.__main__ import main; main()"""
_KEY = "dGhlIGtleSBvZiB0aGUgcmVjb3JkZWQgaXNzdWVyISE="
_RESOURCES = f"""
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {{name: nginx}}
spec: {{controller: mesh/gateway-controller, parameters: {{kind: Service, name: edge}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: old
  annotations:
    nginx.ingress.kubernetes.io/rewrite-target: /echo/$1
    nginx.ingress.kubernetes.io/proxy-body-size: 1k
spec:
  ingressClassName: nginx
  rules:
    - host: ingress.example
      http:
        paths:
          - path: /old/(.*)
            pathType: ImplementationSpecific
            backend: {{service: {{name: web, port: {{number: 80}}}}}}
---
apiVersion: v1
kind: Secret
metadata: {{name: users}}
stringData: {{auth: 'ann:$2y$05$K4UWDZFfXnwoeTeW.xqajuNkdzdXMjxvJaqR27mRB83B8oRkOC6yG'}}
---
apiVersion: v1
kind: Secret
metadata: {{name: sso}}
stringData: {{client-secret: '{oidc_provider.CLIENT_SECRET}', cookie-secret: {_KEY}}}
---
extensionProviders:
  - name: sso
    oidc: {{issuer: '{ISSUER}', clientId: mesh, credentialName: sso}}
  - name: checker
    envoyExtAuthzHttp: {{service: checker, port: 80}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: guarded
  annotations: {{mesh/max-request-body: 1Ki, mesh/client-rate-limit: 100/s}}
spec:
  parentRefs: [{{name: edge}}]
  hostnames: [guarded.example]
  rules:
    - matches: [{{path: {{value: /password}}}}]
      filters: [{{type: ExtensionRef, extensionRef: {{group: "", kind: Secret, name: users}}}}]
      backendRefs: [{{name: web, port: 80}}]
    - matches: [{{path: {{value: /sso}}}}]
      filters: [{{type: ExtensionRef, extensionRef: {{group: mesh, kind: ExtensionProvider, name: sso}}}}]
      backendRefs: [{{name: web, port: 80}}]
    - sessionPersistence: {{sessionName: visit}}
      backendRefs: [{{name: web, port: 80}}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: checked}}
spec:
  selector: {{matchLabels: {{app: api}}}}
  action: CUSTOM
  provider: {{name: checker}}
  rules: [{{to: [{{operation: {{paths: [/checked]}}}}]}}]
---
apiVersion: v1
kind: Secret
metadata: {{name: issuer, labels: {{mesh/issuer-secret: "true"}}}}
stringData: {{tsig: {_KEY}, account: {_KEY}}}
---
apiVersion: cert-manager.io/v1
kind: ClusterIssuer
metadata: {{name: wildcards}}
spec:
  acme:
    server: https://127.0.0.1:14000/dir
    externalAccountBinding: {{keyID: shop, keySecretRef: {{name: issuer, key: account}}}}
    solvers:
      - dns01:
          rfc2136:
            nameserver: 127.0.0.1:5300
            tsigKeyName: mesh
            tsigAlgorithm: HMACSHA256
            tsigSecretSecretRef: {{name: issuer, key: tsig}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {{name: all}}
spec: {{host: '*.local', trafficPolicy: {{connectionPool: {{tcp: {{maxConnections: 77}}}}}}}}
---
apiVersion: networking.istio.io/v1
kind: WorkloadGroup
metadata: {{name: batch}}
spec: {{metadata: {{labels: {{app: batch}}}}, template: {{ports: {{http: 8080}}}}}}
"""
# A header selects the version of a service, and only v2 denies a path.
_VERSION_RULES = """
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: NAME}
spec: {host: NAME, subsets: [{name: v1, labels: {version: v1}}, {name: v2, labels: {version: v2}}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: NAME}
spec:
  hosts: [NAME]
  http:
    - match: [{headers: {version: {exact: v2}}}]
      route: [{destination: {host: NAME, subset: v2}}]
    - route: [{destination: {host: NAME, subset: v1}}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: NAME}
spec:
  selector: {matchLabels: {app: NAME, version: v2}}
  action: DENY
  rules: [{to: [{operation: {paths: [/echo/old]}}]}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: NAME}
spec: {destination: {name: NAME}, sources: [{name: report, action: allow}]}
"""
_NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650"


@contextmanager
def hosts_with(folder: Path, mesh: list[str], names: tuple[str, ...] = HOSTS) -> Iterator[dict[str, Shell]]:
    """Yield hosts whose applications run, and on which `mesh` is the given command."""
    with installed(folder, names) as started:
        (folder / "bin/mesh").write_text(f'#!/bin/sh\nexec {shlex.join(mesh)} "$@"\n')
        (folder / "bin/mesh").chmod(0o755)
        for host, (name, port) in APPLICATIONS.items():
            started[host].require(f"python3 examples/traffic/app.py {name} {port} >app.log 2>&1 &")
        yield started


def expect(shell: Shell, command: str, *lines: str) -> None:
    """Repeat a command until it prints these lines, or until it succeeds if there are none."""
    shell.follow(Command(shell.name, command, expected=list(lines)), retry_s=READY_S)


def start_containers(host: Shell, sources: Path = ROOT) -> None:
    """Run each container in a network namespace, and a broker that has the namespaces."""
    names = sorted(name for name, fields in _WORKLOADS.items() if fields["Kind"] == "container")
    for name in names:
        host.require(f"touch /run/{name} && unshare --net=/run/{name} ip link set lo up")
        host.require(f"nsenter --net=/run/{name} python3 examples/traffic/app.py {name} 8001 >{name}.log 2>&1 &")
        host.require(f"echo add {name}.1 /run/{name} >>broker.commands")
    broker = f"env -C {sources} python3 -m tests.support.agents.brokers {_BROKER} /run/brokers"
    host.require(f"(cat broker.commands; sleep infinity) | {broker} >broker.log 2>&1 &")
    expect(host, "cat broker.log", " ".join(f"{name}.1" for name in names))


def call_from(container: str, service: str) -> str:
    """Return the command with which a container calls one of its upstreams, and prints the whole response."""
    return f"nsenter --net=/run/{container} curl -si 127.0.0.1:{_WORKLOADS[container]['Upstreams'][service]}"


def enrollment(workload: str, **changes: str) -> str:
    """Return the command that enrolls a workload. `changes` replace its fields."""
    body = json.dumps({"Service": workload, "Run": "1", **_WORKLOADS[workload], **changes})
    return f"curl -s --fail-with-body -X PUT {AS_HOST} -d '{body}' localhost:8500/v1/agent/workload/{workload}"


def sidecar_ports(host: Shell) -> dict[str, int]:
    services = json.loads(host.require(f"curl -s --fail-with-body {AS_HOST} localhost:8500/v1/agent/services"))
    return {workload: services[f"{workload}-sidecar-proxy"]["Port"] for workload in _WORKLOADS}


def expect_versions(host: Shell, service: str) -> None:
    """Check that `report` reaches both versions of a service, and that each has its own rules."""
    call = f"curl -si localhost:{_WORKLOADS['report']['Upstreams'][service]}"
    expect(host, f"{call}/echo/old", f"{service}-v1 GET /echo/old")
    expect(host, f"{call} -H 'version: v2'", f"{service}-v2")
    expect(host, f"{call}/echo/old -H 'version: v2'", "HTTP/1.1 403 Forbidden")


def _add_project(host: Shell, sources: Path) -> None:
    host.save(File(host.name, f"{PROJECT}/compose.yaml", _COMPOSE_FILE))
    host.save(File(host.name, f"{PROJECT}/compose.override.yaml", OWN_OVERRIDE))
    host.require('mkdir -p .docker/cli-plugins && ln -s "$(which docker-compose)" .docker/cli-plugins')
    host.require(f"env -C {PROJECT} PYTHONPATH={sources} python3 -c '{_WITHOUT_ENGINE}' compose add")


def _add_workloads(server: Shell, host: Shell) -> None:
    host.save(File(host.name, "/etc/mesh.d/workloads.json", json.dumps({"netns_broker": _BROKER})))
    host.require("systemctl restart mesh")
    for name in _WORKLOADS:
        expect(host, enrollment(name))
    server.require("mesh intention create report cart")
    expect(host, "curl -s localhost:9192", "cart")


def _deploy_project(server: Shell, host: Shell, sources: Path) -> None:
    """Apply the project's labels, and delete one of their two intentions as an operator."""
    host.save(File(host.name, "deploy.py", _DEPLOY_PROJECT))
    host.require(f"PYTHONPATH={sources} python3 -P deploy.py")
    server.require("mesh intention delete web blog-web")
    expect(host, "curl -s localhost:9197", "blog-web")


def _add_versions(server: Shell, host: Shell) -> None:
    for service in ("stock", "mail"):
        server.save(File(server.name, f"site/{service}.yaml", _VERSION_RULES.replace("NAME", service)))
    server.require("mesh apply -prune -f site && mesh intention create audit cart")
    for service in ("stock", "mail"):
        expect_versions(host, service)


def _stop_workloads(host: Shell) -> None:
    host.save(File(host.name, SIDECAR_PORTS, json.dumps(sidecar_ports(host))))
    for name in STOPPED:
        host.require(f"curl -s --fail-with-body -X DELETE {AS_HOST} localhost:8500/v1/agent/workload/{name}")


def _notify(server: Shell, host: Shell) -> None:
    host.require(f"mesh service add pay -port {PAY_PORT} -check / -yes")
    server.require(f"mkdir {SAVED} && mesh check -schedule -notify-command 'cat >>{MESSAGES}'")
    expect(server, f"mesh check -notify && cat {MESSAGES}", "failure: ...pay...")


def _add_user(server: Shell, host: Shell) -> None:
    key = host.require("openssl genrsa -out issuer.key 2048 && openssl pkey -in issuer.key -pubout")
    method = {"JWTValidationPubKeys": [key], "BoundIssuer": "https://issuer.example", "BoundAudiences": ["mesh"]}
    method |= {"ClaimMappings": {"team": "team"}, "ListClaimMappings": {"groups": "groups"}}
    server.require(f"mesh acl auth-method create -name ci -type jwt -max-token-ttl 8h -config '{json.dumps(method)}'")
    for kind, name in (("user", "${value.team}"), ("group", "${list.groups}")):
        server.require(f"mesh acl binding-rule create -method ci -bind-type {kind} -bind-name '{name}'")
    server.require("mesh intention create user:ci/shop api && mesh intention create group:ci/dev cart")
    host.require(f"{AS_USER} mesh context set -http-addr 127.0.0.1:8500")
    host.require(f"bash examples/traffic/issue-jwt.sh dev | {AS_USER} mesh login -method ci -bearer-token-file -")
    expect(host, f"{AS_USER} mesh run -calls api:7001 -- curl -s localhost:7001", "api")


def _invite(server: Shell, host: Shell) -> None:
    """Invite Ann, who logs in, and Bob, who does not yet."""
    for name in ("ann", "bob"):
        printed = server.require(f"mesh user add {name} -calls api -gateway users.example -invitation-ttl 24h")
        host.save(File(host.name, f"{SAVED}/{name}.invitation", re.search(r"-invitation (\S+)", printed)[1]))
    host.require(f"{AS_INVITED} mesh context set -http-addr 127.0.0.1:8500")
    host.require(f"{AS_INVITED} mesh login -invitation $(cat {SAVED}/ann.invitation)")


def _learn(server: Shell, host: Shell) -> None:
    server.require("mesh intention learn cart -for 48h")
    for service in ("cart", "blog-db"):
        expect(host, call_from("blog-web", service), service)
    host.require("systemctl restart mesh")  # an agent reports its pairs when it stops
    expect(server, "mesh intention suggest cart", "blog-web cart learned ...")


def _revoke(server: Shell, host: Shell) -> None:
    """Save the host's certificates for two callers of `api`, and take the name `till` from it."""
    server.require("mesh service grant till=host1 && mesh intention create till api")
    for name in ("till", "web"):
        fetch = f"curl -s --fail-with-body {AS_HOST} localhost:8500/v1/agent/connect/ca/leaf/{name}"
        expect(host, fetch)
        leaf = json.loads(host.require(fetch))
        host.save(File(host.name, f"{SAVED}/{name}.pem", leaf["CertPEM"] + leaf["PrivateKeyPEM"]))
    expect(host, call_api_as("till", server), "api")
    server.require("mesh service revoke till=host1")


def call_api_as(name: str, server: Shell) -> str:
    """Return the command that calls the sidecar of `api` with a saved certificate."""
    sidecar = json.loads(server.require(f"curl -s {AS_OPERATOR} localhost:8500/v1/agent/service/api-sidecar-proxy"))
    return f"curl -sSk --no-alpn --cert {SAVED}/{name}.pem https://{server.address}:{sidecar['Port']}"


def _save_backups(server: Shell, target: Path) -> None:
    server.require(f"mesh snapshot key >{SAVED}/recovery.key && mesh snapshot key -confirm")
    server.require(f"mesh snapshot save {target}/installed.snap")
    server.require("rm /var/lib/mesh/backups/*.snap")  # makes the next scheduled backup due
    expect(server, f"cp /var/lib/mesh/backups/*.snap {target}/installed.encrypted")


def _start_provider(shell: Shell, folder: Path) -> None:
    client = oidc_provider.client("http://localhost:8550/oidc/callback")
    settings = oidc_provider.OidcProvider(folder, (client,), False, {"issuer": ISSUER, "address": "127.0.0.1"}).settings
    shell.save(File(shell.name, "provider.json", json.dumps(settings)))
    script = Path(oidc_provider.__file__).with_suffix(".cjs")
    shell.require(f"NODE_PATH={oidc_provider.MODULES} node {script} provider.json >provider.log 2>&1 &")
    expect(shell, f"curl -sf {ISSUER}/.well-known/openid-configuration")


def _fill_credentials(server: Shell, stolen: Shell) -> None:
    """Write what is new about tokens, agents' certificates and the CA."""
    stolen.require("systemctl stop mesh")
    server.require(f"mesh tls revoke -compromised {stolen.name}")
    server.require(
        f"{_NEW_CERTIFICATE} -subj /CN=Company -addext keyUsage=critical,keyCertSign,cRLSign"
        " -keyout root.key -out root.pem && mesh connect ca csr >mesh.csr"
        " && openssl x509 -req -in mesh.csr -copy_extensions copy -days 3650 -CA root.pem -CAkey root.key -out mesh.pem"
    )
    expect(server, "mesh connect ca import mesh.pem root.pem")
    server.require("mesh connect ca csr")  # leaves a pending key
    method = {"OIDCDiscoveryURL": ISSUER, "OIDCClientID": "mesh", "OIDCClientSecret": oidc_provider.CLIENT_SECRET}
    method["AllowedRedirectURIs"] = ["http://localhost:8550/oidc/callback"]
    server.require(f"mesh acl auth-method create -name sso -type oidc -config '{json.dumps(method)}'")
    token = {"Description": "bound", "ServiceIdentities": [{"ServiceName": "pod"}], "Addresses": ["10.78.0.9"]}
    body = json.dumps(token)
    server.require(f"curl -s --fail-with-body -X PUT {AS_OPERATOR} -d '{body}' localhost:8500/v1/acl/token")


def record(folder: Path, sources: Path, target: Path) -> None:
    mesh = ["env", f"PYTHONPATH={sources}", sys.executable, "-P", "-m", "agent"]
    with hosts_with(folder, mesh, (*HOSTS, "stolen")) as started:
        server, host, stolen = started.values()
        join = server.require("mesh init").splitlines()[-1]
        for shell in (host, stolen):
            shell.require(join)
        for shell in (server, host):
            _start_provider(shell, folder)
        stolen.require("mesh service add lost -port 8002")  # leaves a name without an owner
        _fill_credentials(server, stolen)
        server.require("mesh service grant 'batch*=host1' && mesh join-token create -services 'shop*'")
        server.require("mesh service add api -port 9001 -check /")
        host.require("mesh service add web -port 8000 -calls api:9191 -meta version=v1 -yes")
        server.require("mesh intention create web api")
        host.require(f"{_NEW_CERTIFICATE} -subj /CN=shop -addext subjectAltName=DNS:shop.example -keyout k -out c")
        host.require("mesh expose web -host shop.example -cert c -key k -port 80=8080 -port 443=8443")
        server.save(File(server.name, "site/resources.yaml", _RESOURCES))
        server.save(File(server.name, "site/.mesh-folder", FOLDER_ID))
        server.require("mesh apply -prune -f site")
        expect(host, "curl -s localhost:9191", "api")
        expect(host, "curl -s -H 'Host: ingress.example' localhost:8080/old/cart", "web GET /echo/cart")
        _add_project(host, sources)
        start_containers(host, sources)
        _add_workloads(server, host)
        _deploy_project(server, host, sources)
        _add_versions(server, host)
        _add_user(server, host)
        _stop_workloads(host)
        _invite(server, host)
        _learn(server, host)
        _revoke(server, host)
        _notify(server, host)
        _save_backups(server, target)
        for shell, further in ((host, f"var/lib/mesh-workloads {PROJECT[1:]}"), (server, "var/lib/mesh-check")):
            shell.require("systemctl stop mesh")
            shell.require("rm -f /var/lib/mesh/worker.log")  # it can name the folder of the sources
            shell.require(f"tar -C / -cJf {target}/{shell.name}.tar.xz etc/mesh.d var/lib/mesh {further}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        record(Path(name), checkout(sys.argv[1]), RELEASED / sys.argv[1])
