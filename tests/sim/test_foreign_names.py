"""Neither a project's record nor a container without the runtime can use a name that belongs to another."""

import json
from types import SimpleNamespace

import httpx
import msgspec
import pytest
import trio

from agent.api.acl.owners import NameOwnersApi
from agent.api.local.workloads import AgentWorkloadsApi
from agent.api.service_mesh.label_callers import LabelCallersApi
from agent.common.http.api_client import AgentClient
from agent.common.http.params import Params
from agent.common.rpc.calls import GrantNamesCall
from agent.root import label_effects
from agent.root.agent_link import AgentLink
from agent.root.compose.project_keeper import ProjectKeeper
from agent.root.compose.project_store import ProjectStore
from agent.system.server_contact import ServerContact
from mesh.acl.owners import owned, owner_row
from mesh.errors import PermissionDenied
from mesh.model.host_workloads import WorkloadSpec
from mesh.workloads.labels import Labels
from mesh.workloads.project_record import AddedProject
from tests.sim.tenant_projects import Backend, ProjectWorld

NAME = "shop-admin-db"


@pytest.fixture
async def world():
    world = ProjectWorld(lambda choices: choices[0])
    await world.enroll("good", NAME, "shop")
    return world


def owners_api(world, host):
    async def authorizer(token):
        return world.authorizer(token)

    return NameOwnersApi(Backend(world), authorizer, host)


def put(world, host, body, query=""):
    return SimpleNamespace(
        json=lambda: json.loads(body), params=Params(query), token=host, authorizer=world.authorizer(host)
    )


@pytest.mark.parametrize("order", [("shop", "shop-admin"), ("shop-admin", "shop")])
async def test_the_labels_of_a_former_owner_add_no_callers(world, tmp_path, monkeypatch, order):
    callers_api = LabelCallersApi(Backend(world).on_behalf, "good", float)

    async def respond(request):
        handler = owners_api(world, "good")._claim if request.url.path.endswith("claim") else callers_api._put
        try:
            response = await handler(put(world, "good", request.content, request.url.query.decode()))
        except PermissionDenied as error:
            return httpx.Response(403, text=str(error))
        return httpx.Response(200, content=response.body)

    monkeypatch.setattr(label_effects, "_CALLERS", tmp_path / "callers")
    monkeypatch.setattr(label_effects, "_WITHDRAWN", tmp_path / "withdrawn")
    client = AgentClient(httpx.AsyncClient(base_url="http://agent", transport=httpx.MockTransport(respond)))
    for project in order:
        labels = Labels(service=NAME, project=project, is_automatic=True, callers=(f"{project}-web",))
        record = AddedProject(name=project, override="", claimed=(NAME,), services=(NAME,)).with_command({"db": labels})
        (tmp_path / f"{project}.json").write_bytes(msgspec.json.encode(record))
    await world._owners.change(GrantNamesCall(node="good", names=(NAME,), project="shop-admin"))
    async with trio.open_nursery() as nursery:
        link = AgentLink(client, nursery)
        store = ProjectStore(link, tmp_path, tmp_path / "lock")
        keeper = ProjectKeeper(store, link, None, label_effects.LabelEffects(client), None, {})
        for project in order:
            await keeper._apply_effects(project, NAME)
    assert [rule.source for rule in world.store.intentions.of_destination(NAME)] == ["shop-admin-web"]
    assert store.records["shop"].claimed == store.records["shop"].services == ()


async def is_admitted(world, host, name, project, recorded):
    """Return whether a guest's name passes, so that the rules of its neighbours decide."""

    async def guest_access(_backend, _spec, name_problem):
        return not name_problem

    owners = owners_api(world, host)
    workloads = SimpleNamespace(recorded_project=lambda *_: recorded, guest_access=guest_access)
    api = AgentWorkloadsApi(Backend(world), workloads, owners.ensure_owned, owners.ensure_project)
    spec = WorkloadSpec(service=name, kind="container", project=project)
    return json.loads((await api._authorize_guest(put(world, host, msgspec.json.encode(spec)))).body)


@pytest.mark.parametrize("host", ["evil", "s1"])
@pytest.mark.parametrize("project", ["shop", ""])
async def test_a_guest_may_use_a_free_name_but_not_that_of_another_host(world, host, project):
    assert not await is_admitted(world, host, NAME, project, None)
    assert await is_admitted(world, host, "shop-new", project, None)
    assert "shop-new" not in owned(owner_row(world.store.acl, host))


@pytest.mark.parametrize("has_server", [True, False])
async def test_a_guest_cannot_derive_the_name_of_another_project(world, autojump_clock, monkeypatch, has_server):
    if not has_server:
        monkeypatch.setattr(Backend, "ask", lambda *_: trio.sleep_forever())
    results = [await is_admitted(world, "good", NAME, project, "shop") for project in ("shop", "", "shop-admin")]
    assert results == [True, True, False]


async def test_a_host_that_is_cut_off_decides_by_its_record_without_waiting(world, nursery, autojump_clock):
    contact = ServerContact(has_leader=lambda: False)
    nursery.start_soon(contact.run)
    await trio.sleep(10)
    unreachable = SimpleNamespace(on_behalf=lambda _: SimpleNamespace(ask=lambda _: trio.sleep_forever()))
    owners, request = NameOwnersApi(unreachable, None, "good", contact=contact), put(world, "good", "")
    began = trio.current_time()
    await owners.ensure_project(request, NAME, "shop", "shop")
    with pytest.raises(PermissionDenied):
        await owners.ensure_project(request, NAME, "shop-admin", "shop")
    assert trio.current_time() == began
