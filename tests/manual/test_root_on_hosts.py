"""Root's permissions with its host's own token, on hosts in namespaces."""

import re
import sys
from pathlib import Path

import pytest

from tests.manual.hosts import Shell
from tests.manual.pages import Command
from tests.manual.setups import empty, installed
from tests.support import crashes
from tests.support.host.namespaces import needs_namespaces
from tests.support.host.needs import needs
from tests.tools.record_release import checkout

pytestmark = [pytest.mark.examples, needs_namespaces, needs("curl", "jq", "dig")]

LOOKUP = "dig +short @127.0.0.1 -p 8600 server1.node.consul"
ACCESS = """mesh check -format=json | jq -c '[.Findings[] | select(.Group == "access" and .Result == "warning").Fix]'"""


def see(shell: Shell, command: str, *lines: str) -> None:
    shell.follow(Command(shell.name, command, expected=list(lines)))


def test_root_keeps_its_host_without_servers_and_loses_everything_when_revoked(tmp_path_factory):
    with installed(tmp_path_factory.mktemp("m"), ("server1", "host1", "new")) as shells:
        server, host, new = shells.values()
        command = server.require("mesh init").splitlines()[-1].strip()
        assert re.fullmatch(r"mesh join \S+", command)
        host.require(f"{command} >joined & until grep -qF '***' /proc/$!/cmdline; do kill -0 $! || break; done")
        assert command.split(".")[4][:32] not in host.require("tr '\\0' ' ' </proc/$!/cmdline; wait $!")
        see(host, LOOKUP, server.address)
        assert host.require("curl -s 127.0.0.1:8500/v1/catalog/nodes | jq -c").strip() == "[]"

        management = server.require("cat /etc/mesh.d/operator/token").strip()
        server.require("mesh acl token reset-management -token-file /var/lib/mesh/host-token")
        see(server, f"mesh acl token list -token {management}", "...ACL not found...")
        server.require("mesh acl token list -token-file /etc/mesh.d/operator/token")

        host.require("mesh service add web -port 8000")
        see(host, "mesh explain -from web -to web", "...web...")
        server.require("systemctl stop mesh")
        host.require("systemctl restart --no-block mesh")
        see(host, "mesh status", "Cluster dc1, NO LEADER", "web 8000 ...")
        see(host, "mesh check", f"failure: cluster: ...{server.address}...")
        host.require("mesh maint -enable -service web && mesh maint -disable -service web")
        server.require("systemctl restart --no-block mesh")
        see(host, "mesh catalog services", "web")

        stolen = host.require("cat /var/lib/mesh/host-token").strip()
        assert "joining by" in server.require("mesh tls revoke -compromised host1")
        see(server, f"mesh members -token {stolen}", "...ACL not found...")
        see(new, command, "...no such join token...")
        host.require("systemctl stop mesh")
        see(server, "mesh force-leave host1 && " + ACCESS, '["mesh tls renew-secrets"]')
        server.require("mesh tls renew-secrets")
        see(server, ACCESS, "[]")


def test_one_command_moves_the_stopped_data_of_0_4_to_host_tokens(tmp_path_factory):
    folder = tmp_path_factory.mktemp("m")
    with installed(folder, ("server1", "host1")) as shells:
        server, host = shells.values()
        script = f'#!/bin/sh\\nPYTHONPATH={checkout("2151a103")} exec {Path(sys.executable).with_name("mesh")} "$@"\\n'
        for shell in shells.values():
            shell.require(f"mkdir old && printf '{script}' >old/mesh && chmod +x old/mesh")
        old = "PATH=$PWD/old:$PATH"
        command = server.require(f"{old} mesh init").splitlines()[-1]
        host.require(f"{old} {command} && {old} mesh service add web -port 8000")
        handshake = f"openssl s_client -connect {host.address}:21000 </dev/null 2>&1"
        see(host, handshake, "...BEGIN CERTIFICATE...")  # a worker of 0.4.0 crashes if its agent stops during its start
        for shell in (host, server):
            shell.require("systemctl stop mesh")
        crashes.expect("it is too old for this agent")  # the workers have outlived their agent
        server.require("mesh upgrade check -config-dir=/etc/mesh.d -accept")
        for shell in (server, host):
            shell.require("systemctl start mesh")
        for shell in shells.values():
            see(shell, ACCESS, '["mesh acl host-tokens enable"]')
        assert "-credential" in server.require("mesh join-token create -command")
        assert not host.require(LOOKUP).strip()
        host.require("mesh service add job -port 8001 && test ! -e /var/lib/mesh/host-token")

        see(server, "mesh acl host-tokens enable", "The policy host-setup and its credentials are deleted...")
        for shell in shells.values():
            see(shell, ACCESS, "[]")
        assert "-credential" not in server.require("mesh join-token create -command")
        see(host, f"mesh members -token {command.split()[-1]}", "...ACL not found...")
        see(host, "mesh status", "ACL token does not expire", "web 8000 ...")
        see(host, LOOKUP, server.address)
        host.require("mesh service add web -port 8002")


def test_a_flag_of_init_restores_the_shared_credential(tmp_path_factory):
    with empty(tmp_path_factory.mktemp("m")) as shells:
        (shell,) = shells.values()
        shell.require("mount -t tmpfs tmpfs /run; sed -i /^mesh:/d /etc/passwd")
        *_, flag, secret = shell.require("mesh init -shared-credential").split()
        assert flag == "-credential"
        shell.require(f"mesh intention create -token {secret} web api")
        assert "-credential" in shell.require("mesh join-token create -command")
        see(shell, ACCESS, '["mesh acl host-tokens enable"]')
