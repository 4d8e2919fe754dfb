"""`mesh secure` and `mesh tls renew-secrets`, which harden a running cluster and replace its secrets.

Both commands check their preconditions first, and are safe to run again.
"""

import secrets
import time
import uuid
from base64 import b64encode
from typing import NamedTuple

import click

from agent.cli.acl.enforcement import confirm_enforcement, left_hosts
from agent.cli.acl.output import row_of
from agent.cli.common.client import Api, CallFailed, Json, connect
from agent.cli.common.flags import GoCommand, api_flags
from agent.cli.common.live_calls import confirm_cut, yes_flag
from agent.cli.security.admission import ended_by_requirement
from agent.cli.security.agent_tls import ACL_MODE, TLS, acl_summary, rows_of, uncertified_agents
from agent.cli.setup.owners import adopt_running
from agent.common.http.api_client import Params

KEYRING = "/v1/operator/keyring"

_ACL_WAIT_S = 10.0  # for a new ACL mode or token to reach the agent
_POLL_S = 0.1
_NAMES_SHOWN = 10
_UNCHANGED = "Nothing was changed."


class _Renewal(NamedTuple):
    """The secrets that a renewal will replace: the service CA's root, if Mesh generated it, and the gossip keys."""

    has_generated_root: bool
    gossip_keys: tuple[str, ...]
    keyring_params: Params | None = None
    keeps_key: bool = False

    def __repr__(self) -> str:  # without the keys
        return f"_Renewal(has_generated_root={self.has_generated_root})"


def _print_progress(text: str) -> None:
    """Print to standard error: standard output is for the management token alone."""
    click.echo(text, err=True)


@click.command("renew-secrets", cls=GoCommand)
@click.option(
    "-force", is_flag=True, help="Proceed even if agents or datacenters are down. They miss the new gossip key."
)
@click.option("-self-signed", is_flag=True, help="Replace your CA's intermediate certificate with a generated root.")
@api_flags
def renew_secrets(*, force: bool, self_signed: bool = False, **_: object) -> None:
    """Replace the service CA's root certificate and the gossip keys, without interrupting traffic.

    The command first checks that both can be replaced. If it is interrupted, run it again.
    """
    api = connect()
    try:
        renewal = _plan_renewal(api, _get(api, TLS), otherwise="" if force else "-force", self_signed=self_signed)
    except CallFailed as error:
        api.fail(f"{error}\n{_UNCHANGED}")
    if not renewal.has_generated_root and not renewal.gossip_keys:
        api.fail(
            "there is no secret to renew: gossip is not encrypted, and the service CA's root certificate is your "
            "own. Replace it with `mesh connect ca set-config`, or with `mesh connect ca csr`"
        )
    try:
        _renew(api, renewal, self_signed=self_signed)
    except CallFailed as error:
        api.fail(f"{error}\nNot all secrets were replaced. Run `mesh tls renew-secrets` again.")


def _get(api: Api, path: str) -> dict[str, Json]:
    return row_of(api.attempt("GET", path).json())


def _plan_renewal(
    api: Api, tls: dict[str, Json], *, otherwise: str, self_signed: bool = False, keeps_generated_key: bool = False
) -> _Renewal:
    """Check that the service CA's root and the gossip keys can be replaced, and return which ones to replace.

    `tls` is the response of /v1/operator/tls. Raise CallFailed if a step of the renewal would fail, or if agents are
    down and would miss the new gossip key. `otherwise` is the flag that this error suggests, such as "-force". Pass ""
    to skip the check for agents that are down. With `self_signed`, an intermediate certificate is replaced too.
    A generated gossip key has only been sent over mTLS, so hardening keeps it.
    """
    from mesh.ca.rotation import ROOTS_MAX

    has_generated_root = not row_of(_get(api, "/v1/connect/ca/configuration")["Config"]).get("PrivateKey")
    roots = rows_of(_get(api, "/v1/connect/ca/roots")["Roots"])
    if not self_signed and any(one["Active"] and one.get("IssuerChain") for one in roots):
        has_generated_root = False
    if has_generated_root and len(roots) >= ROOTS_MAX:
        raise CallFailed(f"the CA already has {ROOTS_MAX} roots, which is the limit. Run `mesh connect ca retire`.")
    if keeps_generated_key and tls.get("GeneratedGossipKey"):
        return _Renewal(has_generated_root, (), keeps_key=True)
    if not tls["GossipEncrypted"]:
        return _Renewal(has_generated_root, ())
    revoked = tls["Revoked"] if isinstance(tls["Revoked"], list) else []
    members = rows_of(tls["Members"])
    admitted = (one for one in members if one["Speaks"] == "certified" or not tls["Required"])
    down = [one for one in admitted if one["Status"] == "failed" and one["Node"] not in revoked]
    if down and otherwise:
        names = ", ".join(str(one["Node"]) for one in down[:_NAMES_SHOWN])
        is_remote = any(one["Datacenter"] != members[0]["Datacenter"] for one in down)  # the local agents come first
        wan = " (on a server and with -wan for those of another datacenter)" if is_remote else ""
        raise CallFailed(
            f"these agents are down and would miss the new gossip key: {names}. Start them, remove them with "
            f"`mesh force-leave`{wan}, or use {otherwise}."
        )
    if _acl_mode(api) == "deny" and not _may_write(api, "keyring"):
        raise CallFailed("replacing the gossip keys needs a token with keyring:write.")
    params = None if otherwise else {"skip-failed": ""}
    pools = rows_of(api.attempt("GET", KEYRING, params).json())
    return _Renewal(has_generated_root, tuple(sorted({key for pool in pools for key in row_of(pool["Keys"])})), params)


