"""The warnings of `mesh service revoke`."""

from agent.cli.setup.owners import revocation_warnings
from agent.cluster.gossip.servers import SERVER_ROLE, client_tags


def test_only_the_certificates_of_a_server_are_reported_as_still_valid():
    tags = client_tags(datacenter="dc1", node_id="id", build="0.6.0")
    members = [
        {"Name": "s1", "Status": 1, "Tags": tags | {"role": SERVER_ROLE}},
        {"Name": "c1", "Status": 1, "Tags": tags},
    ]
    assert not list(revocation_warnings(["c1"], members))
    (warning,) = revocation_warnings(["c1", "S1"], members)
    assert warning.startswith("S1 is a server")
