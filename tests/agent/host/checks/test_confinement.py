"""A check shows no password, and reaches or quotes no service that its token may not. All targets are on loopback."""

from ipaddress import ip_network

import pytest
import trio
import trio.testing

from agent.common.definitions import check_definition, service_definition
from agent.host.checks.exposed import ExposedChecks
from agent.host.checks.runner import CheckRunner
from agent.host.services.local_state import LocalState
from agent.system.checks.connections import Guard
from agent.system.checks.runs import CheckRuns
from agent.system.runtime import Runtime
from mesh.errors import InvalidRequest
from mesh.model.catalog import Node, Service
from mesh.model.check import Check, CheckDefinition
from mesh.model.command import Register
from mesh.model.query import ListNodeChecks, ListNodeHealth, ListServiceHealth, ReadTransaction
from mesh.model.transaction import CheckOperation
from mesh.model.urls import without_password
from tests.support.host.loopback import free_ports
from tests.support.peers.check_targets import answer_with, listening, run_check
from tests.support.state.acl_states import authorizer_with, read, store_with
from tests.support.state.state_backend import MemoryBackend

SHOP = authorizer_with("service:write:shop*")


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("http://user:hunter2@db/x?a=b", "http://user:xxxxx@db/x?a=b"),
        ("https://hunter2@db", "https://xxxxx@db"),
        ("http://user:hun@ter2@db/a@b", "http://user:xxxxx@db/a@b"),
        ("http://user:hunter2/#@db", "http://user:xxxxx@db"),
        ("user:hunter2@db:5432", "user:xxxxx@db:5432"),
        ("http://db/users/@me", "http://db/users/@me"),
    ],
)
def test_only_the_credentials_of_a_url_are_hidden(url, shown):
    assert without_password(url) == shown


async def test_no_result_or_error_of_a_check_has_the_password_of_its_url():
    heads = []
    async with (
        listening(lambda head: heads.append(head) or answer_with("200 OK")(head)) as healthy,
        listening(answer_with("302 Found", b"", "Location: //user:hunter2@127.0.0.1:port/")) as redirecting,
    ):
        for target in (healthy, redirecting, f"127.0.0.1:{free_ports(1)[0]}"):
            _, output = await run_check(CheckDefinition(http=f"http://user:hunter2@{target}/"))
            assert f"user:xxxxx@{target}" in output
            assert "hunter2" not in output
        for definition in (
            CheckDefinition(http=f"http://user:hunter2@{healthy}/", timeout_s=1e-9),
            CheckDefinition(http=f"http://user:hunter2/@{healthy}/"),
        ):
            assert "hunter2" not in (await run_check(definition))[1]
    assert b"Basic dXNlcjpodW50ZXIy" in heads[0]
    with pytest.raises(InvalidRequest, match="ftp://user:xxxxx@db"):
        check_definition({"Name": "c", "HTTP": "ftp://user:hunter2@db", "Interval": "1s"})


async def test_no_result_has_a_credential_in_the_query():
    heads = []
    async with listening(lambda head: heads.append(head) or answer_with("200 OK")(head)) as healthy:
        for target in (healthy, f"127.0.0.1:{free_ports(1)[0]}"):
            _, output = await run_check(CheckDefinition(http=f"http://{target}/?full=1&token=hunter2"))
            assert "/?full=1&token=xxxxx" in output
            assert "hunter2" not in output
    assert b"/?full=1&token=hunter2 " in heads[0]


