"""A client of PostgreSQL's primary, and a queue's worker that stores orders there. It prints each result as JSON.

The arguments are the primary's host name and port, and the broker's host name.
"""

import json
import os
import sys
import threading
import time
from contextlib import closing, suppress

import pika
import psycopg2

HOST, PORT, BROKER = sys.argv[1:]
INTERVAL_S = 0.25
TIMEOUTS = "connect_timeout=10 tcp_user_timeout=8000 keepalives_idle=5 keepalives_interval=1"


def report(kind, began, **fields):
    os.write(1, f"{json.dumps({'kind': kind, 'began': began, 'ended': time.time(), **fields})}\n".encode())


def connect():
    """Open a connection, and report which server it has reached."""
    began = time.time()
    try:
        connection = psycopg2.connect(f"host={HOST} port={PORT} user=postgres {TIMEOUTS}")
        connection.autocommit = True
        cursor = connection.cursor()
        cursor.execute("SELECT current_setting('test.host'), pg_is_in_recovery()")
    except psycopg2.Error as error:
        report("failed", began, error=" ".join(str(error).split()))
        raise
    server, is_in_recovery = cursor.fetchone()
    report("read-only" if is_in_recovery else "writable", began, server=server)
    return connection


def probe():
    with suppress(psycopg2.Error):
        connect().close()


def open_queue():
    channel = pika.BlockingConnection(pika.ConnectionParameters(BROKER, heartbeat=0)).channel()
    channel.queue_declare(HOST)
    return channel


def produce():
    """Publish orders and open connections at a steady rate, however long each connection takes."""
    channel = open_queue()
    while True:
        channel.basic_publish("", HOST, str(time.time()))
        threading.Thread(target=probe, daemon=True).start()
        time.sleep(INTERVAL_S)


def work():
    """Store the orders over one connection. After an error, return them to the queue and connect again."""
    while True:
        with suppress(psycopg2.Error), closing(connect()) as connection:
            channel = open_queue()
            with channel.connection:
                for delivery, _, published in channel.consume(HOST):
                    connection.cursor().execute("INSERT INTO orders VALUES (%s)", [float(published)])
                    channel.basic_ack(delivery.delivery_tag)
                    report("stored", float(published))
        time.sleep(INTERVAL_S)


threading.Thread(target=produce, daemon=True).start()
work()
