"""The twin test's web application. `/` returns its name, and `/PROTOCOL/HOST/PORT` returns the name of that server."""

import os
from urllib.request import urlopen

import pymysql
import redis

TIMEOUT_S = 2


def call_http(host, port):
    with urlopen(f"http://{host}:{port}/", timeout=TIMEOUT_S) as response:
        return response.read().decode()


def call_redis(host, port):
    with redis.Redis(host, port, socket_timeout=TIMEOUT_S, retry=None) as cache:
        return cache.config_get("dbfilename")["dbfilename"]


def call_mysql(host, port):
    timeouts = {"connect_timeout": TIMEOUT_S, "read_timeout": TIMEOUT_S}
    with pymysql.connect(host=host, port=port, user="root", password="change-me", **timeouts) as db:
        cursor = db.cursor()
        cursor.execute("show databases like '%db'")
        return cursor.fetchone()[0].replace("_", "-")


CALLS = {"http": call_http, "redis": call_redis, "mysql": call_mysql}


def serve(request, respond):
    status, text = "200 OK", os.environ["NAME"]
    if request["PATH_INFO"] != "/":
        _, protocol, host, port = request["PATH_INFO"].split("/")
        try:
            text = CALLS[protocol](host, int(port))
        except Exception as error:
            status, text = "500 Internal Server Error", repr(error)
    respond(status, [("Content-Length", str(len(text)))])
    return [text.encode()]
