"""The messages of scheduled checks, and the evidence for a firewall."""

import socket

import pytest

from agent.cli.diagnosis.notifications import claims_of
from agent.cli.diagnosis.receivers import Receivers, compose_message, deliver
from agent.interfaces.analysis.checks.cluster import Member
from agent.interfaces.analysis.examination.blocked_ports import check_server_ports
from mesh.errors import Unreachable
from mesh.notifications import Problem

TEXT = "$(false) `false` '\"\n~!false \x1b[2J\0"
PROBLEM = Problem(scope="", group="services", name=TEXT, title=TEXT, level="failure", text=TEXT, fix=TEXT)


def test_a_finding_reaches_the_command_as_text_without_the_shells_variables(tmp_path, monkeypatch):
    monkeypatch.setenv("ONLY_HERE", "set")
    message = compose_message("h", [PROBLEM], [])
    deliver(Receivers(command=f'(printf "%s\\n" "$MESH_TITLE$ONLY_HERE"; cat) >{tmp_path}/out'), message)
    lines = (tmp_path / "out").read_text().splitlines()
    assert [line[:7] for line in lines] == ["Mesh on", "Mesh on", "failure", "  Fix: "]
    assert lines[0] == lines[1]
    assert all(line.isprintable() and "$(false) `false`" in line for line in lines)


def test_an_error_names_the_cause_but_not_the_url():
    message = compose_message("h", [], [])
    with pytest.raises(Unreachable, match="status 3: oops"):
        deliver(Receivers(command="echo oops; exit 3"), message)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(Unreachable, match="refused") as raised:
            deliver(Receivers(url=f"http://127.0.0.1:{closed.getsockname()[1]}/secret"), message)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("tag", "status", "topics"),
    [("abcd:990:0:rs", 1, "rs"), ("abcd:990:0:s", 4, ""), ("ffff:990:0:s", 1, ""), ("abcd:9:0:s", 1, ""), (":", 1, "")],
)
def test_only_a_live_hosts_fresh_claim_for_the_same_receiver_counts(tag, status, topics):
    assert "".join(claim.topic for claim in claims_of(Member("h", status, {"notify": tag}), "abcd", 1000)) == topics


@pytest.mark.parametrize(("open_count", "is_blamed"), [(0, False), (1, True), (2, False)])
def test_a_firewall_is_blamed_only_if_another_port_of_the_host_is_open(open_count, is_blamed):
    with socket.socket() as gossip, socket.socket() as rpc:
        for number, sock in enumerate((gossip, rpc)):
            sock.bind(("127.0.0.1", 0))
            if number < open_count:
                sock.listen()
        tags = {"role": "consul", "port": str(rpc.getsockname()[1])}
        found = check_server_ports([Member("s1", 1, tags, addr="127.0.0.1", port=gossip.getsockname()[1])])
        assert [f"open port {tags['port']}" in finding.advice for finding in found] == [True] * is_blamed
