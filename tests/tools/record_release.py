"""Records what a release writes: `python -m tests.tools.record_release COMMIT` fills `tests/released/COMMIT`.

`tests/released/README.md` describes the files. It needs root, for network namespaces, and takes some minutes.
"""

import compileall
import fcntl
import json
import lzma
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path

from tests.support.agents.processes import AgentProcess, wait_until
from tests.tools.record_connected import DATACENTERS, fill_connected, linked, settings_of
from tests.tools.record_secured import fill_secured

ROOT = Path(__file__).parents[2]
RELEASED = ROOT / "tests/released"
CACHE = ROOT / ".tools/released"
# The format level of each release's log and snapshots.
FORMAT_LEVELS = {
    "0fa52ef": 0,
    "d954ec0b": 27,
    "17cc1e85": 61,
    "2151a103": 77,
    "e7d0d2d4": 99,
    "fd6d0e17": 116,
    "cc2c5015": 134,
    "174bd849": 137,
    "89038bac": 137,
    "75c03060": 138,
}
RELEASES = tuple(FORMAT_LEVELS)
SECOND_KEY = "YW5vdGhlciBnb3NzaXAga2V5IG9mIHRoZSB0ZXN0cyE="
GOSSIP_KEY = "bWVzaCBnb3NzaXAga2V5IG9mIHRoZSB0ZXN0cyEhISE="
SERVER = ("-server", "-bootstrap-expect=1")
SETTINGS = {"raft_snapshot_threshold": 60, "raft_snapshot_interval": "1s", "encrypt": GOSSIP_KEY}


def cached(name: str, create: Callable[[Path], object]) -> Path:
    """Return a path in the cache. One process calls `create`, and an interrupted call leaves nothing at the path."""
    path = CACHE / name
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as folder:
                create(Path(folder, name))
                Path(folder, name).rename(path)
    return path


def extract(commit: str, target: Path) -> None:
    """Write the files of a commit to a new folder. Needs git, and the history."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", "--format=tar", commit], capture_output=True, check=False)
    assert archive.returncode == 0, archive.stderr.decode()
    with tarfile.open(fileobj=BytesIO(archive.stdout)) as sources:
        sources.extractall(target)


def checkout(commit: str) -> Path:
    """Return a folder with the sources of a commit and their bytecode. All tests share it, so none may change it."""

    def create(folder: Path) -> None:
        extract(commit, folder)
        for package in ("mesh", "agent"):
            compileall.compile_dir(folder / package, quiet=1)

    return cached(f"{commit}-{sys.implementation.cache_tag}", create)


def run_in_release(commit: str, script: str, stdin: bytes = b"") -> bytes:
    """Run a script on the sources of a commit, whatever else is on Python's path, and return its output."""
    folder = checkout(commit)
    environment = os.environ | {"PYTHONPATH": str(folder)}
    return subprocess.check_output([sys.executable, "-c", script], input=stdin, cwd=folder, env=environment)


def judge(sources: Path, target: Path) -> None:
    """Runs the tests of that version that have the state apply entries, and keeps the entries."""
    shutil.copy(Path(__file__).with_name("record_judgements.py"), sources)
    patterns = ("mesh/state", "mesh/peering", *(f"agent/**/{name}" for name in ("api", "ca", "leader", "peering")))
    folders = [path.relative_to(sources) for pattern in patterns for path in sorted(sources.glob(f"tests/{pattern}"))]
    command = [sys.executable, "-P", "-m", "pytest", "-p", "record_judgements", *folders]
    environment = {**os.environ, "PYTHONPATH": str(sources), "JUDGEMENTS": str(target)}
    environment["GIT_DIR"] = str(ROOT / ".git")  # some of the tests extract earlier releases
    subprocess.run(command, cwd=sources, env=environment, check=True)


