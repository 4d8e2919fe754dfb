"""Runs each kind of traffic under each setup, and exits with the name of the first that fails."""

import math
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from training.applications import serving
from training.host import TIMEOUT_S, Host, Setup, copy_program
from training.traffic import TRAFFIC

# A branch that is never taken becomes slow, so each feature is both on and off.
SETUPS = (
    Setup(avoids_unhealthy=True, in_memory=False, access_logs=True, tracing="provider", istio_metrics=True, workers=2),
    Setup(avoids_unhealthy=False, in_memory=False, access_logs=False, tracing="", istio_metrics=False, workers=1),
    Setup(
        avoids_unhealthy=True, in_memory=True, access_logs=True, tracing="environment", istio_metrics=False, workers=1
    ),
)
CLIENTS = 12  # enough that requests share connections between the sidecars
DEADLINE_S = 3600


def train(program: Path, folder: Path, setup: Setup, scale: float) -> None:
    """Start an agent, and send each kind of traffic from one client and then from many."""
    host, step = Host(program, folder, setup), "start"
    try:
        with (
            serving(host.address, host.ports, host.key_pair) as exported,
            host.running(),
            ThreadPoolExecutor(CLIENTS) as pool,
        ):
            for step, (send, count) in TRAFFIC.items():
                print(time.strftime("%X"), step, flush=True)
                for clients in (1, CLIENTS):
                    share = math.ceil(count * scale / 2 / clients)
                    seeds = (f"{setup} {step} {number}/{clients}" for number in range(clients))
                    for client in [pool.submit(send, host, random.Random(seed), share) for seed in seeds]:
                        client.result()
            step = "stop"
            if setup.tracing and not exported.wait(TIMEOUT_S):
                raise RuntimeError("no proxy has called the collector")
    except Exception as error:
        sys.exit(f'{host.logs()}\n{traceback.format_exc()}\nThe training failed at "{step}" with {setup}: {error!r}')


def main(extensions: str, scale: str = "1") -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("The training was stopped"))
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"The training did not finish in {DEADLINE_S} s"))
    signal.alarm(DEADLINE_S)
    with tempfile.TemporaryDirectory(prefix="mesh-training-") as folder:
        program = Path(folder, "program")
        shutil.copytree(extensions, program)
        copy_program(program)
        for number, setup in enumerate(SETUPS):
            train(program, Path(folder, str(number)), setup, float(scale))


if __name__ == "__main__":
    main(*sys.argv[1:])
