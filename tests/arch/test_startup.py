"""What a process imports when it starts, and how it uses the garbage collector meanwhile."""

import json
import subprocess
import sys
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
import trio

from agent.app import run_agent
from agent.common.config import AgentConfig
from agent.common.config.values import Ports
from agent.system.imports import hidden_modules
from agent.system.runtime import Runtime
from tests.support.host.loopback import free_ports

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]

# Runs the module of the first argument as `python -m` does, and prints a report as the last line.
REPORTER = """
import atexit, gc, json, runpy, sys

def count(phase, _):
    global collections
    collections += phase == "start"

def report():
    modules = [name for name, module in sys.modules.items() if module is not None]
    print(json.dumps({"modules": modules, "collections": collections, "is_gc_enabled": gc.isenabled()}))

collections = 0
gc.callbacks.append(count)
atexit.register(report)
del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
"""
COLLECTIONS_MAX = 25  # with the collector running, the imports of each of these programs cause 40 to 160

POD = (
    "agent.cli.kubernetes.group, agent.cli.local.run_agent, agent.kubernetes.proxy.program, "
    "agent.kubernetes.proxy.sidecar"
)
UNUSED_BY_CLIENTS = {"anyio", "h2", "httpx", "pygments", "rich", "trio"}
PARSERS = {"agent.common.config", "agent.common.definitions", "cryptography", "mesh.rules.resources", "yaml"}


def run(module, *arguments):
    """Run a program that fails early. Return its report and its standard error."""
    command = [sys.executable, "-c", REPORTER, module, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, stdin=subprocess.DEVNULL)
    return json.loads(result.stdout.splitlines()[-1]), result.stderr


@pytest.mark.parametrize(
    ("command", "unwanted"),
    [
        ("members", UNUSED_BY_CLIENTS | PARSERS),
        ("kv get key", UNUSED_BY_CLIENTS | PARSERS),
        ("intention list", UNUSED_BY_CLIENTS | PARSERS),
        ("acl token list", UNUSED_BY_CLIENTS | PARSERS),
        ("config list -kind=service-defaults", UNUSED_BY_CLIENTS),
        ("explain -from=web -to=api", UNUSED_BY_CLIENTS),
    ],
    ids=["members", "kv", "intention", "acl", "config", "explain"],
)
def test_a_command_imports_only_what_it_needs(tmp_path, monkeypatch, command, unwanted):
    monkeypatch.setenv("MESH_HTTP_ADDR", f"unix://{tmp_path}/none")
    report, errors = run("agent", *command.split())
    assert "cannot connect to the agent" in errors
    assert not unwanted & set(report["modules"])
    assert report["collections"] < COLLECTIONS_MAX
    assert report["is_gc_enabled"]


FILES = {
    "service.json": '{"service": {"name": "web", "port": 80, "check": {"ttl": "1h"}}}',
    "entry.hcl": 'Kind = "service-defaults"\nName = "web"\nProtocol = "http"',
    "mistyped.yaml": "Kind: service-defaults\nName: web\nProtocl: http",
    "external.yaml": """apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: pay}
spec: {hosts: [pay.example.com], ports: [{number: 443, name: tls, protocol: TLS}], resolution: DNS}""",
}
UNUSED_BY_SHORT_COMMANDS = UNUSED_BY_CLIENTS | {"cryptography", "email", "idna", "logging", "ssl", "subprocess"}
# Each command, the number of modules that it may load, and its standard error.
SHORT_COMMANDS = [
    ("kv put key value", 150, ""),
    ("kv get key", 150, ""),
    ("members", 150, ""),
    ("services register service.json", 212, ""),
    ("catalog services", 150, ""),
    ("config write entry.hcl", 178, ""),
    ("config write mistyped.yaml", 235, "Error: mistyped.yaml:3: Protocl: unknown key (did you mean Protocol?)\n"),
    ("apply -f external.yaml", 352, ""),
    ("get", 150, ""),
    ("info", 150, ""),
    ("maint", 160, ""),
    ("event -name=a", 150, ""),
    ("version", 125, ""),
    ("explain -from=web -to=web", 210, ""),
    ("intention create web pay.example.com", 175, ""),
    ("intention check wbe web", 175, "Warning: service wbe is not registered yet (did you mean web?)\n"),
]


async def test_a_short_command_stays_within_its_budget_until_it_exits(nursery, tmp_path, monkeypatch):
    """A module costs about half a millisecond of CPU time. Python and click need most of these."""
    http, gossip, rpc = free_ports(3)
    config = AgentConfig(
        node_name="server",
        data_dir=str(tmp_path / "data"),
        server=True,
        bootstrap_expect=1,
        bind_address="127.0.0.1",
        advertise_address="127.0.0.1",
        ports=Ports(http=http, serf_lan=gossip, serf_wan=-1, server=rpc, dns=-1),
    )
    _sender, signals = trio.open_memory_channel(0)
    nursery.start_soon(partial(run_agent, config, Runtime(), signals=lambda _: nullcontext(signals)))
    monkeypatch.setenv("MESH_HTTP_ADDR", f"127.0.0.1:{http}")
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)

    async def mesh(command):
        words = (str(tmp_path / word) if word in FILES else word for word in command.split())
        report, errors = await trio.to_thread.run_sync(run, "agent", *words)
        return report, errors.replace(f"{tmp_path}/", "")

    with trio.fail_after(120):
        while (await mesh("kv put key value"))[1]:
            await trio.sleep(0.1)
    for command, modules_max, expected_errors in SHORT_COMMANDS:
        report, errors = await mesh(command)
        assert errors == expected_errors
        assert not UNUSED_BY_SHORT_COMMANDS & set(report["modules"]), command
        assert len(report["modules"]) <= modules_max, command
        assert report["collections"] < COLLECTIONS_MAX, command


