"""Records what a released version writes: `python -m tests.tools.record_release COMMIT` fills
`tests/released/COMMIT` with the data directory of a server that had every kind of write, a backup of it, the data
directory of a secured server, and that version's results for log entries. Takes some minutes.
"""

import compileall
import fcntl
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path

from tests.support.agents.processes import AgentProcess, wait_until
from tests.tools.record_secured import fill_secured

ROOT = Path(__file__).parents[2]
RELEASED = ROOT / "tests/released"
CACHE = ROOT / ".tools/released"
FORMAT_LEVELS = {"0fa52ef": 0, "d954ec0b": 27}  # of each release's log and snapshots
SECOND_KEY = "YW5vdGhlciBnb3NzaXAga2V5IG9mIHRoZSB0ZXN0cyE="
GOSSIP_KEY = "bWVzaCBnb3NzaXAga2V5IG9mIHRoZSB0ZXN0cyEhISE="
SETTINGS = {"raft_snapshot_threshold": 60, "raft_snapshot_interval": "1s", "encrypt": GOSSIP_KEY}


def checkout(commit: str) -> Path:
    """Return a folder with the sources of that commit and their bytecode. All tests share it, so none may change it.

    The first call for a commit needs git and the history.
    """
    sources = CACHE / commit
    compiled = CACHE / f"{commit}.{sys.implementation.cache_tag}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{commit}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not sources.exists():
            compiled.unlink(missing_ok=True)
            _extract(commit, sources)
        if not compiled.exists():
            for package in ("mesh", "agent"):
                compileall.compile_dir(sources / package, quiet=1)
            compiled.touch()
    return sources


def _extract(commit: str, target: Path) -> None:
    """Create the folder atomically, so that an interrupted run leaves no incomplete sources."""
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", "--format=tar", "--prefix=sources/", commit],
        capture_output=True,
        check=False,
    )
    assert archive.returncode == 0, archive.stderr.decode()
    with tempfile.TemporaryDirectory(dir=target.parent) as folder, tarfile.open(fileobj=BytesIO(archive.stdout)) as tar:
        tar.extraction_filter = lambda member, _: member  # it is ours; `extractall` takes a filter from 3.11.4 on
        tar.extractall(folder)
        Path(folder, "sources").rename(target)


def judge(sources: Path, target: Path) -> None:
    """Runs the tests of that version that have the state apply entries, and keeps the entries."""
    shutil.copy(Path(__file__).with_name("record_judgements.py"), sources)
    of_api = "tests/agent/api" if (sources / "tests/agent/api").is_dir() else "tests/agent/http"  # as 0fa52ef has it
    command = [sys.executable, "-P", "-m", "pytest", "-p", "record_judgements", "tests/mesh/state", of_api]
    environment = {**os.environ, "PYTHONPATH": str(sources), "JUDGEMENTS": str(target)}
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
    agent = AgentProcess("s1", folder, "-server", "-bootstrap-expect=1", settings=SETTINGS, checkout=sources)
    agent.start()
    try:
        agent.wait_ready()
        yield agent
        assert agent.stop() == 0
    finally:
        agent.kill()
        agent.kill_workers()
        print(agent.log.read_text())
    with tarfile.open(archive_path, "w:xz") as archive:
        archive.add(agent.data_dir, "data")


def main() -> None:
    commit = sys.argv[1]
    target = RELEASED / commit
    target.mkdir()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        sources = shutil.copytree(checkout(commit), folder / commit, symlinks=True)
        with recording(folder / "open", sources, target / "data.tar.xz") as agent:
            fill(agent)
            wait_until(lambda: agent.get("/v1/agent/connect/ca/leaf/web"))
            wait_until(lambda: list((agent.data_dir / "raft").glob("snapshot-*.snap")), why=agent.log.read_text)
            wait_until(lambda: agent.get("/v1/coordinate/node/db1"))  # written in batches
            put_after = agent.put("/v1/kv/after/the-snapshot", "x")  # so that there is a log to be read, too
            assert put_after.strip() == b"true"
            (target / "backup.snap").write_bytes(agent.get("/v1/snapshot"))
        with recording(folder / "secured", sources, target / "secured.tar.xz") as agent:
            (target / "secured.snap").write_bytes(fill_secured(agent))
        printer = "tests.schemas" if (sources / "tests/schemas.py").exists() else "tests.mesh.schemas"
        schema = subprocess.check_output([sys.executable, "-m", printer], cwd=sources)
        (target / "schema.json").write_bytes(schema)
        judge(sources, target / "judgements.xz")


if __name__ == "__main__":
    main()
