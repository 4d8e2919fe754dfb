"""A mesh-wide `tcp` gives the chains that 0.9.0 compiled without any protocol, so its data keeps its meaning."""

import json

import msgspec
import pytest

from agent.common.definitions.resources import read_resources
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, PROXY_DEFAULTS, ConfigEntry
from mesh.rules.traffic.chain import compile_chain
from mesh.state.migrations.defaults import STORED_DEFAULTS
from tests.support.host.needs import needs_history
from tests.support.resources.effective import effective
from tests.support.resources.field_table import manifest
from tests.tools.record_release import run_in_release

pytestmark = needs_history


def to(host):
    return [{"route": [{"destination": {"host": host}}]}]


MANIFESTS = (
    {"Kind": "service-defaults", "Name": "with-defaults", "MaxInboundConnections": 5},
    {"Kind": "service-defaults", "Name": "declared-tcp", "Protocol": "tcp"},
    {"Kind": "service-defaults", "Name": "split", "Protocol": "http"},
    {"Kind": "service-splitter", "Name": "split", "Splits": [{"Weight": 60}, {"Weight": 40, "Service": "backend"}]},
    {"Kind": "service-resolver", "Name": "redirected", "Redirect": {"Service": "plain"}},
    {"Kind": "service-resolver", "Name": "failing-over", "Failover": {"*": {"Service": "declared-tcp"}}},
    manifest("VirtualService", {"hosts": ["routed"], "http": to("backend")}, "routed"),
    manifest("VirtualService", {"hosts": ["relayed"], "tcp": to("plain")}, "relayed"),
    manifest("DestinationRule", {"host": "pooled", "trafficPolicy": {"connectionPool": {"http": {"maxRetries": 2}}}}),
    manifest("Canary", {"host": "shifted", "from": "v1", "to": "v2", "percent": 5}, "requests"),
    manifest("Canary", {"host": "db", "from": "v1", "to": "v2", "percent": 5, "connections": True}, "connections"),
)
TEXT = "\n---\n".join(map(json.dumps, MANIFESTS))
SERVICES = (
    "plain", "with-defaults", "declared-tcp", "split", "redirected", "failing-over", "routed", "backend", "relayed",
    "pooled", "shifted", "db",
)  # fmt: skip
LAST_WITHOUT_PROTOCOL = "89038bac"
COMPILE_CHAINS = """
import json, sys, msgspec
from agent.common.definitions.resources import read_resources
from mesh.effective.compiler import ConfigCompiler
from mesh.traffic.chain import compile_chain

text, services = json.load(sys.stdin)
config = ConfigCompiler().compile({one.entry.key: one.entry for one in read_resources({"": text.encode()}).accepted})
sys.stdout.buffer.write(msgspec.json.encode({name: compile_chain(name, config, datacenter="dc1") for name in services}))
"""


@pytest.fixture(scope="module")
def without_protocol():
    return json.loads(run_in_release(LAST_WITHOUT_PROTOCOL, COMPILE_CHAINS, json.dumps((TEXT, SERVICES)).encode()))


@pytest.mark.parametrize("key", [PROXY_DEFAULTS, CLUSTER_DEFAULTS])
def test_the_chains_are_those_of_old_data_without_a_protocol(without_protocol, key):
    entries = [accepted.entry for accepted in read_resources({"": TEXT.encode()}).accepted]
    assert len(entries) == len(MANIFESTS)
    built_in = ConfigEntry(*CLUSTER_DEFAULTS, {"Config": dict(STORED_DEFAULTS)})
    config = effective({}, [*entries, built_in, ConfigEntry(*key, {"Config": {"protocol": "tcp"}})])
    chains = {name: compile_chain(name, config, datacenter="dc1") for name in SERVICES}
    for name, former in without_protocol.items():
        assert json.loads(msgspec.json.encode(chains[name])) == former | {"dialed": None}
    assert {name for name, chain in chains.items() if chain.protocol == "http"} == {
        "split", "routed", "backend", "pooled", "shifted",
    }  # fmt: skip
