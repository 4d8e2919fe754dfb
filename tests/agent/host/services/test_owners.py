"""The owners of proxies, and the division of a configuration between them."""

import pytest
import trio
from msgspec.structs import replace

from agent.cluster.ca.leaves import LeafManager
from agent.common.definitions import service_definition
from agent.host.services.local_state import LocalState
from agent.host.services.owners import ProxyOwners
from agent.host.sidecars import HostInputs, Tracing
from agent.host.sidecars.divided import DividedPlane
from agent.host.sidecars.external_proxies import ExternalProxies, ExternalStatus
from agent.system.runtime import Runtime
from mesh.acl.authorizer import ALLOW_ALL
from mesh.errors import InvalidRequest, NotFound, PermissionDenied, Refused, Unreachable
from mesh.model.command import IntentionUpsert
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.intentions.intention import Intention
from mesh.proxy.sidecar_config import SidecarConfig, WorkerConfig
from mesh.rules.traffic.not_followed import not_followed
from tests.support.credentials.certificates import NOW_S
from tests.support.host.blocked_tasks import all_blocked
from tests.support.sidecars.managed_sidecars import Worker, settle
from tests.support.sidecars.manager import sidecar_manager
from tests.support.state.acl_states import authorizer_with
from tests.support.state.state_backend import StateBackend, WallClock

WEB = "web-sidecar-proxy"
NOMAD = {"Meta": {"external-source": "nomad"}}


def meshed(name="web", *, config=None, upstream_port=0, **fields):
    upstreams = [{"DestinationName": "db", "LocalBindPort": upstream_port}] if upstream_port else []
    sidecar = {"Proxy": {"Config": config or {}, "Upstreams": upstreams}}
    return service_definition({"Name": name, "Connect": {"SidecarService": sidecar}, **fields})


class Started:
    """The parts of an agent that know about owners."""

    def __init__(self, data_dir):
        self.state = LocalState("node-1", Runtime(seed=1), data_dir=data_dir)
        self.owners = ProxyOwners(self.state, data_dir)
        self.external = ExternalProxies(self.owners)
        self.worker = Worker()
        self.plane = DividedPlane(
            self.worker, self.external, self.state, with_defaults=lambda one: one, serves=lambda _one: True
        )

    async def assign(self, owner, proxy_id=WEB, caller=ALLOW_ALL, token=""):
        return await self.owners.assign(proxy_id, owner, caller, token)

    async def configure(self, *names, **changes):
        """Send the sidecars of these services, and return the proxy IDs that the workers and Envoy then have."""
        sidecars = [SidecarConfig(f"{name}-sidecar-proxy", name, "dc1", "x.consul", "", "", "", ()) for name in names]
        config = WorkerConfig(0, tuple(replace(one, **changes) for one in sidecars))
        self.plane.publish(config)
        await self.plane.configure(config)
        served = self.worker.configs[-1].sidecars if self.worker.configs else ()
        return [one.proxy_id for one in served], list(self.external.ids)


async def started(data_dir=None, *configured):
    agent = Started(data_dir)
    await agent.state.restore()
    for definition in configured:
        await agent.state.add_service(definition, source="config")
    await agent.owners.restore()
    return agent


@pytest.fixture(autouse=True)
def _without_certificates(monkeypatch):
    monkeypatch.setattr("tests.support.sidecars.managed_sidecars.check", lambda _config: None)


@pytest.mark.parametrize(
    ("fields", "is_external"),
    [
        ({}, False),
        ({"config": {"owner": "external"}}, True),
        ({"config": {"owner": "external", "network_namespace": "box"}}, True),
        (NOMAD, True),
        ({"ID": "_nomad-task-1-group-web-web-8080"}, True),
        ({**NOMAD, "config": {"owner": "worker"}}, False),
    ],
)
async def test_a_registration_specifies_or_implies_its_owner_also_after_a_restart(tmp_path, fields, is_external):
    agent, definition = await started(tmp_path), meshed(**fields)
    await agent.state.add_service(definition)
    for one in (agent, await started(tmp_path)):
        assert one.owners.is_external(definition.sidecar.service.service_id) == is_external
        assert not one.owners.is_external(definition.service.service_id)


async def test_checks_run_outside_the_namespace_of_an_external_proxy():
    agent = await started(None, meshed(config={"owner": "external", "network_namespace": "box"}))
    assert [agent.state.tenants.network_namespace(key) for key in ("web", WEB)] == ["", ""]


@pytest.mark.parametrize("owner", ["envoy", "External", "extrenal", "workers", "wroker"])
def test_a_misspelled_owner_is_rejected(owner):
    with pytest.raises(InvalidRequest, match=f"Config.owner '{owner}': use worker or external"):
        meshed(config={"owner": owner})


