"""The namespace that the CA gives to a workload which declares none."""

import pytest

from mesh.acl.granted_namespaces import granted_identity, identity_by_token
from mesh.model.catalog import SIDECAR_KIND
from mesh.model.command import AclModeSet, AclSet
from mesh.model.security.acl import (
    AclMode,
    AclOwner,
    AclPolicy,
    AclToken,
    GatewayScope,
    Grants,
    HostScope,
    Registrants,
    ServiceIdentity,
)
from mesh.model.security.workload_identity import UNVERIFIED
from tests.support.state.acl_states import authorizer_with, rules, store_with

WEB = (ServiceIdentity("web"),)
DEV_POLICY = AclPolicy("p", "dev", rules=rules("service:write:/ns/dev/*"))
DEV = AclToken("dev", "dev", grants=Grants(("p",), WEB))
PLAIN = AclToken("plain", "plain", grants=Grants((), WEB))
OTHER_SERVICE = AclToken("other", "other", grants=Grants(("p",)))
HOST = AclToken("host", "host", host=HostScope(node="n1"))


@pytest.mark.parametrize(
    ("names", "namespace", "account"),
    [
        ([], "", ""),
        (["*"], "", ""),
        (["/ns/*"], "", ""),
        (["/ns/dev/secret/*", "/ns/dev/gateway/web", "/ns/dev/resources"], "", ""),
        (["/ns/dev/*"], "dev", ""),
        (["/ns/DEV/sa/*"], "dev", ""),
        (["/ns/dev/sa/web", "/ns/dev/sa/billing"], "dev", ""),
        (["/ns/dev/sa/billing"], "dev", "billing"),
        (["/ns/default/sa/billing"], "default", "billing"),
        (["/ns/dev/*", "/ns/default/sa/web"], "", ""),
        (["/ns/dev/*", "/ns/test/*"], UNVERIFIED, ""),
        (["/ns/team-*"], UNVERIFIED, ""),
        (["/ns/dev/sa/team-*"], UNVERIFIED, ""),
        (["/ns/dev/sa/api", "api"], UNVERIFIED, ""),
        (["/ns/a,b/*"], UNVERIFIED, ""),
    ],
)
def test_a_token_gives_the_one_identity_that_it_could_declare(names, namespace, account):
    identity = identity_by_token(
        authorizer_with("service:write:web", *(f"service:write:{name}" for name in names)), "Web"
    )
    assert (identity.name, identity.namespace, identity.service_account) == ("web", namespace, account)


def namespace_in(*rows, secrets=(), mode="deny", had_namespace=False):
    store = store_with(
        *map(AclSet, (DEV_POLICY, DEV, PLAIN, OTHER_SERVICE, HOST, *rows)), AclModeSet(AclMode(mode, "deny"))
    )
    registrants = Registrants(secrets=secrets, had_namespace=had_namespace) if secrets else None
    return granted_identity(store.acl, "dc1", "web", "N1", registrants).namespace


@pytest.mark.parametrize(
    ("secrets", "namespace"),
    [(("dev",), "dev"), (("plain",), ""), (("other",), ""), (("dev", "plain"), UNVERIFIED), ((), "")],
)
def test_only_the_tokens_that_registered_a_service_decide(secrets, namespace):
    assert namespace_in(secrets=secrets) == namespace


def test_deleting_the_token_sheds_no_namespace():
    assert namespace_in(secrets=("gone",), had_namespace=True) == UNVERIFIED
    assert namespace_in(secrets=("gone",)) == ""


@pytest.mark.parametrize("mode", ["off", "warn"])
def test_no_grant_binds_a_workload_unless_acls_are_enforced(mode):
    assert namespace_in(secrets=("dev",), mode=mode) == ""


@pytest.mark.parametrize("secrets", [("host",), ()], ids=["current agent", "previous agent"])
@pytest.mark.parametrize(
    ("claimed", "granted", "namespace"),
    [
        (("web",), (), ""),
        (("web", "/ns/dev/sa/web"), (), "dev"),
        (("web", "api", "/ns/dev/sa/api"), (), ""),
        (("web", "/ns/dev/sa/web", "/ns/test/sa/web"), (), UNVERIFIED),
        (("web", "/ns/dev/sa/web"), ("/ns/default/sa/web",), ""),
        (("web",), ("/ns/dev/*",), UNVERIFIED),
        (("web",), ("/ns/dev/*", "/ns/default/sa/web"), ""),
        (("api",), ("/ns/dev/*",), ""),
    ],
)
def test_a_container_or_unit_is_in_the_namespace_of_its_hosts_names(claimed, granted, namespace, secrets):
    assert namespace_in(AclOwner(node="n1", claimed=claimed, granted=granted), secrets=secrets) == namespace


def service_token(name, account="", node="n1", **scope):
    return AclToken(
        name, name, grants=Grants((), WEB), gateway=GatewayScope(node, "web", SIDECAR_KIND, account, **scope)
    )


def test_without_registrants_the_latest_token_of_the_nodes_service_decides():
    dev = service_token("first", "/ns/dev/sa/web")
    assert namespace_in(dev, service_token("elsewhere", node="n2")) == "dev"
    assert namespace_in(dev, service_token("second")) == ""


def test_a_host_cannot_leave_its_namespace_out_of_a_services_token():
    owner = AclOwner(node="n1", claimed=("web", "/ns/dev/sa/web"))
    assert namespace_in(owner, service_token("own", is_of_host=True), secrets=("own",)) == UNVERIFIED
    assert namespace_in(owner, secrets=("plain",)) == ""
