"""ACL settings of the agent configuration."""

from typing import Literal

import msgspec

from mesh.model.security.acl import Default

DownPolicy = Literal["allow", "deny", "extend-cache", "async-cache"]


class AclTokens(msgspec.Struct, frozen=True, kw_only=True):
    """Secrets of the ACL tokens that the agent uses, including a new cluster's initial management token."""

    default: str = ""
    agent: str = ""
    agent_recovery: str = ""
    replication: str = ""
    dns: str = ""
    config_file_service_registration: str = ""
    initial_management: str = ""

    def __repr__(self) -> str:
        return "AclTokens(...)"


class Acl(msgspec.Struct, frozen=True, kw_only=True):
    """The `acl` section. `enabled` applies to servers only, and is None if the configuration omits it."""

    enabled: bool | None = None
    default_policy: Default = "allow"
    down_policy: DownPolicy = "extend-cache"
    enable_key_list_policy: bool = False
    enable_token_persistence: bool = False
    tokens: AclTokens = AclTokens()
    lacks_default_policy: bool = False  # the configuration enables ACLs without setting `default_policy`
    secures_new_cluster: bool = False  # `bootstrap_secure` without `enabled`: deny requests and calls from the start
