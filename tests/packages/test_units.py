"""Systemd units in the mesh, on two hosts with ufw: `front` has the callers, and `back` has PostgreSQL and `api`.

`front` has no default route.
"""

import time
from collections import Counter
from contextlib import contextmanager

import pytest

from tests.packages.machines import LONG_WAIT_S
from tests.packages.workload_hosts import ADMIT_CALLERS, INSTALL, UDP, workload_hosts, write, write_unit

# It exits at the signal, without finishing its requests, and listens on all addresses.
API = """
import http.server, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(0.05)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(sys.argv[1].encode())
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("", int(sys.argv[1])), Handler).serve_forever()
"""
# Prints the result of each request to the URLs in its arguments, and does not retry.
CALLER = """
import sys, time, urllib.request
while True:
    for url in sys.argv[1:]:
        try: print(urllib.request.urlopen(url, timeout=20).read().decode(), flush=True)
        except Exception as error: print("failed:", error, flush=True)
    time.sleep(0.05)
"""
JOB = "Type=oneshot\nUser=www-data\nExecStart=sh /srv/job\nStandardOutput=truncate:/srv/output"
LOOP = "User=www-data\nExecStart=python3 /srv/caller.py {}\nStandardOutput=append:/srv/%N.log"
QUERY = "PGPASSWORD=secret PGCONNECT_TIMEOUT=20 psql -h {} -U shop postgres -Atc 'select 6 * 7'"
CURL = "curl -sS -m 20"


def in_unit(host, unit, command):
    """Run a command as a unit with the settings JOB. Return whether it succeeded, and its output."""
    write(host, "/srv/job", command)
    return not host.run(f"systemctl reset-failed; systemctl start {unit}")[0], host.run("cat /srv/output")[1]


def wait_for_calls(front, *ports):
    """Wait until `web` gets a new response from each instance of `api`."""
    start = int(front.require("wc -l </srv/web.log")) + 1
    for port in ports or (8001, 8002):
        front.eventually(f"tail -n +{start} /srv/web.log | grep -x {port}")


@contextmanager
def results(host, unit):
    """Yield a counter, which after the block has the lines that a caller has printed during it."""
    counted, start = Counter(), int(host.require(f"wc -l </srv/{unit}.log")) + 1
    yield counted
    counted.update(host.require(f"tail -n +{start} /srv/{unit}.log").splitlines())
    print(unit, dict(counted))


@pytest.fixture(scope="module")
def hosts():
    with workload_hosts("front", "back") as (front, back):
        front.require("ip route delete default")
        front.require("ufw allow mesh-server && ufw --force enable && systemctl enable ufw")
        back.require("ufw allow mesh && ufw allow 8001 && ufw --force enable && systemctl enable ufw")
        for host in (front, back):
            write(host, "/srv/caller.py", CALLER)
        write(back, "/srv/api.py", API)
        write_unit(back, "api@", "DynamicUser=yes\nExecStart=python3 /srv/api.py %i\nRestart=always")
        write_unit(front, "web", LOOP.format("http://api"))
        write_unit(front, "stranger", LOOP.format(f"http://{back.address}:8001"))
        write_unit(back, "stranger", LOOP.format("http://127.0.0.1:8001"))
        for name in ("report", "other"):
            write_unit(front, name, JOB)
        back.require(f"{ADMIT_CALLERS} && systemctl enable --now postgresql")
        back.eventually("runuser -u postgres -- psql -c \"create user shop password 'secret'\"")
        front.require("mesh service add web -unit web && mesh service add report -unit report")
        front.require("mesh service add other -unit other")
        back.added = back.require("mesh service add db -port 5432 -unit postgresql -callers report")
        back.require("mesh service add api -unit api@ -port %i -callers web")
        back.require("systemctl enable --now api@8001 api@8002")
        for host, units in ((front, "web stranger"), (back, "stranger")):
            host.require(f"systemctl enable --now {units}")
        wait_for_calls(front)
        yield front, back


