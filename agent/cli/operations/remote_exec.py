"""`mesh exec`: runs a command on many nodes. As in Consul, the job and its output go through the KV store."""

import base64
import json
import math
import time

import click

from agent.cli.acl.output import row_of
from agent.cli.common.client import Api, Json, connect
from agent.cli.common.flags import Duration, GoCommand, api_flags
from agent.cli.common.signals import end_by_signals
from agent.cli.common.value_file import read_argument
from agent.common.http.api_basics import segment

_SESSION_TTL_S = 15
_RENEW_S = 5.0


@click.command("exec", cls=GoCommand)
@click.argument("command", nargs=-1, required=True)
@click.option("-node", default="", help="Target only nodes whose name matches this regular expression.")
@click.option("-service", default="", help="Target only nodes with a service that matches this regular expression.")
@click.option(
    "-tag", default="", help="With -service: the service must have a tag that matches this regular expression."
)
@click.option("-prefix", default="_rexec", show_default=True, help="The key-value prefix for the job's data.")
@click.option("-shell", is_flag=True, flag_value=True, default=True, help="Run COMMAND in a shell. [default: true]")
@click.option(
    "-wait",
    type=Duration(),
    default="2s",
    show_default=True,
    help="Stop waiting for results when no node has responded for this duration.",
)
@click.option(
    "-wait-repl",
    type=Duration(),
    default="200ms",
    show_default=True,
    help="Time to wait for the job to replicate to all servers before it starts.",
)
@click.option("-verbose", is_flag=True, help="Also print acknowledgements and heartbeats.")
@api_flags
def remote_exec(
    *,
    command: tuple[str, ...],
    node: str,
    service: str,
    tag: str,
    prefix: str,
    shell: bool,
    wait: float,
    wait_repl: float,
    verbose: bool,
    datacenter: str | None,
    **_: object,
) -> None:
    """Run COMMAND on every node that sets `disable_remote_exec = false`, and print its output.

    If COMMAND is -, a script is read from standard input. The exit status is 2 if the command failed or did not finish
    on any node. Ctrl-C stops it on all nodes.
    """
    job: dict[str, object] = {"Wait": round(wait * 1e9)}
    if command == ("-",):
        job["Script"] = base64.b64encode(read_argument(connect(), "-")).decode()
    elif shell:
        job["Command"] = " ".join(command)
    else:
        job["Args"] = list(command)
    end_by_signals()
    api = connect()
    session = _create_session(api, datacenter)
    folder = f"{prefix.strip('/')}/{session}"
    path = "/v1/kv/" + "/".join(map(segment, folder.split("/")))
    try:
        if not api.put(f"{path}/job", {"acquire": session}, body=json.dumps(job).encode()):
            api.fail(f"cannot store the job in the KV store under {folder}")
        time.sleep(wait_repl)
        filters = {key: value for key, value in (("node", node), ("service", service), ("tag", tag)) if value}
        notice = json.dumps({"Prefix": prefix.strip("/"), "Session": session})
        api.put("/v1/event/fire/_rexec", filters, body=notice.encode())
        results = _Results(api, path, session, verbose=verbose)
        results.follow(wait)
    finally:
        # Destroy the session first, so that no agent can write more keys.
        api.put(f"/v1/session/destroy/{session}")
        api.delete(f"{path}/", {"recurse": ""})
    click.echo(f"{len(results.statuses)} / {len(results.begun)} node(s) completed / acknowledged")
    if not results.begun:
        text = "Nodes run commands only with `disable_remote_exec = false` in their configuration"
        click.echo(f"{text}{', and if the filters match them' if filters else ''}.", err=True)
    if any(results.statuses.values()) or len(results.statuses) < len(results.begun):
        raise SystemExit(2)


def _create_session(api: Api, datacenter: str | None) -> str:
    body: dict[str, Json] = {"Name": "Remote Exec", "TTL": f"{_SESSION_TTL_S}s", "Behavior": "delete"}
    if datacenter:  # the local agent may not be a node of that datacenter
        servers = api.get("/v1/health/service/consul", {"passing": ""})
        if not isinstance(servers, list) or not servers:
            api.fail(f"datacenter {datacenter} has no healthy server")
        body |= {"Node": row_of(row_of(servers[0])["Node"])["Node"], "NodeChecks": []}
    created = api.put("/v1/session/create", body=body)
    assert isinstance(created, dict)
    return str(created["ID"])


class _Results:
    """The output and exit statuses that nodes have written, printed as they arrive."""

    def __init__(self, api: Api, path: str, session: str, *, verbose: bool) -> None:
        self.begun: set[str] = set()
        self.statuses: dict[str, int] = {}
        self._api = api
        self._path = path
        self._session = session
        self._verbose = verbose
        self._seen = {"job"}
        self._unfinished: dict[str, bytes] = {}  # incomplete last line, by node

    def follow(self, wait_s: float) -> None:
        """Print results until none arrives for `wait_s`, or for twice as long while a command is still running."""
        index, received_at, renewed_at = 0, time.monotonic(), time.monotonic()
        while True:
            now = time.monotonic()
            left_s = received_at + wait_s * (2 if len(self.begun) > len(self.statuses) else 1) - now
            if left_s <= 0:
                return
            if now - renewed_at > _RENEW_S:
                self._api.put(f"/v1/session/renew/{self._session}")
                renewed_at = now
            params: dict[str, str | int] = {
                "keys": "",
                "index": index,
                "wait": f"{math.ceil(min(left_s, _RENEW_S) * 1000)}ms",
            }
            response = self._api.call("GET", f"{self._path}/", params)
            index = int(response.headers["X-Consul-Index"])
            names = [key.split(f"{self._session}/", 1)[1] for key in response.json()]
            # Per node, this sorts the acknowledgement first, then the output, then the exit status.
            for name in sorted(set(names) - self._seen, key=lambda name: (name.endswith("/exit"), name)):
                self._seen.add(name)
                self._handle_key(name)
                received_at = time.monotonic()

    def _handle_key(self, name: str) -> None:
        node, _, what = name.partition("/")
        if what == "ack":
            self.begun.add(node)
            if self._verbose:
                click.echo(f"==> {node}: acknowledged")
            return
        value = self._api.call("GET", f"{self._path}/{segment(node)}/{what}", {"raw": ""}).content
        if what == "exit":
            self._show(node, b"\n" if self._unfinished.get(node) else b"")
            self.statuses[node] = int(value)
            click.echo(f"==> {node}: finished with exit code {int(value)}")
        elif value:
            self._show(node, value)
        elif self._verbose:
            click.echo(f"==> {node}: still running")

    def _show(self, node: str, data: bytes) -> None:
        """Print only complete lines, so that the output of different nodes does not mix within a line."""
        *lines, self._unfinished[node] = (self._unfinished.get(node, b"") + data).split(b"\n")
        for line in lines:
            click.echo(f"    {node}: {line.decode('utf-8', 'replace')}")