def test_an_agent_is_imported_without_garbage_collections(tmp_path):
    (tmp_path / "file").touch()
    report, errors = run("agent", "agent", "-bind=127.0.0.1", f"-data-dir={tmp_path}/file/data")
    assert "mesh agent: " in errors
    assert "agent.app" in report["modules"]
    assert report["collections"] < COLLECTIONS_MAX
    assert report["is_gc_enabled"]


@pytest.mark.parametrize(
    ("program", "unwanted"),
    [
        (
            "agent.cli.setup.workloads, agent.root.program",
            "cryptography agent.host mesh.rules.effective mesh.filters mesh.proxy.sidecar_config mesh.state",
        ),
        (
            "agent.app",
            "agent.envoy agent.kubernetes agent.migrate agent.root agent.server "
            "click httpx mesh.envoy.render mesh.raft.peer tomllib yaml",
        ),
        (
            POD,
            "agent.api.host_routes agent.api.cluster_routes agent.ui.pages "
            "agent.kubernetes.client agent.host.workloads.guests mesh.rules.gateways.compiler yaml",
        ),
        (
            "agent.dataplane.worker",
            "agent.common agent.host click httpx mesh.rules.effective mesh.gossip mesh.raft yaml",
        ),
    ],
    ids=["root", "agent", "pod", "worker"],
)
def test_a_resident_process_does_not_import_what_it_may_never_use(program, unwanted):
    command = [sys.executable, "-c", f"import sys, {program}; print(*sys.modules)"]
    assert not set(unwanted.split()) & set(subprocess.check_output(command, text=True, cwd=ROOT).split())


# Prints the number of Mesh's modules without packages, builds each codec's decoder, and prints how many were built.
BOOT_COUNTER = """
import gc, sys, {program}
from mesh.wire import Codec
print(sum(name.startswith(("agent.", "mesh.")) and not hasattr(one, "__path__") for name, one in sys.modules.items()))
codecs = [found for found in gc.get_objects() if isinstance(found, Codec)]
print(sum("_decoder" in vars(codec) for codec in codecs))
assert all(codec._decoder for codec in codecs)
"""


@pytest.mark.parametrize(
    ("program", "modules_max"),
    [
        ("agent.cli.setup.workloads, agent.root.program", 224),
        ("agent.cli.local.run_agent, agent.app", 853),
        (POD, 889),
        ("agent.dataplane.worker", 464),
    ],
    ids=["root", "agent", "pod", "worker"],
)
def test_a_process_that_applications_wait_for_at_boot_stays_within_its_budget(program, modules_max):
    """A module costs about half a millisecond of CPU time. Import a rarely used one where it is used."""
    command = [sys.executable, "-c", BOOT_COUNTER.format(program=program)]
    modules, decoders = map(int, subprocess.check_output(command, text=True, cwd=ROOT).split())
    assert modules <= modules_max
    assert decoders == 0


def test_a_worker_is_imported_without_garbage_collections(tmp_path):
    (tmp_path / "file").touch()
    report, errors = run("agent.dataplane.worker", "--control", str(tmp_path / "file/worker.sock"))
    assert "worker.sock" in errors
    assert not {"bcrypt", "bz2", "idna", "lzma", "shutil"} & set(report["modules"])
    assert report["collections"] < COLLECTIONS_MAX
    assert report["is_gc_enabled"]


def test_a_pod_loads_no_compression_library_that_only_shutil_imports():
    code = f"import sys, agent.system.imports as early; early.import_libraries(); import {POD}; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True, cwd=ROOT).split()
    assert not {"bz2", "lzma", "shutil"} & set(modules)


def test_the_deferred_parts_of_libraries_work_and_later_imports_are_not_deferred():
    code = """
import sys
from agent.system.imports import import_libraries

import_libraries()
import colorsys
from cryptography import x509
from cryptography.hazmat.primitives import serialization
print(*(name in sys.modules for name in ("colorsys", "email.utils", "bcrypt")))
print(x509.RFC822Name("a@example.com").value, serialization.load_ssh_public_key.__name__)
"""
    output = subprocess.check_output([sys.executable, "-c", code], text=True, cwd=ROOT)
    assert output.split() == ["True", "False", "False", "a@example.com", "load_ssh_public_key"]


def test_a_module_is_hidden_only_in_the_context_and_only_if_it_is_not_imported_yet(tmp_path, monkeypatch):
    (tmp_path / "optional_library.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    with hidden_modules("optional_library", "json"):
        assert __import__("json") is json
        with pytest.raises(ImportError):
            __import__("optional_library")
    assert sys.modules["json"] is json
    assert __import__("optional_library") is sys.modules.pop("optional_library")
