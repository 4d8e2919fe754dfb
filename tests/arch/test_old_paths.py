"""Module paths and names of earlier releases lead to the current ones."""

import importlib
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from mesh.compat.table import MOVED_MODULES, MOVED_NAMES, MOVED_PACKAGES


@pytest.mark.parametrize(("old", "new"), MOVED_MODULES.items())
def test_an_old_path_has_the_public_names_of_the_current_module(old, new):
    before, now = importlib.import_module(old), importlib.import_module(new)
    defined = {name: value for name, value in vars(now).items() if getattr(value, "__module__", "") == new}
    assert [name for name, value in defined.items() if name[0] != "_" and getattr(before, name) is not value] == []
    assert now.__spec__.name == new


@pytest.mark.parametrize("module", MOVED_NAMES)
def test_an_old_name_is_the_current_object(module):
    for old, location in MOVED_NAMES[module].items():
        owner, _, name = location.partition(":")
        assert getattr(importlib.import_module(module), old) is getattr(importlib.import_module(owner), name)


@pytest.mark.slow
def test_old_imports_work_as_the_first_import_of_a_program():
    program = (
        "import agent.cli.flags, agent.cli.common.flags; assert agent.cli.flags is agent.cli.common.flags\n"
        "from mesh.proxy.own_try import OwnTry\n"
        "from agent.dataplane import yardstick\n"
        "from agent.cli.acl import acl\n"
        "from mesh.proxy.hashing import compile_hash\n"  # loaded by now, as a dependency
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_a_former_base_class_creates_its_only_subclass():
    from agent.dataplane.io.ends import Ends

    from agent.dataplane.io.connection import Connection
    from mesh.http.head import RequestHead
    from mesh.proxy.http_exchange import Exchange
    from mesh.proxy.interfaces import Plan, RequestRecord

    with socket.create_server(("127.0.0.1", 0)) as sock:
        ends = Ends(sock)
        assert (type(ends), ends.local_address) == (Connection, f"127.0.0.1:{sock.getsockname()[1]}")
    request, forwarded = (RequestHead(b"GET", path, None, b"api", ()) for path in (b"/old", b"/new"))
    record = RequestRecord(None, None, Plan(None), request, forwarded, 5.0, "allowed", None, None)
    assert (type(record), record.forwarded, record.started_at) == (Exchange, forwarded, 5.0)
    assert (isinstance(record, RequestRecord), isinstance(ends, RequestRecord)) == (True, False)


@pytest.mark.sources
def test_a_former_base_class_can_be_subclassed():
    from agent.dataplane.io.ends import Ends

    class Labelled(Ends):
        def __init__(self, sock, label):
            super().__init__(sock)
            self.label = label

    with socket.create_server(("127.0.0.1", 0)) as sock:
        ends = Labelled(sock, "mine")
        assert (ends.label, ends.local_address) == ("mine", f"127.0.0.1:{sock.getsockname()[1]}")
    assert (type(ends), isinstance(ends, Ends)) == (Labelled, True)


def test_an_unknown_name_of_a_moved_module_is_still_an_error():
    with pytest.raises(ImportError):
        from agent.cli.acl import no_such_name  # noqa: F401


@pytest.mark.slow
def test_the_modules_of_a_moved_package_are_loaded_once_under_both_paths():
    program = (
        "import agent.api.coordination.kv as old, agent.interfaces.api.coordination.kv as new; assert old is new\n"
        "from agent.api import kv; assert kv is new\n"  # moved twice
        "from agent.state import watches; assert watches.__name__ == 'agent.server.state.watches'\n"
        "from agent.config import *; AgentConfig\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_a_module_of_a_moved_package_runs_by_its_old_path():
    def output(module):
        return subprocess.check_output([sys.executable, "-m", module], timeout=60)

    assert output("agent.config.reference") == output("agent.common.config.reference") != b""


def test_an_unknown_module_of_a_moved_package_is_still_an_error():
    with pytest.raises(ModuleNotFoundError, match=r"agent\.api\.no_such_module"):
        importlib.import_module("agent.api.no_such_module")


def test_no_source_uses_an_old_path_or_the_compatibility_package():
    root = Path(__file__).parents[2]
    sources = [
        path
        for part in ("mesh", "agent")
        for path in (root / part).rglob("*.py")
        if path.parent != root / "mesh/compat"
    ]
    gone = {module for module in MOVED_MODULES if not (root / module.replace(".", "/")).is_dir()}
    found = [
        (str(path.relative_to(root)), module)
        for path in sources
        for module in re.findall(r"^ *from ([\w.]+) import", path.read_text(), re.MULTILINE)
        if module.startswith("mesh.compat") or module in gone or ".".join(module.split(".")[:2]) in MOVED_PACKAGES
    ]
    assert found == [("mesh/__init__.py", "mesh.compat.finder")]
