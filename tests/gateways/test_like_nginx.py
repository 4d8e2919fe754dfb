"""The most used annotations of ingress-nginx: the same requests get the same results from Mesh and a real nginx."""

import base64
import http.client
import http.server
import json
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from typing import NamedTuple

import grpc
import pytest

from tests.gateways.ingress_nginx import HTTP_PORT, HTTPS_PORT, nginx
from tests.support.agents.processes import wait_until
from tests.support.credentials.secrets import secret
from tests.support.gateways.gateway_agent import WAIT_S, gateway_mesh
from tests.support.gateways.gateway_listeners import browser
from tests.support.gateways.ingresses import ingress, ingress_class, path, with_tls
from tests.support.host.loopback import loopback_address
from tests.support.host.needs import needs
from tests.support.peers.external_servers import ExternalCa, server_context
from tests.support.resources import login

pytestmark = needs("nginx")

CA, MIB, ANY = ExternalCa(), 1024 * 1024, "ImplementationSpecific"
SERVED, PARTNER, STRANGER = CA.issue("*.shop.test"), CA.issue("partner"), ExternalCa("another CA").issue("stranger")
WEB = path("/", "web")


def site(name, *paths, tls=False, **annotations):
    host = f"{name.partition('-')[0]}.shop.test"
    return ingress(name, *(paths or (WEB,)), host=host, spec=with_tls("shop", host) if tls else None, **annotations)


