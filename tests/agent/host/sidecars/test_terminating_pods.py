"""A pod that still serves while it terminates, or while its agent hangs, is the last resort of its callers."""

import pytest

from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import Check, ServiceHealth
from mesh.proxyconfig.render import render
from mesh.proxyconfig.upstreams import UpstreamInputs
from mesh.subscriptions.topics import sidecar_instance
from tests.agent.host.sidecars.sidecar_inputs import API, facts

READINESS = {"ready": ("passing", ""), "terminating": ("critical", "terminating"), "unready": ("critical", "not_ready")}

AGENT_DOWN = Check("n1", "serfHealth", "Serf Health Status", "critical")
POD = {"external-source": "kubernetes"}


def sidecar(state, *node_checks):
    status, cause = READINESS[state]
    own = Check("n1", "kubernetes", "Kubernetes readiness", status, cause=cause, service_id=state)
    service = Service(
        "api-proxy", state, kind="connect-proxy", port=20000, proxy=Proxy("api", local_service_port=8080), meta=POD
    )
    checks = own, *node_checks
    return ServiceHealth(Node("n1", "10.0.0.1"), service, checks)


@pytest.mark.parametrize(
    ("rows", "called"),
    [
        ([sidecar("ready"), sidecar("terminating")], ["n1/ready"]),
        ([sidecar("unready"), sidecar("terminating")], ["n1/terminating"]),
        ([sidecar("terminating", AGENT_DOWN)], []),
        ([sidecar("ready", AGENT_DOWN), sidecar("unready", AGENT_DOWN)], []),  # no worker can follow a pod's readiness
    ],
)
def test_such_a_pod_gets_calls_only_while_no_other_instance_is_healthy(rows, called):
    rows = map(sidecar_instance, rows)  # as a client's stream delivers them
    (listener,) = render(facts(upstreams={"api": UpstreamInputs(API, {"api": tuple(rows)})})).config.outbound
    assert [one.id for one in listener.target.endpoints if one.healthy] == called
