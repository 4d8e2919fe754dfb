"""The part of `mesh check` about security resources, intentions and gateways that do not take effect as written."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from agent.cli.diagnosis.findings import Finding, Level

_LEVELS: Final[Mapping[str, Level]] = {
    "invalid-resource": "failure",
    "needs-http": "failure",
    "older-agent": "failure",
    "no-request-authentication": "warning",
    "older-caller": "warning",
    "shared-name": "warning",
    "no-workload": "warning",
    "protocol-assumed": "warning",
    "unknown-principal": "warning",
    "no-intention": "warning",
    "not-exported": "warning",
    "jwt-skipped": "warning",
    "no-rules": "warning",
    "egress-denied": "failure",
    "egress-unauthenticated": "warning",
    "dry-run-enforced": "warning",
    "namespace-ignored": "warning",
    "changed-meaning": "warning",
    "outdated-resource": "warning",
    "not-checked": "unknown",
}


class Analyzed(msgspec.Struct, rename="pascal", frozen=True):
    """One row of /v1/resources/analysis."""

    code: str
    subject: str
    text: str
    advice: str


def of_policies(rows: Sequence[Analyzed]) -> Iterator[Finding]:
    """Report the problems of access control and of gateways in the response of /v1/resources/analysis."""
    found = [one for one in rows if one.code in _LEVELS]
    yield from (Finding("access", one.subject, _LEVELS[one.code], one.text, one.advice) for one in found)
    if not found:
        yield Finding("access", "policies", "well", "no problem found")
    for one in rows:
        if one.code == "gateway-status":
            yield Finding("gateways", one.subject, "failure", one.text, one.advice)
        elif one.code == "replication-conflict":
            yield Finding("services", one.subject, "failure", one.text, one.advice)
