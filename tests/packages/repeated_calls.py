"""HTTP calls from the hosts, repeated while a test changes them."""

import http.client
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def repeating(*actions):
    """Repeat each action in a thread while the block runs. Yield the counts of their results."""
    results, stop = Counter(), threading.Event()
    lock = threading.Lock()

    def repeat(action):
        while not stop.wait(0.02):
            result = action()
            with lock:
                results[result] += 1

    with ThreadPoolExecutor(len(actions)) as pool:
        threads = [pool.submit(repeat, action) for action in actions]
        try:
            yield results
        finally:
            stop.set()
    for thread in threads:
        thread.result()


def get(machine, connection, path="/"):
    """Send one request from a host. Return the status and the body, or the error."""
    try:
        with machine.network.entered():
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return type(error).__name__, ""
