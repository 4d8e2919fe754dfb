"""HTTP/2 clients and applications that tests play themselves, with the h2 library, on blocking sockets and threads."""

import contextlib
import socket
import threading

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import h2.settings

from tests.support.peers.socket_peers import TIMEOUT_S

GRPC = (b"content-type", b"application/grpc")


class Answer:
    """What came of one request."""

    def __init__(self):
        self.status, self.headers, self.body, self.trailers = 0, {}, b"", {}
        self.informational = []
        self.ended, self.reset = False, None

    @property
    def grpc_status(self):
        return {**self.headers, **self.trailers}.get(b"grpc-status")


class Http2Peer:
    """One end of a connection. `settings`: beside the library's own."""

    def __init__(self, sock, *, client, settings=None):
        self.sock = sock
        sock.settimeout(TIMEOUT_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # as every implementation of gRPC does
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=client, header_encoding=None))
        if settings:
            given = {**self.h2.local_settings, **settings}
            self.h2.local_settings = h2.settings.Settings(client=client, initial_values=given)
        self.h2.initiate_connection()
        self.goaway = None
        self.pings = 0  # that the other end has sent
        self.closed = False
        self.flush()

    def flush(self):
        self.sock.sendall(self.h2.data_to_send())

    def events(self):
        """Those of one read; windows are given back at once."""
        data = self.sock.recv(65536)
        self.closed = not data
        events = self.h2.receive_data(data) if data else []
        for event in events:
            if isinstance(event, h2.events.DataReceived) and event.flow_controlled_length:
                with contextlib.suppress(h2.exceptions.StreamClosedError):
                    self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, h2.events.ConnectionTerminated):
                self.goaway = event.error_code, event.last_stream_id
            elif isinstance(event, h2.events.PingReceived):
                self.pings += 1
        if not self.closed:
            with contextlib.suppress(OSError):
                self.flush()
        return events

    def send_body(self, number, data, *, end=False):
        """As far as windows allow; waits for more."""
        while data:
            room = min(self.h2.local_flow_control_window(number), self.h2.max_outbound_frame_size, len(data))
            if not room:
                self.events()
                continue
            self.h2.send_data(number, data[:room])
            data = data[room:]
            self.flush()
        if end:
            self.h2.end_stream(number)
            self.flush()

    def close(self):
        self.sock.close()


class Client(Http2Peer):
    """Sends requests, and collects their answers."""

    def __init__(self, sock):
        super().__init__(sock, client=True)
        self.answers = {}

    def ask(self, path=b"/", *headers, method=b"GET", body=None, end=True, protocol=None):
        """A request; its stream's number. `protocol`: what a CONNECT is for."""
        number = self.h2.get_next_available_stream_id()
        pseudo = [(b":method", method), (b":scheme", b"http"), (b":authority", b"api.test"), (b":path", path)]
        if protocol is not None:
            pseudo.append((b":protocol", protocol))
        self.h2.send_headers(number, [*pseudo, *headers], end_stream=end and body is None)
        self.answers[number] = Answer()
        self.flush()
        if body is not None:
            self.send_body(number, body, end=end)
        return number

    def call(self, path=b"/shop.Catalog/Get", *headers, body=b"\0\0\0\0\1x", end=True):
        """A call of gRPC."""
        return self.ask(path, GRPC, (b"te", b"trailers"), *headers, method=b"POST", body=body, end=end)

    def events(self):
        events = super().events()
        for event in events:
            response = self.answers.get(getattr(event, "stream_id", None))
            if isinstance(event, h2.events.ResponseReceived):
                response.headers = dict(event.headers)
                response.status = int(response.headers[b":status"])
            elif isinstance(event, h2.events.InformationalResponseReceived):
                response.informational.append(dict(event.headers)[b":status"])
            elif isinstance(event, h2.events.DataReceived):
                response.body += event.data
            elif isinstance(event, h2.events.TrailersReceived):
                response.trailers = dict(event.headers)
            elif isinstance(event, h2.events.StreamEnded):
                response.ended = True
            elif isinstance(event, h2.events.StreamReset) and not response.ended:
                response.reset = event.error_code
        return events

    def answer(self, number):
        """The whole answer to a request."""
        response = self.answers[number]
        while not (response.ended or response.reset is not None):
            assert not self.closed, "the connection ended before the answer"
            self.events()
        return response


def joined(fields):
    """Headers by name, those of one name as one."""
    found = {}
    for name, value in fields:
        found[name] = found[name] + b", " + value if name in found else value
    return found


class App:
    """An application that answers each request as `answer(request)` says: (headers, body pieces, trailers), or the
    code of a reset. Trailers None: the stream stays open. With `websockets` it takes those, too, and sends back what
    they say.
    """

    def __init__(self, listener, answer, *, streams_max=100, websockets=False):
        self.listener = listener
        self.answer = answer
        self.settings = {h2.settings.SettingCodes.MAX_CONCURRENT_STREAMS: streams_max}  # of each connection
        if websockets:
            self.settings[h2.settings.SettingCodes.ENABLE_CONNECT_PROTOCOL] = 1
        self.connections = []
        self.requests = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                sock, _ = self.listener.accept()
                threading.Thread(target=self._serve, args=(sock,), daemon=True).start()

    def _serve(self, sock):
        with sock, contextlib.suppress(OSError, h2.exceptions.ProtocolError):
            peer = Http2Peer(sock, client=False, settings=self.settings)
            self.connections.append(peer)
            asked, bodies, chats = {}, {}, set()
            while not peer.closed:
                for event in peer.events():
                    if isinstance(event, h2.events.RequestReceived) and b":protocol" in dict(event.headers):
                        chats.add(event.stream_id)
                        self.requests.append(joined(event.headers))
                        peer.h2.send_headers(event.stream_id, [*OK, (b"sec-websocket-protocol", b"chat")])
                        peer.flush()
                    elif isinstance(event, h2.events.DataReceived) and event.stream_id in chats:
                        peer.send_body(event.stream_id, event.data)
                    elif isinstance(event, h2.events.StreamEnded) and event.stream_id in chats:
                        peer.h2.end_stream(event.stream_id)
                        peer.flush()
                    elif isinstance(event, h2.events.RequestReceived):
                        asked[event.stream_id], bodies[event.stream_id] = joined(event.headers), b""
                    elif isinstance(event, h2.events.DataReceived):
                        bodies[event.stream_id] += event.data
                    elif isinstance(event, h2.events.StreamEnded):
                        number = event.stream_id
                        request = {**asked.pop(number), "body": bodies.pop(number), "connection": peer}
                        self.requests.append(request)
                        self._respond(peer, number, self.answer(request))

    @staticmethod
    def _respond(peer, number, answer):
        if isinstance(answer, int):
            peer.h2.reset_stream(number, answer)
            peer.flush()
            return
        headers, pieces, trailers = answer
        peer.h2.send_headers(number, headers, end_stream=not pieces and trailers == ())
        peer.flush()
        for piece in pieces:
            peer.send_body(number, piece, end=piece is pieces[-1] and trailers == ())
        if trailers:
            peer.h2.send_headers(number, trailers, end_stream=True)
            peer.flush()


OK = [(b":status", b"200")]
GOOD = [(b"grpc-status", b"0")]  # trailers


def echo(request):
    """An application's answer: what it was sent."""
    return OK, [request["body"]] if request["body"] else [], ()


def served(request):
    """Of gRPC."""
    return [*OK, GRPC], [request["body"]], GOOD


def connect(address, port):
    """A client's connection."""
    return Client(socket.create_connection((address, port), TIMEOUT_S))
