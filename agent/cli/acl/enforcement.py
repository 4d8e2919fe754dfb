"""The list of what enforcing ACLs cuts, now or at a later restart, which commands print before they change anything."""

from collections.abc import Iterator

from agent.cli.common.client import Api, Json
from agent.cli.common.live_calls import confirm_cut
from agent.cli.security.agent_tls import TLS, rows_of
from mesh.acl.usage import UNKNOWN
from mesh.errors import format_list
from mesh.model.reserved import is_server_service
from mesh.model.security.acl import ANONYMOUS_ACCESSOR

_NAMED_MAX = 10


def confirm_enforcement(api: Api, mode: dict[str, Json], *, enables_host_tokens: bool = False) -> None:
    """List what ends with a change from `mode` to enforced ACLs that deny by default, and ask at a terminal."""
    is_recorded = (mode["Mode"], mode["DefaultPolicy"]) == ("warn", "deny")
    usage, tls = api.aside("/v1/acl/usage") if is_recorded else None, api.aside(TLS)
    uses = rows_of(usage["Uses"]) if isinstance(usage, dict) else []
    cuts = [*_denied_uses(uses), *_registrations(api, uses)]
    if usage is None:
        cuts.append("every request without a token; `mesh acl mode -default-policy=deny warn` records them first")
    if isinstance(tls, dict):
        if not (tls["HostTokens"] or enables_host_tokens):
            first = "mesh acl host-tokens enable" if tls["Required"] else "mesh secure"
            cuts.append(f"DNS lookups on agents without acl.tokens.dns; to keep them, first run `{first}`")
        if left := left_hosts(tls):
            cuts.append(f"the services without a token on hosts that have left; to keep them, first start {left}")
    confirm_cut("Enforcing ACLs", cuts, "Enforce ACLs?")


def left_hosts(tls: dict[str, Json]) -> str:
    """Name the local hosts that have left, as after a shutdown, given the response of /v1/operator/tls."""
    members, revoked = rows_of(tls["Members"]), tls["Revoked"] if isinstance(tls["Revoked"], list) else []
    left = (one for one in members if one["Status"] == "left" and one["Datacenter"] == members[0]["Datacenter"])
    return format_list([str(one["Node"]) for one in left if one["Node"] not in revoked], _NAMED_MAX)


def _denied_uses(uses: list[dict[str, Json]]) -> Iterator[str]:
    denied: dict[str, list[str]] = {}
    for use in uses:
        if use["Denied"]:
            permission = f"{use['Resource']}:{use['Access']} {use['Name']}{'*' if use['IsPrefix'] else ''}"
            denied.setdefault(str(use["AccessorID"]), []).append(permission.strip())
    for accessor, permissions in denied.items():
        caller, name = f"of the token {accessor}", accessor
        if accessor == ANONYMOUS_ACCESSOR:
            caller, name = "without a token", "anonymous"
        elif accessor == UNKNOWN:
            caller = "with an unknown token"
        yield f"requests {caller}: {format_list(permissions, _NAMED_MAX)}; see `mesh acl suggest {name}`"


def _registrations(api: Api, uses: list[dict[str, Json]]) -> Iterator[str]:
    """Describe the services for which no caller with the permission is recorded. Their agents keep them registered."""
    writes = (use for use in uses if (use["Resource"], use["Access"], use["Denied"]) == ("service", "write", False))
    authorized = {use["Name"] for use in writes}
    rows = [row for row in rows_of(api.aside("/v1/internal/ui/services")) if row["Name"] not in authorized]
    names = [str(row["Name"]) for row in rows if not (row.get("Kind") or is_server_service(str(row["Name"])))]
    if names:
        yield (
            f"new registrations without a token, as at an application's restart: {format_list(names, _NAMED_MAX)}. "
            "The current ones stay, but a namespace in their Meta needs a token too; see `mesh service token -h`"
        )
    if gateways := [str(row["Name"]) for row in rows if str(row.get("Kind")).endswith("-gateway")]:
        yield f"the keys of gateways until they are registered with a token: {format_list(gateways, _NAMED_MAX)}"
