"""The ports of plain processes, which `mesh service add` closes to the network."""

import subprocess

import pytest

from tests.packages.machines import COMPOSE_ROOT, SMOKE_ROOT
from tests.packages.workload_hosts import INSTALL_STOPPED, WITH_OPEN_PORTS, workload_hosts, write, write_unit
from tests.support.agents.processes import wait_until
from tests.support.host.needs import needs_history


def serve(host, name, port, settings=""):
    write_unit(host, name, f"{settings}\nExecStart=busybox httpd -f -p {port} -h /etc")
    host.require(f"systemctl enable --now {name}")


def open_ports(caller, host, *ports):
    return {port for port in ports if caller.run(f"busybox nc -w 5 {host.address} {port} </dev/null")[0] == 0}


def test_a_port_stays_closed_until_a_command_opens_it():
    with workload_hosts("host", root=SMOKE_ROOT, without_mesh=["outside"]) as (host, outside):
        for port in (8001, 8002):
            serve(host, f"app{port}", port)

        def opened():
            return open_ports(outside, host, 8001, 8002)

        wait_until(lambda: opened() == {8001, 8002})
        outside.require(f"systemd-run bash -c 'sleep 600 </dev/tcp/{host.address}/8001'")
        host.eventually("ss -tn state established sport 8001", outside.address)
        output = host.require("mesh service add api -port 8001 -callers web 2>&1")
        assert f"port 8001: {outside.address}" in output
        host.require("mesh service add web -calls api:9191 -yes")
        host.eventually("busybox wget -qO- 127.0.0.1:9191/passwd", "root")
        assert opened() == {8002}
        assert "open port" not in host.run("mesh check")[1]

        host.require("nft flush ruleset")
        wait_until(lambda: opened() == {8002})
        host.require("mkdir /etc/systemd/system/app8001.service.d")
        has_rules = "[Service]\nExecStartPre=nft list table inet mesh-closed-ports"  # or its start fails
        write(host, "/etc/systemd/system/app8001.service.d/rules.conf", has_rules)
        host.reboot()
        host.eventually("busybox wget -qO- 127.0.0.1:9191/passwd", "root")
        host.require("nft flush ruleset")
        host.eventually("journalctl -b -u mesh-workloads", "restored the closed ports")
        assert opened() == {8002}

        for flags, expected in (("-port 8002", {8001}), ("-open-port", {8001, 8002}), ("-check /passwd", {8001, 8002})):
            host.require(f"mesh service add api {flags}")
            assert opened() == expected, flags
        host.eventually("mesh check || true", "mesh service add api -open-port=false")
        host.require("! systemctl is-enabled mesh-closed-ports && mesh service add api -open-port=false")
        host.require("echo { >/etc/mesh.d/broken.json; ! mesh service add api -port 8001 && ! mesh service remove api")
        host.require("rm /etc/mesh.d/broken.json")
        assert opened() == {8001}

        left = host.require("mesh workloads leave -yes")
        assert "api: port 8002, to everybody" in left
        assert opened() == {8001, 8002}
        host.require(left.partition("To return later:\n")[2])
        assert opened() == {8001}
        host.require("mesh service remove api && ! nft list table inet mesh-closed-ports")

        host.require("mv /usr/sbin/nft /root")
        status, output = host.run("mesh service add api -port 8001")
        assert status
        assert "install the package nftables" in output
        host.require("mesh service add api -port 8001 -open-port && mv /root/nft /usr/sbin")
        host.require("mesh service add api -open-port=false")
        assert "api: port 8001, to everybody" in host.require("dpkg --remove mesh")
        assert opened() == {8001, 8002}


@needs_history
@pytest.mark.skipif(not COMPOSE_ROOT.exists(), reason="needs Debian 13: run `.ci/install compose_root`")
def test_an_upgrade_from_open_ports_closes_none_and_new_rules_crash_no_older_nft():
    with workload_hosts("host", release=WITH_OPEN_PORTS, root=COMPOSE_ROOT, without_mesh=["outside"]) as (
        host,
        outside,
    ):

        def older_nft_works():
            command = "nsenter", "--net", f"--target={host.init_pid}", "nft", "list", "ruleset"
            return subprocess.run(command, capture_output=True, timeout=60).returncode == 0

        for name, port, settings in (("api", 8001, ""), ("unit", 8002, ""), ("shop", 8003, "User=nobody")):
            serve(host, name, port, settings)
        serve(host, "shop-admin", 8004, "User=nobody")
        host.require("mesh service add api -port 8001 && mesh service add unit -unit unit -port 8002")
        host.require("mesh service add shop -port 8003")
        redirect = "mesh redirect-traffic -service=shop -only-uid=nobody -proxy-outbound-port=0"
        shown = host.require(redirect)
        assert not older_nft_works()

        host.require(INSTALL_STOPPED)
        host.eventually("mesh catalog services", "shop")
        host.require(f"mesh service add api -port 8001 && {redirect} && nft flush ruleset")
        host.eventually("mesh redirect-traffic -show", shown)
        assert older_nft_works()
        assert open_ports(outside, host, 8001, 8004) == {8001, 8004}

        host.require(f"mesh service add api -open-port=false && {redirect} -open-other-ports=false")
        assert open_ports(outside, host, 8001, 8004) == set()
        host.require("nft list ruleset >/etc/nftables.conf")
        assert "/etc/nftables.conf contains Mesh's rules" in host.run("mesh check")[1]