def _renew(api: Api, renewal: _Renewal, *, self_signed: bool = False) -> None:
    if renewal.has_generated_root:
        api.attempt("PUT", f"{TLS}/rotate", {"services": ""} | ({"self-signed": ""} if self_signed else {}))
        _print_progress("==> Services have a new root certificate. Their certificates are replaced gradually.")
        _print_progress("    If the old root's key has leaked, run `mesh connect ca retire` next.")
    else:
        _print_progress("==> The root of services' certificates is your own and was kept; see `mesh connect ca`.")
    if renewal.keeps_key:
        return
    if not renewal.gossip_keys:
        _print_progress("==> Gossip is not encrypted: set `encrypt` on all agents (`mesh keygen` makes a key).")
        return
    new = b64encode(secrets.token_bytes(32)).decode()
    for method in ("POST", "PUT"):  # every member installs the key before any member uses it
        api.attempt(method, KEYRING, renewal.keyring_params, body={"Key": new})
    for key in renewal.gossip_keys:
        api.attempt("DELETE", KEYRING, renewal.keyring_params, body={"Key": key})
    _print_progress("==> Gossip has a new key. Running agents store it in data_dir and ignore `encrypt` from now on.")
    command = "mesh keyring -list -local-only" if renewal.keyring_params else "mesh keyring -list"
    _print_progress(f"    `{command}` shows it, for agents that are stopped now or that join without a join token.")


@click.command("secure", cls=GoCommand)
@click.option("-keep-secrets", is_flag=True, help="Do not replace the service CA's root or the gossip keys.")
@click.option("-enforce", is_flag=True, help="Also enforce ACLs, with default deny. For a cluster without users yet.")
@yes_flag
@api_flags
def secure(*, keep_secrets: bool, enforce: bool = False, **_: object) -> None:
    """Harden the cluster: require agent certificates and server join tokens, renew secrets, and turn on ACLs.

    Without -enforce, ACLs are left in warn mode and are NOT enforced: only acl permissions are checked.
    Each host keeps its services, and gets a token of its own, with which DNS on loopback keeps working.

    The management token is printed to standard output, once. The command first checks its preconditions, lists what
    it cuts, and asks on a terminal. If it is interrupted, run it again with that token.
    """
    api = connect()
    click.get_current_context().with_resource(api.probing())  # its caller may have no token yet
    progress = _UNCHANGED
    try:
        acls = _get(api, ACL_MODE)
        mode = acls["Mode"]
        if mode == "deny" and not _may_write(api, "acl"):
            if not _bootstrap(api):  # until there is a token, this cluster permits nothing else
                raise _needs_token("ACLs are enforced, so `mesh secure`")
            progress = "Only the management token was created. Run `mesh secure` again with that token."
        tls = _get(api, TLS)
        _require_certified(tls)
        # ServersByToken is set after the renewal, so it shows that an earlier run got that far.
        renews = not keep_secrets and not (tls["Required"] and tls["ServersByToken"] and mode != "off")
        renewal = _plan_renewal(api, tls, otherwise="-keep-secrets", keeps_generated_key=True) if renews else None
        cuts = ended_by_requirement(api) if tls["AdmitsByAddress"] else []
        if renewal and renewal.gossip_keys and (left := left_hosts(tls)):
            cuts.append(f"the return of {left}, which would lack the new gossip key; start them, or use -keep-secrets")
        confirm_cut("Securing the cluster", cuts, "Secure it?")
        enforces = enforce and (mode, acls["DefaultPolicy"]) != ("deny", "deny")
        if enforces:
            confirm_enforcement(api, acls, enables_host_tokens=mode != "deny")
        if mode == "off":
            api.attempt("PUT", ACL_MODE, body={"Mode": "warn"})
            progress = "ACLs are in warn mode and NOT enforced. Nothing else was changed."
        is_manager = mode == "deny" or _may_write(api, "acl") or _bootstrap(api)
        if enforce and not is_manager:
            raise _needs_token("`mesh secure -enforce`")
        progress = "`mesh secure` did not finish. Run it again, with the management token in MESH_HTTP_TOKEN."
        api.attempt("PUT", TLS, body={"Required": True})
        _print_progress("==> Agents without a certificate are rejected.")
        if renewal is not None:
            _renew(api, renewal)
        elif not keep_secrets:
            _print_progress(
                "==> This cluster was set up before, so its secrets were kept; see `mesh tls renew-secrets`."
            )
        api.attempt("PUT", TLS, body={"Required": True, "ServersByToken": True})
        _print_progress("==> New servers need a join token; `mesh join-token create` makes one.")
        # A cluster that enforces ACLs already has chosen its own tokens for DNS and for commands.
        enables_host_tokens = is_manager and mode != "deny" and not tls["HostTokens"]
        if enforces or enables_host_tokens:
            adopt_running(api, err=True)
        if enables_host_tokens:
            api.attempt("PUT", TLS, body={"Required": True, "HostTokens": True})
            _print_progress("==> Each host obtains a token of its own, and DNS on loopback needs none.")
        if enforce:
            api.attempt("PUT", ACL_MODE, body={"Mode": "deny", "DefaultPolicy": "deny"})
        _print_progress(f"\n{acl_summary(_get(api, ACL_MODE))}")
    except CallFailed as error:
        api.fail(f"{error}\n{progress}")