STAFF = {"auth_type": "basic", "auth_secret": "users", "auth_realm": "Staff only"}
CLIENTS = {"tls": True, "auth_tls_secret": "default/shop"}
HEADERS = r"""
more_set_headers "X-Frame-Options: DENY" 'X-Share: 100% of $scheme';  # replaces the backend's
more_clear_headers Server;
proxy_hide_header X-Powered-By;
add_header Cache-Control "no-store; \"a\"" always;
add_header X-Added yes;
proxy_set_header X-Client "$remote_addr ${request_method} $best_http_host$request_uri $http_x_given";
proxy_set_header Accept-Encoding "";
more_set_input_headers "X-Input: set";
chunked_transfer_encoding off;
"""
GUARDS = r"""
if ($request_method = OPTIONS) { add_header X-Added preflight always; return 204; }
if ($request_method !~ ^(GET|POST)$) { return 405; }
if ($http_user_agent ~* "bot|spider") { return 403 "no robots"; }
if ($http_x_key = "") { return 401; }
if ($request_uri ~ "debug=1") { return 404; }
if ($host ~ ^other\.shop\.test$) { return 410; }
rewrite ^/app/old/(.*)$ https://new.test/$1 permanent;
rewrite ^/app/bare /app/? redirect;
rewrite ^(/app/whole.*)$ https://new.test$1;
location ~ /private/ { deny all; }
more_set_headers "X-Share: all";
"""
CLOUD = r"""
server_tokens off;
proxy_hide_header X-Powered-By;
add_header X-Added server always;
proxy_set_header X-Client ignored;
if ($http_x_key = moved) { return 308 https://new.test$request_uri; }
rewrite ^/.well-known/finger /api/finger last;
rewrite ^/.well-known/meta /public.php?service=meta;
location = /.well-known/dav { return 301 $scheme://$host/remote.php/dav; }
location = /robots.txt { allow all; access_log off; }
location ~ ^/(?:config|data)/ { deny all; }
location ~* \.bak$ { return 410; }
location ^~ /a { return 402; }
location /api/internal { internal; }
location /@team { deny all; }
"""
OAUTH2_PROXY = """
auth_request_set $user $upstream_http_x_auth_request_user;
proxy_set_header Remote-User $user;
auth_request_set $token $upstream_http_authorization;
proxy_set_header X-Token "Bearer $token";
more_clear_input_headers X-Given;
"""
CHECKED = {"auth_url": "http://api:8080/check", "auth_response_headers": "X-Seen,Authorization"}
INGRESSES = (
    site("headers", configuration_snippet=HEADERS, enable_cors="true"),
    site("guards", path("/app", "web", ANY), configuration_snippet=GUARDS),
    site("guards-other", path("/", "api")),
    site("nested", path("/app(/|$)", "web", ANY), use_regex="true", configuration_snippet=GUARDS),
    site("cloud", WEB, path("/api", "api"), path("/exact.bak", "api", "Exact"), server_snippet=CLOUD),
    site("inside", configuration_snippet="deny 192.0.2.1; allow 127.0.0.0/8; deny all;", server_snippet="deny all;"),
    site("inside-other", path("/other", "api")),
    site("outside", configuration_snippet="allow 192.0.2.0/24; deny all;"),
    site("closing", tls=True, server_snippet="if ($scheme = http) { return 444; }"),
    site(
        "oauth",
        **CHECKED,
        auth_signin="https://login.test/start?rd=$scheme://$best_http_host$request_uri",
        configuration_snippet=OAUTH2_PROXY,
        auth_snippet="proxy_set_header X-Forwarded-Host $http_host; proxy_set_header X-Verb $request_method;",
    ),
    site("plain", WEB, path("/a", "api"), path("/a/b", "web", "Exact"), path("/c", "api", ANY), path("/d/", "api")),
    site("root", path("/app", "api"), WEB, rewrite_target="/"),
    site("same", rewrite_target="/"),
    site("strip", path("/api(/|$)(.*)", "api", ANY), use_regex="true", rewrite_target="/$2"),
    site("strip-other", path("/exact", "web", "Exact"), path("/pre", "web")),
    site("one", path("/?(.*)", "web", ANY), path("/v1/?(.*)", "api", ANY), rewrite_target="/$1"),
    site("query", path("/user/([0-9]+)", "api", ANY), rewrite_target="/users?id=$1"),
    site("away", path("/(.*)", "web", ANY), rewrite_target="https://other.test/x/$1"),
    site("moved", rewrite_target="https://other.test/page"),
    site("regex", path("/n/[0-9]{2}$", "api", ANY), path("/n/.*", "web", ANY), path("/p", "api"), use_regex="true"),
    site("tls", path("/a", "web"), path("/.well-known/acme-challenge/x", "api", ANY), tls=True),
    site("both", tls=True, ssl_redirect="false"),
    site("notls", ssl_redirect="true"),
    site("forced", force_ssl_redirect="true", ssl_redirect="false"),
    site("small", proxy_body_size="1k"),
    site("large", proxy_body_size="2M"),
    site("endless", proxy_body_size="0"),
    site("read", proxy_read_timeout="1"),
    site("send", proxy_send_timeout="1", proxy_read_timeout="1", proxy_body_size="0"),
    site("connect", path("/", "unreachable"), proxy_connect_timeout="1"),
    site("http", backend_protocol="HTTP"),
    site("https", path("/", "secure"), backend_protocol="HTTPS"),
    site("grpc", path("/", "grpc"), tls=True, backend_protocol="GRPC"),
    site("partners", **CLIENTS, auth_tls_verify_client="on"),
    site("paged", **CLIENTS, auth_tls_error_page="https://help.test/denied"),
    site("optional", **CLIENTS, auth_tls_verify_client="optional"),
    site("anyone", **CLIENTS, auth_tls_verify_client="off"),
    site("office", whitelist_source_range="192.0.2.0/24", enable_cors="true"),
    site("local", whitelist_source_range="192.0.2.0/24,127.0.0.0/8"),
    site("banned", whitelist_source_range="0.0.0.0/0", denylist_source_range="127.0.0.0/8", **STAFF),
    site("staff", enable_cors="true", **STAFF),
    site("guarded", tls=True, **STAFF),
    site("open", enable_cors="true"),
    site(
        "cors",
        enable_cors="true",
        cors_allow_origin="https://*.a.test, http://b.test:81",
        cors_allow_headers="X-A, X-B",
    ),
    site("corstls", tls=True, enable_cors="true", cors_allow_origin="https://x.a.test", proxy_body_size="1k"),
)


