"""The readiness of a pod's instance, which the pod's own program reports to its agent."""

from typing import Literal

import msgspec


class Readiness(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", forbid_unknown_fields=True):
    """The result of an instance's readiness check."""

    is_ready: bool = False
    output: str = ""
    cause: Literal["", "not_ready", "terminating"] = ""


def readiness_check_id(service_id: str) -> str:
    """Return the ID of the TTL check that has an instance's readiness."""
    return f"kubernetes:{service_id}"
