"""The users whom a gateway's login admits."""

from functools import partial

import pytest
from msgspec.structs import replace

from agent.diagnosis.checks.stored_resources import check_stored
from mesh.diagnosis import kinds
from mesh.filters.ext_authz.istio import logins_of
from mesh.filters.oidc.allowed_users import AllowedUsers
from mesh.rules.resources.document import document_of
from tests.mesh.filters import login_world
from tests.mesh.filters.login_world import DOWN, ISSUER, LIFETIME_S, METADATA, PAGE, World
from tests.support.credentials import issuers
from tests.support.gateways.gateway_api import read
from tests.support.resources import login

ENTRA = {"tid": "t", "oid": "o"}
LISTS = {
    "allowedEmails": ["Kim@Partner.test"],
    "allowedDomains": ["Shop.test"],
    "allowedGroups": ["ops"],
    "allowedClaims": {"sub": ["42"], "realm.roles": ["admin"]},
}
UNSPECIFIED = {"allowAllUsers": False}


def configured(**fields):
    world = World()
    world.log_in = partial(world.log_in, email_verified=True)
    world.new_worker(world.worker, **fields)
    return world


def stored(**fields):
    (accepted,) = read(login.providers(ISSUER, **fields)).accepted
    return accepted.entry


@pytest.mark.parametrize(
    ("claims", "is_admitted"),
    [
        ({"email": "ann@shop.test"}, True),
        ({"email": "ANN@SHOP.TEST"}, True),
        ({"email": "kim@partner.test"}, True),
        ({"groups": ["dev", "ops"]}, True),
        ({"sub": "42"}, True),
        ({"realm": {"roles": ["admin"]}}, True),
        ({}, False),
        ({"email": None}, False),
        ({"email": ["ann@shop.test"]}, False),
        ({"email": "ann@shop.test", "email_verified": False}, False),
        ({"email": "ann@shop.test", "email_verified": None}, False),
        ({"email": "ann@shop.test", "email_verified": None, **ENTRA}, False),
        ({"email": "ann@myshop.test"}, False),
        ({"email": "ann@eu.shop.test"}, False),
        ({"email": "ann@shop.test@other.test"}, False),
        ({"email": "\N{KELVIN SIGN}im@partner.test"}, False),
        ({"groups": ["Ops", "ops-old"]}, False),
    ],
)
def test_only_a_listed_user_gets_a_session(claims, is_admitted):
    world = configured(**LISTS)
    assert world.log_in(**{"email": "eve@other.test"} | claims).status == (302 if is_admitted else 403)
    assert world.request().status == (200 if is_admitted else 401)


@pytest.mark.parametrize("issuer", ["https://accounts.google.com", "accounts.google.com"])
def test_a_domain_admits_no_personal_google_account(issuer):
    personal = {"iss": issuer, "email": "ann@shop.test", "email_verified": True}
    by_domain = AllowedUsers(domains=("shop.test",))
    assert not by_domain.admits(personal)
    assert by_domain.admits(personal | {"hd": "shop.test"})
    assert by_domain.admits(personal | {"hd": "parent.test"})  # of which shop.test is a secondary domain
    assert AllowedUsers(emails=("ann@shop.test",)).admits(personal)


def test_a_denial_names_the_user_and_an_address_that_is_not_verified():
    world = configured(allowedDomains=["shop.test"])
    assert "'eve@other.test' is not among the allowed users" in world.log_in(email="eve@other.test").cause
    assert "has not verified the email address" in world.log_in(email_verified=False).cause
    assert (
        configured(allowedDomains=["shop.test"], trustUnverifiedEmail=True).log_in(email_verified=False).status == 302
    )


def test_a_user_who_is_removed_from_the_list_loses_the_session_and_gets_no_new_one():
    world = configured(allowedEmails=["ann@shop.test"])
    world.log_in()
    assert world.request().status == 200
    world.new_worker(world.worker, allowedEmails=["kim@shop.test"])
    assert [world.request().status, world.request(headers=PAGE).status, world.log_in().status] == [401, 302, 403]


