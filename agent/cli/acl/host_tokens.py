"""`mesh acl host-tokens`: moves a cluster from a shared credential to a token for each host, or back."""

import click

from agent.cli.acl.output import row_of, rows_of
from agent.cli.common.client import Api, connect
from agent.cli.common.flags import GoGroup, api_flags
from agent.cli.common.installation import host_token
from agent.cli.common.live_calls import confirm_cut, yes_flag
from agent.cli.security.admission import ended_by_requirement
from agent.cli.security.agent_tls import TLS
from agent.cli.setup.invitation import POLICY, POLICY_PATH
from agent.cli.setup.owners import adopt_running


@click.group("host-tokens", cls=GoGroup)
def host_tokens() -> None:
    """Manage the tokens that agents obtain for commands. `mesh init` and `mesh secure` enable them."""


def _require_certificates(api: Api) -> None:
    if not row_of(api.get(TLS))["Required"]:
        api.fail("a host's token follows from its certificate, and certificates are optional; run `mesh secure` first")


@host_tokens.command()
@yes_flag
@api_flags
def enable(**_: object) -> None:
    """Give each host a token of its own, and delete the credential that joined hosts share.

    Root can then manage its own host, and on a server the cluster. New hosts need a join token, and DNS on loopback
    needs no ACL token. Run it in each datacenter.
    """
    api = connect()
    _require_certificates(api)
    policy, cuts = api.get_or_none(POLICY_PATH), ended_by_requirement(api, ends_client_key=True)
    if policy:
        cuts.append(f"the credentials with the policy {POLICY}, and their tokens for services that do not run now")
    confirm_cut("Enabling host tokens", cuts, "Enable them?")
    adopt_running(api, confines=True)
    api.put(TLS, body={"Required": True, "ServersByToken": True, "ClientsByToken": True, "HostTokens": True})
    click.echo("Each host now obtains its own token, and DNS on loopback needs none.")
    click.echo("A service's token now works only while its host owns the name; see `mesh service list`.")
    if policy:
        policy_id = str(row_of(policy)["ID"])
        for token in rows_of(api.get("/v1/acl/tokens", {"policy": policy_id})):
            links = ("Policies", "Roles", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies")
            if sum(len(rows_of(token.get(name) or [])) for name in links) == 1:
                api.delete(f"/v1/acl/token/{token['AccessorID']}")
        api.delete(f"/v1/acl/policy/{policy_id}")
        click.echo(f"The policy {POLICY} and its credentials are deleted. Running services keep their tokens.")


@host_tokens.command()
@yes_flag
@api_flags
def disable(**_: object) -> None:
    """Delete the tokens of all hosts. Commands and DNS then need tokens that you provide."""
    api = connect()
    _require_certificates(api)
    if row_of(api.get("/v1/acl/token/self"))["SecretID"] == host_token():
        api.fail("this command would delete its own token; pass a management token with -token-file")
    cuts = ["commands without a token, and DNS lookups on agents without acl.tokens.dns"]
    confirm_cut("Disabling host tokens", cuts, "Disable them?")
    api.put(TLS, body={"Required": True, "Force": True, "HostTokens": False})
    click.echo("The tokens of all hosts are deleted.")
