"""Go's net/http and grpcio see the same directly, through Envoy and through two sidecars.

The allowed differences are those in docs/reference/http2.md. For more conversations, set `DIFFERENTIAL_SEEDS=0:2000`.
"""

import functools
import os
import re
from pathlib import Path

import pytest

from tests.differential.conversations import grpc_conversation, http_conversation
from tests.differential.go_peer import GO_MINOR_MIN, go_peer, has_go
from tests.differential.grpc_peer import grpc_peer
from tests.differential.proxies import routes_to
from tests.support.host.loopback import free_ports
from tests.support.host.needs import needs

pytestmark = [pytest.mark.extended, needs("envoy")]

SEEDS = range(*map(int, os.environ.get("DIFFERENTIAL_SEEDS", "0:60").split(":")))
CONCURRENT = 20
PAGE = (Path(__file__).parents[2] / "docs/reference/http2.md").read_text()
ROWS = re.findall(r"^\| `(.+)` \| (Request|Response) \| (Yes|No) \| (Yes|No) \|", PAGE, re.MULTILINE)
ADDED = {
    "envoy": {f"{part.lower()} header {name}" for name, part, envoy, _ in ROWS if envoy == "Yes"},
    "mesh": {f"{part.lower()} header {name}" for name, part, _, mesh in ROWS if mesh == "Yes"},
}


def trimmed(key, values):
    """Return the values of a header or trailer without the spaces around them."""
    if values is None or key.split()[1] not in ("header", "trailer") or key.endswith("-bin"):
        return values
    return [value.strip(" \t") for value in values]


def differences(route, direct, seen):
    """Yield the undocumented differences between the observations of one conversation."""
    added = ADDED[route]
    if "response message" in direct and not any(key.startswith("response header") for key in seen):
        added = added | {key.replace("response header", "response trailer") for key in added}  # gRPC's Trailers-Only
    for key in sorted({*direct, *(seen.keys() - added)}):
        if seen.get(key) not in (direct.get(key), trimmed(key, direct.get(key))):
            yield f"{key}: {direct.get(key)!r:.100} directly, {seen.get(key)!r:.100} through {route}"


def compare(routes, play, conversation_of):
    found = []
    for at in range(0, len(SEEDS), CONCURRENT):
        conversations = [conversation_of(seed) for seed in SEEDS[at : at + CONCURRENT]]
        direct = play(routes["direct"], conversations)
        for route in ADDED:
            for one, expected, seen in zip(conversations, direct, play(routes[route], conversations), strict=True):
                assert expected.get("request ended") or one.ending == "deadline", (one.seed, expected)
                texts = list(differences(route, expected, seen))
                # Envoy, the reference, rarely misses that an HTTP/1.1 client has closed. Mesh gets no second attempt.
                if texts and route == "envoy":
                    texts = list(differences(route, expected, *play(routes[route], [one])))
                found += [f"seed {one.seed} ({one.ending}): {text}" for text in texts]
    assert not found, "\n".join(found)


@pytest.fixture(scope="module")
def go(tmp_path_factory):
    """The port of Go's server, and the function that plays conversations with it."""
    if not has_go():
        pytest.skip(f"needs Go 1.{GO_MINOR_MIN} or later: run `.ci/install go`")
    (port,) = free_ports(1)
    with go_peer(tmp_path_factory.mktemp("go"), [f"127.0.0.1:{port}"]) as play:
        play(f"127.0.0.1:{port}", [], http2=False)  # the server listens once this returns
        yield port, play


@pytest.mark.parametrize(
    ("between", "app_http2"),
    [("never", False), ("upgrade", False), ("always", True)],
    ids=["http1", "http2-between-sidecars", "http2"],
)
def test_go_sees_only_the_documented_differences(tmp_path, go, between, app_http2):
    port, play = go
    with routes_to(tmp_path, port, between=between, app_http2=app_http2) as routes:
        compare(routes, functools.partial(play, http2=False), http_conversation)
        compare(routes, functools.partial(play, http2=True), http_conversation)


def test_grpcio_sees_only_the_documented_differences(tmp_path):
    (port,) = free_ports(1)
    with grpc_peer(f"127.0.0.1:{port}") as play, routes_to(tmp_path, port, between="always", app_http2=True) as routes:
        compare(routes, play, grpc_conversation)
