"""An API at port 8000 whose few threads store each order in PostgreSQL, and publish it with a confirmation.

Its health check needs a free thread too. Neither client has heartbeats or timeouts.
"""

import http.server
import threading
from concurrent.futures import ThreadPoolExecutor

import pika
import psycopg2

THREADS = ThreadPoolExecutor(4)
own = threading.local()


def order():
    if not hasattr(own, "channel"):
        own.database = psycopg2.connect("host=pg user=postgres")
        own.channel = pika.BlockingConnection(pika.ConnectionParameters("rabbitmq", heartbeat=0)).channel()
        own.channel.queue_declare("orders"), own.channel.confirm_delivery()
    with own.database:
        own.database.cursor().execute("INSERT INTO orders VALUES (now())")
    own.channel.basic_publish("", "orders", "an order")


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        status = 200
        if THREADS.submit(bool if self.path == "/health" else order).exception():
            status = 500
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class Server(http.server.ThreadingHTTPServer):
    def handle_error(self, *_):
        """Ignore callers that have given up."""


Server(("127.0.0.1", 8000), Handler).serve_forever()