def fill(agent: AgentProcess) -> None:
    """Every kind of row, by the API."""
    put = agent.put
    agent.register("web", 8080, sidecar_port=21001, upstreams={"api": 9191})
    check = {"CheckID": "alive", "Name": "alive", "TTL": "24h", "Notes": "by hand"}
    put("/v1/agent/service/register", {"Name": "api", "ID": "api-1", "Port": 9090, "Tags": ["v1"], "Check": check})
    put("/v1/agent/check/pass/alive", None)
    put("/v1/agent/check/register", {"Name": "host", "TTL": "24h", "Status": "warning"})
    external = {"ID": "db-1", "Service": "db", "Port": 5432, "Meta": {"role": "primary"}, "Weights": {"Passing": 5}}
    checks = [{"Node": "db1", "CheckID": "tcp", "Name": "tcp", "Status": "passing", "ServiceID": "db-1"}]
    node = {"Node": "db1", "Address": "10.9.0.1", "NodeMeta": {"external-node": "true"}}
    put("/v1/catalog/register", {**node, "Service": external, "Checks": checks})
    put("/v1/catalog/register", {"Node": "gone", "Address": "10.9.0.2"})
    put("/v1/catalog/deregister", {"Node": "gone"})
    put("/v1/coordinate/update", {"Node": "db1", "Coord": {"Vec": [0.1] * 8, "Error": 1.0, "Height": 0.001}})

    for number in range(40):
        put(f"/v1/kv/keys/{number}", {"value": number})
    assert agent.request("DELETE", "/v1/kv/keys/7")[0] == 200
    for name, behaviour in (("holder", "release"), ("ended", "release")):
        session = json.loads(put("/v1/session/create", {"Name": name, "Behavior": behaviour, "LockDelay": "60s"}))["ID"]
        assert put(f"/v1/kv/locks/{name}?acquire={session}", name).strip() == b"true"
    put(f"/v1/session/destroy/{session}", None)  # leaves a lock delay

    put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http", "Meta": {"by": "hand"}})
    put("/v1/config", {"Kind": "service-resolver", "Name": "api", "ConnectTimeout": "3s"})
    put("/v1/config", {"Kind": "service-resolver", "Name": "shop", "Redirect": {"Service": "api"}})
    put("/v1/config", {"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 100, "Service": "api"}]})
    sources = [{"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/v1"}}]}]
    put("/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
    agent.intend("*", "db", "deny")
    put("/v1/internal/service-virtual-ip", {"Service": "api", "ManualVIPs": ["10.10.0.1"]})
    found = {"Service": "api", "Failover": {"Datacenters": ["dc2"]}}
    query = {"Name": "near-api", "Service": found, "DNS": {"TTL": "9s"}}
    assert agent.request("POST", "/v1/query", json.dumps(query).encode())[0] == 200
    assert agent.request("POST", "/v1/operator/keyring", json.dumps({"Key": SECOND_KEY}).encode())[0] == 200
    put("/v1/operator/autopilot/configuration", {"CleanupDeadServers": True, "MaxTrailingLogs": 300})
    value = {"KV": {"Verb": "set", "Key": "by/transaction", "Value": "eA=="}}
    put("/v1/txn", [value, {"Node": {"Verb": "set", "Node": {"Node": "db2", "Address": "10.9.0.3"}}}])


@contextmanager
def recording(folder: Path, sources: Path, archive_path: Path) -> Iterator[AgentProcess]:
    """Run a server from these sources, then stop it and archive its data directory."""
    folder.mkdir()
    agent = AgentProcess("s1", folder, *SERVER, settings=SETTINGS, checkout=sources)
    agent.start()
    try:
        agent.wait_ready()
        yield agent
        assert agent.stop() == 0
    finally:
        agent.kill()
        agent.kill_workers()
        print(agent.log.read_text())
    archive_data(agent, archive_path)


def archive_data(agent: AgentProcess, path: Path) -> None:
    with tarfile.open(path, "w:xz") as archive:
        archive.add(agent.data_dir, "data")


def has_snapshot(agent: AgentProcess) -> bool:
    return any((agent.data_dir / "raft").glob("snapshot-*.snap"))


def record_open(folder: Path, sources: Path, target: Path) -> None:
    with recording(folder, sources, target / "data.tar.xz") as agent:
        fill(agent)
        wait_until(lambda: agent.get("/v1/agent/connect/ca/leaf/web"))
        wait_until(lambda: has_snapshot(agent), why=agent.log.read_text)
        wait_until(lambda: agent.get("/v1/coordinate/node/db1"))  # written in batches
        put_after = agent.put("/v1/kv/after/the-snapshot", "x")  # so that there is a log to be read, too
        assert put_after.strip() == b"true"
        (target / "backup.snap").write_bytes(agent.get("/v1/snapshot"))


def record_secured(folder: Path, sources: Path, target: Path) -> None:
    with recording(folder, sources, target / "secured.tar.xz") as agent:
        client = AgentProcess("c1", folder, f"-retry-join={agent.gossip_address}", settings=SETTINGS, checkout=sources)
        client.start()
        try:
            client.wait_ready()
            wait_until(lambda: (client.data_dir / "agent-identity.json").exists(), why=client.log.read_text)
        finally:
            client.leave()
        wait_until(lambda: agent.writes() and has_snapshot(agent))  # unlike a backup, it has the client's key
        (target / "secured.snap").write_bytes(fill_secured(agent))


def record_connected(folder: Path, sources: Path, target: Path) -> None:
    folder.mkdir()
    servers = {
        name: AgentProcess(name, folder, *SERVER, settings=SETTINGS | settings_of(name), checkout=sources)
        for name in DATACENTERS
    }
    with linked(servers) as start:
        for name in servers:
            start(name)
        for server in servers.values():
            server.wait_ready()
        fill_connected(**servers)
        (target / "secondary.snap").write_bytes(servers["secondary"].get("/v1/snapshot"))
        for name, server in servers.items():
            assert server.stop(timeout_s=60) == 0
            archive_data(server, target / f"{name}.tar.xz")


def main() -> None:
    commit = sys.argv[1]
    target = RELEASED / commit
    target.mkdir()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        sources = shutil.copytree(checkout(commit), folder / commit, symlinks=True)
        for record in (record_open, record_secured, record_connected):
            record(folder / record.__name__, sources, target)
        schema = subprocess.check_output([sys.executable, "-m", "tests.mesh.schemas"], cwd=sources)
        (target / "schema.json").write_bytes(schema)
        interfaces = run_in_release(commit, Path(__file__).with_name("released_interfaces.py").read_text())
        (target / "interfaces.xz").write_bytes(lzma.compress(interfaces))
        judge(sources, target / "judgements.xz")


if __name__ == "__main__":
    main()
