"""The targets and the output of a check whose token is not an operator's.

Metadata addresses are only values for the decision, in checks that never run. All connections stay on loopback.
"""

import socket
from ipaddress import ip_address

import pytest
import trio

from agent.common.definitions import check_definition, service_definition
from agent.dataplane.process.repeated_checks import _guard
from agent.host.checks.runner import CheckRunner
from agent.host.services.local_state import LocalState
from agent.system.checks.connections import Guard
from agent.system.checks.runs import CheckRuns
from agent.system.runtime import Runtime
from mesh.model.addresses.metadata_addresses import metadata_objection
from mesh.model.check import CheckDefinition
from tests.support.peers.check_targets import answer_with, listening
from tests.support.state.acl_states import authorizer_with
from tests.support.state.state_backend import MemoryBackend

SHOP = {"authorizer": authorizer_with("service:write:shop")}
HOST = {"authorizer": authorizer_with("service:write:shop", "agent:write:n1")}
OPERATORS = [HOST, {"authorizer": authorizer_with("service:write:*")}, {"source": "config"}]
PAGE = answer_with("200 OK", b"hunter2")


class Host:
    """An agent's checks, which run only when the test says so."""

    def __init__(self):
        self.state, self.acls_enforced = LocalState("n1", Runtime(seed=1), agent_ports=[8500]), True
        self.confinement = CheckRunner(
            self.state, MemoryBackend(), Runtime(seed=1), node_name="n1", acls_enforced=lambda: self.acls_enforced
        ).confinement

    async def service(self, author, **fields):
        await self.state.add_service(service_definition({"Name": "shop", **fields}), **author)

    async def check(self, author, **fields):
        await self.state.add_check(check_definition({"Name": "up", "ServiceID": "shop", **every(**fields)}), **author)

    async def run(self):
        definition = self.state.definition("up")
        return await CheckRuns().run(definition, output_bytes_max=999, guard=self.confinement.guard(definition))

    def repeated(self):
        return self.confinement.repeated(self.state.check("up"), self.state.definition("up"))

    def forbidding(self):
        """Return the decisions of the agent and of a worker that repeats the check."""
        return self.confinement.guard(self.state.definition("up")).forbids, _guard(self.repeated()).forbids


def every(**fields):
    return {"CheckID": "up", "Interval": "1s", **fields}


def port_of(address):
    return int(address.rpartition(":")[2])


@pytest.mark.parametrize(
    "address",
    [
        "169.254.169.254", "169.254.170.2", "::ffff:169.254.169.254", "64:ff9b::a9fe:a9fe", "fe80::1", "fd00:ec2::254",
        "fd20:ce::254", "100.100.100.200", "168.63.129.16",
    ],
)  # fmt: skip
def test_link_local_and_metadata_addresses_are_forbidden(address):
    assert "only a token with agent:write" in metadata_objection(ip_address(address))


@pytest.mark.parametrize("address", ["127.0.0.1", "::1", "10.0.0.1", "100.100.100.201", "192.0.0.171", "fd00::1"])
def test_other_addresses_are_allowed(address):
    assert not metadata_objection(ip_address(address))


@pytest.mark.parametrize("kind", ["HTTP", "GRPC", "TCP", "UDP", "H2PING"])
async def test_only_a_limited_token_under_enforced_acls_is_kept_from_them_in_the_agent_and_in_a_worker(kind):
    host, target = Host(), {kind: "http://127.0.0.1:1/" if kind == "HTTP" else "127.0.0.1:1"}
    for author in OPERATORS:
        await host.service(author, Check=every(**target))
        assert host.forbidding() == (None, None)
    await host.service(SHOP, Check=every(**target))
    assert host.forbidding() == (metadata_objection, metadata_objection)
    version = host.confinement.version([host.repeated()])
    host.acls_enforced = False
    assert host.forbidding() == (None, None)
    assert host.confinement.version([host.repeated()]) != version


def forbidding(address):
    return Guard(lambda _port: False, str, forbids=lambda reached: "forbidden" if str(reached) == address else "")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.1", "2130706433", "0.0.0.0", "[::ffff:127.0.0.1]"])
