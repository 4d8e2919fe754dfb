"""Repeated commands, in the cases that the table of `tests/support/repeats.py` does not have."""

import pytest

from mesh.acl.logins import Identity, bound_user
from mesh.errors import Refused
from mesh.model.command import IntentionUpsert
from mesh.model.intentions.intention import Intention
from tests.sim.withdrawn_world import OperatedWorld, run

ADD = "user add deploy -gateway gateway.test -calls db"


@pytest.fixture
def world():
    return run(OperatedWorld.started)


def admits(world, ref, event="push"):
    claims = {"value.repository_id": "42", "value.ref": ref, "value.event_name": event}
    return bound_user(world.store.acl.select("binding-rule"), Identity(claims)) is not None


@pytest.mark.parametrize("platform", ["-github 42", "-gitlab 42"])
@pytest.mark.parametrize(
    "flags", ["-branch a.b -claim environment=prod", "-tag v1.* -tag a+b-* -branch c", "-claim ref=refs/tags/v1"]
)
def test_a_job_keeps_its_issuer_refs_claims_and_ttl(world, platform, flags):
    def stored():
        (method,), (rule,) = map(world.store.acl.select, ("auth-method", "binding-rule"))
        return method.config, method.max_token_ttl_s, rule.selector

    world.mesh(f"{ADD} {platform} -issuer https://git.test -ttl 10m {flags}")
    before, output = stored(), world.mesh(f"{ADD} {platform}")
    assert stored() == before
    assert "https://git.test" in output
    assert "Note: keeping" in output
    assert "https://git.test" in world.mesh(f"{ADD} {platform} -reset")
    assert 'main"' in stored()[2]


@pytest.mark.parametrize("other", ["-github 42", "-gitlab 42 -issuer https://other.test -reset"])
def test_the_same_id_at_another_issuer_is_rejected(world, other):
    world.mesh(f"{ADD} -gitlab 42 -issuer https://git.test")
    with pytest.raises(Refused, match=r"is a repository at https://git\.test"):
        world.mesh(f"{ADD} {other}")


def test_an_edited_binding_rule_is_not_replaced(world):
    world.mesh(f"{ADD} -github 42")
    (rule,) = world.store.acl.select("binding-rule")
    world.mesh(
        ["acl", "binding-rule", "update", "-id", rule.rule_id, "-selector", f"{rule.selector} and value.ref != a"]
    )
    with pytest.raises(Refused, match="was edited"):
        world.mesh(f"{ADD} -github 42 -branch next")
    assert "and value.ref != a" in world.mesh(f"{ADD} -github 42 -ttl 5m")
    assert world.store.acl.select("binding-rule")[0].selector.endswith("value.ref != a")
    assert "-reset drops the edits of its binding rule: Selector" in world.mesh(f"{ADD} -github 42 -reset")


@pytest.mark.parametrize("empty", ["-branch=", "-tag=", "-branch= -tag="])
def test_an_empty_branch_or_tag_does_not_admit_main(world, empty):
    with pytest.raises(Refused, match="leaves no branch and no tag"):
        world.mesh(f"{ADD} -github 42 {empty}")
    assert not admits(world, "refs/heads/main")


@pytest.mark.parametrize(("first", "last"), [("-branch=", "-tag="), ("-tag=", "-branch=")])
def test_an_empty_flag_removes_the_branches_or_the_tags_but_not_both(world, first, last):
    def admitted():
        return [ref for ref in ("heads/main", "heads/next", "tags/v1") if admits(world, f"refs/{ref}")]

    world.mesh(f"{ADD} -github 42 -branch next -tag v*")
    world.mesh(f"{ADD} -github 42 {first}")
    kept = ["tags/v1" if first == "-branch=" else "heads/next"]
    assert admitted() == kept
    with pytest.raises(Refused, match="leaves no branch and no tag"):
        world.mesh(f"{ADD} -github 42 {last}")
    assert admitted() == kept


def test_a_tag_pattern_admits_only_its_tags_and_their_releases(world):
    with pytest.raises(Refused, match="runs for a tag"):
        world.mesh(f"{ADD} -github 42 -claim event_name=release")
    world.mesh(f"{ADD} -github 42 -tag v1.*")
    assert all(admits(world, "refs/tags/v1.2", event) for event in ("push", "release"))
    assert not admits(world, "refs/tags/v1.2", "pull_request")
    assert not any(admits(world, f"refs/{ref}") for ref in ("tags/v12", "heads/main", "heads/refs/tags/v1.2"))


def test_a_person_keeps_both_lifetimes_until_reset(world):
    world.mesh(ADD)
    world.mesh(f"{ADD} -ttl 8h -invitation-ttl 10m")
    assert "within 10m0s; the login lasts 8h" in world.mesh(ADD)
    assert all("lasts 2160h" in world.mesh(command) for command in (f"{ADD} -reset", ADD))


def test_connect_expose_keeps_hosts_and_permissions(world, tmp_path):
    (defaults := tmp_path / "a.json").write_text('{"Kind": "service-defaults", "Name": "db", "Protocol": "http"}')
    world.mesh(f"config write {defaults}")
    expose = "connect expose -ingress-gateway edge -service db -port 80 -protocol http"
    world.mesh(f"{expose} -host db.test")
    world.commit(IntentionUpsert(Intention("edge", "db", None, ({"Action": "allow", "HTTP": {"PathExact": "/"}},))))
    assert "keeping -host db.test" in world.mesh(expose)
    assert "db.test" in str(world.store.config.get("ingress-gateway", "edge").body)
    assert world.store.intentions.get("edge", "db").permissions
