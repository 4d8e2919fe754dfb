"""Three routes to the same application: direct, through Envoy, and through two sidecars."""

import contextlib

from agent.dataplane.control import Ack
from tests.support.envoy.envoy_peer import HTTP, endpoint, running
from tests.support.host.loopback import free_ports
from tests.support.sidecars.mesh_pair import Pair

OPTIONS = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
# By default Envoy drops trailers over HTTP/1.1.
HTTP1 = {"http_protocol_options": {"enable_trailers": True}}


def _envoy_configuration(port, app_port, *, http2):
    route = {"match": {"prefix": "/"}, "route": {"cluster": "api", "timeout": "0s"}}
    manager = {
        "@type": f"{HTTP}.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "in",
        "proxy_100_continue": True,
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        "http_filters": [{"name": "router", "typed_config": {"@type": f"{HTTP}.http.router.v3.Router"}}],
        **HTTP1,
    }
    protocol = {"http2_protocol_options": {}} if http2 else HTTP1
    cluster = {
        "name": "api",
        "load_assignment": {"cluster_name": "api", "endpoints": [{"lb_endpoints": [{"endpoint": endpoint(app_port)}]}]},
        "typed_extension_protocol_options": {
            OPTIONS: {"@type": f"type.googleapis.com/{OPTIONS}", "explicit_http_config": protocol}
        },
    }
    listener = {**endpoint(port), "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}]}
    return {"static_resources": {"listeners": [listener], "clusters": [cluster]}}


@contextlib.contextmanager
def routes_to(directory, app_port, *, between, app_http2):
    """Yield the address of each route by its name. `between` is the sidecars' use of HTTP/2 with each other."""
    envoy_port, outbound_port, inbound_port = free_ports(3)
    with (
        contextlib.closing(Pair(directory)) as pair,
        running(directory, _envoy_configuration(envoy_port, app_port, http2=app_http2), [envoy_port]),
    ):
        config = pair.authority.two_hops(
            outbound_port=outbound_port,
            inbound_port=inbound_port,
            app_port=app_port,
            target={"http2": between, "request_timeout_s": 0.0},
            local_http2=app_http2,
        )
        assert pair.worker.configure(config) == Ack(config.version)
        ports = {"direct": app_port, "envoy": envoy_port, "mesh": outbound_port}
        yield {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        pair.end_test()
