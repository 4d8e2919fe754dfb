"""The Secrets, the providers and the route filters of logins, as they are applied."""

import pytest

from mesh.errors import PermissionDenied
from mesh.filters.basic_auth.filter import Users
from mesh.filters.basic_auth.hashes import matches
from mesh.model.security.private_keys import private_key_of, same_contents, without_private_key
from mesh.rules.gateways.certificates import material_in, unusable_certificate
from mesh.rules.gateways.resource_access import require_resources
from mesh.rules.traffic.credentials import CredentialRef
from tests.support.gateways.gateway_api import read, route
from tests.support.resources import login
from tests.support.state.acl_states import authorizer_with

SHA = login.HASHES["sha"]
RULE = login.protected("/admin", "Secret", "users")


def accepted(manifest):
    (one,) = read(manifest).accepted
    return one


@pytest.mark.parametrize(
    ("password", "hashed"),
    [
        *((login.PASSWORD, one) for one in login.HASHES.values()),
        # From `openssl passwd -apr1`.
        ("a", "$apr1$s$EpqI6uEp3OR4bun9kSXHW/"),
        ("sixteen letters!", "$apr1$12345678$/hxkpIWfcfUDOXsr8MLxB1"),
        ("grüße: more than thirty-two bytes long", "$apr1$./abc$pBMBaKGcEGbtxqPJEH/u11"),
    ],
)
def test_a_hash_matches_only_its_password(password, hashed):
    assert matches(password.encode(), hashed.encode())
    assert not any(matches(one.encode(), hashed.encode()) for one in (f"{password} ", f"{password}\0", "x" * 700))


def test_an_unknown_user_does_not_pass_with_the_password_of_the_hash_that_stands_in():
    users, password = Users(f"ann:{SHA}\n"), login.PASSWORD.encode()
    assert [users.verify(user, password) for user in (b"ann", b"bob", b"")] == [True, False, False]
    assert [users.has_matched(*one) for one in ((b"ann", password), (b"ann", b""), (b"bob", password))] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize(
    "values",
    [
        {"auth": f"# staff\r\nann:{SHA}:Ann\r\n", "plain": "hunter2"},
        {".htpasswd": f"ann:{SHA}"},
        {"ann": f"{SHA}\n"},
        {"auth": f"\ufeffann:{SHA}"},
    ],
)
def test_each_form_of_the_secret_is_stored_as_a_key(values):
    one = accepted(login.opaque("users", values))
    assert (private_key_of(one.entry), one.notes, "hunter2" in one.source) == (f"ann:{SHA}\n", (), False)
    assert SHA not in str(without_private_key(one.entry))
    assert not same_contents(one.entry, without_private_key(one.entry))
    for part in ("", "client"):
        assert unusable_certificate(CredentialRef("Secret", "users", part=part), material_in(one.entry))


@pytest.mark.parametrize(
    ("hashed", "name"),
    [
        ("$6$salt$hunter2", "SHA-512-crypt ($6$) is not supported"),
        ("{SSHA}hunter2", "{SSHA} is not supported"),
        ("hunter2", "DES crypt or plain text is not supported"),
        ("$2y$05$hunter2", "the hash is malformed"),
        (login.HASHES["bcrypt"].replace("$04$", "$17$"), "the bcrypt cost 17 is outside 4 to 14"),
    ],
)
def test_an_unsupported_hash_is_rejected_by_name(hashed, name):
    one = accepted(login.users({"ann": SHA, "bob": hashed}))
    assert (private_key_of(one.entry), f"the user 'bob' is rejected: {name}" in one.notes[0]) == (f"ann:{SHA}\n", True)
    assert "hunter2" not in str(one.entry.body)


def test_other_secrets_are_not_stored():
    assert not read(login.opaque("redis", {"auth": "hunter2", "client-secret": "hunter2"})).accepted


@pytest.mark.parametrize(
    ("manifest", "error"),
    [
        (login.providers("ftp://id.test"), "oidc.issuer: 'ftp://id.test' is not an HTTP"),
        (login.providers("https://id.test", callbackPath="//other.test"), "oidc.callbackPath: use a path"),
        (login.providers("https://id.test", logoutPath="/oauth2/callback"), "must differ from callbackPath"),
        (login.providers("https://id.test", outputPayloadToHeader="cookie"), "cannot carry a claim"),
        (login.providers("https://id.test", authorizationParameters={"State": "a"}), "State cannot be set"),
        (login.providers("https://id.test", credentialName="a/b/c"), "NAMESPACE/NAME"),
        (login.providers("https://id.test", caCertificate="none"), "oidc.caCertificate"),
        (route("api", login.protected("/", "Middleware", "a")), "Secret, ExtensionProvider"),
        (route("api", RULE, parentRefs=[{"kind": "Service", "group": "", "name": "api"}]), "all parents are Gateways"),
    ],
)
def test_an_invalid_setting_is_rejected_by_name(manifest, error):
    assert error in str(read(manifest).faults[0])


def test_a_team_needs_the_permission_for_the_secret_of_its_route():
    written = [accepted(route("api", RULE, parentRefs=[])).entry]
    require_resources({}, authorizer_with("service:write:api", "service:write:/ns/default/secret/users"), written)
    with pytest.raises(PermissionDenied, match="/ns/default/secret/users"):
        require_resources({}, authorizer_with("service:write:api"), written)
