"""The counters of a pod's proxies become events that name the port, the caller and the fix."""

import pytest

from mesh.jwt.keys import read_keys
from mesh.jwt.rules import TokenRule
from mesh.jwt.tokens import InvalidJwt, verify
from mesh.kubernetes.outsiders.connection_events import connection_events
from mesh.kubernetes.outsiders.rejections import Rejections
from mesh.kubernetes.resources.call_rules import CallRules
from tests.mesh.kubernetes.resources.clusters import cluster_of
from tests.support.credentials.issuers import ISSUER, jwks, token
from tests.support.sidecars.kubernetes import Cluster, pod, replica, service

API = service("api", {"name": "http", "port": 80, "targetPort": 8080}, {"name": "admin", "port": 81})
CALLER = replica("c", {"a": "b"}, owner="teller", within="bank", address="10.0.0.7")


def messages(exposition, *pods, is_trusted=True, meshed=(), resources=()):
    rules = CallRules(cluster_of(*resources)._replace(services={API.key: API}))
    pods = pods or (pod(),)
    placements = list(Cluster(API, *pods).index.placements.values())
    problems = Rejections().receive_metrics(exposition, [placement.workload for placement in placements])
    return [
        event.message
        for problem in problems
        for event in connection_events(
            problem, placements[0], rules, [CALLER], is_trusted=is_trusted, is_in_mesh=meshed.__contains__
        )
    ]


def connects(total, failed, labels='envoy_cluster_name="local_app"'):
    counts = {"total": total, "connect_fail": failed}.items()
    return "".join(f'envoy_cluster_upstream_cx_{name}{{local_cluster="api_shop",{labels}}} {n}\n' for name, n in counts)


def rejected(address):
    return (
        'mesh_tls_handshake_failures_total{local_cluster="api_shop",cause="malformed"} 1\n'
        f'mesh_inbound_rejected_connections_total{{local_cluster="api_shop",source_address="{address}"}} 1\n'
    )


def test_a_refused_target_port_is_named_with_the_ports_that_the_pod_declares():
    (message,) = messages(connects(5, 5), pod(app={"ports": [{"containerPort": 9898}]}))
    assert message.startswith("connections to port 8080 of its pods, the target of its port 80, are refused")
    assert message.endswith("set targetPort to a port that the pods declare: 9898")
    (message,) = messages(connects(5, 5, 'envoy_cluster_name="local_app",service_port="admin"'))
    assert "make the application listen on port 81 at 0.0.0.0 or the pod's IP, and not only 127.0.0.1" in message


def tls_rule(name, mode):
    return "DestinationRule", name, f"{{host: api.shop.svc.cluster.local, trafficPolicy: {{tls: {{mode: {mode}}}}}}}"


@pytest.mark.parametrize(
    ("resource", "fix"),
    [
        (tls_rule("shop/a", "SIMPLE"), "from DestinationRule shop/a (trafficPolicy.tls.mode: SIMPLE)"),
        (tls_rule("bank/a", "MUTUAL"), "from another namespace's DestinationRule"),
        (("BackendTLSPolicy", "shop/a", "{targetRefs: [{kind: Service, name: api}]}"), "from BackendTLSPolicy shop/a"),
        (("Sidecar", "bank/a", "{egress: [{hosts: [./*]}]}"), "of another namespace's Sidecar, which hides it"),
        (("Sidecar", "bank/a", "{egress: [{hosts: [shop/*]}]}"), "calls the Service's cluster IP"),
        (tls_rule("shop/a", "ISTIO_MUTUAL"), "calls the Service's cluster IP"),
        (tls_rule("other/a", "SIMPLE"), "calls the Service's cluster IP"),
    ],
)
def test_the_event_for_a_rejected_caller_in_the_mesh_names_only_the_resource_at_fault(resource, fix):
    (message,) = messages(rejected("10.0.0.7"), meshed=[CALLER], resources=[resource])
    assert "although the caller is in the mesh" in message
    assert message.endswith(fix)
    assert ("DestinationRule" in message) == ("DestinationRule" in fix)
    assert "add the caller" not in message


