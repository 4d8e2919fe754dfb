"""Request targets as logs show them."""

import pytest

from agent.common.http.shown import loggable_target

UUID = "5f0c6a52-8a4e-4b0c-9d57-1c2e3f4a5b6c"


@pytest.mark.parametrize(
    ("target", "logged"),
    [
        (f"/v1/acl/info/{UUID}", "/v1/acl/info/<hidden>"),
        ("/v1/acl/destroy/word?dc=dc1", "/v1/acl/destroy/<hidden>?dc=dc1"),
        ("//v1/acl//%63lone/word", "//v1/acl//clone/<hidden>"),
        ("/v1/acl/token/word", "/v1/acl/token/<hidden>"),
        (f"/v1/acl/token/{UUID}/clone", "/v1/acl/token/5f0c6a52.../clone"),
        (f"/v1/acl/tokens/{UUID}", "/v1/acl/tokens/5f0c6a52..."),
        (f"/v1/agent/token/{UUID}", "/v1/agent/token/5f0c6a52..."),
        ("/v1/operator/join-tokens/whole.token", "/v1/operator/join-tokens/<hidden>"),
        (f"/v1/query/{UUID}/execute", "/v1/query/5f0c6a52.../execute"),
        ("/v1/kv/a?%74oken=word&stale", "/v1/kv/a?token=<hidden>&stale"),
        ("/v1/kv/a%3Ftoken%3Dword", "/v1/kv/a?token=<hidden>"),
        ("/v1/kv/a?X-Consul-Token=word", "/v1/kv/a?X-Consul-Token=<hidden>"),
    ],
)
def test_secrets_are_redacted(target, logged):
    assert loggable_target(target) == logged


@pytest.mark.parametrize("target", ["/v1/acl/token/self", f"/v1/kv/{UUID}%0A", f"/v1/session/renew/{UUID}"])
def test_other_targets_stay_whole(target):
    assert loggable_target(target) == target


def test_a_successful_request_keeps_its_accessor_but_no_credential():
    assert loggable_target(f"/v1/acl/token/{UUID}", succeeded=True) == f"/v1/acl/token/{UUID}"
    assert UUID not in loggable_target(f"/v1/query/{UUID}/execute", succeeded=True)
    assert UUID not in loggable_target(f"/v1/kv/a&token={UUID}", succeeded=True)