def test_a_user_who_has_left_the_group_is_denied_at_the_refresh():
    world = configured(allowedGroups=["ops"])
    world.log_in(groups=["ops"])
    world.now_s += LIFETIME_S
    result = world.request()
    world.sent.pop().respond(world.tokens(groups=["dev"]))
    assert result.status == 401


def test_a_login_is_unavailable_while_the_claim_that_could_admit_the_user_is_unknown():
    world = World()
    world.metadata = replace(METADATA, userinfo_endpoint=f"{ISSUER}/me")
    world.new_worker(world.worker, allowedGroups=["ops"])
    result = world.log_in(email_verified=True)
    world.sent.pop().respond(DOWN)
    assert (result.status, "groups is unknown" in result.cause) == (503, True)


def test_the_list_applies_to_bearer_tokens():
    world = configured(bearerAudiences=["api"], allowedClaims={"sub": ["ci"]})
    for subject, status in (("ci", 200), ("eve", 403)):
        token = issuers.token(key_id="one", iss=ISSUER, aud="api", sub=subject).decode()
        assert world.request(headers={"authorization": f"Bearer {token}"}).status == status


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (UNSPECIFIED, "oidc: it does not specify who may pass; list its users in allowedEmails"),
        ({"allowAllUsers": True, "allowedGroups": ["ops"]}, "allowedGroups would have no effect"),
        ({"allowedEmails": []}, "allowedEmails: it is empty"),
        ({"allowedClaims": {}}, "allowedClaims: it is empty"),
        ({"allowedClaims": {"hd": []}}, "it is empty"),
        ({"allowedEmails": ["*@shop.test"]}, "wildcards are not supported"),
        ({"allowedEmails": ["shop.test"]}, "is not an address"),
        ({"allowedDomains": ["@shop.test"]}, "is not a domain"),
        ({"allowedDomains": ["*.shop.test"]}, "is not a domain"),
        ({"allowedGroups": ["*"]}, "is not an exact value"),
    ],
)
def test_a_provider_must_list_its_users_or_allow_all(fields, message):
    reading = read(login.providers(ISSUER, **fields))
    (fault,) = reading.faults
    assert message in fault.text
    assert not reading.accepted


def test_allowing_all_is_stored_beside_the_providers():
    document = document_of(stored(allowAllUsers=True))
    assert "allow" not in str(document.spec["extensionProviders"])
    assert next(logins_of(document.table)).oidc.users.everybody
    assert not list(check_stored(document))


def test_a_provider_from_before_the_lists_is_reported():
    ((kind, text, _fix),) = check_stored(document_of(login.without_users(ISSUER)))
    assert (kind, "does not specify who may pass" in text) == (kinds.OUTDATED_RESOURCE, True)


@pytest.mark.parametrize(
    ("issuer", "fields", "status"),
    [
        ("https://id.test", UNSPECIFIED, 302),
        ("https://gitlab.com", UNSPECIFIED, 403),
        ("https://gitlab.com", UNSPECIFIED | {"tests": ["groups"]}, 302),
        ("https://gitlab.com", {"allowAllUsers": True}, 302),
    ],
)
def test_such_a_provider_admits_the_public_only_to_rules_that_test_claims(monkeypatch, issuer, fields, status):
    monkeypatch.setattr(login_world, "ISSUER", issuer)
    world = World()
    world.metadata = replace(METADATA, issuer=issuer)
    world.worker = world.new_worker(**fields)
    assert world.log_in().status == status


def test_explain_shows_the_allowed_users():
    oidc = next(logins_of(document_of(stored(allowedDomains=["shop.test"], allowedGroups=["a", "b"])).table)).oidc
    assert oidc.describe().endswith("and has email domain shop.test, or groups a or b")