class Case(NamedTuple):
    """A request to `URL`, whose host is the first label of a site. `status` is nginx's, which guards the comparison.

    `mesh` has the parts of the result in which Mesh is known to differ, and `received` the request headers to compare.
    """

    url: str
    status: int
    method: str = "GET"
    headers: tuple[tuple[str, str], ...] = ()
    body_bytes: int = 0
    client: object = None
    received: tuple[str, ...] = ("host",)
    mesh: tuple[tuple[str, object], ...] = ()
    returned: tuple[str, ...] = ()  # further headers of the response to compare


def case(url, status=200, *, mesh=None, headers=None, **more):
    return Case(url, status, headers=tuple((headers or {}).items()), mesh=tuple((mesh or {}).items()), **more)


def cases(start, *ends, **more):
    return [case(start + one, **more) for one in ends]


def upload(url, body_bytes, status=200, **more):
    return case(url, status, method="POST", body_bytes=body_bytes, **more)


def from_origin(url, origin, status=200, **more):
    asked = {"access-control-request-method": "PUT"} if more.get("method") == "OPTIONS" else {}
    return case(url, status, headers={"origin": origin, **asked}, **more)


def as_user(name, password, status):
    header = {"authorization": "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()}
    return case("http://staff/", status, headers=header, received=("authorization",))


def forwarded(backend, target, name):
    return {"backend": backend, "path": target, "size": 0, "received host": f"{name}.shop.test"}


CALL = case("grpc://grpc/Echo/Say", 0)
NO_HANDSHAKE = {"status": None}  # Python cannot finish one with a certificate that it cannot verify
CHUNKED = {"transfer-encoding": "chunked"}
FORWARDED = (
    "x-real-ip",
    "x-scheme",
    "proxy",
    *(f"x-forwarded-{one}" for one in ("for", "host", "port", "proto", "scheme")),
)
IDENTITY = ("ssl-client-verify", "ssl-client-subject-dn", "ssl-client-issuer-dn")
EDITED = {
    "returned": ("x-frame-options", "x-share", "x-powered-by", "cache-control", "x-added", "set-cookie"),
    "received": ("x-client", "accept-encoding", "x-input", "remote-user", "x-token", "x-seen", "authorization"),
}
FORGED = dict.fromkeys((*EDITED["received"], "x-given", "x-verb"), "forged")
KEY = {"x-key": "1"}
CASES = {
    "configuration-snippet": [
        case(
            "http://headers/a?b", headers=FORGED, received=EDITED["received"], returned=("server", *EDITED["returned"])
        ),
        case("http://headers/failing", 500, **EDITED, mesh={"x-added": "yes"}),  # the dry run has a note
        *(
            one
            for host in ("http://guards", "http://nested")
            for one in (
                *cases(host, "/app", "/app/a?b=/private/", headers=KEY, **EDITED),
                case(f"{host}/app", 204, method="OPTIONS", **EDITED),
                case(f"{host}/app/a", 405, method="PUT", **EDITED),
                case(f"{host}/app?a", 401),
                case(f"{host}/app/", 403, headers=KEY | {"user-agent": "a Spider/1"}),
                case(f"{host}/app?debug=1", 404, headers=KEY),
                *cases(host, "/app/old/", "/app/old/a/b?c=d", status=301, headers=KEY),
                case(f"{host}/app/whole/a?b", 302, headers=KEY),
                case(f"{host}/app/bare?a", 302, headers=KEY | {"host": f"{host[7:]}.shop.test"}),
                *cases(host, "/app/private/a", "/app//%70rivate/?a", status=403, headers=KEY),
            )
        ),
        *cases("http://guards", "/", "/private/a", "/ap/private/", **EDITED),
        case("http://inside/"),
        case("http://outside/", 403),
    ],
    "server-snippet": [
        *cases("http://cloud", "/", "/api", "/api/a", "/exact.bak", "/x/data/", "/Data/", headers=FORGED, **EDITED),
        *cases("http://cloud", "/.well-known/finger?a=b", "/.well-known/meta", "/.well-known/meta.json?a=b", **EDITED),
        case("http://cloud/data/a?b", 308, headers={"x-key": "moved"}, **EDITED),
        case("http://cloud/.well-known/dav?a", 301, **EDITED),
        *cases("http://cloud", "/robots.txt", "/api/internal/a", status=404),
        *cases("http://cloud", "/data/a", "//config/", "/x/../%64ata/", "/@team", "/%40team/a", status=403),
        case("http://cloud/data%2Fa", 403, mesh={"status": 400}),
        *cases("http://cloud", "/b.BAK", "/api/b.bak?c", status=410),
        case("http://cloud/ab", 402),
        case("http://inside/other", 403),
        case("http://closing/", None, mesh={"status": 403}),  # the dry run has a note
        case("https://closing/"),
    ],
    "auth-snippet": [
        case("http://oauth/a?b=c", 302),
        *(case("http://oauth/a", headers=FORGED | {"cookie": one}, **EDITED) for one in ("user", "anonymous")),
        upload("http://oauth/a", 10, headers={"cookie": "user"}, **EDITED),
    ],
    "none": [
        *cases("http://plain", "/", "/a", "/a/", "/ab", "/A", "/a/b", "/a/b/", "/cd", "/d/e", "/a%2Fb", "/a/b?c=%20"),
        *cases("http://plain", "//a", "/x/../a", "/%61", mesh={"path": "/a"}),  # Mesh forwards the path that it matched
        # Kubernetes specifies that the Prefix /d/ matches /d.
        case("http://plain/d", 301, mesh={"status": 200, "location": None} | forwarded("api", "/d", "plain")),
        *(case(f"{one}://both/hsts") for one in ("http", "https")),
        case("https://guarded/hsts", 401),
        upload("https://corstls/hsts", 2048, 413),
        case("http://plain/", received=FORWARDED),
        case("https://both/", received=FORWARDED),
        case("http://plain/forged", headers=dict.fromkeys(FORWARDED, "192.0.2.1"), received=FORWARDED),
    ],
    "rewrite-target": [
        *cases("http://root", "/app", "/app/a/b?c=d", "/APPLE", "/other"),
        *cases("http://same", "/", "/a/b?c=d"),
        *cases("http://strip", "/api", "/api/", "/API/a/b/?c=d&e", "/api/a%20b", "/api/a%3Fb", "/api/%C3%A4"),
        *cases("http://strip", "/api//a", "/api/a+b;c=d", "/api/100%25", "/Exactly", "/pre/a", "/prefix"),
        *cases("http://strip", "/", "/apis", "/x/api", status=404),
        *cases("http://one", "/", "/a", "/v1", "/v1/a/b", "/v10"),
        *cases("http://query", "/user/7", "/user/7/x?a=b"),
        case("http://strip/api/a%2Fb", mesh={"path": "/a%2Fb"}),  # the backend sees the segments that were matched
        *cases("http://away", "/", "/a/b", "/a%20b/?c=d", status=302),
        *cases("http://moved", "/a", "/a?b=c", status=302),
    ],
    "use-regex": [*cases("http://regex", "/n/12", "/N/12?a", "/n/123", "/page"), case("http://regex/x/n/12", 404)],
    "ssl-redirect": [
        *cases("http://tls", "/a", "/a/b?c=d", "/a/%20", "/other", status=308),
        *cases("http://tls", "/a/b/", "/a/b/?c", "/other/", status=308),
        upload("http://tls/a", 10, 308),
        case("http://tls/a", 308, headers={"host": "tls.shop.test:8080"}),
        case("http://tls/.well-known/acme-challenge/x"),
        case("https://tls/a"),
        case("https://tls/other", 404),
        case("http://both/a"),
        case("http://notls/a"),
    ],
    "force-ssl-redirect": [
        case("http://forced/a?b", 308),
        case("http://forced/a", 308, headers={"x-forwarded-proto": "https"}),
    ],
    "proxy-body-size": [
        *(
            upload(f"http://{name}/", limit + more, 413 if more else 200, headers=headers)
            for name, limit in (("plain", MIB), ("small", 1024), ("large", 2 * MIB))
            for more in (0, 1)
            for headers in ({}, CHUNKED)
        ),
        upload("http://endless/", 3 * MIB),
    ],
    "proxy-read-timeout": [case("http://read/silent", 504)],
    "proxy-send-timeout": [upload("http://send/silent", 48 * MIB, 504)],
    "proxy-connect-timeout": [case("http://connect/", 504)],
    "backend-protocol": [case("http://http/a"), case("http://https/a"), CALL],
    "auth-tls-secret": [
        case("https://partners/", client=PARTNER),
        case("https://partners/who", client=PARTNER, headers=dict.fromkeys(IDENTITY, "forged"), received=IDENTITY),
        case("https://partners/", 400),
        case("https://partners/", 400, headers={"x-forwarded-client-cert": "Hash=1", "ssl-client-verify": "SUCCESS"}),
        case("https://partners/", 400, client=STRANGER, mesh=NO_HANDSHAKE),
        case("http://partners/a", 308),
    ],
    "auth-tls-verify-client": [
        *(
            case("https://optional/", client=one, headers=dict.fromkeys(IDENTITY, "SUCCESS"), received=IDENTITY)
            for one in (None, PARTNER)
        ),
        case("https://optional/", 400, client=STRANGER, mesh=NO_HANDSHAKE),
        case("https://anyone/"),
        case("https://anyone/", headers=dict.fromkeys(IDENTITY[1:], "forged"), received=IDENTITY[1:]),
    ],
    "auth-tls-error-page": [
        case("https://paged/", client=PARTNER),
        case("https://paged/a?b", 302),
        case("https://paged/", 302, client=STRANGER, mesh=NO_HANDSHAKE | {"location": None}),
    ],
    "enable-cors": [
        case("http://open/"),
        case("http://open/", 204, method="OPTIONS"),
        from_origin("http://open/", "https://a.test"),
        from_origin("http://open/", "https://a.test", 204, method="OPTIONS"),
        from_origin("http://open/failing", "https://a.test", 500),
        from_origin("http://plain/", "https://a.test", method="OPTIONS"),
    ],
    "cors-allow-origin": [
        case("http://cors/"),
        *(from_origin("http://cors/", one) for one in ("https://x.a.test", "https://X.A.test", "http://b.test:81")),
        *(from_origin("http://cors/", one) for one in ("https://a.test", "https://x.y.a.test", "http://b.test")),
        from_origin("http://cors/", "https://x.a.test.evil.test"),
        from_origin("http://cors/", "https://evil.test", method="OPTIONS"),
        from_origin("http://corstls/a", "https://x.a.test", 308),
    ],
    "whitelist-source-range": [
        case("http://office/", 403),
        case("http://office/", 403, headers={"x-forwarded-for": "192.0.2.1", "x-real-ip": "192.0.2.1"}),
        from_origin("http://office/", "https://a.test", 204, method="OPTIONS"),
        upload("http://banned/", 2 * MIB, 413, mesh={"status": 403}),  # Mesh authorizes first
        case("http://local/"),
        case("http://banned/", 403),
    ],
    "auth-type": [
        case("http://staff/", 401),
        from_origin("http://staff/", "https://a.test", 204, method="OPTIONS"),
        *(as_user(user, login.PASSWORD, 200) for user in login.HASHES),
        as_user("apr1", "wrong", 401),
        as_user("APR1", login.PASSWORD, 401),
    ],
    "cors-allow-headers": [from_origin("http://cors/", "https://x.a.test", 204, method="OPTIONS")],
}


class Backend(http.server.BaseHTTPRequestHandler):
    """An application that responds with the request. For `/silent`, it neither reads nor responds."""

    protocol_version = "HTTP/1.1"

    def respond(self):
        if self.path == "/silent":
            self.server.stopped.wait()
            return
        if self.path == "/check":
            self.decide()
            return
        size = len(self.rfile.read(int(self.headers.get("content-length", 0))))
        while "transfer-encoding" in self.headers and (chunk := int(self.rfile.readline(), 16)) >= 0:
            size += len(self.rfile.read(chunk + 2)) - 2
            if not chunk:
                break
        headers = {name.lower(): ", ".join(self.headers.get_all(name)).strip() for name in self.headers}
        target = self.requestline.split()[1]  # `path` has its first slashes merged
        body = json.dumps({"backend": self.server.name, "path": target, "size": size, "headers": headers}).encode()
        self.send_response(500 if self.path == "/failing" else 200)
        self.send_header("content-length", str(len(body)))
        self.send_header("x-backend", "yes")
        for name in ("x-powered-by", "x-frame-options", "cache-control"):
            self.send_header(name, "backend")
        self.end_headers()
        self.wfile.write(body)

    def decide(self):
        """Respond as the provider of an `auth-url`, and report some headers of the check in `x-seen`."""
        self.send_response(200 if "cookie" in self.headers else 401)
        self.send_header("content-length", "0")
        seen = ("x-forwarded-host", "x-verb", "x-given", "x-original-url")
        self.send_header("x-seen", " ".join(self.headers.get(name, "-") for name in seen))
        for name in ("x-auth-request-user", "authorization", "set-cookie") if self.headers["cookie"] == "user" else ():
            self.send_header(name, f"{name}=ann")
        self.end_headers()

    do_GET = do_POST = do_OPTIONS = respond

    def log_message(self, *_arguments):
        pass


def serve(stack, name, address):
    server = stack.enter_context(http.server.ThreadingHTTPServer((address, 8080), Backend))
    server.name, server.stopped, server.handle_error = name, threading.Event(), lambda *_: None
    if name == "secure":
        server.socket = server_context(STRANGER).wrap_socket(
            server.socket, server_side=True, do_handshake_on_connect=False
        )
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    stack.callback(server.shutdown)
    stack.callback(server.stopped.set)


def serve_grpc(stack, address):
    say = {"Say": grpc.unary_unary_rpc_method_handler(lambda request, _context: request)}
    server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("Echo", say)])
    server.add_insecure_port(f"{address}:8080")
    server.start()
    stack.callback(server.stop, None)


