"""The steps of `mesh init -primary TOKEN`: a new or a running cluster becomes a secondary datacenter."""

import secrets
import socket
import time
from base64 import b64encode
from functools import partial
from typing import Any, Final

import click
from msgspec.structs import replace

from agent.cli.common.client import Api
from agent.cli.common.installation import DATA_DIR, stored_token
from agent.cli.operations.primary import set_primary
from agent.cli.operations.replication import REPLICATION, print_plan
from agent.cli.security.agent_tls import TLS
from agent.cli.security.secure import KEYRING
from agent.cli.setup import cluster_checks, contents, host_checks, local_agent
from agent.cli.setup.changes import Changes
from agent.cli.setup.contents import Settings
from agent.cluster.ca.agent_certificate import load_identity
from agent.cluster.joining import parse_join_token
from agent.common.config.values import Ports
from agent.common.http.api_basics import segment
from agent.common.rpc.calls import FederateCall, FederateResponse
from agent.system.cluster_time import APART_S_MIN, describe_offset
from agent.system.net.addresses import join_address
from mesh.errors import Refused

_CONNECT_S: Final = 5.0
_FINISH_RETURN: Final = "To finish, run `mesh replication enable -drop-local`."
_SKIP_FAILED: Final = {"skip-failed": ""}  # a former primary may still list datacenters that it cannot reach


class _Primary:
    """The datacenter of a join token, once it has validated the token. That changes nothing there."""

    def __init__(self, text: str, datacenter: str, cluster_id: str) -> None:
        self._token = token = parse_join_token(text)
        self._call = FederateCall(
            datacenter=datacenter.lower(), token_id=token.token_id, secret=token.secret, cluster_id=cluster_id
        )
        self._server, checked = cluster_checks.try_servers(token, partial(self._send, self._call))
        self.name = checked.datacenter
        if abs(offset_s := checked.unix_time_s - time.time()) >= APART_S_MIN:
            offset = describe_offset(offset_s)
            raise Refused(f"this host's clock is {offset} that of {self.name}; run `timedatectl set-ntp true`")
        wan = self._server.address[0], Ports().serf_wan
        try:
            socket.create_connection(wan, _CONNECT_S).close()
        except OSError:
            raise Refused(f"this host cannot reach {join_address(wan)}; open that port for TCP and UDP") from None

    def admit(self, address: str) -> FederateResponse:
        """Use up the token, so that the primary trusts the agent CA of this host's cluster."""
        trust = load_identity(DATA_DIR / "raft").trust
        call = replace(self._call, cluster_id=trust.cluster_id, address=address, roots=trust.roots)
        return self._send(call, self._server)

    def _send(self, call: FederateCall, server: cluster_checks.Server) -> FederateResponse:
        renewal = f"run `mesh join-token create -secondary {call.datacenter}` in the primary"
        return cluster_checks.call_leader(call, self._token, server, renewal)


def create_secondary(changes: Changes, text: str, *, node: str, address: str, datacenter: str) -> Api | None:
    """Start the first server of a new secondary datacenter, and return a client for it, or None in a dry run."""
    primary, gossip_key = _Primary(text, datacenter, ""), b64encode(secrets.token_bytes(32)).decode()
    settings = contents.agent_settings(node, address, datacenter, is_server=True)
    settings |= contents.new_cluster_settings(gossip_key) | {"primary_datacenter": primary.name}
    first = {"bootstrap": True, "bootstrap_secure": True, **contents.NO_BACKUPS}
    host_checks.require_compatible(settings | first, node, datacenter)

    local_agent.write_settings(changes, contents.FIRST_START_FILE, first)
    local_agent.write_settings(changes, contents.AGENT_FILE, settings, gossip_key)
    local_agent.start_new(changes)
    api = changes.make("Create the CAs", _connect_when_certified)
    if api is not None:
        changes.make("Create the recovery key", partial(local_agent.create_recovery_key, api))
        _follow(changes, api, _exchange_secrets(changes, api, primary, settings))
        changes.make(f"Replicate from {primary.name}", partial(_wait_for_replication, api))
    changes.remove(contents.FIRST_START_FILE)
    local_agent.restart(changes)
    local_agent.keep_running(changes)
    if api is not None:
        _wait_for_replication(api)
    return api