@pytest.fixture
def front(hosts):
    return hosts[0]


@pytest.fixture
def back(hosts):
    return hosts[1]


def test_debians_postgresql_joins_with_one_command_and_is_called_by_name(front, back):
    assert "systemctl restart" not in back.added  # it calls nothing
    assert "db is in the mesh, as postgresql@15-main.service." in back.added
    assert in_unit(front, "report", QUERY.format("db")) == (True, "42")
    back.require("systemctl restart postgresql")
    front.eventually("systemctl reset-failed; systemctl start report")


def test_another_unit_of_the_same_user_and_a_local_user_get_nothing(front, back):
    address = in_unit(front, "report", "getent hosts db")[1].split()[0]
    ports = front.require("nft list table inet mesh-units | grep -oP 'redirect to :\\K[0-9]+'").split()
    for target in (address, back.address):
        assert not in_unit(front, "other", QUERY.format(target))[0]
    for user in ("www-data", "root"):
        assert "refused" in front.run(f"runuser -u {user} -- env {QUERY.format(address)}")[1]
        assert "refused" in front.run(f"runuser -u {user} -- env {QUERY.format('127.0.0.1')} -p {ports[0]}")[1]
        for local in ("127.0.0.1", "::1"):
            assert "refused" in back.run(f"runuser -u {user} -- env {QUERY.format(local)}")[1]


def test_only_the_unit_can_use_the_port_of_its_upstream(front):
    front.require("mesh service add report -unit report -calls db:15432")
    query = f"{QUERY.format('127.0.0.1')} -p 15432"
    assert in_unit(front, "report", query) == (True, "42")
    assert "refused" in in_unit(front, "other", query)[1]


def test_a_units_own_preparation_already_calls_by_name(front):
    write_unit(front, "migration", "Type=oneshot\nExecStartPre=sh /srv/job\nExecStart=true")
    front.require("mesh service add report -unit migration")
    assert in_unit(front, "migration", QUERY.format("db"))[0]
    front.require("mesh service remove report -unit migration")
    assert in_unit(front, "report", QUERY.format("db")) == (True, "42")


def test_a_script_runs_with_a_prefix_and_leaves_nothing_behind(front):
    assert front.require(f"cd /; mesh service run report runuser -u nobody -- env {QUERY.format('db')}") == "42"
    assert front.run("echo 7 | STATUS=3 mesh service run report sh -c 'cat; exit $STATUS'") == (3, "7")
    front.eventually("ls /run/mesh-workloads/units | cut -d: -f1 | uniq | xargs", "other report web")


def test_a_new_intention_and_a_replaced_hosts_file_reach_a_running_unit(front, back):
    resolve = "nsenter --mount --target $(systemctl show -P MainPID web) getent hosts"
    front.require("mesh intention create web later")
    front.eventually(f"{resolve} later", "later")
    front.require("sed -i '$a 192.0.2.7 printer' /etc/hosts")
    front.eventually(f"{resolve} printer api later", "192.0.2.7")
    front.require("mesh intention delete web later")
    front.eventually(f"! {resolve} later")
    wait_for_calls(front)


def test_a_denied_job_is_reported_after_its_exit_with_a_command_that_works(front, back):
    assert not in_unit(front, "other", QUERY.format("db"))[0]
    front.eventually("mesh check || true", fix := "mesh intention create other db")
    front.eventually("journalctl -u mesh; cat $(find /var/lib/mesh -name 'worker.log')", "from other to db was denied")
    front.require(fix)
    assert in_unit(front, "other", QUERY.format("db")) == (True, "42")
    assert fix not in front.run("mesh check")[1]
    front.require("mesh intention delete other db")


