"""The conditions under which another datacenter is trusted."""

from types import SimpleNamespace

import pytest

from mesh.federation import import_problem


def server(name, *, alive=True, left=False, cluster_id="a"):
    return SimpleNamespace(name=name, alive=alive, left=left, cluster_id=cluster_id)


@pytest.mark.parametrize(
    ("servers", "problem"),
    [
        ((), "none of its servers is reachable"),
        ((server("one", alive=False),), "none of its servers is reachable"),
        ((server("one"), server("two", cluster_id="b")), "one and two belong to different clusters"),
    ],
)
def test_nothing_is_imported_from_unsuitable_servers(servers, problem):
    assert problem in import_problem(servers)


def test_dead_and_new_servers_do_not_stop_the_import():
    dead = server("old", alive=False, cluster_id="b")
    assert import_problem((server("one"), server("new", cluster_id=""), dead)) == ""


def test_another_cluster_takes_over_a_name_only_after_the_trusted_one_has_left():
    other = server("two", cluster_id="b")
    assert "force-leave" in import_problem((server("one", alive=False), other), "a.consul")
    assert import_problem((server("one", alive=False), other), "b.consul") == ""
    assert import_problem((server("one", alive=False, left=True), other), "a.consul") == ""


def test_the_roots_of_another_cluster_are_rejected_before_its_servers_tags_name_it():
    unnamed = server("two", cluster_id="")
    assert "another cluster than one" in import_problem((server("one"), unnamed), "a.consul", "b.consul")
    assert import_problem((server("one"), unnamed), "a.consul", "a.consul") == ""
    assert import_problem((server("one", alive=False, left=True), unnamed), "a.consul", "b.consul") == ""
