"""KV puts a second with the agents' own TLS and without, on the leader and through a follower; three servers each."""

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.kv_puts import _MESH_LUA, CONNECTIONS, load
from benchmarks.sidecar_pairs import verdict
from tests.support.agents.processes import cluster_of

ROOT = Path(__file__).resolve().parents[1]
SHARE_MIN = 0.85

# The same sources, whose agents call each other in the clear.
_PLAIN = """
from agent.common.rpc import port_tls

port_tls.PortTls.dial = lambda *_: None
"""


def plain_sources(folder: Path) -> Path:
    """A checkout of that."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(_PLAIN)
    for package in ("agent", "mesh"):
        (folder / package).symlink_to(ROOT / package)
    return folder


def main(arguments: Sequence[str] = ()) -> int:
    """Prints a row for each way; 0 when TLS costs no more than it may."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=4)
    options = parser.parse_args(list(arguments))
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as name:
        folder = Path(name)
        for each in ("tls", "plain"):
            (folder / each).mkdir()
        sources = {"plain": plain_sources(folder / "sources"), "tls": ROOT}
        with (
            cluster_of(folder / "tls", "-log-level=warn", clients=0, checkout=sources["tls"]) as encrypted,
            cluster_of(
                folder / "plain", "-log-level=warn", "-hcl=open_admission = true", clients=0, checkout=sources["plain"]
            ) as plain,
        ):
            rates: dict[tuple[str, str], list[float]] = {}
            for number in range(options.rounds + 1):
                for way, cluster in (("TLS", encrypted), ("plain", plain)):
                    leader = cluster.leader()
                    follower = next(server for server in cluster.servers if server is not leader)
                    for place, server in (("leader", leader), ("follower", follower)):
                        result = load(server.url, _MESH_LUA, folder, options.seconds if number else 1)
                        assert not result.failed, f"{result.failed} puts failed"
                        if number:
                            rates.setdefault((way, place), []).append(result.rate)
            spoken = {row["Speaks"] for row in _members(encrypted.servers[0].get("/v1/operator/tls"))}
            assert spoken == {"certified"}, spoken
    print(f"KV puts a second, {CONNECTIONS} connections, {options.rounds} alternating rounds, medians")
    shares = {}
    for place in ("leader", "follower"):
        with_tls, without = rates["TLS", place], rates["plain", place]
        shares[place] = median(one / other for one, other in zip(with_tls, without, strict=True))
        print(f"{place:10}TLS {median(with_tls):>7.0f}  plain {median(without):>7.0f}  ratio {shares[place]:.2f}")
    return verdict(f"TLS at least {SHARE_MIN} of plain", met=min(shares.values()) >= SHARE_MIN)


def _members(body: bytes) -> list[dict[str, str]]:
    return json.loads(body)["Members"]


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