def test_a_server_gets_a_mount_namespace_only_once_it_may_call_a_name(front, back):
    write_unit(back, "files", JOB)
    back.require("mesh service add files -unit files -port 8009")
    back.require("mesh intention create '*' db")
    assert in_unit(back, "files", "readlink /proc/self/ns/mnt")[1] == back.require("readlink /proc/1/ns/mnt")
    back.require("mesh intention delete '*' db")
    write(back, "/srv/job", QUERY.format("db"))
    back.eventually("systemctl reset-failed; systemctl start files; journalctl -u mesh", "from files to db was denied")
    back.eventually("mesh check || true", fix := "mesh intention create files db")
    back.require(fix)
    assert in_unit(back, "files", QUERY.format("db")) == (True, "42")
    back.require("mesh service add files -unit files -port 8009 -hosts-file=never")
    assert in_unit(back, "files", "readlink /proc/self/ns/mnt")[1] == back.require("readlink /proc/1/ns/mnt")
    back.require("mesh service remove files")


def test_a_refused_connection_is_logged_and_counted(front):
    front.require("mesh intention create other absent")
    assert not in_unit(front, "other", f"{CURL} absent")[0]
    front.eventually("journalctl -u mesh", "from other to absent was refused")
    front.eventually("mesh traffic absent -edges", "1 of 1 fail")
    front.require("mesh intention delete other absent")


def test_restarting_units_in_turn_under_load_fails_no_request(front, back):
    with results(front, "web") as counted:
        back.require("for port in 8001 8002 8001 8002; do systemctl restart api@$port; done")
        wait_for_calls(front)
    assert counted.keys() == {"8001", "8002"}


def test_a_killed_unit_fails_only_the_call_in_flight_and_returns(front, back):
    with results(front, "web") as counted:
        back.require("systemctl kill --signal=KILL api@8001")
        time.sleep(1)
        wait_for_calls(front)
    assert counted.total() - counted["8001"] - counted["8002"] <= 1


EVENTS = {
    "flush": "nft flush ruleset; sleep 2; ufw reload",
    "ufw": "ufw disable && ufw --force enable",
    "docker": "systemctl restart docker && systemctl stop docker docker.socket",
    "agent": "systemctl restart mesh",
    "root process": "sleep 1; systemctl start mesh-workloads",
    "upgrade": INSTALL,
}


@pytest.mark.parametrize("event", EVENTS)
def test_an_event_on_the_hosts_fails_no_request_and_opens_no_port(front, back, event):
    with results(front, "web") as allowed, results(front, "stranger") as remote, results(back, "stranger") as local:
        for host in (back, front):
            if event == "root process":
                host.kill_unit("mesh-workloads")
            host.require(EVENTS[event])
            host.eventually("nft list table inet mesh-units && nft list table inet mesh-units-owned")
        wait_for_calls(front)
    assert allowed.keys() == {"8001", "8002"}
    for denied in (remote, local):
        assert denied
        assert "8001" not in denied


def test_firewalld_has_a_profile_and_leaves_the_rules_alone(front, back):
    back.require("ufw disable && systemctl start firewalld")
    try:
        back.require("firewall-cmd --permanent --add-service=mesh && firewall-cmd --permanent --add-port=8001/tcp")
        back.require("firewall-cmd --reload && firewall-cmd --info-service=mesh-server && systemctl restart api@8001")
        wait_for_calls(front)
        assert front.run(f"{CURL} {back.address}:8001")[0] == back.run(f"{CURL} 127.0.0.1:8001")[0] == 7
    finally:
        back.require("systemctl stop firewalld && ufw --force enable")


def test_units_return_after_a_reboot_of_both_hosts(front, back):
    with results(front, "stranger") as remote, results(back, "stranger") as local:
        back.reboot()
        front.reboot()
        wait_for_calls(front)
        write(front, "/srv/job", QUERY.format("db"))
        front.eventually("systemctl reset-failed; systemctl start report")
    assert "8001" not in remote + local


