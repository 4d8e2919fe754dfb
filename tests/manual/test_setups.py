"""The manual's examples run on the cluster that users get from `mesh init`, unless they are listed here."""

import re

import pytest

from tests.manual.pages import (
    COMPOSE_SETUP,
    PACKAGE_SETUP,
    PACKAGED_SETUPS,
    READERS_SETUP,
    SAMPLE_SETUP,
    Command,
    Example,
    File,
    all_examples,
)
from tests.manual.setups import SETUPS

# The other setups start no agent, or start agents from hand-written files.
INITIALIZED = {"sample", "sample_with_provider", "joined", "cluster", "federated"}
INITIALIZED |= {PACKAGE_SETUP, READERS_SETUP, SAMPLE_SETUP}
WITHOUT_AGENT = {"empty", "installed", "behind_nat", COMPOSE_SETUP}
# The examples that run an open or a hand-written agent, or none, by their page's name and their setup.
EXCEPTIONS = {
    ("README", "empty"): "it shows agents that are run by hand",
    ("admission", "empty"): "only a cluster from `mesh agent` admits hosts by address",
    ("hardening", "empty"): "it secures an open cluster",
    ("index", "empty"): "the tutorial continues the README's example, without root",
    ("migrate-from-consul", "consul"): "it starts from a Consul cluster, and keeps that cluster's tokens and CA",
    ("nomad", "nomad"): "it sets up an agent for Nomad, which registers the services",
    ("run-agents", "unprivileged"): "it runs a secure cluster without root",
    ("upgrade", "released"): "it starts from the previous release",
}


def is_standard(example: Example) -> bool:
    """Return True if the example's cluster comes from `mesh init`, and the page starts no agent beside it."""
    texts = [step.text for step in example.steps]
    runs_init = example.setup in WITHOUT_AGENT and any(text.startswith("mesh init") for text in texts)
    return (example.setup in INITIALIZED or runs_init) and not any(re.search(r"\bmesh agent\b", one) for one in texts)


def test_exactly_the_listed_examples_run_without_mesh_init():
    assert {(one.page.stem, one.setup) for one in all_examples() if not is_standard(one)} == EXCEPTIONS.keys()


def test_every_setup_is_used():
    assert {one.setup for one in all_examples()} == {*SETUPS, *PACKAGED_SETUPS}


@pytest.mark.parametrize(
    ("setup", "step", "expected"),
    [
        ("installed", Command("local", "mesh init"), True),
        ("installed", Command("local", "systemctl start mesh"), False),
        ("empty", Command("local", "mesh agent -dev &"), False),
        ("sample", Command("local", "mesh agent -dev -datacenter dc2 &"), False),
        ("sample", File("local", "start.sh", "exec mesh agent -server"), False),
        ("new_setup", Command("local", "mesh members"), False),
    ],
)
def test_an_open_or_hand_written_agent_is_recognized(tmp_path, setup, step, expected):
    assert is_standard(Example(tmp_path, setup, "", [step])) is expected
