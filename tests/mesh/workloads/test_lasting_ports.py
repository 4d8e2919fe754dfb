"""A listening port counts once it has lasted, but a start or a restart of its server does not wait for that."""

from mesh.workloads.lasting_ports import LASTING_S, LastingPorts
from mesh.workloads.other_ports import OPENING_S


def counted(*observations):
    lasting = LastingPorts()
    for now, ports in observations:
        lasting.observe(ports, now)
    return lasting.ports


def test_the_ports_of_a_start_count_immediately_unless_the_kernel_may_have_chosen_a_later_one():
    assert counted((0, set()), (60, {50051})) == {50051}
    assert counted((60, {50051}), (61, {50051, 9090, 40000})) == {50051, 9090}


def test_a_later_port_counts_once_it_has_lasted_without_a_gap():
    start = (0, {21}), (OPENING_S, {21, 30000})
    assert counted(*start) == {21}
    assert counted(*start, (OPENING_S + LASTING_S, {21, 30000})) == {21, 30000}
    assert counted(*start, (OPENING_S + 1, {21}), (OPENING_S + LASTING_S, {21, 30000})) == {21}


def test_a_port_that_has_lasted_leaves_and_returns_immediately():
    served = (0, {50051}), (LASTING_S, {50051}), (100, set())
    assert counted(*served) == set()
    assert counted(*served, (101, {50051})) == {50051}


def test_only_a_change_of_the_counted_ports_is_reported():
    lasting, observations = LastingPorts(), [(0, {21}), (1, {21, 40000}), (1 + LASTING_S, {21, 40000}), (9, {21})]
    assert [lasting.observe(ports, now) for now, ports in observations] == [True, False, True, True]
