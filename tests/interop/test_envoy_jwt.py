"""A real Envoy with its JWT filter answers every bad token with the status, text and challenge that we do."""

import time
from http.client import HTTPConnection

from mesh.http.head import RequestHead
from mesh.jwt.callers import Callers
from mesh.jwt.rules import TokenRule
from mesh.proxy.replies import bad_token
from tests.support.credentials.issuers import ISSUER, answers, jwks
from tests.support.envoy.envoy_peer import HTTP, LIMIT_S, endpoint, running
from tests.support.host.loopback import free_ports
from tests.support.host.needs import needs

pytestmark = needs("envoy")


def configuration(port, keys):
    """As Istio makes it of a RequestAuthentication."""
    provider = {"issuer": ISSUER, "audiences": ["api"], "local_jwks": {"inline_string": keys}}
    needs = {"requires_any": {"requirements": [{"provider_name": "one"}, {"allow_missing": {}}]}}
    tokens = {
        "@type": f"{HTTP}.http.jwt_authn.v3.JwtAuthentication",
        "providers": {"one": provider},
        "rules": [{"match": {"prefix": "/"}, "requires": needs}],
    }
    manager = {
        "@type": f"{HTTP}.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "in",
        "route_config": {
            "virtual_hosts": [
                {
                    "name": "all",
                    "domains": ["*"],
                    "routes": [{"match": {"prefix": "/"}, "direct_response": {"status": 200}}],
                }
            ]
        },
        "http_filters": [
            {"name": "envoy.filters.http.jwt_authn", "typed_config": tokens},
            {"name": "envoy.filters.http.router", "typed_config": {"@type": f"{HTTP}.http.router.v3.Router"}},
        ],
    }
    filters = [{"name": "envoy.filters.network.http_connection_manager", "typed_config": manager}]
    return {
        "static_resources": {"listeners": [{"name": "in", **endpoint(port), "filter_chains": [{"filters": filters}]}]}
    }


def test_envoy_and_mesh_respond_alike_to_jwts(tmp_path):
    (port,) = free_ports(1)
    now_s, keys = time.time(), jwks()
    callers = Callers([TokenRule(issuer=ISSUER, audiences=("api",), keys=keys)], ())
    with running(tmp_path, configuration(port, keys), [port]):
        for name, (token, _) in answers(int(now_s)).items():
            connection = HTTPConnection("127.0.0.1", port, timeout=LIMIT_S)
            header = b"Bearer " + token
            connection.request("GET", "/a", headers={"host": "api", "authorization": header})
            response = connection.getresponse()
            theirs = response.status, response.read(), response.getheader("www-authenticate")
            connection.close()
            request = RequestHead(b"GET", b"/a", None, b"api", ((b"authorization", header),))
            rejection = callers.identify(request, now_s).refusal
            ours = 200, b"", None
            if rejection is not None:
                reply = bad_token(rejection.status, str(rejection), request)
                ours = reply.status, reply.body, dict(reply.headers)[b"www-authenticate"].decode()
            assert ours == theirs, name
