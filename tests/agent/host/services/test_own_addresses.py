"""A registration's address names this host only in the host's own domains."""

from agent.host.services.own_addresses import is_this_host
from mesh.model.catalog import Node


def test_a_namesake_in_another_domain_is_another_host(tmp_path):
    (tmp_path / "hosts").write_text("127.0.1.1 db.own.example db\n192.0.2.9 db.far.example\n")
    (tmp_path / "resolv.conf").write_text("search corp.example far.example\n")
    own = ["", "localhost", "DB", "db.own.example", "db.corp.example.", "db.node.consul"]
    others = ["db.cloud.example", "db.far.example", "db.service.consul", "web.corp.example"]
    assert [name for name in own + others if is_this_host(name, Node("db", "192.0.2.1"), tmp_path)] == own
