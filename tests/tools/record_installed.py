"""Records a cluster that a release's `mesh init`, `mesh join` and `mesh service add` set up.

`python -m tests.tools.record_installed COMMIT` adds it to `tests/released/COMMIT`. It needs root,
`.ci/install oidc_provider`, Docker's client and Compose 2 as `docker-compose`, but no Docker engine.

On `server1`, `api` runs. On `host1`, `web` calls it, and the gateway `edge` serves `web`. There, the unit `report` also
calls the container `cart`, the Compose project `blog` runs, and users have logged in. `stock` runs there in two
versions. Both versions of `mail` and the unit `audit` have stopped, and `server1` has sent a notification
that `pay` is down.

The unit `billing` on `host1` calls the applications that register themselves: the units `ledger`, `taxes` and `rates`,
and the process `quotes`. `rates` has deregistered. The container `search` has stopped in maintenance mode, and `cache`
has crashed. That crash and some warnings have open notifications too.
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
EDITED_PROJECT = "/var/lib/wiki"  # it has the runtime in its own file
EDITED_FILE = "services:\n  web:  # the only one\n    image: wiki\n    labels: {mesh.port: '8001'}\n"
SITE, WITHDRAWN_SITE = "www.blog.example", "old.blog.example"
IN_MAINTENANCE, CRASHED = "search-5e7a0c1d9b34", "cache-c41f07be62d8"
CRASH_REPORT = "container.c41f07be62d8"
JSON_LOG, PATH_LOG = "/var/log/mesh/errors.json", "/var/log/mesh/paths.log"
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
_WORKLOADS |= {
    workload: {
        "Service": service,
        "Kind": "container",
        "Name": f"{service}-1",
        "NetworkNamespace": f"{workload}.1",
        "Ports": [8001],
    }
    for service, workload in (("search", IN_MAINTENANCE), ("cache", CRASHED))
}
# What each application sends. `ledger` uses the ID of its unit, and `taxes` a new ID for each run.
REGISTRATIONS = {
    "ledger": {"Port": 7002, "Tags": ["stable", "traefik.enable=true"], "Meta": {"version": "v1", "team": "books"}},
    "taxes": {"ID": "taxes-9d41", "Port": 41873, "Tags": ["version=v2"], "Weights": {"Passing": 3, "Warning": 1}},
    "rates": {"ID": "rates-7103", "Port": 7103, "Tags": ["version=v2"], "Meta": {"currency": "eur"}},
    "quotes": {"ID": "quotes-1", "Port": 7104, "Tags": ["traefik.enable=true"]},
}
LINKED_UNITS = ("ledger", "taxes", "rates")
_WORKLOADS |= {
    name: {
        "Kind": "unit",
        "Name": f"{name}.service",
        "Ports": [REGISTRATIONS[name]["Port"]],
        "JoinsRegistration": True,
        "RegistersPort": name == "taxes",
        "PortAccess": "open" if name == "rates" else "closed",
        "Meta": {"team": "finance"},
    }
    for name in LINKED_UNITS
}
_WORKLOADS["billing"] = {
    "Kind": "unit",
    "Name": "billing.service",
    "Upstreams": {"ledger": 9201, "taxes": 9202, "rates": 9203, "quotes": 9204},
}
_COMPOSE_FILE = f"""
services:
  web:
    image: web
    labels:
      mesh.allow: report,web
      mesh.upstreams: basket=basket-api
      mesh.port: '8001'
      mesh.expose: {SITE},{WITHDRAWN_SITE}
  db: {{image: db}}
  monitor: {{image: monitor, network_mode: host}}
"""
# The steps of mesh-workloads.service after `docker compose up`: it notes the containers, and applies their labels.
# Then an operator deletes an intention and a site, and the service repeats its lists, as it does after a reconnection.
_DEPLOY_PROJECT = """
import os, subprocess, time, trio
from unittest.mock import Mock
from agent.cli.common.installation import host_token
from agent.common.http.api_client import open_agent_client
from agent.root import label_effects
from agent.root.compose.project_keeper import ProjectKeeper
from agent.root.compose.project_store import ProjectStore

