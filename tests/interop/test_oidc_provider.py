"""The OpenID Connect client against a real provider."""

import time
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest

from agent.cluster.jwks.fetch import exchange, fetch_keys
from mesh.errors import Unreachable
from mesh.jwt.keys import read_keys
from mesh.jwt.rules import KeySource
from mesh.oidc.client import Attempt, Client, LoginFailed, parse_tokens
from mesh.oidc.discovery import metadata_in
from tests.support.credentials.oidc_provider import CLIENT_SECRET, client, needs_oidc_provider, oidc_provider

pytestmark = [pytest.mark.extended, needs_oidc_provider]

BACK = "https://app.shop.test/callback"
METHODS = ("client_secret_basic", "client_secret_post", "none")


@pytest.fixture(scope="module")
def provider(tmp_path_factory):
    clients = [
        client(BACK, client_id=one, token_endpoint_auth_method=one, post_logout_redirect_uris=[BACK]) for one in METHODS
    ]
    with oidc_provider(tmp_path_factory.mktemp("provider"), *clients) as running:
        yield running


def send(request):
    return parse_tokens(*exchange(request.url, dict(request.headers), request.body, timeout_s=60, trusted=""))


@pytest.mark.parametrize("method", METHODS)
async def test_a_client_logs_in_refreshes_and_logs_out(provider, method):
    jwks = await fetch_keys(KeySource(provider.issuer, timeout_s=60, discovery="login"))
    secret, auth_method = ("", "") if method == "none" else (CLIENT_SECRET, method)
    own, keys = Client(metadata_in(jwks), method, secret, ("groups",), auth_method), read_keys(jwks)
    attempt = Attempt.of(b"sixteen bytes...")
    callback = provider.log_in(own.authorization_url(attempt, BACK))
    request = own.code_request(own.code_of(dict(parse_qsl(urlsplit(callback).query)), attempt), attempt, BACK)

    tokens = send(request)
    assert own.verify_login(tokens.id_token, keys, time.time(), attempt).claims["groups"] == ["dev", "ops"]
    refreshed = send(own.refresh_request(tokens.refresh_token))
    assert own.verify_refresh(refreshed.id_token, keys, time.time(), "ann").claims["groups"] == ["dev", "ops"]
    assert httpx.get(own.logout_url(tokens.id_token, BACK), trust_env=False, timeout=60).status_code == 200
    with pytest.raises(LoginFailed, match="invalid_grant"):
        send(request)


async def test_a_login_needs_the_issuers_exact_name_and_keys_do_not(provider):
    assert read_keys(await fetch_keys(KeySource(f"{provider.issuer}/", timeout_s=60, discovery="keys")))
    with pytest.raises(Unreachable, match="must equal the configured"):
        await fetch_keys(KeySource(f"{provider.issuer}/", timeout_s=60, discovery="login"))
