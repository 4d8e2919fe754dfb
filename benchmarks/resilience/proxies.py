"""The peers' configurations. To save CPU time, each has one worker, no TLS and no log.

Every health check only connects to the application's port, as that of `mesh service add` does every 5 s.

- Envoy has the defaults of Istio since 1.24: least request, a connect timeout of 10 s, no request timeout, no outlier
  detection, and two retries on other hosts, which exclude 503. `Readiness` removes endpoints as Kubernetes does:
  after three failed checks, 10 s apart, or after a node has been silent for 50 s. Only an instance that crashes has an
  inbound sidecar, which then responds with 503. Elsewhere one would change no outcome.
- HAProxy checks from the caller's host with its defaults: every 2 s, down after three failures, up after two successes.
  It has Debian's timeouts. Beyond its defaults, it balances by least connections and retries on another server.
- nginx has no active checks. By default, one failed connection or timeout suspends a server for 10 s, and the next
  server gets the request, unless it is a POST that was sent. Beyond its defaults, it balances by least connections,
  reuses connections, and has HAProxy's connect timeout instead of 60 s.

For sessions, HAProxy inserts a cookie. Envoy and nginx hash a header that names the session.
"""

import json
import random
import time
from pathlib import Path

from benchmarks import envoy
from benchmarks.resilience.scenarios import Scenario
from tests.support.host.namespaces import Host

NGINX_STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")

_PREVIOUS_HOSTS = envoy.typed(
    "envoy.retry_host_predicates.previous_hosts", "extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate"
)
_OUTBOUND_RETRIES = {
    "retry_on": "connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes",
    "num_retries": 2,
    "retry_host_predicate": [_PREVIOUS_HOSTS],
    "host_selection_retry_max_attempts": 5,
}
_INBOUND_RETRIES = {"retry_on": "reset-before-request", "num_retries": 2}
# Kubernetes' defaults: a probe's periodSeconds and failureThreshold, and --node-monitor-grace-period.
PROBE_PERIOD_S, PROBE_FAILURES, NODE_GRACE_S = 10.0, 3, 50.0


def _envoy_listener(scenario: Scenario, address: str, port: int, retries: dict[str, object]) -> dict[str, object]:
    name = scenario.name
    routes = [{"match": {"prefix": "/"}, "route": {"cluster": name, "timeout": "0s", "retry_policy": retries}}]
    if scenario.event.fault == "pause":
        routes[0]["route"]["hash_policy"] = [{"header": {"header_name": "session"}}]
    filters = envoy.tcp(name, name) if scenario.event.protocol == "tcp" else envoy.http(name, routes)
    return envoy.listener(name, port, filters, address=address)


def _envoy_cluster(scenario: Scenario) -> dict[str, object]:
    cluster = envoy.cluster(scenario.name, scenario.application_port, http2=scenario.event.protocol == "grpc")
    if scenario.event.fault == "pause":
        cluster["lb_policy"] = "RING_HASH"
    cluster["circuit_breakers"]["thresholds"][0]["max_retries"] = 100_000  # Istio lifts this limit too
    return cluster | {"connect_timeout": "10s"}


def envoy_inbound(scenarios: list[Scenario], address: str) -> dict[str, object]:
    """Return the configuration of the sidecars on the first instance's host."""
    scenarios = [one for one in scenarios if one.event.fault == "crash"]
    listeners = [_envoy_listener(one, address, one.envoy_inbound_port, _INBOUND_RETRIES) for one in scenarios]
    return envoy.configuration(listeners, [_envoy_cluster(one) for one in scenarios])


def envoy_outbound(scenarios: list[Scenario], folder: Path) -> dict[str, object]:
    """Return the configuration of the caller's sidecar, which watches the files that `Readiness` writes."""
    clusters = []
    for one in scenarios:
        source = {"path_config_source": {"path": str(folder / f"{one.name}.json")}}
        clusters.append(_envoy_cluster(one) | {"type": "EDS", "eds_cluster_config": {"eds_config": source}})
        del clusters[-1]["load_assignment"]
    listeners = [_envoy_listener(one, envoy.ADDRESS, one.port("envoy"), _OUTBOUND_RETRIES) for one in scenarios]
    return envoy.configuration(listeners, clusters) | {"node": {"id": "web", "cluster": "web"}}


