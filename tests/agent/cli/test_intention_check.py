"""`mesh intention check` with L7 intentions."""

import pytest
import trio
from click.testing import CliRunner

from agent.cli.main import cli


def permission(action, prefix):
    return {"Action": action, "HTTP": {"PathPrefix": prefix}}


async def check(api):
    arguments = ["intention", "check", "-http-addr={}:{}".format(*api.server.addresses[0]), "web", "api"]
    return await trio.to_thread.run_sync(CliRunner().invoke, cli, arguments)


@pytest.mark.parametrize(
    ("source", "allows_some"),
    [
        ({"Name": "web", "Permissions": [permission("allow", "/public"), permission("deny", "/")]}, True),
        ({"Name": "*", "Permissions": [permission("allow", "/public")]}, True),
        ({"Name": "web", "Permissions": [permission("deny", "/admin")]}, True),  # the default policy allows the rest
        ({"Name": "web", "Permissions": [permission("deny", "/")]}, False),
        ({"Name": "web", "Action": "deny"}, False),
    ],
)
async def test_a_denial_mentions_the_requests_that_are_allowed(api, source, allows_some):
    for entry in (
        {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
        {"Kind": "service-intentions", "Name": "api", "Sources": [source]},
    ):
        (await api.put("/v1/config", entry)).raise_for_status()
    result = await check(api)
    assert (result.exit_code, result.stdout) == (1, "Denied\n")
    assert ("some HTTP requests are allowed" in result.stderr) == allows_some
    assert ("`mesh explain -from web -to api -path PATH`" in result.stderr) == allows_some
    response = await api.get("/v1/connect/intentions/check", source="web", destination="api")
    assert response.json() == {"Allowed": False}, "the response is Consul's"