def register_unreachable(stack, mesh):
    """Register an instance whose host ignores connection attempts, because its queue is full."""
    address = loopback_address()
    stack.enter_context(socket.create_server((address, 8080), backlog=0))
    stack.enter_context(socket.create_connection((address, 8080)))
    proxy = {
        "Kind": "connect-proxy",
        "Service": "unreachable-sidecar",
        "Proxy": {"DestinationServiceName": "unreachable"},
    }
    for service in ({"Service": "unreachable"}, proxy):
        mesh.agent.put("/v1/catalog/register", {"Node": "far", "Address": address, "Service": service | {"Port": 8080}})
    return address


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    """The addresses of nginx and of a gateway, with the same Ingresses and backends."""
    with gateway_mesh(tmp_path_factory.mktemp("agent")) as mesh, ExitStack() as stack:
        backends = {name: mesh.backend(name, echo=False) for name in ("web", "api", "secure", "grpc")}
        for name in ("web", "api", "secure"):
            serve(stack, name, backends[name])
        serve_grpc(stack, backends["grpc"])
        backends["unreachable"] = register_unreachable(stack, mesh)
        gateway = mesh.gateway("mesh", config={"ingress_nginx_defaults": True})
        mesh.apply(
            ingress_class(),
            secret(SERVED.chain_pem, SERVED.key_pem, ca_crt=CA.bundle.ca_pem),
            login.users(),
            *INGRESSES,
        )
        mesh.wait(443, host="both.shop.test", tls=browser(CA))
        for name, target in (("plain", "/a"), ("https", "/")):
            mesh.wait(path=target, host=f"{name}.shop.test")
        wait_until(lambda: result(gateway, CALL)["status"] == 0, timeout_s=WAIT_S)
        mesh.wait(host="staff.shop.test", until=401)
        endpoints = {name: [f"{one}:8080"] for name, one in backends.items()}
        files = {"served.pem": SERVED.chain_pem + SERVED.key_pem, "clients.pem": CA.bundle.ca_pem}
        files["users"] = login.users()["stringData"]["auth"]
        with nginx(tmp_path_factory.mktemp("nginx"), INGRESSES, endpoints, files) as address:
            yield address, gateway