def test_after_a_boot_no_sidecar_of_a_unit_listens_before_the_rules_exist(front, back):
    listeners = "ss -Hltn 'sport >= 15100 and sport < 16000'"
    assert back.require(listeners)
    back.require("systemctl mask mesh-workloads")
    try:
        back.reboot()
        back.eventually(
            "journalctl -u mesh -p warning", "mesh-workloads has not loaded its rules", timeout_s=LONG_WAIT_S
        )
        assert not back.require(listeners)
    finally:
        back.require("systemctl unmask mesh-workloads && systemctl start mesh-workloads")
    wait_for_calls(front)


def test_without_the_agent_only_a_unit_that_was_enrolled_before_starts(front, back):
    back.require("systemctl stop mesh")
    try:
        back.require("systemctl restart api@8001")
        assert back.run(f"{CURL} 127.0.0.1:8001")[0] == 7
        for command in ("mesh service run api true", "mesh service add new -unit stranger"):
            status, output = back.run(command)
            assert (status, "systemctl start mesh" in output) == (1, True), output
    finally:
        back.require("systemctl start mesh")
    wait_for_calls(front)


def test_a_stop_while_the_agent_is_down_fails_only_the_call_in_flight(front, back):
    with results(front, "web") as counted:
        back.require("systemctl stop mesh && (systemctl stop api@8001 & sleep 1; systemctl start mesh; wait $!)")
        back.require("systemctl start api@8001")
        wait_for_calls(front)
    assert counted.total() - counted["8001"] - counted["8002"] <= 1  # none, unless the agent is slow to start


@pytest.mark.parametrize("flags", ["", "-open-port"])
def test_a_program_that_takes_a_units_port_gets_no_connection_and_is_reported(back, flags):
    write_unit(back, "slow", "User=www-data\nExecStart=sleep 1d")
    back.require(f"mesh service add slow -unit slow -port 8005 {flags} && systemctl start slow")
    back.require("systemd-run -u taker -p User=www-data python3 /srv/api.py 8005")
    back.eventually("mesh check || true", "the listener on port 8005 is not in the unit's cgroup")
    assert back.run(f"runuser -u mesh -- {CURL} 127.0.0.1:8005")[0] == 7
    back.require("systemctl stop slow taker && mesh service remove slow")


def test_a_connection_to_a_unit_can_replace_one_in_time_wait(back):
    script = """
import socket
for _ in range(5):
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1), sock.bind(("", 30001))
        sock.connect(("127.0.0.1", 8001)), sock.send(b"GET / HTTP/1.0\\r\\n\\r\\n")
        assert sock.makefile().read().endswith("8001")"""
    write(back, "/srv/reuse.py", script)
    back.require("runuser -u mesh -- python3 /srv/reuse.py")


def test_a_unit_with_socket_activation_gets_its_calls(back):
    write(back, "/etc/systemd/system/lazy.socket", "[Socket]\nListenStream=8006")
    write_unit(back, "lazy", "ExecStart=/lib/systemd/systemd-socket-proxyd 127.0.0.1:8007")
    back.require("systemd-run -u behind python3 /srv/api.py 8007; systemctl start lazy.socket")
    back.require("mesh service add lazy -unit lazy -port 8006 -callers api")
    for command in ("true", "systemctl restart lazy", "systemctl stop lazy lazy.socket; systemctl start lazy.socket"):
        back.require(command)
        back.eventually(f"mesh service run api {CURL} http://lazy", "8007")
    back.require("mesh service remove lazy && systemctl stop lazy lazy.socket behind")


def test_a_closed_port_is_closed_to_udp_and_reported(front, back):
    senders = {front: back.address, back: "127.0.0.1"}
    for host in senders:
        write(host, "/srv/udp.py", UDP)
    write_unit(back, "echo", "ExecStart=python3 /srv/udp.py serve 8008")
    back.require("ufw allow 8008 && mesh service add echo -unit echo -port 8008 -open-port && systemctl start echo")
    for host, address in senders.items():
        host.eventually(f"python3 /srv/udp.py {address} 8008")
    back.require("mesh service add echo -open-port=false")
    assert all(host.run(f"python3 /srv/udp.py {address} 8008")[0] for host, address in senders.items())
    back.eventually("mesh check || true", "UDP port 8008 is in use, but closed")
    back.require("mesh service remove echo && systemctl stop echo")


