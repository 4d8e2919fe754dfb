"""The containers and units that a release enrolled keep their identities through an upgrade and a reboot."""

import pytest

from agent.system.built import VERSION
from tests.packages.machines import LONG_WAIT_S, WORKLOADS_ROOT
from tests.packages.registering import APPLICATION, define
from tests.packages.workload_hosts import (
    IMAGE,
    INSTALL,
    INSTALL_STOPPED,
    PREVIOUS_RELEASE,
    workload_hosts,
    write,
    write_unit,
)
from tests.support.host.size_plugin import oldest_and_newest
from tests.tools.record_release import RELEASES

pytestmark = [
    pytest.mark.skipif(not WORKLOADS_ROOT.exists(), reason="needs `.ci/install workloads_root nfpm`"),
    pytest.mark.turn(1, of=3),
]

WITH_WORKLOADS = oldest_and_newest(RELEASES[RELEASES.index("e7d0d2d4") :])
CONTAINER = (
    "docker run -d --name web --restart always --stop-signal KILL --runtime mesh -l mesh.service=web -l mesh.port=8000"
    " busybox sh -c 'echo container >/tmp/index.html && exec httpd -f -p 8000 -h /tmp'"
)
API = "curl -fsS --oauth2-bearer $(cat /var/lib/mesh/host-token) 127.0.0.1:8500/v1"


def assert_only_allowed_calls_pass(host):
    host.eventually("docker exec web timeout 10 wget -qO- api", "unit", timeout_s=LONG_WAIT_S)
    host.eventually("mesh service run api curl -sS -m 10 web", "container")
    address = host.require("docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' web")
    for target in ("127.0.0.1:9000", f"{address}:8000"):
        assert host.run(f"runuser -u nobody -- curl -s -m 1 {target}")[0] in (7, 28)  # refused, or dropped


@pytest.mark.parametrize("release", [pytest.param(commit, marks=marks) for commit, marks in WITH_WORKLOADS.items()])
def test_a_container_and_a_unit_of_a_release_keep_working(release):
    version = VERSION.partition(".dev")[0]
    with workload_hosts("host1", release=release) as (host,):
        host.require("systemctl enable --now docker")
        write_unit(host, "api", "ExecStart=/bin/busybox httpd -f -p 9000 -h /srv\nUser=www-data")
        host.require(f"echo unit >/srv/index.html && mesh workloads enable && {IMAGE} && {CONTAINER}")
        host.require("mesh service add api -port 9000 -unit api -callers web && mesh intention create api web")
        host.require("systemctl enable --now api")
        assert version not in host.require("mesh members")
        assert_only_allowed_calls_pass(host)

        host.require(INSTALL if release == PREVIOUS_RELEASE else INSTALL_STOPPED)
        host.eventually("mesh members", version)
        assert_only_allowed_calls_pass(host)
        assert "/bin/sh" not in host.require("systemctl show -P ExecCondition api")
        host.reboot()
        host.eventually("grep web /proc/$(systemctl show -P MainPID api)/root/etc/hosts")
        assert_only_allowed_calls_pass(host)


def assert_the_registered_port_is_reached_only_through_the_mesh(host):
    listed = f"{API}/health/service/ledger?passing | jq -er '.[].Service | select(.ID == \"ledger\") | .Port'"
    dial = f"curl -fsS -m 10 {host.address}:$({listed})"
    host.eventually(f"mesh service run web {dial}", "web")
    host.eventually(f"runuser -u games -- {dial}", "shop")
    assert host.require(f"{API}/health/service/ledger | jq length").strip() == "1"
    assert host.run(f"runuser -u nobody -- {dial}")[0] == 7


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("174bd849") :])
def test_a_registered_port_a_redirection_and_a_crash_of_a_release_last(release):
    with workload_hosts("host1", release=release) as (host,):
        write(host, "/srv/application.py", APPLICATION)
        define(host, "ledger", "0")
        host.require("mesh service add ledger -unit ledger -port auto && systemctl enable --now ledger")
        shop = '{"Name": "shop", "Connect": {"SidecarService": {"Proxy": {"Mode": "transparent"}}}}'
        host.require(f"{API}/agent/service/register -X PUT -d '{shop}' && mesh intention create shop ledger")
        host.eventually("mesh redirect-traffic -service=shop -only-uid=games")
        host.require("systemctl enable --now mesh-redirect@shop docker")
        host.require(f"mesh workloads enable && {IMAGE}")
        host.require("docker run -d --name db --runtime mesh -l mesh.service=db -l mesh.port=80 busybox httpd -f")
        host.require("kill -9 $(docker inspect -f '{{.State.Pid}}' db | grep -vx 0)")
        redirection = host.require("mesh redirect-traffic -show")

        def assert_unchanged():
            assert_the_registered_port_is_reached_only_through_the_mesh(host)
            assert host.require("mesh redirect-traffic -show") == redirection
            host.eventually("mesh check || true", "db has exited with status 137")

        assert_unchanged()
        host.require(INSTALL if release == PREVIOUS_RELEASE else INSTALL_STOPPED)
        host.eventually("mesh members", VERSION.partition(".dev")[0])
        assert_unchanged()
        host.reboot()
        assert_unchanged()
