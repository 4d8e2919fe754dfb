"""Each language's client against each language's server: both ends see through the mesh what they see directly."""

import re
from urllib.parse import urlsplit

import pytest

from tests.applications.cluster import ROUTES
from tests.applications.differences import DIFFERENCES, unlisted
from tests.applications.exchanges import CLIENTS, DIFFERING, SERVERS, SLOW, playable

PAIRS = [(client, server) for server in SERVERS for client in CLIENTS if client != "go-h2c" or server == "go"]


def play(cluster, client, service, exchanges):
    """Return what both ends saw, by route."""

    def command(run, url):
        (cluster.clients.home / f"{run}.table").write_text("".join(f"{one.row(run)}\n" for one in exchanges))
        return f"{CLIENTS[client][0]} {url} <{run}.table"

    runs, seen = cluster.run(service, command), {}
    of_server = cluster.read(cluster.servers, f"{service}.out")
    for route, (run, of_client) in runs.items():
        seen[route] = {one.name: [] for one in exchanges}
        for side, output in (("server", of_server), ("client", of_client)):
            text = output.replace(urlsplit(cluster.url(service, route)).netloc, "HOST")
            text = re.sub(r"(?im)(\tdate: )\w{3}, .* GMT$", r"\1DATE", text)
            for name, field, value in re.findall(rf"(?m)^{run}/(.*?)\t(.*?)\t(.*)", text):
                seen[route][name].append(f"{side} {field} {value.replace(f'{run}/', '')}")
    return seen


def differences(seen, allowed=DIFFERENCES):
    return [line for route in ROUTES[1:] for line in unlisted(route, seen["direct"], seen[route], allowed)]


def assert_same(seen, exchanges, is_pipelined=False):
    direct = seen["direct"]
    assert not [(name, line) for name, lines in direct.items() for line in lines if line.split()[1] == "error"]
    # Some servers reject an odd method or target themselves. In a pipeline, that would fail other requests at random.
    rejected = [one.name for one in exchanges if f"client status {one.status}" not in direct[one.name]]
    assert len(rejected) <= (0 if is_pipelined else len(exchanges) // 8), rejected
    found = differences(seen)
    assert not found, "\n".join(found)


def serve(cluster, server):
    cluster.serve(server, f"{SERVERS[server][0]} $PORT")


@pytest.mark.parametrize(("client", "server"), PAIRS)
def test_both_ends_see_what_they_see_directly(cluster, client, server):
    serve(cluster, server)
    exchanges = playable(client, server)
    assert_same(play(cluster, client, server, exchanges), exchanges, is_pipelined=client == "undici")


@pytest.mark.parametrize("client", ["go", "go-h2c", "undici"])
def test_a_delayed_link_changes_nothing(cluster, client):
    cluster.serve("distant", f"{SERVERS['go'][0]} $PORT", is_distant=True)
    exchanges = playable(client, "go")
    assert_same(play(cluster, client, "distant", exchanges), exchanges)
    assert "packets 0" not in cluster.servers.require("nft list table link")


def test_a_slow_response_arrives(cluster):
    serve(cluster, "python")
    assert_same(play(cluster, "python", "python", [SLOW]), [SLOW])


def test_each_allowed_difference_occurs(cluster):
    serve(cluster, "python")
    serve(cluster, "java")
    runs = [play(cluster, "python", "python", [one]) for one in DIFFERING]
    pairs = ("python", "python"), ("java-h2c", "python"), ("python", "java")
    runs += [play(cluster, client, server, playable(client, server)) for client, server in pairs]
    found = [line for seen in runs for line in differences(seen)]
    assert not found, "\n".join(found)
    for one in DIFFERENCES:
        assert any(differences(seen, [other for other in DIFFERENCES if other is not one]) for seen in runs), one
