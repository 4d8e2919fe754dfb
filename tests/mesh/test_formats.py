import json
from pathlib import Path

import msgspec
import pytest

from mesh.agent_levels import PREVIOUS
from mesh.model import formats
from mesh.model.catalog import Node, Proxy, Service, Upstream
from mesh.model.command import Change, Command, KvSet, Register, Transaction
from mesh.model.formats import ADDITIONS, LEVEL, level_of
from mesh.model.transaction import ServiceOperation
from mesh.state import snapshot
from tests.mesh.schemas import schema
from tests.tools.record_release import FORMAT_LEVELS, RELEASED, RELEASES

SCHEMAS = sorted(RELEASED.rglob("schema.json"))


def choices(text: str) -> set[str]:
    return set(text.partition(" = ")[0].split(" | "))


@pytest.mark.parametrize("recorded", SCHEMAS, ids=lambda path: path.parent.name)
def test_the_log_and_snapshots_of_every_release_can_be_decoded(recorded: Path) -> None:
    released, current = json.loads(recorded.read_text()), schema()
    for struct, fields in released.items():
        assert struct in current, f"{struct} is gone, and a released version's log may hold it"
        for field, was in fields.items():
            if (now := current[struct].get(field, "nothing")) != was:
                assert choices(was) < choices(now), f"{struct}.{field} was {was!r} and is {now!r}: logs hold the old"
        for field in current[struct].keys() - fields.keys():
            assert " = " in current[struct][field], f"{struct}.{field} needs a default: what is stored does not have it"


def additions_since(release: Path) -> set[str]:
    released, current = json.loads(release.read_text()), schema()
    top = {kind.__name__ for union in (Command, Change, snapshot.Frame) for kind in union.__args__}
    found = top - released.keys()
    for struct, fields in released.items():
        for field, now in current[struct].items():
            if field not in fields:
                found.add(f"{struct}.{field}")
            else:
                found |= {f"{struct}.{field}={value.strip(chr(39))}" for value in choices(now) - choices(fields[field])}
    return found


def test_whatever_the_log_and_its_snapshots_have_gained_is_declared() -> None:
    undeclared = additions_since(RELEASED / RELEASES[-1] / "schema.json") - ADDITIONS.keys()
    assert not undeclared, "add them to ADDITIONS in mesh/model/formats.py"


def test_new_commands_fields_and_values_are_noticed() -> None:
    assert additions_since(RELEASED / "schema.json") >= {"FormatsBegin", "Service.ports", "Upstream.destination_type="}


def test_additions_name_what_is_new_since_the_previous_release() -> None:
    current = schema()
    assert FORMAT_LEVELS[RELEASES[-1]] == PREVIOUS.formats <= LEVEL
    for addition, level in ADDITIONS.items():
        struct, _, field = addition.partition(".")
        assert struct in current, addition
        assert not field or field.partition("=")[0] in current[struct], addition
        assert level > PREVIOUS.formats, addition


def test_a_command_needs_the_level_of_the_newest_thing_in_it(monkeypatch: pytest.MonkeyPatch) -> None:
    additions = {"Upstream.mesh_gateway_mode": 1, "Service.kind=mesh-gateway": 2, "KvSet": 3, "Node.meta": 4}
    monkeypatch.setattr(formats, "ADDITIONS", additions)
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
    finally:
        formats._new_fields.cache_clear()


def test_what_the_previous_release_knows_needs_nothing() -> None:
    assert level_of(Register(Node("n", "10.0.0.1"), Service("web", "web"))) == 0
