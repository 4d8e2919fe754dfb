"""Learning and suggested egress rules beside an agent of the previous release and Envoy."""

import json
import shutil

import pytest

from tests.packages.external_hosts import install
from tests.packages.workload_hosts import INSTALL, PREVIOUS_RELEASE, workload_hosts, write
from tests.support.host.needs import needs, needs_history

pytestmark = [needs_history, needs("envoy"), pytest.mark.turn(2, of=3)]

SERVICES = ("new", "new-other", "old", "old-other", "envoy")
CALLEES = ("new-other", "old-other", "envoy")
WWW, GIT = "https://www.example", "http://git.example"


def add_service(server, host, name):
    """Register a transparent sidecar for the processes of one user."""
    number = SERVICES.index(name)
    upstreams = [{"destination_name": callee, "local_bind_port": upstream_port(name, callee)} for callee in CALLEES]
    proxy = {
        "mode": "transparent",
        "transparent_proxy": {"outbound_listener_port": 15001 + number},
        "upstreams": upstreams,
    }
    write(
        host,
        "service.json",
        json.dumps(
            {"service": {"name": name, "port": 8000 + number, "connect": {"sidecar_service": {"proxy": proxy}}}}
        ),
    )
    rule = f"meta skuid {5000 + number} ip daddr != 127.0.0.0/8 meta l4proto tcp redirect to :{15001 + number}"
    write(host, "rules.nft", f"table ip test {{\nchain out {{\ntype nat hook output priority -100\n{rule}\n}}\n}}")
    token = server.require(f"mesh acl token create -service-identity {name} -format json | jq -er .SecretID")
    write(host, f"/root/{name}.token", token)
    host.require(f"systemd-run busybox httpd -f -p {8000 + number} -h /srv/external")
    host.require(f"mesh services register -token-file /root/{name}.token service.json && nft -f rules.nft")


def upstream_port(caller, callee):
    return 9000 + 10 * SERVICES.index(caller) + CALLEES.index(callee)


def test_learning_and_egress_rules_beside_an_older_agent_and_envoy():
    with workload_hosts("server", "older", release=PREVIOUS_RELEASE) as (server, older):
        write(server, "/etc/mesh.d/xds.hcl", "ports { grpc = 8502 }")
        server.require(INSTALL)
        hosts = {name: older if name.startswith("old") else server for name in SERVICES}

        def expect(caller, works=(), fails=()):
            curl = f"setpriv --reuid {5000 + SERVICES.index(caller)} curl -fsSm 10"
            for target in (*works, *fails):
                url = f"127.0.0.1:{upstream_port(caller, target)}" if target in CALLEES else target
                hosts[caller].eventually(f"{'' if target in works else '!'} {curl} {url}")

        for host in (server, older):
            install(host)
        for name, host in hosts.items():
            add_service(server, host, name)
        shutil.copy(shutil.which("envoy"), f"/proc/{server.init_pid}/root/usr/local/bin/envoy")
        server.require(
            "systemd-run mesh connect envoy -sidecar-for envoy -token-file /root/envoy.token -- --concurrency 1"
        )
        server.eventually("mesh proxy-config envoy", "synced")

        output = server.require("mesh intention learn -all -egress")
        assert "keep the default deny: envoy" in output
        for caller, url in (("new", WWW), ("old", GIT), ("envoy", WWW)):
            expect(caller, ["new-other", "old-other", url], ["envoy"])
        server.eventually("mesh egress old", "git.example")
        output = server.require("mesh intention suggest -egress -apply -yes && mesh intention learn -stop")
        assert "will be blocked for: new, old\n" in output
        assert "Envoys, whose external hosts are not recorded" in output
        expect("new", ["new-other", WWW], [GIT])
        expect("old", ["new-other", GIT], [WWW])
        for bystander in ("new-other", "old-other", "envoy"):
            expect(bystander, [WWW, GIT])

        # Envoy enforces rules of the same form.
        for kind, name in (("ServiceEntry", "new.www.example"), ("Sidecar", "new-allowlist")):
            server.require(f"mesh get {kind} {name} -o yaml | sed s/new/envoy/g | mesh apply -f -")
        expect("envoy", ["new-other", WWW], [GIT])

        # No agent offers another caller's entries to a service that has no list.
        spec = {"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}}
        server.require(f"echo '{json.dumps(spec)}' | mesh apply -f -")
        expect("new-other", fails=[WWW, GIT])
        expect("old-other", fails=[WWW, GIT])

        # Under a mesh-wide policy, a suggestion also concerns only its service.
        expect("new", fails=["https://pypi.example"])
        server.eventually("mesh egress new", "pypi.example")
        server.require("mesh egress -suggest new | mesh apply -f -")
        expect("new", ["https://pypi.example", WWW])
        expect("old-other", fails=["https://pypi.example"])
