"""How an agent speaks to a server, by what gossip says of it and what it has shown."""

from agent.common.rpc.port_tls import Peer, PortTls, Shown
from mesh.ca import agents
from mesh.model.agent_tls import AgentTrust

ADDRESS = ("10.0.0.1", 8300)


def test_a_peer_that_has_used_a_certificate_is_never_again_trusted_without_one():
    root, key = agents.create_authority(agents.new_key(), serial_number=1, now_s=0), agents.new_key()
    request = agents.load_request(agents.request(key, "s1"))
    chain = agents.sign(root, request, "server", node="s1", datacenter="dc1", cluster_id="c", serial_number=2, now_s=0)
    said = {"peer": Peer("s1", "dc1", speaks_tls=True, is_certified=True, pin="")}
    port = PortTls(
        Shown(chain, agents.key_pem(key), is_certified=True),
        AgentTrust(roots=(root.certificate_pem,)),
        datacenter="dc1",
        unix_time_s=lambda: 0.0,
        find=lambda _: said["peer"],
    )
    forged = Peer("s1", "dc1", speaks_tls=False, is_certified=False, pin="")
    said["peer"] = forged
    assert port.dial(ADDRESS) is None  # as a server of the first release
    said["peer"] = Peer("s1", "dc1", speaks_tls=True, is_certified=True, pin="")
    port.dial(ADDRESS).judge(agents.load_pem(chain).public_bytes(agents.DER))
    said["peer"] = forged
    assert port.dial(ADDRESS).is_verified
