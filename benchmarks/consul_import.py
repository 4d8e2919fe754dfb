"""`mesh migrate consul` from a real Consul with many keys and tokens: its time, and whether its memory grows."""

import argparse
import base64
import json
import re
import resource
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from benchmarks.sidecar_pairs import cpu_seconds, verdict
from tests.migrate.consul import CONSUL, consul_server, environment_for, mesh_command, mesh_server, running
from tests.support.agents.processes import wait_until

SECONDS_MAX = 60
GROWTH_MAX = 1.1  # of the command's memory, for ten times the data
POLICIES = 100
VALUE = base64.b64encode(bytes(range(256))).decode()
_OPERATIONS_MAX = 64  # in a transaction of Consul 1.7.3


def fill(consul, keys, tokens):
    """Write the keys and tokens with the numbers in these ranges."""

    def write_keys(first):
        numbers = range(first, min(first + _OPERATIONS_MAX, keys.stop))
        consul.write("/v1/txn", [{"KV": {"Verb": "set", "Key": f"app/{one:07}", "Value": VALUE}} for one in numbers])

    def write_token(number):
        token = {"Policies": [{"Name": f"p{number % POLICIES}"}], "ServiceIdentities": [{"ServiceName": f"s{number}"}]}
        consul.write("/v1/acl/token", token)

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(write_keys, keys[::_OPERATIONS_MAX]))
        list(pool.map(write_token, tokens))


def measure(folder, source):
    """Import into a new server. Return the objects, seconds, CPU seconds of both processes, and the command's MB."""
    folder.mkdir()
    mesh = mesh_server(folder)
    with running(mesh):
        wait_until(lambda: mesh.read("/v1/acl/token/self"))
        command, peak_kb = mesh_command("migrate", "consul", "-format=json", *source), 0
        began, server_s, own_s = time.perf_counter(), cpu_seconds(mesh.running.pid), _children_cpu_s()
        with subprocess.Popen(command, env=environment_for(mesh), stdout=subprocess.PIPE) as process:
            while process.poll() is None:
                with suppress(TypeError):  # it has just exited
                    peak_kb = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1])
                time.sleep(0.05)
            report = json.loads(process.stdout.read())
        assert process.returncode == 0, report
        took_s, server_s = time.perf_counter() - began, cpu_seconds(mesh.running.pid) - server_s
        return report["Comparison"]["Equal"], took_s, _children_cpu_s() - own_s, server_s, peak_kb / 1024


def _children_cpu_s():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def main(arguments=()):
    """Print a row for each source, and return 0 if the bars are met."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--tokens", type=int, default=10_000)
    options = parser.parse_args(list(arguments))
    if not CONSUL.exists():
        print("consul_import needs Consul: run `.ci/install consul`")
        return 1
    keys, tokens = range(options.keys), range(options.tokens)
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as name:
        folder = Path(name)
        consul = consul_server(folder)
        with running(consul):
            for number in range(POLICIES):
                rules = f'key_prefix "app/{number}" {{ policy = "write" }}'
                consul.write("/v1/acl/policy", {"Name": f"p{number}", "Rules": rules})
            fill(consul, keys[: len(keys) // 10], tokens[: len(tokens) // 10])
            sources = {"snapshot, a tenth": ("-snapshot", consul.save_snapshot(folder / "tenth.snap"))}
            fill(consul, keys[len(keys) // 10 :], tokens[len(tokens) // 10 :])
            sources["snapshot"] = "-snapshot", consul.save_snapshot(folder / "whole.snap")
            sources["API"] = "-consul-http-addr", consul.url, "-consul-token", consul.token
            print(f"{'source':20}{'objects':>9}{'seconds':>9}{'own CPU s':>11}{'server CPU s':>14}{'own MB':>8}")
            rows = {}
            for number, (title, source) in enumerate(sources.items()):
                rows[title] = measure(folder / str(number), source)
                print("{:20}{:>9}{:>9.1f}{:>11.1f}{:>14.1f}{:>8.0f}".format(title, *rows[title]), flush=True)
    is_fast = all(row[1] <= SECONDS_MAX for row in rows.values())
    is_flat = rows["snapshot"][-1] <= GROWTH_MAX * rows["snapshot, a tenth"][-1]
    return verdict(f"within {SECONDS_MAX} s, in memory that does not grow with the snapshot", met=is_fast and is_flat)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