@pytest.mark.parametrize("label", ["payments", "external-team", 7, {"team": "a"}])
async def test_an_unrelated_owner_is_only_a_label(label):
    agent = await started(None, meshed(config={"owner": label}))
    assert not agent.owners.is_external(WEB)
    assert not list(not_followed(ConfigEntry("proxy-defaults", "global", {"Config": {"owner": label}})))


def test_an_owner_cannot_be_a_default():
    entry = ConfigEntry("proxy-defaults", "global", {"Config": {"owner": "external"}})
    assert "Config.owner cannot be a default" in next(not_followed(entry))


async def test_nomads_jobs_may_use_the_same_ports_but_other_external_proxies_may_not():
    state = (await started()).state

    async def register(name, **fields):
        await state.add_service(
            meshed(name, upstream_port=9191, **fields), authorizer=authorizer_with(f"service:write:{name}*")
        )

    await register("shop", **NOMAD)
    await register("billing", **NOMAD)
    await register("web")
    with pytest.raises(PermissionDenied):
        await register("api", config={"owner": "external"})


async def test_a_takeover_survives_a_restart_and_a_repeated_registration(tmp_path):
    agent = await started(tmp_path, meshed())
    assert [await agent.assign("external"), await agent.assign("external")] == [True, False]
    agent = await started(tmp_path, meshed())
    await agent.state.add_service(meshed(upstream_port=9191), source="config")
    assert agent.owners.is_external(WEB)
    assert not agent.plane.fresh  # Envoy may be serving, so it must not get a partial configuration
    assert await agent.assign("worker")
    assert not (await started(tmp_path, meshed())).owners.is_external(WEB)


async def test_a_takeover_ends_with_its_registration(tmp_path, nursery):
    agent = await started(tmp_path, meshed())
    nursery.start_soon(agent.owners.run)
    await agent.assign("external")
    await agent.state.remove_service("web")
    await agent.state.add_service(meshed())
    assert not agent.owners.is_external(WEB)
    with trio.fail_after(60):
        while await trio.Path(tmp_path / "takeovers.json").exists():
            pass


async def test_a_takeover_does_not_pass_to_another_service_with_the_same_id(tmp_path):
    await (await started(tmp_path, meshed())).assign("external")
    assert not (await started(tmp_path, meshed("api", ID="web"))).owners.is_external(WEB)


async def test_only_a_proxy_that_was_taken_over_can_be_given_back():
    agent = await started(None, meshed(**NOMAD))
    with pytest.raises(InvalidRequest, match="external by its registration"):
        await agent.assign("worker")
    with pytest.raises(InvalidRequest, match="neither a sidecar nor a gateway"):
        await agent.assign("external", "web")
    with pytest.raises(NotFound):
        await agent.assign("external", "nobody")


async def test_a_takeover_needs_write_on_the_sidecars_service():
    agent = await started(None, meshed())
    with pytest.raises(PermissionDenied):
        await agent.assign("external", caller=authorizer_with("service:read:*", f"service:write:{WEB}"))
    assert await agent.assign("external", caller=authorizer_with("service:write:web"), token="another")


@pytest.mark.parametrize(
    "definition", [meshed(Meta={"namespace": "shop"}), service_definition({"Name": "web", "Kind": "api-gateway"})]
)
async def test_keys_that_another_token_obtained_cannot_be_taken_over(definition):
    agent, own = await started(), authorizer_with("service:write:web*")
    await agent.state.add_service(definition, token="first")
    proxy_id = (definition.sidecar or definition).service.service_id
    with pytest.raises(PermissionDenied, match="the token that registered it"):
        await agent.assign("external", proxy_id, own, "second")
    assert await agent.assign("external", proxy_id, own, "first")


async def test_a_proxy_moves_between_its_owners():
    agent, moves = await started(None, meshed(), meshed("api")), []
    agent.plane.subscribe(lambda: moves.append(agent.owners.is_external(WEB)))
    await agent.assign("external")
    assert await agent.configure("web", "api") == (["api-sidecar-proxy"], [WEB])
    await agent.assign("worker")
    assert await agent.configure("web", "api") == ([WEB, "api-sidecar-proxy"], [])
    assert moves == [True, False]


async def test_the_namespace_that_an_external_proxy_named_never_reaches_a_worker():
    agent = await started(None, meshed(config={"owner": "external", "network_namespace": "other-pod"}))
    await agent.configure("web", network_namespace="other-pod")
    await agent.state.add_service(meshed(), source="config")
    assert await agent.configure("web", network_namespace="other-pod") == ([], [])
    assert await agent.configure("web") == ([WEB], [])


async def test_a_deregistered_external_proxy_drains_without_ever_reaching_a_worker():
    agent = await started(None, meshed(**NOMAD), meshed("api", **NOMAD))
    assert await agent.configure("web") == ([], [WEB])
    await agent.state.remove_service("web")
    await agent.state.remove_service("api")
    assert await agent.configure("web", "api") == ([], [WEB])
    assert await agent.configure() == ([], [])
    assert agent.worker.attempts == 0