def expose(*command, timeout_s):  # without systemd or an ACME server
    subprocess.run([*command, "-cert", "blog.pem", "-key", "blog.key"], check=True, timeout=timeout_s)

async def main():
    label_effects.run_in_own_unit = expose
    store = ProjectStore(Mock())
    declared = store.records["blog"].declared
    containers = [Mock(compose_service=name, labels=declared[name], created_at=time.time()) for name in declared]
    store.observe(Mock(of_project=lambda name: containers))
    async with open_agent_client("http://127.0.0.1:8500", host_token()) as client:
        effects = label_effects.LabelEffects(client)
        keeper = ProjectKeeper(store, Mock(), Mock(), effects, Mock(), {})
        for service in store.records["blog"].pending():
            assert not await keeper._apply_effects("blog", service)
        assert not await effects.apply(declared["web"], [declared["web"]])
        print("applied", flush=True)
        while not os.path.exists("withdrawn"):
            await trio.sleep(0.1)
        print(*await effects.repeat(declared["web"]), sep="\\n")

trio.run(main)
"""
# The last step of `mesh compose add` configures Docker and systemd, which these hosts lack.
_WITHOUT_ENGINE = """from agent.cli.setup import compose
compose.enable_docker = lambda changes: True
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
    oidc: {{issuer: '{ISSUER}', clientId: mesh, credentialName: sso, allowAllUsers: true}}
  - name: checker
    envoyExtAuthzHttp: {{service: checker, port: 80}}
  - name: errors
    envoyFileAccessLog:
      path: {JSON_LOG}
      logFormat: {{labels: {{path: "%REQ(:PATH)%", status: "%RESPONSE_CODE%"}}}}
  - name: paths
    envoyFileAccessLog:
      path: {PATH_LOG}
      logFormat: {{text: "%SOURCE_SERVICE% %REQ(:PATH)% %RESPONSE_CODE%\\n"}}
  - name: otel
    opentelemetry: {{service: 127.0.0.1, port: 4318, http: {{path: /v1/traces}}}}
  - name: otel-logs
    envoyOtelAls: {{service: 127.0.0.1, port: 4317}}
