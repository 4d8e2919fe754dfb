"""Where an address must admit nobody, a host with a member's name and address is a stranger once its disk is empty."""

import re

import pytest

from agent.common.rpc.calls import ApproveHost, EndAdmission, JoinCall, RequireTls
from mesh.errors import Unreachable
from mesh.model.command import AclModeSet
from mesh.model.security.acl import AclMode
from tests.support.agents.separate_hosts import site, unsettled, wait_for
from tests.support.agents.strangers import PUBLIC_CALLS, send_every_call
from tests.support.host.namespaces import needs_namespaces

pytestmark = [pytest.mark.slow, pytest.mark.extended, needs_namespaces]

OWN_KEY = bytes(range(32))


async def start(members, **settings):
    """Start a cluster, in its first hour. By default, `retry_join` yields every server."""
    seeds = tuple(one.address for one in members if one.is_server)
    for one in members:
        one.settings |= {"retry_join": seeds, "bootstrap_expect": len(seeds) if one.is_server else 0} | settings
        await one.start()
    await wait_for(lambda: unsettled(members))
    if "gossip_key" not in settings:
        await wait_for(lambda: not members[0].cluster.store.admissions.get(f"host:{members[-1].name}"))


async def lose(machine, others):
    await machine.kill()
    machine.wipe()
    await wait_for(lambda: [one for one in others if machine.name in one.living()])


async def successful_calls(machine, server):
    """Send every call from a former member's host, under its name. Return the kinds that succeed."""
    async with machine.entered():
        results, errors = await send_every_call(server.address, machine.name, machine.address)
    assert [error for _, error in errors if isinstance(error, Unreachable)] == []
    return results.keys()


async def assert_excluded(machine, server, advice):
    assert await successful_calls(machine, server) == PUBLIC_CALLS
    await machine.start()
    await wait_for(lambda: not re.search(advice, "\n".join(machine.log)) and f"the log lacks {advice!r}")
    assert not machine.is_certified


@pytest.mark.parametrize("role", ["client", "server"])
async def test_without_an_exclusion_the_same_calls_obtain_a_certificate(tmp_path, role):
    async with site(tmp_path, 3) as hosts:
        *servers, former = (hosts.add(f"n{number}", server=number < 3 or role == "server") for number in (1, 2, 3))
        await start([*servers, former])
        await servers[0].operate(EndAdmission(entry_id="network:private"))
        await lose(former, servers)
        assert await successful_calls(former, servers[0]) == PUBLIC_CALLS | {JoinCall}


@pytest.mark.parametrize("role", ["client", "server"])
@pytest.mark.parametrize("exclusion", ["required tokens", "own key", "external_rpc_addr"])
async def test_no_address_admits_a_host(tmp_path, exclusion, role):
    async with site(tmp_path, 3) as hosts:
        members = [hosts.add(f"n{number}", server=number < 3 or role == "server") for number in (1, 2, 3)]
        *servers, former = members
        await start(members, **{"gossip_key": OWN_KEY} if exclusion == "own key" else {})
        if exclusion == "required tokens":
            await servers[0].operate(RequireTls(required=True))
        elif exclusion == "external_rpc_addr":  # on one server, after the entries were stored
            await servers[1].kill()
            await servers[1].start(external_rpc_address=f"{servers[1].address}:8300")
            await wait_for(lambda: unsettled(members))
        await lose(former, servers)
        former.settings["gossip_key"] = b""
        await assert_excluded(former, servers[0], "gossip key" if exclusion == "own key" else "requires a join token")


@pytest.mark.parametrize("exclusion", ["ACLs", "ACLs in warn mode", "replaced", "not in retry_join"])
async def test_no_address_admits_a_server(tmp_path, exclusion):
    async with site(tmp_path, 4) as hosts:
        members = [hosts.add(f"s{number}", server=True) for number in (1, 2, 3)]
        *servers, former = members
        others = {"retry_join": tuple(one.address for one in servers)}
        await start(members, **others if exclusion == "not in retry_join" else {})
        await servers[0].operate(EndAdmission(entry_id="network:private"))  # it admits any name as a client
        if exclusion.startswith("ACLs"):
            await servers[0].write(AclModeSet(AclMode("deny" if exclusion == "ACLs" else "warn", "deny")))
        await lose(former, servers)
        if exclusion == "replaced":
            await (successor := hosts.add("s4", **former.settings)).start()
            await wait_for(lambda: successor.cluster is None)
            pin = successor.cluster.applicant._certificate.pin
            await servers[0].operate(ApproveHost(node="s4", role="server", pin=pin))
            await wait_for(lambda: unsettled([*servers, successor]))
            await wait_for(lambda: servers[0].cluster.store.admissions.get("host:s3"))  # so no later vacancy admits it
        await assert_excluded(former, servers[0], "waits for an approval.* -role=server")
