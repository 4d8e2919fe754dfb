"""Which services count as earlier ones, across rollbacks."""

from agent.integrations.workloads.earlier_services import EarlierServices


def test_a_rollback_makes_only_its_own_new_services_earlier(tmp_path):
    before = EarlierServices(tmp_path)
    before.adopt(["old"], [])
    assert not before.includes("started", tmp_path / "missing")
    assert not before.classify("adopted", looks_earlier=False)
    after, names = EarlierServices(tmp_path), ("old", "started", "adopted", "meanwhile")
    assert [name for name in names if after.classify(name, looks_earlier=True)] == ["old", "meanwhile"]
