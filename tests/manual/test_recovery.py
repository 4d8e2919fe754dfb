"""Recoveries of clusters from `mesh init` under traffic, and the guards of their commands. The guides have the rest."""

import json
import re
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.manual.hosts import Shell
from tests.manual.pages import Command
from tests.manual.setups import installed
from tests.support import crashes
from tests.support.host.namespaces import needs_namespaces
from tests.support.host.needs import needs
from tests.tools.record_release import checkout

pytestmark = [pytest.mark.examples, needs_namespaces, needs("curl", "jq")]

CALL = "curl -s -m 5 127.0.0.1:9191"
AGENT = "cat /var/lib/mesh.pid"


@contextmanager
def hosts(tmp_path_factory, names):
    """Start hosts, and print the end of their agents' logs after a failure."""
    with installed(tmp_path_factory.mktemp("m"), names) as shells:
        try:
            yield shells
        except AssertionError:
            for name, shell in shells.items():
                print(name, shell.run("journalctl -u mesh | tail -n 25")[1])
            raise


def see(shell: Shell, command: str, *lines: str) -> None:
    shell.follow(Command(shell.name, command, expected=list(lines)), retry_s=120)


def fails(shell: Shell, command: str, message: str) -> None:
    status, output = shell.run(command)
    assert (status, message in " ".join(output.split())) == (1, True), output


def start_services(server: Shell, host: Shell) -> None:
    """Let `web` on the server call `api` on the host."""
    host.require("python3 examples/traffic/app.py api 9001 >/dev/null 2>&1 &")
    host.require("mesh service add api -port 9001 -callers web -callers admin")
    server.require("mesh service add web -calls api:9191 -yes")
    see(server, CALL, "api")


def renumber(shell: Shell, old: str, new: str) -> None:
    device = shell.require(f"ip -j address show to {old} | jq -r '.[].ifname // empty'").strip()
    shell.require(f"ip address del {old}/24 dev {device} && ip address add {new}/24 dev {device}")


def test_agents_follow_a_new_address_without_a_command(tmp_path_factory):
    with hosts(tmp_path_factory, ("server1", "host1")) as shells:
        server, host = shells.values()
        host.require(server.require("mesh init").splitlines()[-1])
        start_services(server, host)

        renumber(host, host.address, "10.78.0.22")  # while it runs
        see(server, "mesh catalog nodes", "host1 ... 10.78.0.22 ...")
        see(server, CALL, "api")
        host.require("systemctl reload mesh")
        assert "only after a restart" not in host.require("journalctl -u mesh")

        server.require("systemctl stop mesh")
        renumber(server, server.address, "10.78.0.21")
        server.require("systemctl start mesh")
        see(host, "mesh catalog nodes", "server1 ... 10.78.0.21 ...")
        see(server, CALL, "api")
        fails(server, "mesh init -address 10.78.0.99", "not an address of this host")
        server.require("mesh init -address 10.78.0.21")
        assert '"bind_addr": "10.78.0.21"' in server.require("cat /etc/mesh.d/agent.json")


def test_clients_survive_a_restore_and_reject_a_former_server(tmp_path_factory):
    with hosts(tmp_path_factory, ("server1", "host1", "host2", "new")) as shells:
        server, host, revoked, new = shells.values()
        server.require("mesh init")
        for one in (host, revoked):
            one.require(server.require("mesh join-token create -command"))
        start_services(server, host)
        server.require("mesh tls revoke host2 && mesh snapshot save -unencrypted backup.snap && scp backup.snap new:")
        server.require("for n in 1 2 3; do mesh tls revoke gone$n; done")  # the client's indexes pass the backup's
        host.require("scp /var/lib/mesh/serf/local.keyring new:")
        agent, restore = host.require(AGENT), "mesh init -restore backup.snap -keyring"

        fails(new, f"{restore} local.keyring", "server1 still runs")
        server.require("systemctl stop mesh")
        new.require("jq -n --arg key $(mesh keygen) '[$key]' >other.keyring")
        fails(new, f"{restore} other.keyring", "does not open the backup")
        fails(new, f"{restore} backup.snap", "is not a copy of a member's")
        new.require(f"{restore} local.keyring")

        new.require("mesh service add admin -calls api:9191 -yes")
        see(new, CALL, "api")
        see(host, "mesh catalog nodes", "new ...")
        see(host, "jq -c '.trust.revoked | keys' /var/lib/mesh/agent-identity.json", '["host2","server1"]')
        assert host.require(AGENT) == agent
        status = json.loads(new.require("mesh tls status -format=json"))
        assert [status[key] for key in ("Required", "ServersByToken", "ClientsByToken")] == [True] * 3

        server.require("systemctl start mesh")
        see(server, "mesh status", "Revoked this server was revoked...continues on new...")
        fails(server, "mesh kv put lost write", "was revoked")
        for _ in range(5):
            see(host, "curl -s 127.0.0.1:8500/v1/status/leader", f'"{new.address}:8300"')
        assert "server1" not in new.require("mesh operator raft list-peers")
        new.require("systemctl stop mesh")
        server.require("systemctl restart mesh")  # no leader can notify it now
        fails(server, "mesh kv put lost write", "was revoked")
        fails(server, "mesh check", "failure: cluster: revoked")
        new.require("systemctl start mesh")
        see(new, "mesh catalog nodes", "new ...")
        server.require("systemctl stop mesh && mv /var/lib/mesh{,.old}")
        server.require(new.require("mesh join-token create -role server -command"))
        see(server, "mesh operator raft list-peers", "server1 ...")

        revoked.require(new.require("mesh join-token create -command -replace -node host2"))
        see(new, "mesh catalog nodes", "host2 ...")