async def test_an_address_that_the_guard_forbids_gets_no_connection_in_any_spelling_or_through_a_redirect(host):
    heads, runs, guard = [], CheckRuns(), forbidding("127.0.0.1")
    async with listening(lambda head: heads.append(head) or PAGE(head)) as page:
        target = f"{host}:{port_of(page)}"
        async with listening(answer_with("302 Found", b"", f"Location: http://{target}/")) as redirecting:
            guard = guard._replace(exempt=("127.0.0.1", port_of(redirecting)))
            urls = [{"http": f"http://{one}/"} for one in (target, redirecting)]
            for fields in (*urls, *({kind: target} for kind in ("tcp", "udp", "grpc", "h2ping"))):
                result = await runs.run(CheckDefinition(**fields), output_bytes_max=999, guard=guard)
                assert (result.status, "forbidden" in result.output) == ("critical", True)
    assert not heads


class Resolver(trio.abc.HostnameResolver):
    """A DNS server that gives the next of its results to each lookup."""

    def __init__(self, *results):
        self.results = list(results)

    async def getaddrinfo(self, _host, port, *_options):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in self.results.pop(0)]

    async def getnameinfo(self, _address, _flags):
        raise NotImplementedError


@pytest.mark.parametrize(
    ("results", "forbidden", "output"),
    [
        ([["127.0.0.2", "127.0.0.1"]], "", "200 OK"),
        ([["127.0.0.2", "127.0.0.1"]], "127.0.0.2", "200 OK"),
        ([["127.0.0.1"]], "127.0.0.1", "forbidden"),
        ([["127.0.0.2", "127.0.0.3", "127.0.0.1"]], "127.0.0.1", "Connection refused"),
        ([["127.0.0.2"], ["127.0.0.1"]], "127.0.0.1", "Connection refused"),
    ],
)
async def test_a_name_is_resolved_once_and_each_of_its_allowed_addresses_is_tried(results, forbidden, output):
    async with listening(PAGE) as page:
        trio.socket.set_custom_hostname_resolver(Resolver(*results))
        definition = CheckDefinition(http=f"http://shop.test:{port_of(page)}/")
        assert output in (await CheckRuns().run(definition, output_bytes_max=999, guard=forbidding(forbidden))).output


async def test_a_token_does_not_read_a_page_by_declaring_its_port():
    host = Host()
    async with listening(PAGE) as page:
        fields = {"Port": port_of(page), "Check": every(HTTP=f"http://{page}/")}
        for author in OPERATORS:
            await host.service(author, **fields)
            assert (await host.run()).output.endswith("200 OK Output: hunter2")
            await host.service(SHOP, **fields)
            result = await host.run()
            assert (result.status, "200 OK Output: (not shown" in result.output) == ("passing", True)
            assert "hunter2" not in result.output
        host.acls_enforced = False
        assert "hunter2" in (await host.run()).output


async def test_a_token_reads_only_the_port_that_an_operator_has_registered_for_its_service():
    host = Host()
    async with listening(PAGE) as other:

        def respond(head):
            return answer_with("302 Found", b"", f"Location: http://{other}/")(head) if b"/away" in head else PAGE(head)

        async with listening(respond) as own:
            await host.service(HOST, Port=port_of(own))
            shown = {own: True, f"localhost:{port_of(own)}": True, other: False, f"{own}/away": False}
            for target, is_shown in shown.items():
                await host.check(SHOP, HTTP=f"http://{target}")
                result = await host.run()
                assert (result.status, "hunter2" in result.output) == ("passing", is_shown)
            await host.service(HOST, Port=port_of(own), Address="127.0.0.2")
            await host.check(SHOP, HTTP=f"http://{own}")
            assert "hunter2" not in (await host.run()).output


async def test_a_token_that_keeps_an_operators_use_of_the_agents_port_is_no_operator():
    host, both = Host(), "service:write:shop*"
    sidecar = {"SidecarService": {"Proxy": {"LocalServicePort": 8500}}}
    fields = {"Connect": sidecar, "Check": every(TCP="127.0.0.1:1")}
    await host.service({"authorizer": authorizer_with(both, "agent:write:n1")}, **fields)
    assert host.forbidding() == (None, None)
    await host.service({"authorizer": authorizer_with(both)}, **fields)
    assert host.forbidding() == (metadata_objection, metadata_objection)


async def test_the_error_about_another_programs_redirect_does_not_quote_it():
    host = Host()
    async with listening(answer_with("302 Found", b"", "Location: app://hunter2")) as page:
        await host.service(SHOP, Check=every(HTTP=f"http://{page}/"))
        assert (await host.run()).output.endswith("the redirect is not to an http or https URL")
