"""The kind of rule that has denied a call."""

from typing import Literal

import msgspec


class DecidingRule(msgspec.Struct, frozen=True, kw_only=True):
    """An intention or the default policy, the DENY `policy`, or the lack of a matching ALLOW policy. "" is unknown.

    With `needs_http`, the policy has denied a connection because it could not check its HTTP conditions.
    """

    kind: Literal["", "intention", "deny-policy", "allow-policies"] = ""
    policy: str = ""
    needs_http: bool = False
