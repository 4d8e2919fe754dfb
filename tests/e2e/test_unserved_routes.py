"""`mesh apply` counts the routes that it cannot serve, and rejects invalid certificates."""

import json

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.gateways.ingresses import ingress, ingress_class, with_tls

pytestmark = pytest.mark.extended

ORPHAN = {
    "apiVersion": "gateway.networking.k8s.io/v1",
    "kind": "HTTPRoute",
    "metadata": {"name": "orphan"},
    "spec": {"parentRefs": [{"name": "absent"}], "rules": [{"backendRefs": [{"name": "web", "port": 80}]}]},
}
SERVED = ingress("web", spec=with_tls("absent", "shop.test"), proxy_buffer_size="16k")
DISABLED = ingress("waf", host="waf.test", enable_modsecurity="true")


@pytest.fixture(scope="module")
def apply(tmp_path_factory):
    folder = tmp_path_factory.mktemp("unserved")
    agent = AgentProcess("a", folder, "-dev", "-proxy-workers=1")

    def run(*manifests, flags=(), status=0):
        (folder / "input.yaml").write_text("\n---\n".join(map(json.dumps, manifests)))
        return run_mesh(agent, "apply", "-f", str(folder / "input.yaml"), *flags, status=status)

    agent.start()
    try:
        wait_until(lambda: run_mesh(agent, "kv", "put", "k", "v", status=None).exit_code == 0)
        yield run
    finally:
        agent.stop()


@pytest.mark.parametrize("flags", [("-dry-run",), ()])
def test_apply_ends_with_the_routes_that_it_cannot_serve(apply, flags):
    manifests = ingress_class(), SERVED, DISABLED, ORPHAN
    summary = "2 routes cannot be served in full: Ingress default/waf, HTTPRoute default/orphan"
    lines = apply(*manifests, flags=flags).stderr.splitlines()
    assert lines[-1] == summary
    assert sum("Gateway default/absent does not exist" in one for one in lines) == 1
    assert summary in apply(*manifests, flags=(*flags, "-strict"), status=1).stderr
    assert apply(SERVED, ingress_class(), flags=(*flags, "-strict")).stderr.endswith(
        "0 routes cannot be served in full\n"
    )


def test_a_route_that_warn_only_skips_counts(apply):
    invalid = {**ORPHAN, "spec": {"rules": 7}}
    result = apply(ingress_class(), invalid, flags=("-warn-only", "-strict"), status=1)
    assert "1 route cannot be served in full: HTTPRoute default/orphan" in result.stderr


@pytest.mark.parametrize(("field", "is_skipped"), [("tls.crt", True), ("ca.crt", False)])
def test_an_invalid_certificate_is_rejected(apply, field, is_skipped):
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "site"}, "stringData": {field: "text"}}
    assert f"Secret default/site: the TLS material is invalid: {field}" in apply(secret, status=1).stderr
    result = apply(secret, ingress_class(), flags=("-warn-only",), status=int(not is_skipped))
    assert "Secret" not in result.stdout