def test_the_newest_backup_and_the_printed_key_restore_everything(tmp_path_factory):
    with hosts(tmp_path_factory, ("server1", "server2", "server3", "host1", "host2", "new")) as shells:
        *servers, host1, host2, new = shells.values()
        key, as_server, as_client = re.findall(r"(?m)^  (mesh.*)", servers[0].require("mesh init"))
        for one in (*servers[1:], host1, host2):
            one.require(as_server if one in servers else as_client)
        assert key in servers[2].require("mesh snapshot key")
        servers[0].require("mesh service grant 'web*=host2'")
        host1.require("python3 examples/traffic/app.py api 9001 >/dev/null 2>&1 &")
        for n in (1, 2, 3):
            host1.require(f"mesh service add api{n} -port 9001 -callers web{n}")
            host2.require(f"mesh service add web{n} -calls api{n}:919{n} -yes")
        before, newest = servers[0].require("mesh service list"), "$(ls /var/lib/mesh/backups/*.snap | tail -1)"
        see(servers[0], f"mesh snapshot decode {newest} | grep -c 'Service web3 on node'", "1")
        servers[0].require(f"cp {newest} backup.snap && scp backup.snap new:")
        assert "Clients: host1, host2" in new.require(f"mesh snapshot verify backup.snap -recovery-key {key}")
        fails(new, "mesh init -restore backup.snap -new-keys", "is encrypted; pass -recovery-key")

        for one in servers[1:]:
            one.require(f"kill -9 $({AGENT})")
        see(servers[0], "mesh status", "Cluster dc1, NO LEADER")
        assert key in servers[0].require("mesh snapshot key")
        servers[0].require(f"kill -9 $({AGENT})")
        output = new.require(f"mesh init -restore backup.snap -recovery-key {key}")
        assert "last address: host1, host2\nRevoked servers: server1, server2, server3." in output
        assert new.require("mesh snapshot key").strip() == key
        for one in (host1, host2, new):
            see(one, "mesh members | awk 'NR > 1 {print $1, $3}' | sort | xargs", "host1 alive host2 alive new alive")
        see(host2, "mesh service list", *before.splitlines())
        for n in (1, 2, 3):
            see(host2, f"curl -s 127.0.0.1:919{n}", "api")

        for one in servers[1:]:  # they are a majority of their own
            one.require("systemctl start mesh")
        for one in servers[1:]:
            see(one, "mesh kv put lost write", "...was revoked...")


def test_a_restore_names_the_commands_for_a_gossip_key_that_is_newer_than_the_backup(tmp_path_factory):
    with hosts(tmp_path_factory, ("server1", "host1", "new")) as shells:
        server, host, new = shells.values()
        key, _, as_client = re.findall(r"(?m)^  (mesh.*)", server.require("mesh init"))
        host.require(as_client)
        server.require("mesh snapshot save backup.snap && scp backup.snap new:")
        starts = server.require("head -qn1 backup.snap /var/lib/mesh/backups/*.snap | uniq -c").split(maxsplit=1)
        assert starts[1].strip() == "mesh encrypted backup 1"  # also the first backup of all
        first_key = "jq -r '.[0]' /var/lib/mesh/serf/local.keyring"
        server.require(f"old=$({first_key}) && key=$(mesh keygen)")
        server.require("mesh keyring -install=$key && mesh keyring -use=$key && mesh keyring -remove=$old")
        server.require(f"kill -9 $({AGENT})")
        output = new.require(f"mesh init -restore backup.snap -recovery-key {key}")
        new.require(re.search("`(mesh keyring .*?)`", output)[1].replace("KEY", host.require(first_key).strip()))
        see(host, "mesh status", "Cluster dc1, led by new")


