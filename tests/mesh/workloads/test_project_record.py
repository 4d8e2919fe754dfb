"""Aliases and callers change at a deployment or by a command, and at no other time."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from mesh.errors import ConfigError
from mesh.workloads.compose_inputs import referenced_files, unset_variables
from mesh.workloads.labels import COMPOSE_HOOK, COMPOSE_PROJECT, COMPOSE_SERVICE, Labels, operator_labels, parse_labels
from mesh.workloads.leftover_rules import leftover_problem
from mesh.workloads.project_record import AddedProject, Deployed

EMPTY = AddedProject(name="shop", override="/srv/shop/compose.override.yaml")


def labels(name, db="", **more):
    return Labels(service=f"shop-{name}", project="shop", upstreams={"db": db} if db else {}, **more)


def container(name, created_at, db="", **more):
    return Deployed(compose_service=name, labels=labels(name, db, **more), created_at=created_at)


@pytest.mark.parametrize("seed", range(20))
def test_the_latest_deployment_or_command_decides(seed):
    rng, containers = random.Random(seed), []
    files = expected = labels("web", "db0", callers=("caller0",))
    record = EMPTY.with_command({"web": files})
    for now in range(1, 60):
        event = rng.choice(("edit", "command", "up", "scale", "run", "down", "remove newest"))
        if event == "edit":
            files = labels("web", f"db{now}", callers=(f"caller{now}",))
            record = replace(record, declared={"web": files})
        elif event == "command":
            record, expected = replace(record.with_command({"web": files}), commanded_at=now), files
        elif event in ("down", "remove newest"):
            containers = containers[: 0 if event == "down" else -1]
        else:
            new = Deployed(compose_service="web", labels=replace(files, is_one_off=event == "run"), created_at=now)
            containers = [new] if event == "up" else [*containers, new]
            expected = expected if event == "run" else files
        record = record.with_containers(rng.sample(containers, len(containers)))
        record = msgspec.json.decode(msgspec.json.encode(record), type=AddedProject)
        assert (record.aliases(), record.callers()) == (expected.upstreams, {"shop-web": expected.callers})


def test_of_two_labels_the_latest_change_wins_and_a_plain_redeployment_does_not():
    api = container("api", 2, "new")
    record = EMPTY.with_containers([container("web", 1, "old"), api]).with_containers([container("web", 3, "old"), api])
    assert (record.aliases("worker"), record.aliases("web")) == ({"db": "new"}, {"db": "old"})
    assert "api has db=new, web has db=old" in next(record.disagreements())


def test_an_overruled_container_is_reported_only_against_the_files():
    old = [container("web", 1, "old")]
    record = EMPTY.with_containers(old).with_command({"web": labels("web", "new")})
    assert not list(record.disagreements(old))
    assert "db=new is in effect" in next(replace(record, declared={"web": old[0].labels}).disagreements(old))


def test_a_removed_service_counts_until_a_deployment_or_a_command():
    edited = replace(EMPTY.with_command({"web": labels("web", "pg")}), declared={"app": labels("app")})
    assert (edited.with_containers([]).aliases(), edited.departed()) == ({"db": "pg"}, {"shop-web"})
    with_orphan = edited.with_containers([container("web", 1, "pg"), container("app", 2)])
    assert with_orphan.aliases() == {"db": "pg"}
    for record in (
        edited.with_command(edited.declared),
        edited.with_containers([container("app", 2)]),
        with_orphan.with_containers([container("app", 2)]),
    ):
        assert (record.aliases(), record.retired) == ({}, ("shop-web",))


def test_a_profile_counts_only_once_it_is_deployed():
    record = EMPTY.with_command({"test": labels("test", "fake")}, optional=["test"])
    assert (record.aliases(), record.with_containers([container("test", 1, "fake")]).aliases()) == ({}, {"db": "fake"})


def test_a_container_that_was_denied_its_name_admits_no_caller():
    record = EMPTY.with_containers([container("db", 1, callers=("web",))])
    assert (record.pending(), replace(record, claimed=("shop-db",)).pending()) == ([], ["shop-db"])


def test_a_hook_has_the_name_and_the_egress_label_of_its_service():
    own = Labels(service="site", egress=("api.example",))
    assert EMPTY.with_command({"web": own}).guest_labels("web", labels("web"), is_hook=True) == own


def test_a_hook_is_a_one_off_and_an_image_cannot_pose_as_one():
    built = {COMPOSE_PROJECT: "shop", COMPOSE_SERVICE: "web"}
    hook = built | {COMPOSE_HOOK: "pre_start"}
    assert parse_labels(operator_labels(hook, built)).is_one_off
    with pytest.raises(ConfigError, match="is missing"):
        parse_labels(operator_labels(hook, hook))


def test_leftovers_are_the_rules_with_the_whole_name_except_its_own_label():
    pairs = ("shop-web", "pg"), ("edge", "shop-web"), ("shop-web2", "pg")
    intentions = [{"SourceName": source, "DestinationName": destination} for source, destination in pairs]
    resources = [{"Kind": "Sidecar", "Name": name, "Source": f"app: shop-{name}"} for name in ("web", "web-admin")]
    problem = leftover_problem("shop-web", {"shop-web": ["edge"]}, intentions, resources, [])
    assert "in the Sidecar web, the intention shop-web => pg;" in problem
    assert not leftover_problem("shop-db", {}, intentions, resources, [])


def test_the_inputs_of_a_file_are_found():
    text = """
include: [a.yaml, {path: ["${STAGE:-dev}.yaml"], env_file: b.env}]
services: &loop
  web: {image: "$IMAGE:${TAG:?}", command: $$OWN, extends: {file: c.yaml, service: base}, x-loop: *loop}
"""
    assert set(referenced_files(text)) == {"a.yaml", "dev.yaml", "*.yaml", "b.env", "c.yaml"}
    assert unset_variables([text, "IMAGE=web"]) == {"TAG"}