async def test_envoy_is_configured_while_the_workers_are_down_or_reject_their_configuration():
    agent = await started(None, meshed(**NOMAD), meshed("api"))
    agent.worker.unreachable = True
    with pytest.raises(Unreachable):
        await agent.configure("web", "api", locality="first")
    assert agent.external.get(WEB).sidecar.locality == "first"
    agent.worker.unreachable, agent.worker.refuses = False, lambda _config: "no"
    with pytest.raises(Refused):
        await agent.configure("web", "api", locality="second")
    assert agent.external.get(WEB).sidecar.locality == "second"


async def test_a_changed_override_is_published_without_a_new_configuration():
    agent = await started(None, meshed(**NOMAD))
    await agent.configure("web")
    await agent.state.add_service(meshed(config={"envoy_local_cluster_json": "{}"}, **NOMAD))
    agent.plane.refresh()
    assert agent.external.get(WEB).proxy.config == {"envoy_local_cluster_json": "{}"}


async def test_a_proxy_that_is_taken_over_reaches_envoy_only_after_the_workers_have_closed_it(autojump_clock, nursery):
    agent = await started(None, meshed())
    await agent.configure("web")
    await agent.assign("external")
    agent.worker.delay_s = 10
    nursery.start_soon(agent.configure, "web")
    await settle()
    assert not agent.external.ids
    await settle(10)
    assert await agent.configure("web") == ([], [WEB])
    assert agent.worker.attempts == 2  # workers without proxies are not waited for again


async def managed(agent, nursery):
    """Run a sidecar manager for the agent, and return its backend."""
    clock = WallClock(NOW_S)
    backend = StateBackend(clock)
    await backend.authority.ensure_root()
    leaves = LeafManager(backend=backend, runtime=clock, datacenter="dc1", data_dir=None)
    manager = sidecar_manager(
        services=agent.state,
        leaves=leaves,
        backend=backend,
        supervisor=agent.plane,
        runtime=clock,
        host=HostInputs("dc1", "0.0.0.0", default_allow=True),
        tracing=Tracing(),
        external=agent.external,
    )
    await nursery.start(leaves.run)
    await nursery.start(manager.run)
    await settle(1)
    return backend


async def test_a_rejected_release_does_not_remove_other_sidecars_from_the_workers(autojump_clock, nursery):
    agent = await started(None, meshed("api", Port=80), meshed("db", Port=81), meshed(Port=82))
    await agent.assign("external")
    await managed(agent, nursery)
    agent.worker.refuses = lambda config: "no" * any(one.proxy_id == WEB for one in config.sidecars)
    before = len(agent.worker.configs)
    await agent.assign("worker")
    await settle(1)
    assert {len(one.sidecars) for one in agent.worker.configs[before:]} == {2}
    assert not agent.external.ids  # it would otherwise serve with rules that are never updated


async def test_nomad_cannot_start_envoy_for_a_job_that_selects_the_workers():
    agent = await started(None, meshed(config={"owner": "worker"}, **NOMAD))
    with pytest.raises(InvalidRequest, match='sets owner = "worker"'):
        await agent.assign("external")


async def test_an_agent_knows_after_a_restart_whether_a_proxy_has_had_an_envoy(tmp_path, nursery):
    async def was_served_after_a_restart():
        await all_blocked()
        return (await started(tmp_path, external)).owners.was_served(WEB)

    agent = await started(tmp_path, external := meshed(config={"owner": "external"}))
    nursery.start_soon(agent.owners.run)
    assert not await was_served_after_a_restart()
    agent.external.set_status(WEB, ExternalStatus(streams=1))
    agent.external.set_status(WEB, ExternalStatus())
    assert await was_served_after_a_restart()
    await agent.state.remove_service("web")
    await agent.state.add_service(external, source="config")
    assert not await was_served_after_a_restart()


async def test_a_hung_worker_does_not_delay_envoy_and_gets_the_changes_afterwards(autojump_clock, nursery):
    agent = await started(None, meshed(Port=80, **NOMAD), meshed("api", Port=81))
    backend = await managed(agent, nursery)

    def denied(sidecar):
        return {rule.source for rule in sidecar.inbound.intentions if rule.action == "deny"}

    agent.worker.delay_s, attempts = 10, agent.worker.attempts
    for caller in ("first", "second"):
        await backend.apply(IntentionUpsert(Intention(caller, "*", "deny")))
        await settle()
        assert caller in denied(agent.external.get(WEB).sidecar)
    await agent.state.add_service(meshed("cart", **NOMAD))
    await settle(1)
    assert (set(agent.external.ids), agent.worker.attempts) == ({WEB, "cart-sidecar-proxy"}, attempts)
    agent.external.subscribe((updated := []).append)
    await settle(30)
    assert ([denied(one) for one in agent.worker.configs[-1].sidecars], updated) == ([{"first", "second"}], [])
