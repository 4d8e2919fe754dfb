"""The promise of the security model: one tenant's operations change nothing for another, with the listed exceptions.

Each sequence runs twice, the second time with only the victim's operations. TENANT_SEEDS=0:10000 runs the long form.
"""

import os
import random
from collections import Counter
from pathlib import Path

import pytest

from agent.api.acl import owners
from agent.cluster.state import permissions
from agent.server.leader.pairs import PairKeeper
from mesh.acl import commands, host_addresses
from mesh.errors import MeshError
from mesh.proxyconfig import virtual
from mesh.proxyconfig.addresses import discovered
from mesh.proxyconfig.addresses.plain_names import NameAddresses, name_address
from mesh.rules.gateways.acme import challenges
from mesh.rules.gateways.ingress.classes import Classes
from mesh.workloads import hosts, labels, unit_rules
from mesh.workloads.neighbours import Neighbours
from tests.sim.tenant_operations import OF_OTHER, OF_VICTIM, join, set_up
from tests.sim.tenant_view import View
from tests.sim.tenant_world import World

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("TENANT_SEEDS", "0:100").split(":")))
STEPS = 20
SECURITY_MODEL = Path(__file__).parents[2] / "docs/concepts/security-model.md"


async def run(steps):
    """Return the world after the steps, and those that succeeded."""
    world, accepted = World(), []
    for operation, seed in steps:
        try:
            await operation(world, random.Random(seed).choice)
        except MeshError:
            continue
        accepted.append((operation, seed))
    return world, accepted


async def unlisted_effects(seed, seen):
    """Return the victim's observations that the other tenant has changed. `seen` counts operations and exceptions.

    An operation that was denied to the victim is left out ("Free names"), and so is a name that it lacks ("New names").
    """
    rng = random.Random(seed)
    operations = [set_up, join, *(rng.choice(rng.choice((OF_VICTIM, OF_OTHER))) for _ in range(STEPS))]
    shared, accepted = await run([(one, rng.getrandbits(32)) for one in operations])
    alone, _ = await run([step for step in accepted if step[0] in (set_up, *OF_VICTIM)])
    expected, found = View(alone).observations(), View(shared).observations()
    changed = {key: (value, found.get(key)) for key, value in expected.items() if found.get(key) != value}
    seen.update(operation for operation, _ in accepted)
    seen.update({shared.exceptions[key] for key in changed if key in shared.exceptions})
    return {key: values for key, values in changed.items() if key not in shared.exceptions}


async def test_a_tenant_has_only_the_listed_effects_on_another():
    seen = Counter()
    for seed in SEEDS:
        assert await unlisted_effects(seed, seen) == {}, seed
    assert seen[set_up] == seen[join] == len(SEEDS)
    assert seen.keys() >= {*OF_VICTIM, *OF_OTHER}
    assert [one for one in seen if isinstance(one, str) and f"| {one} |" not in SECURITY_MODEL.read_text()] == []


def _services_first(self, container, service, allowed, addresses, host_names=Neighbours.host_names):
    return host_names(self, container, service, allowed, addresses) | allowed


# The observation that changes, and the code that is replaced.
FAULTS = {
    "a service takes a neighbour's name": ("name", Neighbours, "host_names", _services_first),
    "a denied service takes a neighbour's name": ("name", Neighbours, "unheld", lambda *given: given[2]),
    "a service replaces a hosts entry": ("name", hosts, "add_names", lambda *given: (hosts.with_names(*given), ())),
    "two names share an address": ("name", NameAddresses, "address_of", lambda _, name: name_address(name)),
    "an instance claims a name's address": ("name", virtual, "name_prefixes", lambda _: ()),
    "a server publishes through a client's gateway": ("key", owners, "has_site", lambda _: False),
    "every gateway responds to a challenge": ("certificates", challenges, "_is_for", lambda *_: True),
    "any user listens at a unit's port": ("unit", unit_rules, "_listener_rules", lambda _: ()),
    "an image's labels count": ("labels", labels, "operator_labels", lambda merged, _: merged),
    "a host sets its node's address": ("address", commands, "require_host_node", lambda *_: None),
    "a host advertises another's address": ("address", host_addresses, "contests_address", lambda *_: False),
    "a host takes a discovered address": ("discovered", host_addresses, "_takes_node_address", lambda *_: False),
    "a route leads to a host's true address": ("diverted", discovered, "is_proven", lambda *_: True),
    "a host poses as a pod": ("address", host_addresses, "NODE_PORT_KEY", ""),
    "anybody starts learning": ("learning", permissions, "require_learning", lambda *_: None),
    "a host reports another's calls": ("pairs", PairKeeper, "_served", lambda *given: given[2]),
    "any Ingress becomes a provider": ("foreign provider", Classes, "shares_provider", lambda *_: True),
}


@pytest.mark.extended
@pytest.mark.sources
@pytest.mark.parametrize("fault", FAULTS)
async def test_a_planted_fault_is_found(monkeypatch, fault):
    observation, *replacement = FAULTS[fault]
    monkeypatch.setattr(*replacement)
    for seed in range(10_000):
        if any(key[0] == observation for key in await unlisted_effects(seed, Counter())):
            return
    pytest.fail("no sequence shows the fault")
