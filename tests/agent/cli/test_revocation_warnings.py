"""The warnings of `mesh service revoke`."""

from agent.cli.security.revocations import revocation_warnings
from agent.cluster.gossip.servers import LEVEL_TAG, SERVER_ROLE, client_tags
from mesh.agent_levels import LEVEL_0_5, LEVEL_0_6


def test_the_certificates_of_a_server_stay_valid_only_while_a_server_is_older():
    tags = client_tags(datacenter="dc1", node_id="id", build="0.6.0")
    members = [
        {"Name": "s1", "Status": 1, "Tags": tags | {"role": SERVER_ROLE}},
        {"Name": "c1", "Status": 1, "Tags": tags},
    ]
    assert not list(revocation_warnings(["c1", "S1"], members))
    members[0]["Tags"][LEVEL_TAG] = str(LEVEL_0_6)
    (warning,) = revocation_warnings(["c1", "S1"], members)
    assert warning.startswith("S1 is a server")


def test_an_older_server_prevents_the_revocation_and_an_older_client_ignores_it():
    member = {"Name": "old", "Status": 4, "Tags": {LEVEL_TAG: str(LEVEL_0_5)}}
    assert "sidecars on old accept" in next(revocation_warnings(["c1"], [member]))
    member["Tags"]["role"] = SERVER_ROLE
    assert "no service certificate can be revoked" in next(revocation_warnings(["c1"], [member]))
