"""`mesh simulate`: its figures, its picture, its refusals."""

import importlib.util
import json

import pytest
from click.testing import CliRunner

from agent.cli.demo.simulate import simulate

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def collector():
    """The command switches the garbage collector off, for a process that ends after it."""
    import gc

    yield
    gc.enable()


def run(*arguments):
    return CliRunner().invoke(simulate, list(arguments))


def test_a_crash_is_seen_by_all_and_no_other_node_is_suspected():
    result = run("-nodes=16", "-crash=2", "-duration=40", "-seed=3", "-format=json")
    report = json.loads(result.output)
    assert 4 <= report["first_detection_median_s"] <= report["convergence_s"] <= 20
    assert len(report["notified_at_s"]) == 2 * 14
    assert report["false_positives"] == 0
    assert 1.9 <= report["datagrams_per_node_s"] <= 5
    assert result.output == run("-nodes=16", "-crash=2", "-duration=40", "-seed=3", "-format=json").output


def test_events_that_did_not_happen_in_time_are_reported():
    assert "not within the simulation" in run("-nodes=16", "-crash=1", "-duration=16").output


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (["-nodes=5", "-crash=5"], "cannot crash 5 of 5 members"),
        (["-loss=10"], "at least 0 and below 1"),
        (["-duration=10"], "crash happens at 15 s"),
    ],
)
def test_impossible_pools_are_rejected(flags, reason):
    result = run(*flags)
    assert result.exit_code == 1
    assert reason in result.output


def test_a_missing_plot_library_is_named_before_anything_is_simulated(monkeypatch, tmp_path):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    result = run("-plot", str(tmp_path / "out.png"))
    assert result.exit_code == 1
    assert "-plot needs matplotlib; install it" in result.output


def test_the_picture_is_a_png(tmp_path):
    path = tmp_path / "out.png"
    assert run("-nodes=16", "-duration=40", "-plot", str(path)).exit_code == 0
    assert path.read_bytes().startswith(b"\x89PNG")
