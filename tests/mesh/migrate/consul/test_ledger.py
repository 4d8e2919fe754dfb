"""The mirror's record of copied objects."""

import random

import pytest

from mesh.errors import ProtocolError
from mesh.migrate.consul.items import Item
from mesh.migrate.consul.ledger import Ledger, digest, version_of


@pytest.mark.parametrize("seed", range(5))
def test_the_saved_shards_restore_every_change(seed):
    rng, ledger, expected, stored = random.Random(seed), Ledger(), {}, {}
    for version in range(500):
        key = digest(f"key/{rng.randrange(100)}")
        if key in expected and rng.random() < 0.4:
            ledger.forget(key)
            del expected[key]
        else:
            ledger.record(key, version)
            expected[key] = version
        for number, shard in ledger.unsaved().items():
            stored[number] = shard
            ledger.mark_saved(number)
    restored = Ledger(stored.values())
    assert {key: restored.version(key) for key in restored.missing_from(set())} == expected
    assert restored.missing_from(set(expected)) == set()


def test_a_damaged_shard_is_rejected():
    with pytest.raises(ProtocolError, match="damaged"):
        Ledger([b"short"])


def test_deleting_one_intention_of_a_service_changes_the_version_although_the_index_stays():
    both, one = (Item("entry", "service-intentions/db", {"Sources": sources}, 9) for sources in (["a", "b"], ["b"]))
    assert version_of(both) != version_of(one)