def jwt_errors(rule, **claims):
    """Return the counter of a proxy that has verified a JWT."""
    with pytest.raises(InvalidJwt) as caught:
        verify(
            claims.pop("raw", None) or token(at_s=1000, **claims), rule, read_keys(jwks()), claims.get("now_s", 1000)
        )
    return f'mesh_inbound_bad_tokens_total{{local_cluster="api_shop",reason="{caught.value}"}} 1\n'


@pytest.mark.parametrize(
    ("rule", "claims", "expected"),
    [
        (TokenRule(issuer=f"{ISSUER}/"), {}, f'shop/users (issuer: "{ISSUER}/"): Jwt issuer is not configured'),
        (TokenRule(audiences=("apj",)), {}, 'shop/users (audiences: "apj"): Audiences in Jwt are not allowed'),
        (TokenRule(), {"key_id": "other"}, 'shop/users (jwksUri: "http://idp/keys"): Jwks doesn'),
        (TokenRule(), {"number": 1}, 'shop/users (jwksUri: "http://idp/keys"): Jwt verification fails'),
        (TokenRule(), {"now_s": 10**6}, "shop/users: Jwt is expired"),
        (TokenRule(), {"nbf": 2000}, "shop/users: Jwt not yet valid"),
        (TokenRule(), {"raw": b"opaque"}, "shop/users: Jwt is not in the form"),
        (TokenRule(), {"raw": b"x.y.z"}, "shop/users: Jwt header is an invalid Base64url"),
        (TokenRule(), {"raw": b"abcd.y.z"}, "shop/users: Jwt header is an invalid JSON"),
        (TokenRule(), {"raw": b"eyJhbGciOiJub25lIn0.e30.z"}, "shop/users: Jwt header [alg] is not supported"),
    ],
)
def test_a_rejected_jwt_is_reported_with_its_request_authentication_and_the_reason(rule, claims, expected):
    users = f"{{jwtRules: [{{issuer: '{ISSUER}/', audiences: [apj], jwksUri: 'http://idp/keys'}}]}}"
    others = "{selector: {matchLabels: {tier: b}}}"
    resources = ("RequestAuthentication", "shop/users", users), ("RequestAuthentication", "shop/others", others)
    (message,) = messages(jwt_errors(rule, **claims), resources=resources)
    assert message.startswith(f"JWTs are rejected by RequestAuthentication {expected}")


def test_a_sidecar_cannot_put_its_own_text_into_an_event_about_jwts():
    counter = 'mesh_inbound_bad_tokens_total{local_cluster="api_shop",reason="any text"} 1\n'
    assert not messages(counter, resources=[("RequestAuthentication", "shop/users", "{}")])


def test_a_restart_a_rollout_an_unlisted_port_and_an_upstream_are_no_refused_port():
    assert not messages(connects(6, 5))
    assert not messages(connects(2, 2))
    assert not messages(connects(5, 5), pod(), pod(name="starting", status={}))
    assert not messages(connects(5, 5, 'envoy_cluster_name="local_app",service_port="9090"'))
    assert not messages(connects(5, 5, 'envoy_cluster_name="db"'))


@pytest.mark.parametrize(
    ("address", "is_trusted", "source"),
    [
        ("10.0.0.7", True, " from Deployment bank/teller"),
        ("10.0.0.7", False, " from 10.0.0.7"),
        ("10.0.0.8", True, " from 10.0.0.8"),
        ("any text", False, ""),
    ],
)
def test_a_rejected_caller_is_named_and_should_join_the_mesh(address, is_trusted, source):
    (message,) = messages(rejected(address), is_trusted=is_trusted)
    assert message.startswith(f"connections{source} to port 8080 are rejected")
    assert message.index("add the caller to the mesh") < message.index("mesh/open-ports=80,")
