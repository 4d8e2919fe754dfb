"""Redaction of request targets for logs: clients put secrets into paths and queries, by design or by mistake."""

import re
from typing import Final
from urllib.parse import unquote

_HIDDEN: Final = "<hidden>"
_UNRESERVED: Final = re.compile("%(?:2[def]|3[0-9df]|26|[46][1-9a-f]|[57][0-9a]|5f)", re.IGNORECASE)  # also / = ? &
_TOKEN: Final = re.compile(r"([?&;][\w-]*token=)[^&]*", re.IGNORECASE)
# Before Consul 1.4 these routes took the secret itself. The last takes an ID, but people paste the whole join token.
_SECRET: Final = re.compile("(/acl/+(?:info|destroy|clone)/+|/operator/+join-tokens/+)[^?]+", re.IGNORECASE)
_UUID_TAIL: Final = "(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_NO_ACCESSOR: Final = re.compile(
    f"(/acl/+token/+)(?!(?:self|anonymous|[0-9a-f]{{8}}{_UUID_TAIL})(?:[/?]|$))[^/?]+", re.IGNORECASE
)
_UUID: Final = re.compile(f"(?<=[0-9a-f]{{8}}){_UUID_TAIL}", re.IGNORECASE)
# A prepared query's ID is a credential: whoever knows it runs the query with the token that the query holds.
_WITH_CREDENTIALS: Final = re.compile("/+(?:v1/+)?(?:acl|query|agent/+token)/", re.IGNORECASE)
_WITH_VERIFIED_IDS: Final = ("/v1/acl/", "/v1/operator/join-tokens/")


def loggable_target(target: str, *, succeeded: bool = False) -> str:
    """Return a request's path and query string for logging, with secrets redacted.

    A UUID that may be a secret is shortened to its first eight digits. Set `succeeded` to true if the response status
    was 200. An ID in the path of an ACL or join token route is then known to be a public ID, so it is shown in full.
    """
    target = _TOKEN.sub(rf"\1{_HIDDEN}", _UNRESERVED.sub(lambda found: unquote(found[0]), target))
    if succeeded and target.startswith(_WITH_VERIFIED_IDS):
        return target
    target = _NO_ACCESSOR.sub(rf"\1{_HIDDEN}", _SECRET.sub(rf"\1{_HIDDEN}", target))
    return _UUID.sub("...", target) if _WITH_CREDENTIALS.match(target) else target


def shown_path(path: bytes) -> str:
    """Decode a raw request path and return it for logging, with secrets redacted."""
    return loggable_target(path.decode("utf-8", "backslashreplace"))