defaultProviders: {{accessLogging: [errors], metrics: [prometheus]}}
defaultHttpRetryPolicy: {{attempts: 3, retryOn: "503"}}
meshMTLS: {{minProtocolVersion: TLSV1_3}}
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {{name: errors, namespace: istio-system}}
spec: {{accessLogging: [{{filter: {{expression: response.code >= 500}}}}]}}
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
# Calls go to the subset of a tag that the application has registered.
_TAG_RULES = """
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
    - match: [{headers: {version: {exact: v1}}}]
      route: [{destination: {host: NAME, subset: v1}}]
    - route: [{destination: {host: NAME, subset: v2}}]
"""
_LEDGER_TELEMETRY = """
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: ledger}
spec:
  selector: {matchLabels: {app: ledger}}
  accessLogging:
    - providers: [{name: paths}]
      match: {mode: SERVER}
      filter: {expression: "request.url_path.startsWith('/echo/') && !('x-probe' in request.headers)"}
  tracing:
    - providers: [{name: otel}]
      randomSamplingPercentage: 100
      customTags: {team: {literal: {value: finance}}}
  metrics:
    - overrides:
        - match: {metric: REQUEST_COUNT, mode: SERVER}
          tagOverrides: {region: {value: "'eu'"}}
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


def start_registering_applications(host: Shell) -> None:
    """Run the applications that register themselves, and the collector of their spans."""
    for name, registration in REGISTRATIONS.items():
        host.require(f"python3 examples/traffic/app.py {name} {registration['Port']} 0.0.0.0 >{name}.log 2>&1 &")
    host.require("python3 examples/traffic/collector.py >spans.log 2>collector.log &")


def registration(name: str, *, token_of: str = "", **changes: object) -> str:
    """Return the command with which an application registers itself. `changes` replace its fields."""
    check = {"HTTP": f"http://127.0.0.1:{REGISTRATIONS[name]['Port']}/health", "Interval": "2s"}
    body = json.dumps({"Name": name, "Check": check, **REGISTRATIONS[name], **changes})
    return f"{_put_as(token_of or name)} -d '{body}' localhost:8500/v1/agent/service/register"


def _put_as(application: str) -> str:
    return f"curl -s --fail-with-body -X PUT --oauth2-bearer $(cat {SAVED}/{application}.token)"


def call_from(container: str, service: str) -> str:
    """Return the command with which a container calls one of its upstreams, and prints the whole response."""
    return f"nsenter --net=/run/{container} curl -si 127.0.0.1:{_WORKLOADS[container]['Upstreams'][service]}"


def call_from_billing(service: str) -> str:
    return f"curl -s localhost:{_WORKLOADS['billing']['Upstreams'][service]}"


def enrollment(workload: str, **changes: str) -> str:
    """Return the command that enrolls a workload. `changes` replace its fields."""
    body = json.dumps({"Service": workload, "Run": "1", **_WORKLOADS[workload], **changes})
    return f"curl -s --fail-with-body -X PUT {AS_HOST} -d '{body}' localhost:8500/v1/agent/workload/{workload}"


def sidecar_ports(host: Shell) -> dict[str, int]:
    services = json.loads(host.require(f"curl -s --fail-with-body {AS_HOST} localhost:8500/v1/agent/services"))
    sidecars = {workload: services.get(f"{workload}-sidecar-proxy") for workload in _WORKLOADS}
    return {workload: sidecar["Port"] for workload, sidecar in sidecars.items() if sidecar}


def expect_versions(host: Shell, service: str) -> None:
    """Check that `report` reaches both versions of a service, and that each has its own rules."""
    call = f"curl -si localhost:{_WORKLOADS['report']['Upstreams'][service]}"
    expect(host, f"{call}/echo/old", f"{service}-v1 GET /echo/old")
    expect(host, f"{call} -H 'version: v2'", f"{service}-v2")
    expect(host, f"{call}/echo/old -H 'version: v2'", "HTTP/1.1 403 Forbidden")


def _add_projects(host: Shell, sources: Path) -> None:
    host.save(File(host.name, f"{PROJECT}/compose.yaml", _COMPOSE_FILE))
    host.save(File(host.name, f"{PROJECT}/compose.override.yaml", OWN_OVERRIDE))
    host.require('mkdir -p .docker/cli-plugins && ln -s "$(which docker-compose)" .docker/cli-plugins')
    host.save(File(host.name, f"{EDITED_PROJECT}/compose.yaml", EDITED_FILE))
    for project, flags in ((PROJECT, "-override"), (EDITED_PROJECT, "")):
        host.require(f"env -C {project} PYTHONPATH={sources} python3 -c '{_WITHOUT_ENGINE}' compose add {flags}")


def _add_workloads(server: Shell, host: Shell) -> None:
    host.save(File(host.name, "/etc/mesh.d/workloads.json", json.dumps({"netns_broker": _BROKER})))
    host.save(File(host.name, "/etc/mesh.d/sidecars.hcl", 'connect { auto_sidecars = ["quotes=root"] }'))
    host.save(File(host.name, "/etc/mesh.d/metrics.hcl", 'telemetry { prometheus_retention_time = "1m" }'))
    host.require("systemctl restart mesh")
    for name in _WORKLOADS:
        expect(host, enrollment(name))
    server.require("mesh intention create report cart")
    expect(host, "curl -s localhost:9192", "cart")


def _deploy_project(server: Shell, host: Shell, sources: Path) -> None:
    """Apply the project's labels, and delete one of their two intentions and one of their two sites as an operator."""
    subject = "-subj /CN=blog -addext 'subjectAltName=DNS:*.blog.example'"
    host.require(f"{_NEW_CERTIFICATE} {subject} -keyout blog.key -out blog.pem")
    host.save(File(host.name, "deploy.py", _DEPLOY_PROJECT))
    host.require(f"PYTHONPATH={sources} python3 -P deploy.py >deploy.log 2>&1 &")
    expect(host, "cat deploy.log", "applied")
    server.require("mesh intention delete web blog-web")
    host.require(f"mesh expose blog-web -host {WITHDRAWN_SITE} -remove && touch withdrawn")
    expect(host, "cat deploy.log", f"...{WITHDRAWN_SITE}, but that site was removed...")
    expect(host, "curl -s localhost:9197", "blog-web")


