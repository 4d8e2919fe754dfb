import json
from pathlib import Path

import msgspec
import pytest

from mesh.model import formats
from mesh.model.catalog import Node, Proxy, Service, Upstream
from mesh.model.command import Change, Command, ConfigEntrySet, EntriesApply, FormatsBegin, KvSet, Register, Transaction
from mesh.model.config_entry import ConfigEntry
from mesh.model.formats import ADDITIONS, LEVEL, knows, level_of
from mesh.model.transaction import ServiceOperation
from mesh.state import snapshot
from tests.mesh.schemas import schema
from tests.tools.record_release import RELEASED

SCHEMAS = sorted(RELEASED.rglob("schema.json"))
HOW = "mesh/model/formats.py says how: append {!r} to ADDITIONS"


def choices(text: str) -> set[str]:
    return set(text.partition(" = ")[0].split(" | "))


@pytest.mark.parametrize("recorded", SCHEMAS, ids=lambda path: path.parent.name)
def test_whatever_the_log_and_its_snapshots_have_gained_is_declared(recorded: Path) -> None:
    released, current = json.loads(recorded.read_text()), schema()
    top = {kind.__name__ for union in (Command, Change, snapshot.Frame) for kind in union.__args__}
    for struct in top - released.keys():
        assert struct in ADDITIONS, HOW.format(struct)
    for struct, fields in released.items():
        assert struct in current, f"{struct} is gone, and a released version's log may hold it"
        for field, was in fields.items():
            name, now = f"{struct}.{field}", current[struct].get(field, "nothing")
            if now != was:
                assert choices(was) < choices(now), f"{name} was {was!r} and is {now!r}: logs hold the old one"
                for value in choices(now) - choices(was):
                    assert f"{name}={value.strip(chr(39))}" in ADDITIONS, HOW.format(f"{name}={value}")
        for field in current[struct].keys() - fields.keys():
            assert f"{struct}.{field}" in ADDITIONS, HOW.format(f"{struct}.{field}")
            assert " = " in current[struct][field], f"{struct}.{field} needs a default: what is stored does not have it"


def test_additions_name_what_there_is() -> None:
    assert len(set(ADDITIONS)) == len(ADDITIONS)
    current = schema()
    for addition in ADDITIONS:
        struct, _, field = addition.partition(".")
        if struct in current and field:
            assert field.partition("=")[0] in current[struct], addition


def test_a_command_needs_the_level_of_the_newest_thing_in_it(monkeypatch: pytest.MonkeyPatch) -> None:
    additions = ("Upstream.mesh_gateway_mode", "Service.kind=mesh-gateway", "KvSet", "Node.meta", "another rule")
    monkeypatch.setattr(formats, "ADDITIONS", additions)
    monkeypatch.setattr(formats, "_LEVELS", {name: level for level, name in enumerate(additions, 1)})
    formats._new_fields.cache_clear()
    try:
        node, plain = Node("n", "10.0.0.1"), Service("web", "web")
        proxy = Proxy(upstreams=(Upstream("a"), Upstream("b", mesh_gateway_mode="local")))
        assert level_of(Register(node, plain)) == 0
        assert level_of(Register(node, msgspec.structs.replace(plain, proxy=proxy))) == 1
        gateway = Service("gw", "gw", kind="mesh-gateway")
        assert level_of(Register(node, gateway)) == 2
        assert level_of(Transaction((ServiceOperation("set", "n", gateway),))) == 2
        assert level_of(KvSet("k")) == 3
        assert level_of(Register(Node("n", "10.0.0.1", meta={"a": "b"}), gateway)) == 4
        assert [knows(level, "another rule") for level in (4, 5)] == [False, True]
    finally:
        formats._new_fields.cache_clear()


@pytest.mark.parametrize(
    ("body", "asks"),
    [
        ({"Sources": [{"Name": "web", "Action": "allow"}]}, False),
        ({"Sources": "x", "JWT": {}}, False),
        ({"Sources": [], "JWT": {"Providers": [{"Name": "okta"}]}}, True),
        ({"Sources": [{"Name": "web", "Permissions": [{"JWT": {"Providers": [{"Name": "okta"}]}}]}]}, True),
    ],
)
def test_an_intention_that_asks_for_tokens_waits_for_servers_that_know_them(body: dict, asks: bool) -> None:
    entry = ConfigEntry("service-intentions", "api", body)
    needed = ADDITIONS.index("service-intentions JWT") + 1 if asks else 0
    assert level_of(ConfigEntrySet(entry)) == needed
    assert level_of(EntriesApply((entry,))) == max(needed, ADDITIONS.index("EntriesApply") + 1)


def test_what_the_first_release_knows_needs_nothing() -> None:
    assert level_of(Register(Node("n", "10.0.0.1"), Service("web", "web"))) == 0
    assert level_of(FormatsBegin(LEVEL)) == 1
