"""What runs in the pod of `web` while others are replaced, until its input ends: calls of `api` or writes
of keys, so many a second. Prints `started`, and at the end the results as JSON.   load.py calls|writes PER_SECOND TOKEN
"""

import http.client
import json
import sys
import threading
import time

UPSTREAM, AGENT = ("127.0.0.1", 9191), ("127.0.0.1", 8500)


def ask(address, method, path, body=None):
    connection = http.client.HTTPConnection(*address, timeout=60)
    try:
        connection.request(method, path, body, {"X-Consul-Token": sys.argv[3]})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def calls(over, pause_s):
    """Each on a connection of its own, at its time, however long the others take."""
    failed, slowest, threads = [], [0.0], []
    began = time.time()

    def call():
        at = time.time()
        try:
            status, body = ask(UPSTREAM, "GET", "/")
            if status != 200:
                failed.append((round(at - began, 1), f"{status} {body.strip()[:200]}"))
        except (OSError, http.client.HTTPException) as error:
            failed.append((round(at - began, 1), repr(error)))
        slowest[0] = max(slowest[0], time.time() - at)

    call()
    print("started", flush=True)
    while not over.wait(max(0.0, began + len(threads) * pause_s - time.time())):
        threads.append(threading.Thread(target=call))
        threads[-1].start()
    for thread in threads:
        thread.join()
    return {"calls": len(threads), "failed": sorted(failed), "slowest_s": round(slowest[0], 2)}


def writes(over, pause_s):
    """One after the other; whatever was acknowledged must be there in the end."""
    acknowledged, refused, gap_s = [], 0, 0.0
    last = time.time()
    prefix = f"load/{last}"
    while not over.wait(pause_s):
        key = f"{prefix}/{len(acknowledged) + refused}"
        try:
            written = ask(AGENT, "PUT", f"/v1/kv/{key}", "x") == (200, "true")
        except (OSError, http.client.HTTPException):
            written = False
        if written:
            if not acknowledged:
                print("started", flush=True)
            gap_s = max(gap_s, time.time() - last)
            last = time.time()
            acknowledged.append(key)
        else:
            refused += 1
    while (response := ask(AGENT, "GET", f"/v1/kv/{prefix}?keys&consistent"))[0] != 200:
        time.sleep(1)
    lost = sorted(set(acknowledged) - set(json.loads(response[1])))
    return {"acknowledged": len(acknowledged), "lost": lost, "refused": refused, "longest_gap_s": round(gap_s, 1)}


def main():
    over = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), over.set())).start()
    print(json.dumps({"calls": calls, "writes": writes}[sys.argv[1]](over, 1 / float(sys.argv[2]))))


main()