def federate_running(changes: Changes, text: str, settings: Settings) -> None:
    """Make the running cluster of this server a secondary datacenter. A repeated command finishes the steps."""
    own, api = str(settings["datacenter"]).lower(), local_agent.connect_new(stored_token())
    if not settings.get("server"):
        raise Refused("this host is a client; run the command on a server of its datacenter")
    status = local_agent.wait_for("a leader", lambda: api.attempt("GET", TLS).json())
    if failed := [one["Node"] for one in status["Members"] if (one["Datacenter"], one["Status"]) == (own, "failed")]:
        raise Refused(f"{failed[0]} is down, and would miss the gossip key; start it, or run `mesh force-leave` for it")
    primary = _Primary(text, own, load_identity(DATA_DIR / "raft").trust.cluster_id)
    if changes.dry_run:
        click.echo(f"==> Make {own} a secondary datacenter of {primary.name}", err=True)
        return
    changes.keep("To finish, run the command again with a new token.")
    was_secondary = api.attempt("GET", REPLICATION, {"brief": ""}).json()["PrimaryDatacenter"] == primary.name
    admitted = _exchange_secrets(changes, api, primary, settings)
    returns = admitted.was_primary and not was_secondary
    changes.keep(_FINISH_RETURN if returns else "To finish, run the command again with a new token.")
    _follow(changes, api, admitted)
    body: dict[str, Any] = {"Enabled": True, "DropLocal": returns}
    plan = local_agent.wait_for(
        f"the entries of {primary.name}", lambda: api.attempt("PUT", REPLICATION, {"dry-run": ""}, body=body).json()
    )
    print_plan(plan | ({"Overrides": [], "Overruled": []} if returns else {}))
    if returns:
        click.echo(f"{own} was the primary before, so it deletes the entries and ACLs that {primary.name} lacks.")
    changes.make(f"Replicate from {primary.name}", partial(_enable_replication, api, body))
    click.echo(f"{own} is now a secondary datacenter of {primary.name}.")


def _connect_when_certified() -> Api:
    api = local_agent.wait_for_host_token()
    local_agent.wait_for("the agent's certificate", lambda: load_identity(DATA_DIR / "raft").trust.roots)
    return api


def _exchange_secrets(changes: Changes, api: Api, primary: _Primary, settings: Settings) -> FederateResponse:
    address = api.attempt("GET", "/v1/agent/self").json()["Member"]["Addr"]
    admitted = changes.make(f"Exchange the agent CAs with {primary.name}", partial(primary.admit, address))
    assert admitted is not None, "this is no dry run"
    keys = [b64encode(key).decode() for key in admitted.gossip_keys]
    changes.make(f"Switch to the gossip key of {primary.name}", partial(_use_keys, api, keys))
    if "encrypt" in settings:
        local_agent.write_settings(changes, contents.AGENT_FILE, settings | {"encrypt": keys[0]})
    changes.make("Join the WAN pool", partial(_join_wan, api, admitted.seeds))
    return admitted


def _follow(changes: Changes, api: Api, admitted: FederateResponse) -> None:
    name = admitted.datacenter
    changes.make(f"Make {name} the primary", partial(set_primary, api, name, admitted.roots))


def _use_keys(api: Api, keys: list[str]) -> None:
    pools = api.attempt("GET", KEYRING, {"local-only": "true"}).json()
    if all(set(pool["Keys"]) == set(keys) for pool in pools):
        return
    for key in keys:
        api.attempt("POST", KEYRING, _SKIP_FAILED, body={"Key": key})
    api.attempt("PUT", KEYRING, _SKIP_FAILED, body={"Key": keys[0]})
    for key in sorted({key for pool in pools for key in pool["Keys"]}.difference(keys)):
        api.attempt("DELETE", KEYRING, _SKIP_FAILED, body={"Key": key})


def _join_wan(api: Api, seeds: tuple[str, ...]) -> None:
    results = [api.attempt("PUT", f"/v1/agent/join/{segment(one)}", {"wan": "1"}, accept=(500,)) for one in seeds]
    if not any(one.is_success for one in results):
        raise Refused(f"cannot join the WAN pool through {', '.join(seeds)}: {results[-1].text}")


def _enable_replication(api: Api, body: dict[str, Any]) -> None:
    local_agent.wait_for(
        "replication", lambda: not api.attempt("PUT", REPLICATION, body=body).json()["LastErrorMessage"]
    )
    _wait_for_replication(api)


def _wait_for_replication(api: Api) -> None:
    def is_current() -> bool:
        entries, acls = api.attempt("GET", REPLICATION).json(), api.attempt("GET", "/v1/acl/replication").json()
        if entries["Paused"]:
            raise Refused(entries["Paused"])
        return bool(entries["ReplicatedIndex"] and not entries["LastErrorMessage"] and acls["ReplicatedIndex"])

    local_agent.wait_for("replication; see `mesh replication status`", is_current)