def result(address, sent):
    """Return what the client and the backend saw. The status is 0 for gRPC's OK, and None without a response."""
    scheme, _, name, target = sent.url.split("/", 3)
    host = f"{name}.shop.test"
    if scheme == "grpc:":
        trusted = grpc.ssl_channel_credentials(CA.bundle.ca_pem.encode())
        options = (("grpc.ssl_target_name_override", host), ("grpc.enable_http_proxy", 0))
        with grpc.secure_channel(f"{address}:{HTTPS_PORT}", trusted, options) as channel:
            try:
                return {"status": 0, "body": channel.unary_unary(f"/{target}")(b"hello", WAIT_S)}
            except grpc.RpcError as error:
                return {"status": error.details()}
    port = HTTPS_PORT if scheme == "https:" else HTTP_PORT
    with closing(socket.create_connection((address, port), WAIT_S / 2)) as plain, ExitStack() as stack:
        try:
            connection = plain
            if scheme == "https:":
                connection = stack.enter_context(browser(CA, sent.client).wrap_socket(plain, server_hostname=host))
            send(connection, sent, f"/{target}", host)
            return observed(stack.enter_context(http.client.HTTPResponse(connection)), sent)
        except TimeoutError:
            return {"status": "timeout"}
        except ssl.SSLError, ConnectionError:
            return {"status": None}