def test_the_port_of_an_automatic_sidecar_is_closed_unless_the_setting_opens_it():
    with workload_hosts("host", root=SMOKE_ROOT, without_mesh=["outside"]) as (host, outside):

        def configure(settings):
            write(host, "/etc/mesh.d/sidecars.hcl", f'connect {{\nauto_sidecars = ["cart"]\n{settings}\n}}')
            host.require("chmod a+r /etc/mesh.d/sidecars.hcl && mesh reload")

        serve(host, "cart", 8001, "User=nobody")
        configure("")
        host.require("mesh services register -name cart -port 8001 && mesh intention create web cart")
        host.require("mesh service add web -calls cart:9191 -yes")
        host.eventually("nft list table inet mesh-closed-ports", "8001")
        assert open_ports(outside, host, 8001) == set()
        host.eventually("busybox wget -qO- 127.0.0.1:9191/passwd", "root")
        host.require("systemctl is-enabled mesh-closed-ports")
        configure('auto_sidecars_with_open_ports = ["cart"]')
        wait_until(lambda: open_ports(outside, host, 8001) == {8001})


def test_a_redirection_outlasts_a_reboot_and_closes_other_ports_despite_syn_cookies():
    with workload_hosts("host", root=SMOKE_ROOT, without_mesh=["outside"]) as (host, outside):
        for name, port, user in (("shop", 8001, "nobody"), ("admin", 8002, "nobody"), ("other", 8003, "daemon")):
            serve(host, name, port, f"User={user}")
        host.require("mesh service add shop -port 8001 -open-port")
        host.require("mesh redirect-traffic -service=shop -only-uid=nobody -proxy-outbound-port=0")
        shown = host.require("mesh redirect-traffic -show")
        host.reboot()
        host.eventually("systemctl is-active shop admin other | grep -cx active", "3")
        assert host.require("mesh redirect-traffic -show") == shown

        host.require("echo 2 >/proc/sys/net/ipv4/tcp_syncookies")
        serve(host, "later", 8004, "User=nobody")
        host.eventually("nft list set inet mesh-redirect-shop-sidecar-proxy listening_ports", "8002, 8004")
        assert open_ports(outside, host, 8002, 8003, 8004) == {8003}

        host.require("mesh redirect-traffic -remove && ! systemctl is-enabled mesh-redirections")
        host.require("mesh redirect-traffic -restore=boot")
        assert open_ports(outside, host, 8002, 8004) == {8002, 8004}


def test_the_guard_of_a_redirected_services_upstreams_follows_its_registration():
    with workload_hosts("host", root=SMOKE_ROOT) as (host,):
        serve(host, "other", "127.0.0.1:9193", "User=daemon")
        host.require("mesh service add shop -port 8001")
        host.require("mesh redirect-traffic -service=shop -only-uid=nobody -proxy-outbound-port=0")
        host.require("mesh service add shop -calls api:9191 -yes")
        host.eventually("nft list set inet mesh-redirect-shop-sidecar-proxy upstream_ports", "{ 9191 }")
        assert "refused" in host.run("runuser -u daemon -- busybox nc 127.0.0.1 9191 </dev/null")[1]
        assert "upstream ports" not in host.run("mesh check")[1]

        host.require("sed -i s/9191/9193/ /etc/mesh.d/service-shop.json && mesh reload")
        host.eventually("journalctl -u mesh-workloads", "now have the ports []")  # that port is another program's
        host.require("sed -i s/9193/9192/ /etc/mesh.d/service-shop.json && mesh reload")
        host.eventually("journalctl -u mesh-workloads", "now have the ports [9192]")
        host.require("nft flush ruleset")
        host.eventually("nft list set inet mesh-redirect-shop-sidecar-proxy upstream_ports", "{ 9192 }")
