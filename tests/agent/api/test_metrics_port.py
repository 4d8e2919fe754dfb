"""The metrics port and the host's gauges, on a whole agent in the test's process."""

import os
import re
import resource
import signal
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import httpx
import pytest
import trio

from agent.app import run_agent
from agent.common.config import AgentConfig
from agent.common.config.acl import Acl, AclTokens
from agent.common.config.values import Ports, Telemetry, TlsListener
from agent.common.telemetry.open_files import open_files
from agent.system.runtime import Runtime
from tests.support.credentials.certificates import NOW_S, pem
from tests.support.credentials.secrets import KEY_PEM, SHOP
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports

ROOT = "5d1a3c52-7b0e-4d0b-9f43-2f6f6f1c9a11"
ACL = Acl(enabled=True, default_policy="deny", tokens=AclTokens(initial_management=ROOT, default=ROOT))
DAY_S = 86400


class NoSignals:
    async def __anext__(self) -> signal.Signals:
        await trio.sleep_forever()


@asynccontextmanager
async def running(*, with_https=False, **settings):
    """Run a server, and yield clients of its API and of its metrics port."""
    http, https, metrics, serf, rpc = free_ports(5)
    https = https if with_https else -1
    ports = Ports(http=http, https=https, metrics=metrics, serf_lan=serf, serf_wan=-1, server=rpc, dns=-1)
    addresses = {"bind_address": "127.0.0.1", "advertise_address": "127.0.0.1"}
    config = AgentConfig(node_name="n1", server=True, bootstrap_expect=1, ports=ports, **addresses, **settings)
    client = partial(httpx.AsyncClient, timeout=DEADLINE_S, trust_env=False, verify=False)
    async with (
        client(base_url=f"http://127.0.0.1:{http}") as api,
        client(base_url=f"http://127.0.0.1:{metrics}") as port,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(partial(run_agent, config, Runtime(), signals=lambda _: nullcontext(NoSignals())))
        yield api, port
        nursery.cancel_scope.cancel()


async def scraped(port, *wanted, token=""):
    """Return the value of each series, once the response has all of `wanted`."""
    with trio.fail_after(DEADLINE_S):
        while True:
            try:
                text = (await port.get("/metrics", headers={"Authorization": f"Bearer {token}"} if token else {})).text
            except httpx.ConnectError:
                text = ""
            if all(one in text for one in wanted):
                return {name: float(value) for name, value in re.findall(r"^(\w.*) (\S+)$", text, re.MULTILINE)}
            await trio.sleep(0.02)


async def test_the_port_serves_only_metrics_and_needs_no_other_setting():
    async with running() as (_, port):
        series = await scraped(port, "\nconsul_raft_leader 1\n", 'kind="agent_ca"', 'kind="agent",')
        assert series['mesh_certificate_expiry_seconds{kind="agent",name="n1"}'] > 29 * DAY_S
        assert 0 < series['mesh_open_files{process="agent"}'] < series['mesh_open_files_limit{process="agent"}']
        assert series["mesh_worker_restarts"] == series["mesh_stale_agents"] == 0
        for path in ("/v1/agent/self", "/v1/agent/metrics", "/v1/kv/a", "/ui/"):
            assert (await port.get(path)).status_code == 404
        response = await port.get("/metrics", headers={"Accept": "application/openmetrics-text"})
        assert response.text.endswith("# EOF\n")


async def test_a_cancelled_agent_leaves_no_temporary_directory(tmp_path_factory, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(folder := tmp_path_factory.mktemp("t")))
    async with running() as (_, port):
        await scraped(port, "\nconsul_raft_leader 1\n")
        assert list(folder.iterdir())
    assert not list(folder.iterdir())


@pytest.mark.parametrize(("is_anonymous", "status"), [(False, 403), (True, 200)])
async def test_with_acls_a_scrape_needs_its_own_token_unless_that_is_turned_off(is_anonymous, status):
    async with running(acl=ACL, telemetry=Telemetry(anonymous_metrics=is_anonymous)) as (api, port):
        await scraped(port, "\nconsul_raft_leader 1\n", token=ROOT)
        assert (await api.get("/v1/agent/metrics")).status_code == 200  # with the default token
        for headers in ({}, {"Authorization": "Bearer unknown"}):
            assert (await port.get("/metrics", headers=headers)).status_code == status


async def test_a_listeners_certificate_is_reported_as_loaded_and_a_bundle_by_its_last_ca(tmp_path):
    def certificates(*days):
        return "".join(pem(SHOP.change(not_before_s=NOW_S, not_after_s=NOW_S + one * DAY_S).build()) for one in days)

    (chain := tmp_path / "chain.pem").write_text(certificates(20, 10) + KEY_PEM)
    (bundle := tmp_path / "ca.pem").write_text(certificates(5, 50))
    tls = TlsListener(cert_file=str(chain), key_file=str(chain), ca_file=str(bundle), verify_incoming=True)
    async with running(with_https=True, tls_https=tls) as (api, port):

        async def lifetime_days(kind, path):
            name = f'mesh_certificate_lifetime_seconds{{kind="{kind}",name="{path}"}}'
            return (await scraped(port, name))[name] / DAY_S

        assert (await lifetime_days("https", chain), await lifetime_days("https_ca", bundle)) == (10, 50)
        chain.write_text(certificates(90) + KEY_PEM)
        assert await lifetime_days("https", chain) == 10
        assert (await api.put("/v1/agent/reload")).status_code == 200
        assert await lifetime_days("https", chain) == 90


async def test_an_external_proxy_has_its_certificate_reported_and_is_stale_without_an_envoy():
    async with running() as (api, port):
        await scraped(port, "\nconsul_raft_leader 1\n")
        sidecar = {"SidecarService": {"Proxy": {"Config": {"owner": "external"}}}}
        await api.put("/v1/agent/service/register", json={"Name": "web", "Port": 80, "Connect": sidecar})
        stale = 'mesh_stale_proxy_age_seconds{proxy="web-sidecar-proxy",state="disconnected"}'
        series = await scraped(port, 'kind="service",name="web"', stale)
        assert series['mesh_certificate_expiry_seconds{kind="service",name="web"}'] > 2 * DAY_S
        (row,) = (await api.get("/v1/mesh/proxies?unsynced")).json()["Proxies"]
        assert (row["Node"], row["Service"], row["Owner"]) == ("n1", "web", "external")


def test_open_files_are_counted_for_a_process_that_exists():
    before = open_files(os.getpid())
    with open(os.devnull):
        assert open_files(os.getpid()) == (before.used + 1, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    assert open_files(2**22 + 1) is None