def send(connection, sent, target, host):
    headers, body = {"host": host, **dict(sent.headers)}, b"x" * sent.body_bytes
    if "transfer-encoding" in headers:
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    elif body:
        headers["content-length"] = len(body)
    lines = (f"{sent.method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", "")
    connection.sendall("\r\n".join(lines).encode())

    def send_body():
        with suppress(OSError):  # a proxy may respond before it has read everything
            connection.sendall(body)

    if isinstance(connection, ssl.SSLSocket):  # two threads must not use it; these bodies are small
        send_body()
    elif body:
        threading.Thread(target=send_body, daemon=True).start()


def observed(response, sent):
    response.begin()
    # Browsers read the other CORS headers only in the response to a preflight.
    cors = ("",) if sent.method == "OPTIONS" else ("allow-origin", "allow-credentials", "expose-headers")
    compared = (
        "location",
        "www-",
        *(f"access-control-{one}" for one in cors),
        *(["strict-"] if "hsts" in sent.url else []),
    )
    found = {name.lower(): value for name, value in response.getheaders() if name.lower().startswith(compared)}
    found = {name: value.replace(", ", ",").removesuffix(',charset="UTF-8"') for name, value in found.items()} | {
        "status": response.status
    }
    found |= {name: response.getheader(name) for name in sent.returned}
    if response.getheader("x-backend"):
        request = json.loads(response.read())
        headers = request.pop("headers")
        found |= request | {f"received {name}": headers.get(name) for name in sent.received}
    return found


@pytest.mark.parametrize("annotation", CASES)
def test_mesh_responds_like_nginx(addresses, annotation):
    differences = []
    for sent in CASES[annotation]:
        theirs, ours = (result(one, sent) for one in addresses)
        assert theirs["status"] == sent.status, (sent, theirs)
        differing = {name: ours.get(name) for name in theirs | ours if ours.get(name) != theirs.get(name)}
        if differing != dict(sent.mesh):
            request = f"{sent.method} {sent.url} {dict(sent.headers)}"
            differences.append(
                f"{request}: nginx { ({name: theirs.get(name) for name in differing}) }, Mesh {differing}"
            )
    assert not differences, "\n".join(differences)
