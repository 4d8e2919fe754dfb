"""Some thousands of the packets of `gossip_attacks`; a million is `.ci/run sim-gossip 9`."""

import gc

import pytest

from tests.support.faults.gossip_attacks import attack


@pytest.mark.slow
@pytest.mark.parametrize("label", ["", "pool"])
@pytest.mark.parametrize("encrypted", [False, True])
@pytest.mark.parametrize("seed", [1, 2])
def test_no_external_packet_changes_the_pool_raises_or_accumulates(seed, encrypted, label):
    sent = attack(packets=2000, seed=seed, encrypted=encrypted, label=label)
    assert len(sent) == 14 + encrypted


def test_invalid_packets_leave_nothing_to_the_garbage_collector():
    gc.disable()
    try:
        attack(packets=3000, seed=0, encrypted=False, label="")  # fails if objects accumulate
    finally:
        gc.enable()
