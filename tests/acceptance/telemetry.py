"""Queries of Jaeger and Prometheus."""

import json
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.acceptance.application import PROGRAMS, url
from tests.acceptance.shop import MeshShop, Shop
from tests.k8s.support import eventually

PROMETHEUS = PROGRAMS.with_name("prometheus") / "bin/prometheus"
PROMETHEUS_ADDRESS = "127.0.0.1:9090"  # in the network namespace of a test host


def traces(shop: Shop, service: str, since_s: float, parameters: str = "") -> list[dict]:
    """Return Jaeger's traces in which a service has started a span since a time."""
    (response,) = shop.call(url("jaeger", f"/api/traces?service={service}&start={since_s * 1e6:.0f}{parameters}"))
    return json.loads(response.body)["data"] or []


def hops(trace: dict) -> Counter[tuple[str, str]]:
    """Count the links between spans of different services. A span without its parent counts as called by ""."""
    services = {span["spanID"]: trace["processes"][span["processID"]]["serviceName"] for span in trace["spans"]}
    parents = {span["spanID"]: parent["spanID"] for span in trace["spans"] for parent in span["references"]}
    links = ((services.get(parents.get(span), ""), service) for span, service in services.items())
    return Counter((caller, callee) for caller, callee in links if caller != callee)


def proxy_hops(trace: dict) -> dict:
    """Count the spans without a parent, and the proxies' spans by kind, caller and destination, without namespaces."""
    counts = Counter()
    known = {span["spanID"] for span in trace["spans"]}
    for span in trace["spans"]:
        tags = {tag["key"]: tag["value"] for tag in span["tags"]}
        counts["roots"] += known.isdisjoint(parent["spanID"] for parent in span["references"])
        if "mesh.source" in tags:
            counts[tags["span.kind"], *(tags[f"mesh.{end}"].split("_")[0] for end in ("source", "destination"))] += 1
    return dict(counts)


@contextmanager
def prometheus(shop: MeshShop, folder: Path) -> Iterator[Callable[..., dict[tuple[str, ...], float]]]:
    """Run Prometheus. Yield a function that returns the sums of an expression by some labels."""

    def read(path: str, *options: str) -> dict:
        (response,) = shop.call_outside(*options, f"{PROMETHEUS_ADDRESS}/api/v1/{path}")
        return json.loads(response.body)["data"] if response.status == 200 else {}

    def target_states() -> set[str]:
        return {target["lastError"] or target["health"] for target in read("targets").get("activeTargets", ())}

    def query(expression: str, *labels: str) -> dict[tuple[str, ...], float]:
        parameter = f"query=sum by ({','.join(labels)}) ({expression})"
        rows = read("query", "--data-urlencode", parameter)["result"]
        return {tuple(map(row["metric"].get, labels)): float(row["value"][1]) for row in rows}

    (folder / "prometheus.yml").write_text(json.dumps(shop.prometheus_config() | {"global": {"scrape_interval": "5s"}}))
    with shop.network():
        process = subprocess.Popen([PROMETHEUS, f"--web.listen-address={PROMETHEUS_ADDRESS}"], cwd=folder)
    with process:
        try:
            eventually(target_states, {"up"}.__eq__)
            yield query
        finally:
            process.kill()
