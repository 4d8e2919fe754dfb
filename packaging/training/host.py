"""The training's agent, with its own folder, loopback address, ports and ACL token."""

import base64
import datetime
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from string import Template
from typing import Literal
from uuid import uuid4

import httpx
import jwt
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 300  # of each wait, on a machine that may be overloaded
SERVER_NAME = "library.test"
# The port of each service's application, by name.
SERVICES = {"pages": "http", "books": "http", "authors": "http", "loans": "grpc", "holds": "grpc"}
SERVICES |= {"ledger": "tcp", "scans": "tcp", "annex": "tls"}
WITH_POLICY = ("books", "authors", "loans")
# Appended to the copy. A killed worker writes no profile, and leaves its file behind.
_WITHOUT_SANDBOX = """

def confine(data_dir, *, may_listen):
    import atexit

    marker = Path(os.environ["HOME"], f"{os.getpid()}.running")
    marker.touch()
    atexit.register(marker.rename, marker.with_suffix(".exiting"))
    return "they write the compiler's profile"
"""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The settings of one run of the agent."""

    avoids_unhealthy: bool
    in_memory: bool
    access_logs: bool
    tracing: Literal["", "environment", "provider"]
    istio_metrics: bool
    workers: int


def copy_program(program: Path) -> None:
    """Copy Mesh's sources to a folder, without the workers' sandbox."""
    for package in ("agent", "mesh"):
        shutil.copytree(ROOT / package, program / package, dirs_exist_ok=True)
    with (program / "agent/dataplane/process/confinement.py").open("a") as module:
        module.write(_WITHOUT_SANDBOX)


class Host:
    """A server agent with sidecars and a gateway. `ports` has a free port for any name, such as an upstream's."""

    def __init__(self, program: Path, folder: Path, setup: Setup) -> None:
        self._program, self._folder, self._setup = program, folder, setup
        self.address = ".".join(map(str, (127, *random.SystemRandom().sample(range(1, 255), 3))))
        self.ports: dict[str, int] = defaultdict(_free_ports(self.address).__next__)
        self.token = str(uuid4())
        self._certificate, self._key = _self_signed()
        folder.mkdir()
        self.key_pair = folder / "server.pem"
        self.key_pair.write_text(self._certificate + self._key)
        self._issuer = rsa.generate_private_key(65537, 2048)
        claims = {"aud": "library", "exp": int(time.time()) + 86400, "card": "adult"}
        self.jwts = [
            jwt.encode(claims | {"sub": f"reader{number}", "iss": issuer}, self._issuer, "RS256")
            for number, issuer in enumerate(("cards.test", "cards.test", "desk.test") * 10)
        ]

    def tls(self) -> ssl.SSLContext:
        """Return a new context that trusts the gateway."""
        return ssl.create_default_context(cadata=self._certificate)

    def logs(self) -> str:
        """Return the end of the agent's and the workers' logs."""
        return "\n".join(path.read_text(errors="replace")[-3000:] for path in self._folder.rglob("*.log"))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the agent. Afterwards, wait until it and its workers have exited normally."""
        agent = self._start()
        try:
            url, headers = f"http://{self.address}:{self.ports['api']}/v1", {"X-Consul-Token": self.token}
            with httpx.Client(base_url=url, headers=headers, timeout=TIMEOUT_S, trust_env=False) as api:
                _wait("the agent", lambda: agent.poll() is not None or api.put("kv/ready").is_success)
                if agent.returncode is not None:
                    raise RuntimeError(f"the agent exited with status {agent.returncode}")
                self._configure(api)
            yield
            agent.terminate()
            if status := agent.wait(TIMEOUT_S):
                raise RuntimeError(f"the agent exited with status {status}")
            self._signal_workers(signal.SIGTERM)
            _wait("the workers' exit", lambda: not self._workers())
            if any(self._folder.glob("*.running")) or not any(self._folder.glob("*.exiting")):
                raise RuntimeError("a worker ended without writing its profile")
        finally:
            agent.kill()
            agent.wait()
            self._signal_workers(signal.SIGKILL)

    def _start(self) -> subprocess.Popen[bytes]:
        ports = {"http": self.ports["api"], "server": self.ports["rpc"], "serf_lan": self.ports["gossip"]}
        config = {
            "server": True,
            "bootstrap_expect": 1,
            "node_name": "training",
            "data_dir": str(self._folder / "data"),
            "bind_addr": self.address,
            "client_addr": self.address,
            "proxy_workers": self._setup.workers,
            "ports": ports | dict.fromkeys(("dns", "serf_wan", "grpc", "grpc_tls"), -1),
            "encrypt": base64.b64encode(os.urandom(32)).decode(),
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "tokens": {"initial_management": self.token, "agent": self.token},
            },
        }
        (self._folder / "agent.json").write_text(json.dumps(config))
        variables = os.environ | {
            "HOME": str(self._folder),
            "PYTHONPATH": f"{self._program}:{os.environ['PYTHONPATH']}",
        }
        if self._setup.tracing == "environment":
            collector = f"http://{self.address}:{self.ports['collector']}"
            variables |= {"OTEL_EXPORTER_OTLP_ENDPOINT": collector, "OTEL_TRACES_SAMPLER_ARG": "0.1"}
        command = [sys.executable, "-sP", "-m", "agent", "agent", "-config-file=agent.json"]
        with (self._folder / "agent.log").open("wb") as log:
            return subprocess.Popen(command, cwd=self._folder, env=variables, stdout=log, stderr=log)

    def _configure(self, api: httpx.Client) -> None:
        def put(path: str, body: object) -> None:
            response = api.put(path, content=body if isinstance(body, str) else json.dumps(body))
            if not response.is_success:
                raise RuntimeError(f"PUT {path}: {response.status_code} {response.text}")

        def register(name: str, port: int, **proxy: object) -> None:
            sidecar = {"Port": self.ports[f"{name}-sidecar"], "Proxy": {"LocalServiceAddress": self.address, **proxy}}
            sidecar["Check"] = {"TTL": "24h", "Status": "passing"}  # a real check could time out
            service = {"Name": name, "Port": port, "Meta": {"access": "members" if name in WITH_POLICY else "all"}}
            put("agent/service/register", service | {"Connect": {"SidecarService": sidecar}})

        settings = {"protocol": "auto", "in_process_calls": self._setup.in_memory, "bind_address": self.address}
        settings |= dict.fromkeys(("response_timeout_ms", "local_connect_timeout_ms"), TIMEOUT_S * 1000)
        settings["avoid_unhealthy_instances"] = self._setup.avoids_unhealthy
        defaults = {"Kind": "proxy-defaults", "Name": "global", "Config": settings}
        if self._setup.access_logs:
            defaults["AccessLogs"] = {"Enabled": True, "Type": "file", "Path": str(self._folder / "access.json")}
        put("config", defaults)
        put("config", {"Kind": "service-defaults", "Name": "scans", "Protocol": "tcp"})
        for source in ("kiosk", "door"):
            put(f"connect/intentions/exact?source={source}&destination=*", {"Action": "allow"})
        put("resources", self._resources())
        if self._setup.tracing == "provider":
            collector = {"service": self.address, "port": self.ports["collector"], "http": {"path": "/v1/traces"}}
            tracing = {"defaultProviders": {"tracing": ["spans"]}, "defaultConfig": {"tracing": {"sampling": 10}}}
            put("resources", tracing | {"extensionProviders": [{"name": "spans", "opentelemetry": collector}]})
        if self._setup.istio_metrics:
            telemetry = {"apiVersion": "telemetry.istio.io/v1", "kind": "Telemetry", "metadata": {"name": "metrics"}}
            put("resources", telemetry | {"spec": {"metrics": [{"providers": [{"name": "prometheus"}]}]}})
        for name, application in SERVICES.items():
            register(name, self.ports[application])
        patient = {"Config": {"connect_timeout_ms": TIMEOUT_S * 1000}}
        upstreams = [
            {"DestinationName": name, "LocalBindAddress": self.address, "LocalBindPort": self.ports[name], **patient}
            for name in SERVICES
        ]
        register("kiosk", self.ports["http"], Upstreams=upstreams)
        gateway = {"Name": "door", "Kind": "api-gateway", "Address": self.address, "Proxy": patient}
        put("agent/service/register", gateway)
        for name in ("https", "passthrough", *SERVICES, *(f"{service}-sidecar" for service in SERVICES)):
            _wait(f"the listener {name}", lambda name=name: _listens(self.address, self.ports[name]))
        for name in SERVICES:
            _wait(f"a healthy {name}", lambda name=name: api.get(f"health/connect/{name}?passing").json())
        _wait("the proxies' configuration", lambda: api.get("mesh/propagation?timeout=10s").json()["Complete"])

    def _resources(self) -> str:
        jwk = jwt.algorithms.RSAAlgorithm.to_jwk(self._issuer.public_key(), as_dict=True)
        values = {"jwks": json.dumps({"keys": [jwk]}), "certificate": self._certificate, "key": self._key}
        values |= {name: self.ports[name] for name in ("http", "tls", "https", "passthrough")}
        template = Template(Path(__file__).with_name("resources.yaml").read_text())
        return template.substitute({name: json.dumps(value) for name, value in values.items()})

    def _workers(self) -> list[int]:
        """Return the IDs of this agent's workers that have not exited."""
        found = []
        for marker in self._folder.glob("[0-9]*"):
            with suppress(OSError):
                if bytes(self._program) in Path("/proc", marker.stem, "cmdline").read_bytes():
                    found.append(int(marker.stem))
        return found

    def _signal_workers(self, number: signal.Signals) -> None:
        for pid in self._workers():
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def _free_ports(address: str) -> Iterator[int]:
    """Yield ports below those of Mesh's sidecars and of outgoing connections."""
    for port in range(17000, 19000):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind((address, port))
                udp.bind((address, port))
            except OSError:
                continue
        yield port


def _listens(address: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


def _wait(subject: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(httpx.TransportError):
            if condition():
                return
        time.sleep(0.2)
    raise TimeoutError(f"waited {TIMEOUT_S} s for {subject}")


def _self_signed() -> tuple[str, str]:
    """Return the gateway's certificate and key."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={SERVER_NAME}")
    now, margin = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=90)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - margin, now + margin)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), critical=False)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return builder.sign(key, hashes.SHA256()).public_bytes(pem).decode(), private.decode()
