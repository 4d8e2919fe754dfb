"""The rules that need a new issuer's keys take effect together with those keys."""

import math
import random
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from agent.cluster.jwks.key_sets import FIRST_FETCH_S, KeySets, MeshPath
from mesh.errors import Unreachable
from mesh.model.command import EntriesApply
from tests.support.credentials.issuers import jwks
from tests.support.resources.security_resources import applied
from tests.support.sidecars.managed_sidecars import WEB, Agent, proxy_of, running, settle

KEYS = jwks()
NEEDS_JWT = {"rules": [{"from": [{"source": {"requestPrincipals": ["*"]}}]}]}


class Issuers:
    """The paths to issuers that respond after a delay. Without keys, they fail."""

    def __init__(self, delay_s, keys):
        self._delay_s, self._keys = delay_s, keys

    def for_caller(self, source, proxy, certificate_pem):
        return replace(source, caller="web")

    def set_user(self, user, inputs, sources=()):
        pass

    async def path(self, source):
        return MeshPath(fetch=self._fetch, is_only=True)

    async def _fetch(self):
        await trio.sleep(self._delay_s)
        if not self._keys:
            raise Unreachable("the issuer is down")
        return self._keys


@asynccontextmanager
async def serving(backend, delay_s, keys=KEYS):
    key_sets = KeySets(random.Random(1))
    key_sets.mesh = Issuers(delay_s, keys)
    async with (
        trio.open_nursery() as nursery,
        running(Agent(backend, WEB, proxy_of("web"), key_sets=key_sets)) as agent,
    ):
        nursery.start_soon(key_sets.run)
        await settle(1)
        yield agent
        nursery.cancel_scope.cancel()


async def accept_issuer(backend, host="idp"):
    rules = {"jwtRules": [{"issuer": "https://issuer.example", "jwksUri": f"http://{host}/keys"}]}
    await backend.apply(EntriesApply(written=(applied("RequestAuthentication", rules),)))
    await settle(0.2)


def keys_of(inbound):
    return [rule.keys for rule in inbound.tokens]


async def test_a_sidecar_never_has_jwt_rules_without_their_keys(autojump_clock, backend):
    async with serving(backend, 1) as agent:
        before = agent.served().inbound
        await accept_issuer(backend)
        await backend.apply(EntriesApply(written=(applied("AuthorizationPolicy", NEEDS_JWT),)))
        await agent.manager.settle()
        after = agent.served().inbound
        assert keys_of(after) == [KEYS]
        assert after.intentions != before.intentions
        await accept_issuer(backend, "moved")
        await agent.manager.settle()
    assert all(own.inbound in (before, after) for config in agent.worker.configs for own in config.sidecars)


@pytest.mark.parametrize(("delay_s", "applied_s"), [(1, 1), (math.inf, FIRST_FETCH_S)])
async def test_the_rules_fail_closed_if_the_first_fetch_fails_or_hangs(autojump_clock, backend, delay_s, applied_s):
    async with serving(backend, delay_s, keys="") as agent:
        await accept_issuer(backend)
        assert keys_of(agent.served().inbound) == []
        await settle(applied_s)
        assert keys_of(agent.served().inbound) == [""]


async def test_a_series_of_new_issuers_cannot_postpone_the_rules(autojump_clock, backend):
    async with serving(backend, math.inf) as agent:
        for number in range(int(FIRST_FETCH_S) + 1):
            await accept_issuer(backend, f"idp{number}")
            await settle(1)
        assert keys_of(agent.served().inbound) == [""]