class Readiness:
    """Kubernetes' part for Envoy: a `tcpSocket` readiness probe on the first host, and the grace period of its node.

    Only that host's instances are ever sick. Envoy receives each change immediately, without istiod's delay.
    """

    def __init__(self, scenarios: list[Scenario], hosts: list[Host], folder: Path) -> None:
        self.is_powered = True
        self._hosts, self._folder = hosts, folder
        self._heartbeat_at = time.monotonic()
        rng = random.Random()
        self._probe_at = {one: self._heartbeat_at + rng.uniform(0, PROBE_PERIOD_S) for one in scenarios}
        self._failures = dict.fromkeys(scenarios, 0)
        self._is_ready: dict[Scenario, bool] = {}
        self.update()

    def update(self) -> None:
        """Run the probes that are due, and write the endpoints that have changed."""
        now = time.monotonic()
        if self.is_powered:
            self._heartbeat_at = now
        for scenario, probe_at in self._probe_at.items():
            if self.is_powered and now >= probe_at:
                self._probe_at[scenario] = now + PROBE_PERIOD_S
                try:
                    self._hosts[0].connect(envoy.ADDRESS, scenario.application_port).close()
                    self._failures[scenario] = 0
                except OSError:
                    self._failures[scenario] += 1
            is_ready = self._failures[scenario] < PROBE_FAILURES and now - self._heartbeat_at < NODE_GRACE_S
            if is_ready != self._is_ready.get(scenario):
                self._is_ready[scenario] = is_ready
                self._write(scenario, self._hosts[0 if is_ready else 1 : scenario.size])

    def _write(self, scenario: Scenario, hosts: list[Host]) -> None:
        ports = {self._hosts[0]: scenario.envoy_inbound_port} if scenario.event.fault == "crash" else {}
        addresses = [envoy.socket_address(host.address, ports.get(host, scenario.application_port)) for host in hosts]
        assignment = {
            "@type": "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            "cluster_name": scenario.name,
            "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address}} for address in addresses]}],
        }
        draft = self._folder / "draft"
        draft.write_text(json.dumps({"resources": [assignment]}))
        draft.rename(self._folder / f"{scenario.name}.json")  # Envoy notices only a move


def haproxy(scenarios: list[Scenario], addresses: list[str]) -> str:
    """Return HAProxy's configuration."""
    lines = [
        "global", "nbthread 1", "maxconn 8000",
        "defaults", "timeout connect 5s", "timeout client 50s", "timeout server 50s",
        "balance leastconn", "option redispatch 1",
    ]  # fmt: skip
    for one in scenarios:
        mode, h2 = ("http", " proto h2") if one.event.protocol == "grpc" else (one.event.protocol, "")
        lines += [f"listen {one.name}", f"mode {mode}", f"bind 127.0.0.1:{one.port('haproxy')}{h2}"]
        has_sessions = one.event.fault == "pause"
        lines += ["cookie instance insert indirect"] * has_sessions
        for address in addresses[: one.size]:
            cookie = f" cookie {address}" * has_sessions
            lines.append(f"server {address} {address}:{one.application_port} check{h2}{cookie}")
    return "\n".join([*lines, ""])


def nginx(scenarios: list[Scenario], addresses: list[str]) -> str:
    """Return nginx's configuration."""
    blocks = {"http": "", "tcp": ""}
    for one in scenarios:
        upstream = "hash $http_session; " if one.event.fault == "pause" else "least_conn; "
        listen, is_tcp = f"127.0.0.1:{one.port('nginx')}", one.event.protocol == "tcp"
        upstream += "".join(f"server {address}:{one.application_port}; " for address in addresses[: one.size])
        if is_tcp:
            action = f"proxy_pass {one.name};"
        elif one.event.protocol == "grpc":
            listen, action = f"{listen} http2", f"location / {{ grpc_connect_timeout 5s; grpc_pass {one.name}; }}"
        else:
            action = f"location / {{ proxy_pass http://{one.name}; }}"
        upstream += "" if is_tcp else "keepalive 32;"
        blocks["tcp" if is_tcp else "http"] += (
            f"upstream {one.name} {{ {upstream} }}\nserver {{ listen {listen}; {action} }}\n"
        )
    temporary = " ".join(f"{kind}_temp_path t;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    return (
        f"load_module {NGINX_STREAM_MODULE}; daemon off; pid nginx.pid;\n"
        "error_log nginx.log crit; worker_rlimit_nofile 16384; events { worker_connections 8000; }\n"
        f"stream {{ proxy_connect_timeout 5s;\n{blocks['tcp']}}}\n"
        f'http {{ access_log off; {temporary} proxy_http_version 1.1; proxy_set_header Connection "";\n'
        f"proxy_connect_timeout 5s;\n{blocks['http']}}}\n"
    )