def _add_versions(server: Shell, host: Shell) -> None:
    for service in ("stock", "mail"):
        server.save(File(server.name, f"site/{service}.yaml", _VERSION_RULES.replace("NAME", service)))
    server.require("mesh apply -prune -f site && mesh intention create audit cart")
    for service in ("stock", "mail"):
        expect_versions(host, service)


def _register_applications(server: Shell, host: Shell) -> None:
    """Link the units to their applications. A killed run of `taxes` has left a registration, and `rates` has none."""
    for service in ("taxes", "rates"):
        server.save(File(server.name, f"site/{service}.yaml", _TAG_RULES.replace("NAME", service)))
    server.save(File(server.name, "site/ledger.yaml", _LEDGER_TELEMETRY))
    server.require("mesh apply -prune -f site")
    host.require(f"mkdir -p {SAVED}")
    for name in REGISTRATIONS:
        host.require(f"mesh service token {name} -callers billing >{SAVED}/{name}.token")
    host.require(registration("taxes", ID="taxes-07c2"))
    for name in REGISTRATIONS:
        host.require(registration(name))
        expect(host, call_from_billing(name), name)
    host.require(f"{_put_as('rates')} localhost:8500/v1/agent/service/deregister/{REGISTRATIONS['rates']['ID']}")


def _mark_containers(host: Shell) -> None:
    """Stop one container in maintenance mode, and report the crash of another."""
    host.require(f"mesh maint -enable -service {IN_MAINTENANCE} -reason reindexing")
    workloads = f"curl -s --fail-with-body {AS_HOST} localhost:8500/v1/agent/workload"
    reason = "cache-1 has exited with status 137"
    failure = json.dumps(
        {"Kind": "container", "Name": "cache-1", "Service": "cache", "Reason": reason, "Crashed": True}
    )
    for workload in (IN_MAINTENANCE, CRASHED):
        host.require(f"{workloads}/{workload} -X DELETE")
    host.require(f"{workloads}/{CRASH_REPORT}/failure -X PUT -d '{failure}'")


def _stop_workloads(host: Shell) -> None:
    host.save(File(host.name, SIDECAR_PORTS, json.dumps(sidecar_ports(host))))
    for name in STOPPED:
        host.require(f"curl -s --fail-with-body -X DELETE {AS_HOST} localhost:8500/v1/agent/workload/{name}")


def _notify(server: Shell, host: Shell) -> None:
    host.require(f"mesh service add pay -port {PAY_PORT} -check / -yes")
    server.require(f"mkdir {SAVED} && mesh check -schedule -notify-command 'cat >>{MESSAGES}'")
    for problem in ("failure: ...pay...", "failure: ...cache...", "warning: ...rates..."):
        expect(server, f"mesh check -notify && cat {MESSAGES}", problem)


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
    server.require(f"mesh snapshot save -unencrypted {target}/installed.snap")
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
        _add_projects(host, sources)
        start_containers(host, sources)
        start_registering_applications(host)
        _add_workloads(server, host)
        _deploy_project(server, host, sources)
        _add_versions(server, host)
        _register_applications(server, host)
        _add_user(server, host)
        _stop_workloads(host)
        _mark_containers(host)
        _invite(server, host)
        _learn(server, host)
        _revoke(server, host)
        _notify(server, host)
        _save_backups(server, target)
        of_host = f"var/lib/mesh-workloads {PROJECT[1:]} {EDITED_PROJECT[1:]}"
        for shell, further in ((host, of_host), (server, "var/lib/mesh-check")):
            shell.require("systemctl stop mesh")
            shell.require("rm -f /var/lib/mesh/worker.log")  # it can name the folder of the sources
            shell.require(f"tar -C / -cJf {target}/{shell.name}.tar.xz etc/mesh.d var/lib/mesh {further}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        record(Path(name), checkout(sys.argv[1]), RELEASED / sys.argv[1])
