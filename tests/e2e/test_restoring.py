"""A cluster of plain agents loses its servers, and continues from a backup."""

import json
import shutil
import signal

import pytest

from tests.e2e.plain_hosts import FOUNDER, network, wait_until_closed
from tests.support.agents.processes import wait_until
from tests.support.host.namespaces import needs_namespaces

pytestmark = [needs_namespaces, pytest.mark.extended]


def api_ports(agent) -> set[int]:
    return {row["ServicePort"] for row in json.loads(agent.get("/v1/catalog/service/api") or b"[]")}


def test_clients_keep_later_services_through_a_restore_and_a_move_to_new_keys(tmp_path):
    with network(tmp_path, 3) as net:
        server, client = net.start("s1", 0, *FOUNDER), net.start("c1", 1, net.seed(0))
        client.wait_ready()
        wait_until_closed(server)
        client.put("/v1/agent/service/register", {"Name": "api", "Port": 9001})
        server.mesh(f"mesh snapshot save {tmp_path}/backup.snap")
        client.put("/v1/agent/service/register", {"Name": "api", "Port": 9002})
        server.kill()

        restore = ("-server", f"-restore={tmp_path}/backup.snap")
        new = net.start("s2", 2, *restore, f"-keyring={client.data_dir}/serf/local.keyring")
        wait_until(lambda: api_ports(new) == {9002}, why=new.log.read_text)
        new.mesh("mesh kv put colour red")
        new.stop(signal.SIGTERM)
        new.start()
        wait_until(lambda: client.get("/v1/kv/colour?raw") == b"red", why=new.log.read_text)

        new.kill()
        shutil.rmtree(server.data_dir)
        server.start(*restore[1:], "-new-keys")
        server.wait_ready()
        token = next(word for word in server.mesh("mesh join-token create -replace -node c1").split() if "@" in word)
        client.stop(signal.SIGTERM)
        client.start(f"-join-token={token}")
        wait_until(lambda: api_ports(server) == {9002}, why=client.log.read_text)