def test_a_port_can_stay_open_and_a_removed_unit_keeps_running(back):
    write_unit(back, "legacy", "ExecStart=python3 /srv/api.py 8003")
    back.require("systemctl start legacy")
    assert "port 8004. It listens on 8003" in back.require("mesh service add legacy -unit legacy -port 8004")
    back.require("mesh service add legacy -unit legacy -port 8003 -open-port")
    assert back.require(f"{CURL} 127.0.0.1:8003") == "8003"
    back.require("mesh service add legacy -open-port=false")
    assert back.run(f"{CURL} 127.0.0.1:8003")[0] == 7
    back.require("mesh service remove legacy && ! test -e /etc/systemd/system/legacy.service.d")
    assert back.require(f"{CURL} 127.0.0.1:8003") == "8003"
    back.eventually("mesh catalog services >/tmp/services && ! grep legacy /tmp/services")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("new -unit postgres", "the unit postgres.service does not exist; `systemctl list-unit-files"),
        ("new -unit apt-daily.timer", "is not the name of a service unit"),
        ("new -unit mesh", "is a part of Mesh"),
        ("new -unit systemd-hostnamed", "has its own network"),
        ("new -unit postgresql", "runs db; first run `mesh service remove db"),
        ("new -unit stranger -port 5432", "port 5432 belongs to postgresql@15-main.service"),
        ("new -unit stranger -port 8500", "mesh.service listens on port 8500, not stranger.service"),
        ("new -unit stranger -port %i", "a unit is named after its port"),
    ],
)
def test_bad_input_is_explained_and_changes_nothing(back, arguments, message):
    status, output = back.run(f"mesh service add {arguments}")
    assert (status, message in output) == (1, True), output
    back.require("! test -e /etc/systemd/system/stranger.service.d")


def test_a_unit_cannot_claim_the_name_of_another_host(front, back):
    front.require("mesh service revoke '*=back' && mesh service grant db=back api=back")
    status, output = back.run("mesh service add web -unit stranger")
    assert (status, "mesh service grant" in output) == (1, True), output
    back.require("! test -e /etc/systemd/system/stranger.service.d")


def test_a_unit_that_cannot_be_enrolled_does_not_start(front, back):
    assert back.run("systemctl start api@blue")[0]
    back.eventually("systemctl stop api@blue; journalctl -u api@blue", "a unit is named after its port")
    wait_for_calls(front)


def test_an_override_that_clears_execstartpre_does_not_start_a_rejected_unit(back):
    write_unit(back, "edited@", "Type=oneshot\nExecStart=touch /srv/ran-%i")
    back.require("mesh service add api -unit edited@ -port %i")
    write(back, "/etc/systemd/system/edited@.service.d/override.conf", "[Service]\nExecStartPre=")
    back.require("systemctl daemon-reload && systemctl start edited@8010")
    assert back.run("systemctl start edited@blue")[0]
    assert back.require("ls /srv/ran-*") == "/srv/ran-8010"
    back.require("mesh service remove api -unit edited@")


def test_removing_the_package_returns_the_units_to_the_host(front, back):
    for host in (front, back):
        host.require("dpkg --remove mesh")
        assert "mesh" not in host.require("nft list tables; systemctl list-units --plain --state=active --type=service")
        assert "240.0.0.0" not in host.require("ip route show table all")
        assert "192.0.0.171" not in host.require("ip route show table all")
    assert "api" not in front.require("cat /proc/$(systemctl show -P MainPID web)/root/etc/hosts")
    back.require("systemctl restart api@8001")
    back.eventually(f"{CURL} 127.0.0.1:8001", "8001")

    front.require(f"{INSTALL} && systemctl start mesh")
    front.eventually("mesh catalog services -node front >/tmp/services && ! grep -E 'web|report' /tmp/services")
