"""Records a cluster that a release's `mesh init`, `mesh join` and `mesh service add` set up.

`python -m tests.tools.record_installed COMMIT` adds it to `tests/released/COMMIT`. It needs root and
`.ci/install oidc_provider`. On `server1`, `api` runs. On `host1`, `web` calls it, and the gateway `edge` serves `web`.
There, the unit `report` also calls the container `cart`, and a user has logged in.
"""

import json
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
AS_USER = "MESH_CONTEXT=/var/lib/mesh/user/context.json"
AS_HOST = '-H "X-Consul-Token: $(cat /var/lib/mesh/host-token)"'
_BROKER = "/run/netns.sock"
# What mesh-workloads.service sends. It needs systemd, so tests/packages/test_released_workloads.py covers its files.
_WORKLOADS = {
    "cart": {"Kind": "container", "Name": "shop-cart-1", "NetworkNamespace": "cart.1", "Ports": [8001]},
    "report": {"Kind": "unit", "Name": "report.service", "Upstreams": {"cart": 9192}},
}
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


def start_container(host: Shell, sources: Path = ROOT) -> None:
    """Run `cart` in a network namespace, and a broker that has the namespace."""
    host.require("touch /run/cart && unshare --net=/run/cart ip link set lo up")
    host.require("nsenter --net=/run/cart python3 examples/traffic/app.py cart 8001 >cart.log 2>&1 &")
    broker = f"env -C {sources} python3 -m tests.support.agents.brokers {_BROKER} /run/brokers"
    host.require(f"(echo add cart.1 /run/cart; sleep infinity) | {broker} >broker.log 2>&1 &")
    expect(host, "cat broker.log", "cart.1")


def _add_workloads(server: Shell, host: Shell) -> None:
    host.save(File(host.name, "/etc/mesh.d/workloads.json", json.dumps({"netns_broker": _BROKER})))
    host.require("systemctl restart mesh")
    for name, fields in _WORKLOADS.items():
        body = json.dumps({"Service": name, "Run": "1", **fields})
        expect(host, f"curl -s --fail-with-body -X PUT {AS_HOST} -d '{body}' localhost:8500/v1/agent/workload/{name}")
    server.require("mesh intention create report cart")
    expect(host, "curl -s localhost:9192", "cart")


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
    header = '"X-Consul-Token: $(cat /etc/mesh.d/operator/token)"'
    server.require(f"curl -s --fail-with-body -X PUT -H {header} -d '{json.dumps(token)}' localhost:8500/v1/acl/token")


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
        start_container(host, sources)
        _add_workloads(server, host)
        _add_user(server, host)
        server.require(f"mesh snapshot save {target}/installed.snap")
        for shell in (host, server):
            shell.require("systemctl stop mesh")
            shell.require(f"tar -C / -cJf {target}/{shell.name}.tar.xz etc/mesh.d var/lib/mesh")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        record(Path(name), checkout(sys.argv[1]), RELEASED / sys.argv[1])
