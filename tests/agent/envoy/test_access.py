"""The keys of an earlier registration, which a proxy's configuration has until their successors arrive."""

import pytest

from agent.envoy.access import require_leaf
from agent.envoy.grpc import GrpcError
from mesh.errors import PermissionDenied
from tests.support.agents.workers import Authority
from tests.support.credentials.secrets import CHAIN
from tests.support.state.acl_states import authorizer_with

CA = Authority()
PAY = "service:write:pay"


@pytest.mark.parametrize(
    ("service", "namespace", "needed"),
    [("db", "", "db"), ("pay", "shop", "/ns/shop/sa/pay")],
    ids=("a linked service", "a namespace"),
)
def test_a_leaf_needs_the_permissions_for_the_identity_in_it(service, namespace, needed):
    chain, _key = CA.leaf(service, namespace=namespace)
    with pytest.raises(PermissionDenied, match=needed):
        require_leaf(authorizer_with(PAY), chain, CA.trust_domain)
    require_leaf(authorizer_with(PAY, f"service:write:{needed}"), chain, CA.trust_domain)


@pytest.mark.parametrize("chain", [CHAIN, CA.leaf("pay")[0], "?"], ids=("a Secret", "another CA", "malformed"))
def test_no_permission_covers_a_key_that_is_neither_stored_nor_a_leaf(chain):
    with pytest.raises(GrpcError, match="replaced or withdrawn"):
        require_leaf(authorizer_with("service:write:*"), chain, "other.consul")