def _acl_mode(api: Api) -> Json:
    return _get(api, ACL_MODE)["Mode"]


def _needs_token(subject: str) -> CallFailed:
    return CallFailed(f"{subject} needs the management token. Pass it with -token, -token-file or MESH_HTTP_TOKEN.")


def _require_certified(tls: dict[str, Json]) -> None:
    waiting = uncertified_agents(tls)
    if waiting:
        raise CallFailed(
            f"{len(waiting)} agents have no certificate yet: {', '.join(waiting[:_NAMES_SHOWN])}. Wait a moment "
            "if they have just started, or run `mesh check` there, then try again."
        )
    if not tls["Authority"]:
        raise CallFailed("the agents have no CA yet. The leader creates it after its election; try again in a moment.")


def _may_write(api: Api, resource: str, *, is_expected: bool = False) -> bool:
    """Return True if the command's ACL token has write permission on `resource`, such as "keyring".

    Retry for up to ten seconds while the agent reports that ACLs are off. If `is_expected` is true, also retry after a
    denial, because a new token may not have reached the agent yet.
    """
    question: Json = [{"Resource": resource, "Access": "write"}]
    deadline = time.monotonic() + _ACL_WAIT_S
    while True:
        response = api.attempt("POST", "/v1/internal/acl/authorize", body=question, accept=(401, 403))
        if response.is_success and response.json()[0]["Allow"]:
            return True
        if not (is_expected or response.status_code == 401) or time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)


def _bootstrap(api: Api) -> bool:
    """Bootstrap ACLs: create the management token, print it, and use it for all further requests.

    Return True once the agent accepts the token. Return False if ACLs are already bootstrapped, if this is not the
    primary datacenter, or if the agent does not accept the token in time.
    """
    secret = str(uuid.uuid4())  # chosen here, so that a lost response does not lose the token
    try:
        response = api.attempt("PUT", "/v1/acl/bootstrap", body={"BootstrapSecret": secret}, accept=(401, 403))
    except CallFailed, KeyboardInterrupt:
        _print_progress("==> The management token may have been created. Keep this secret until you know:")
        click.echo(secret)
        raise
    if response.status_code == 401:  # tokens are created in the primary datacenter
        _print_progress(f"==> {response.text.replace('ACL support disabled: t', 'T')}")
        return False
    if response.status_code == 403:
        _print_progress(
            "==> A management token exists already. If it is lost, `mesh acl bootstrap` explains how to replace it."
        )
        return False
    _print_progress("==> This management token may do everything. It is shown once; keep it safe:")
    click.echo(secret)
    _print_progress("    Commands read it from MESH_HTTP_TOKEN.")
    api.use_token(secret)
    return _may_write(api, "acl", is_expected=True)
