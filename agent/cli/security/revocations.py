"""The warnings of the commands that revoke or grant names. Its imports are late, because many commands load it."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Final, cast

import click

from agent.cli.common.client import Api
from agent.cli.common.output import printable
from mesh.agent_levels import LEVEL_0_6, LEVEL_0_7
from mesh.names import fold

_STATUS: Final = "/v1/operator/tls"


def warn_of_valid_certificates(api: Api, nodes: Iterable[str]) -> None:
    """Print why proxies may still accept the service certificates that these nodes have lost."""
    from agent.interfaces.analysis.checks.membership import check_revocation_gaps

    members = cast(list[dict[str, Any]], api.aside("/v1/agent/members") or [])
    status = cast(dict[str, Any], api.aside(_STATUS) or {})
    _warn(revocation_warnings(nodes, members))
    _warn(f"{one.text}; {one.advice}" for one in check_revocation_gaps(status.get("RevocationGaps", ())))
    if not members or "RevocationGaps" not in status:
        _warn(["cannot confirm that the service certificates are revoked; run `mesh check` on an upgraded server"])


def warn_of_revoked_in_use(api: Api, nodes: Collection[str]) -> None:
    """Print the names that these nodes own again, but whose revoked certificates they keep."""
    listed = cast(dict[str, Any], api.aside(_STATUS) or {}).get("RevokedInUse", ())
    if grants := [one for one in listed if fold(one.rpartition("=")[2]) in map(fold, nodes)]:
        from agent.interfaces.analysis.checks.membership import check_revoked_in_use

        _warn(f"{one.text}; {one.advice}" for one in check_revoked_in_use(grants))


def warn_of_outage_limits(api: Api) -> None:
    """Print the agents and peers that ignore revocations, and the hosts whose certificates stay short."""
    unknown = ["cannot list the agents and peers that ignore revocations; repeat this on a server"]
    _warn(cast(dict[str, Any], api.aside(_STATUS) or {}).get("OutageWarnings", unknown))


def revocation_warnings(nodes: Iterable[str], members: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the limits of a revocation that follow from the members' roles and versions."""
    from agent.cluster.gossip.servers import SERVER_ROLE, is_below
    from agent.interfaces.analysis.checks.finding import list_names

    servers = {fold(one["Name"]) for one in members if (one["Tags"] or {}).get("role") == SERVER_ROLE}
    marks_servers = not any(
        fold(member["Name"]) in servers and is_below(LEVEL_0_7, member["Tags"]) for member in members
    )
    for node in nodes:
        if fold(node) in servers and not marks_servers:
            yield f"{node} is a server, so other sidecars accept the certificates that it holds until they expire"
    # The workers of a failed agent may still run.
    older = [one["Name"] for one in members if one["Status"] in (1, 4) and is_below(LEVEL_0_6, one["Tags"])]
    if older_servers := [name for name in older if fold(name) in servers]:
        yield f"no service certificate can be revoked while a server is older than 0.6.0: {list_names(older_servers)}"
    elif older:
        yield f"sidecars on {list_names(older)} accept the revoked certificates until you upgrade those agents"


def _warn(texts: Iterable[str]) -> None:
    for text in texts:
        click.echo(printable(f"Warning: {text}"), err=True)
