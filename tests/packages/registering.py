"""An application that registers itself."""

from tests.packages.workload_hosts import write_unit

# Arguments: the name, the port or 0, and optionally another port to register. It responds with its caller's name.
APPLICATION = """
import http.server, json, os, signal, socketserver, ssl, sys, urllib.request
name, port = sys.argv[1], int(sys.argv[2])
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        body = self.headers.get("X-Forwarded-Client-Cert", "plaintext").rpartition("/")[2].encode()
        self.send_response(200), self.send_header("Content-Length", len(body)), self.end_headers()
        self.wfile.write(body)
def put(path, body):
    url, headers = f"http://127.0.0.1:8500/v1/agent/service/{path}", {"X-Consul-Token": open(f"/srv/{name}").read(36)}
    urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers, method="PUT"))
socketserver.TCPServer.allow_reuse_address = socketserver.ThreadingMixIn.daemon_threads = True
server = socketserver.ThreadingTCPServer(("", port), Handler)
port = int(sys.argv[3]) if sys.argv[3:] else server.server_address[1]
check = {"HTTP": f"http://127.0.0.1:{port}", "Interval": "10s"}
if "PEM" in os.environ:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(os.environ["PEM"])
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    check |= {"HTTP": f"https://127.0.0.1:{port}", "TLSSkipVerify": True}
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
put("register", {"Name": name, "Port": port, "Address": os.environ.get("ADDRESS"), "Check": check})
try: server.serve_forever()
finally: put(f"deregister/{name}", {})
"""


def define(host, name, arguments, user="www-data", variables=""):
    host.require(f"mesh service token {name} -callers web >/srv/{name}")
    write_unit(host, name, f"User={user}\nExecStart=env {variables} python3 /srv/application.py {name} {arguments}")
