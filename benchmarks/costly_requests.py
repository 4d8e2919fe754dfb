"""CPU time that one expensive request takes from a real agent, which has 1 GiB of address space."""

import argparse
import http.client
import json
import resource
import statistics
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import quote

from benchmarks.sidecar_pairs import verdict
from tests.support.agents.processes import AgentProcess, wait_until

CPU_MS_MAX = 100
MEMORY_BYTES_MAX = 1 << 30
NODES = 300
ROOT = "7f6b7a4e-0000-4000-8000-000000000001"
ANALYSIS = "/v1/resources/analysis"


def send(agent, token, method, path, body=None):
    """Returns the status and the body of the response."""
    data = body if body is None or isinstance(body, str) else json.dumps(body, separators=(",", ":"))
    connection = http.client.HTTPConnection(agent.address, agent.http, timeout=120)
    try:
        connection.request(method, path, data, {"X-Consul-Token": token})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def cpu_ms(pid):
    """Reads the CPU clock of a process, all threads together. /proc only counts in steps of 10 ms."""
    return time.clock_gettime((~pid << 3) | 2) * 1000  # the clock ID that clock_getcpuclockid(3) returns


def prepare(agent):
    """Stores nodes and 24 MB of values, and returns a token that may read the mesh and those values."""

    def put(path, body):
        status, response = send(agent, ROOT, "PUT", path, body)
        assert status == 200, f"PUT {path}: {status} {response}"
        return json.loads(response)

    for number in range(60):
        put(f"/v1/kv/shop/{number}", "x" * 400_000)
    for number in range(NODES):
        put("/v1/catalog/register", {"Node": f"node-{number}", "Address": "127.0.0.1"})
    put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    rules = 'mesh = "read" key_prefix "shop/" { policy = "read" } node_prefix "" { policy = "read" }'
    put("/v1/acl/policy", {"Name": "reader", "Rules": rules})
    return put("/v1/acl/token", {"Policies": [{"Name": "reader"}]})["SecretID"]


def pattern_requests(reader, salt):
    """`salt` differs in each round, because RE2 caches compiled patterns."""
    many = [f"{salt}-{number}\\pL{{20}}" for number in range(200)]
    slow = f"{salt}" + "a{0,1000}" * 32

    def nodes(terms):
        return "/v1/catalog/nodes?filter=" + quote(" or ".join(terms))

    routes = [{"Match": {"HTTP": {"PathRegex": one}}} for one in many]
    permissions = [{"Action": "allow", "HTTP": {"PathRegex": one}} for one in many]
    matches = [{"match": [{"uri": {"regex": one}}], "route": [{"destination": {"host": "web"}}]} for one in many]
    service = manifest("networking", "VirtualService", {"hosts": ["web"], "http": matches})
    router = {"Kind": "service-router", "Name": "web", "Routes": routes}
    template = {"Template": {"Type": "name_prefix_match", "Regexp": slow}, "Service": {"Service": "web"}}
    exact = "/v1/connect/intentions/exact?source=a&destination=web"
    return {
        "filter, 200 large patterns, no token": ("", "GET", nodes(f"Node matches `{one}`" for one in many)),
        "filter, one slow pattern, no token": ("", "GET", nodes([f"Node matches `{slow}`"])),
        f"filter, 700 terms, {NODES} rows": (reader, "GET", nodes(["Node==a"] * 700)),
        "router, 200 large patterns": (ROOT, "PUT", "/v1/config", router),
        "the same, no token": ("", "PUT", "/v1/config", router),
        "intention, 200 large patterns": (ROOT, "PUT", exact, {"Permissions": permissions}),
        "VirtualService, 200 large patterns": (reader, "POST", ANALYSIS, service),
        "query template, one slow pattern": (ROOT, "POST", "/v1/query", template),
        "event filter, one slow pattern": (ROOT, "PUT", f"/v1/event/fire/x?node={quote(slow)}"),
    }


