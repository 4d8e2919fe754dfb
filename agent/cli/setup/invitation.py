"""The `mesh join` command line for a new host, and the shared credential of clusters without host tokens."""

from typing import Final

from agent.cli.common.client import Api
from mesh.acl.host_tokens import SHARED_POLICY

POLICY: Final = SHARED_POLICY
POLICY_PATH: Final = f"/v1/acl/policy/name/{POLICY}"
CREDENTIAL_TTL: Final = "24h"
# No acl:write, with which a host could create a lasting management token or download the CA's key.
_RULES: Final = """\
service_prefix "" {
  policy     = "write"
  intentions = "write"
}
mesh     = "write"
operator = "read"
node_prefix "" { policy = "read" }
agent_prefix "" { policy = "read" }
"""


def create_credential(api: Api) -> str:
    """Create a short-lived ACL token for `mesh service`, `expose`, `status` and `check`, and return its secret."""
    if not api.attempt("GET", POLICY_PATH, accept=(404,)).is_success:
        description = "Lets a new host add and expose services"
        api.attempt("PUT", "/v1/acl/policy", body={"Name": POLICY, "Description": description, "Rules": _RULES})
    created = api.attempt(
        "PUT",
        "/v1/acl/token",
        body={"Description": "Setup of new hosts", "Policies": [{"Name": POLICY}], "ExpirationTTL": CREDENTIAL_TTL},
    )
    return str(created.json()["SecretID"])


def shares_credential(api: Api) -> bool:
    """Return whether new hosts get a credential: if they obtain no token, or the cluster still has its policy."""
    if not api.attempt("GET", "/v1/operator/tls").json()["HostTokens"]:
        return True
    return api.attempt("GET", POLICY_PATH, accept=(401, 403, 404)).is_success


def join_command(join_token: str, credential: str = "") -> str:
    """Return the command line. Quotes keep a shell from expanding the brackets of an IPv6 address."""
    quoted = f"'{join_token}'" if "[" in join_token else join_token
    return f"mesh join {quoted} -credential {credential}" if credential else f"mesh join {quoted}"