@pytest.mark.parametrize(
    "query",
    [
        ListNodeChecks("n1"),
        ListServiceHealth("web"),
        ListNodeHealth(),
        ReadTransaction((CheckOperation("get", Check("n1", "c", "")),)),
    ],
)
@pytest.mark.parametrize("url", ["http://user:hunter2@db/", "http://db/?api_key=hunter2"])
def test_the_secrets_of_a_definition_in_the_catalog_take_write_permission(query, url):
    definition = CheckDefinition(http=url, header={"Authorization": ("hunter2",)}, body="hunter2")
    check = Check("n1", "c", "c", output=f"GET {url}", service_id="web", definition=definition)
    store = store_with(Register(Node("n1", "10.0.0.1"), Service("web", "web"), (check,)))
    shown = repr(read(store, authorizer_with("service:read:*", "node:read:*"), query))
    assert "Authorization" in shown
    assert "hunter2" not in shown
    for writer in (
        authorizer_with("service:write:web", "node:read:*"),
        authorizer_with("service:read:*", "node:write:n1"),
    ):
        assert repr(read(store, writer, query)).count("hunter2") == 4


@pytest.fixture
async def state(nursery) -> LocalState:
    made = LocalState("n1", Runtime(seed=1))
    await nursery.start(
        CheckRunner(made, MemoryBackend(), Runtime(seed=1), node_name="n1", acls_enforced=lambda: True).run
    )
    return made


async def test_a_redirect_does_not_lead_a_check_to_another_service(state):
    heads = []
    async with (
        listening(lambda head: heads.append(head) or answer_with("200 OK")(head)) as billing,
        listening(answer_with("307 Temporary Redirect", b"", f"Location: http://{billing}/")) as shop,
    ):
        port = int(billing.rpartition(":")[2])
        await state.add_service(
            service_definition(
                {"Name": "billing", "Port": port, "Connect": {"SidecarService": {"Check": {"TTL": "1h"}}}}
            )
        )
        check = {"HTTP": f"http://{shop}/", "Interval": "1s"}
        await state.add_service(service_definition({"Name": "shop", "Check": check}), authorizer=SHOP)
        with trio.fail_after(20):
            while not state.check("service:shop").output:
                await trio.sleep(0.02)
    assert f"port {port} belongs to another service" in state.check("service:shop").output
    assert not heads


async def test_a_check_through_a_sidecar_follows_no_redirect_into_a_forbidden_network():
    async with (
        listening(answer_with("200 OK", b"secret")) as forbidden,
        listening(answer_with("302 Found", b"", f"Location: http://{forbidden}/")) as sidecar,
    ):
        guard = Guard(lambda _port: False, lambda _address: "", ("127.0.0.1", int(sidecar.rpartition(":")[2])))
        runs = CheckRuns([ip_network("127.0.0.0/8")])
        for disabled, said in ((True, "302 Found"), (False, "forbidden_check_networks")):
            definition = CheckDefinition(http=f"http://{sidecar}/", disable_redirects=disabled)
            assert said in (await runs.run(definition, output_bytes_max=99, guard=guard)).output


async def test_an_alias_quotes_another_service_only_if_its_token_could_read_all(state):
    await state.add_service(service_definition({"Name": "shop", "Check": {"TTL": "1h"}}), authorizer=SHOP)
    for name, target, who in (
        ("limited", "b-1", authorizer_with("service:write:shop", "service:read:b-1")),
        ("reader", "b-1", authorizer_with("service:write:shop", "service:read:*", "node:read:*")),
    ):
        await state.add_check(
            check_definition({"Name": name, "ServiceID": "shop", "AliasService": target}), authorizer=who
        )
    await state.add_service(service_definition({"Name": "billing", "ID": "b-1", "Check": {"TTL": "1h"}}))
    state.update_check("service:b-1", status="critical", output="hunter2")
    await trio.testing.wait_all_tasks_blocked()
    assert state.check("limited").status == "critical"
    assert "hunter2" not in state.check("limited").output
    assert "hunter2" in state.check("reader").output


def test_an_exposed_check_moves_away_from_a_port_that_something_else_uses():
    used = {21500}
    exposed = ExposedChecks("127.0.0.1", (21500, 21503), used.__contains__)
    checks = [CheckDefinition(check_id="c", service_id="web", http="http://127.0.0.1:80/")]
    exposed.expose({"web"}, checks)
    assert exposed.port("c") == 21501
    used.add(21501)
    exposed.expose({"web"}, checks)
    assert exposed.port("c") == 21502