def manifest(group, kind, spec):
    """Returns an Istio resource."""
    return {"apiVersion": f"{group}.istio.io/v1", "kind": kind, "metadata": {"name": "x"}, "spec": spec}


def manifest_requests(reader):
    """Returns documents that are small and expand, or are large."""
    merges = "".join(f"a{n}: &a{n} {{<<: [{', '.join([f'*a{n - 1}'] * 4)}]}}\n" for n in range(1, 20))
    when = [{"key": f"request.headers[x-flag-{number}]", "notValues": ["on"]} for number in range(24)]
    bodies = {
        "YAML, 800 bytes of merge keys": "a0: &a0 {k: v}\n" + merges,
        "YAML, 500,000 levels": "a: " + "[" * 500_000,
        "YAML, one document of 15 MB": "".join(f"key{number}: v\n" for number in range(1_150_000)),
        "YAML, 300,000 values in 1 MB": "a: [" + "1, " * 300_000 + "]",
        "YAML, 3,000,000 separators": "---\n" * 3_000_000,
        "AuthorizationPolicy, 24 notValues": manifest("security", "AuthorizationPolicy", {"rules": [{"when": when}]}),
    }
    return {title: (reader, "POST", ANALYSIS, body) for title, body in bodies.items()}


def other_requests(reader, salt):
    """Returns policies, JSON bodies, transactions and writes without a token."""

    def policy(count):
        rules = "".join(f'key "{number}"{{policy="read"}}\n' for number in range(count))
        return ROOT, "PUT", "/v1/acl/policy", {"Name": f"p{salt}", "Rules": rules}

    trees = [{"KV": {"Verb": "get-tree", "Key": "shop/"}}] * 128
    write = {"KV": {"Verb": "set", "Key": "a"}}
    query = {"Service": {"Service": "web", "Tags": ["x" * 400_000]}}
    return {
        "ACL policy, 16,000 rules": policy(16_000),
        "ACL policy, 2,000 rules (accepted)": policy(2000),
        "JSON, 250,000 values, no token": ("", "PUT", "/v1/txn", [1] * 250_000),
        "login, JWT of 500 KB": ("", "POST", "/v1/acl/login", {"AuthMethod": "x", "BearerToken": "a." * 250_000}),
        "128 get-tree over 24 MB": (reader, "PUT", "/v1/txn", trees),
        "the same with a write": (ROOT, "PUT", "/v1/txn", [write, *trees[1:]]),
        "prepared query of 400 KB, no token": ("", "POST", "/v1/query", query),
    }


def main(arguments=()):
    """Prints a row for each request; returns 0 if each one stays within the limit."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args(list(arguments))
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT}}
    spent, statuses = {}, {}
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as name:
        agent = AgentProcess("s1", Path(name), "-server", "-bootstrap-expect=1", settings={"acl": acl})
        agent.start()
        try:
            wait_until(lambda: agent.leader() and send(agent, ROOT, "GET", "/v1/acl/token/self")[0] == 200)
            reader, pid = prepare(agent), agent.running.pid
            resource.prlimit(pid, resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
            manifests = manifest_requests(reader)
            for salt in range(options.rounds):
                requests = pattern_requests(reader, salt) | manifests | other_requests(reader, salt)
                for title, request in requests.items():
                    before = cpu_ms(pid)
                    statuses[title], _ = send(agent, *request)
                    spent.setdefault(title, []).append(cpu_ms(pid) - before)
        finally:
            agent.kill()
    print(f"{'':40}{'status':>8}{'median ms':>11}{'worst ms':>10}")
    for title, times in spent.items():
        print(f"{title:40}{statuses[title]:>8}{statistics.median(times):>11.0f}{max(times):>10.0f}")
    worst = max(statistics.median(times) for times in spent.values())
    return verdict(f"every request within {CPU_MS_MAX} ms of the agent's CPU time", met=worst <= CPU_MS_MAX)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