def test_a_backup_of_0_5_restores_with_its_keyring_and_the_cluster_gets_a_recovery_key(tmp_path_factory):
    with hosts(tmp_path_factory, ("server1", "host1", "late", "new")) as shells:
        server, host, late, new = shells.values()
        script = f'#!/bin/sh\\nPYTHONPATH={checkout("e7d0d2d4")} exec {Path(sys.executable).with_name("mesh")} "$@"\\n'
        for one in (server, host, late):
            one.require(f"mkdir old && printf '{script}' >old/mesh && chmod +x old/mesh")
        old = "PATH=$PWD/old:$PATH"
        _, as_client = re.findall(r"(?m)^  (mesh.*)", server.require(f"{old} mesh init"))
        host.require(f"{old} {as_client} && scp /var/lib/mesh/serf/local.keyring new:")
        server.require(f"{old} mesh snapshot save old.snap && scp old.snap new:")
        late.require(f"{old} {as_client} && {old} mesh service add cart -port 8080")

        for one in (late, server):
            one.require(f"kill -9 $({AGENT})")
        host.require("systemctl restart mesh")  # with this version
        assert "last address: host1\n" in new.require("mesh init -restore old.snap -keyring local.keyring")
        see(host, "mesh status", "Cluster dc1, led by new", "Servers 1 alive")
        see(new, "mesh check", "hint: cluster: recovery key: ...`mesh snapshot key -create`...")
        key = new.require("mesh snapshot key -create 2>/dev/null").strip()
        assert key in new.require("mesh snapshot restore old.snap && mesh snapshot key")
        crashes.expect("it is too old for this agent")  # the workers have outlived their agent
        output = late.require(new.require("mesh join-token create -command -replace -node late"))
        assert "Repeat `mesh service add cart`" in output
        late.require("mesh service add cart -port 8080")
        assert "cart" in new.require("mesh catalog services")


def test_a_client_keeps_its_services_after_a_restore_with_new_keys(tmp_path_factory):
    with hosts(tmp_path_factory, ("server1", "host1", "new")) as shells:
        server, host, new = shells.values()
        host.require(server.require("mesh init").splitlines()[-1])
        start_services(server, host)
        server.require("mesh snapshot save -unencrypted backup.snap && scp backup.snap new:")
        new.require("mesh init -restore backup.snap -new-keys")  # beside the running cluster, as a test would
        assert "host1" not in new.require("mesh members")

        server.require("systemctl stop mesh")
        host.require(new.require("mesh join-token create -command -replace -node host1"))
        new.require("mesh service add admin -calls api:9191 -yes")
        see(new, CALL, "api")


def test_three_datacenters_federate_and_change_their_primary(tmp_path_factory):
    with hosts(tmp_path_factory, ("east", "west", "west2", "host1", "south")) as shells:
        east, west, west2, host, south = shells.values()
        east.require("mesh init")
        as_server, as_client = (
            one for one in west.require("mesh init -datacenter dc2").splitlines() if "mesh1." in one
        )
        west2.require(as_server)
        host.require(as_client)
        start_services(west, host)

        token = east.require("mesh join-token create -secondary dc2").strip()
        fails(south, f"mesh init -datacenter dc3 -primary {token}", "the token is not for dc3")
        fails(south, f"mesh join {token}", "for nodes named dc2/*")
        fails(host, f"mesh init -primary {token}", "is a client")
        plain = east.require("mesh join-token create -role server").strip()
        fails(west, f"mesh init -primary {plain}", "the token is not for dc2")
        west2.require(f"mesh init -primary {token}")
        assert west.require(CALL).strip() == "api"
        fails(south, f"mesh init -datacenter dc2 -primary {token}", "no such join token")
        fails(south, west.require("mesh join-token create -secondary dc3 -command"), "create the token in dc1")
        assert "mesh join " in south.require(east.require("mesh join-token create -secondary dc3 -command"))
        see(south, "mesh tls status", "west.dc2 server alive certified dc2")
        see(south, "mesh catalog services -datacenter dc2")  # succeeds once dc2 has learned dc3's CA from the primary

        entry = {"Kind": "proxy-defaults", "Name": "global", "Config": {"local_request_timeout_ms": 7000}}
        east.require(f"echo '{json.dumps(entry)}' | mesh config write -")
        leaked = east.require("mesh acl token create -service-identity web -format json | jq -r .SecretID").strip()
        read_self = f"mesh acl token read -self -format json -token {leaked}"
        for one in (host, south):
            see(one, "mesh config read -kind proxy-defaults -name global", "...7000...")
        accessor = json.loads(west.require(read_self))["AccessorID"]
        east_root = east.require("cat /var/lib/mesh/host-token").strip()

        east.require("systemctl stop mesh")
        fails(south, "mesh operator datacenter promote dc2", "dc2 is still a secondary")
        for one in (west, south):
            one.require("mesh operator datacenter promote dc2")
        fails(west, f"mesh acl token list -token {east_root}", "ACL not found")
        see(west, f"mesh acl token delete -accessor-id {accessor}")
        west.require("mesh config delete -kind proxy-defaults -name global && mesh intention create -deny a b")
        see(south, "mesh intention list", "...a...deny...b...")

        east.require(f"systemctl start mesh && {read_self}")
        east.require(west.require("mesh join-token create -secondary dc1 -command"))
        fails(east, read_self, "ACL not found")
        assert "global" not in east.require("mesh config list -kind proxy-defaults")
        see(east, "mesh intention list", "...a...deny...b...")
        assert west.require(CALL).strip() == "api"
