"""`mesh join`: adds this host to a cluster with a join token, or makes a running agent join through an address."""

import os
import re
from contextlib import suppress
from pathlib import Path

import click

from agent.cli.common.client import CallFailed, ErrorResponse, connect
from agent.cli.common.flags import FreeCommand, api_flags
from agent.cli.common.input_errors import input_errors
from agent.common.http.api_basics import segment
from agent.common.parsing.secret_files import parse_secret, read_secret

# Also a truncated token, but not a host name such as mesh1.server.example.com.
_TOKEN = re.compile(r"@|^mesh1\.(client|server)\.([\w-]{22}\.|[\w-]*$)")
_ARG_START = 45  # field 48 of proc_pid_stat(5), counted from the one after the command's name
_TOKEN_ADVICE = (
    "To add this host to a cluster, pass a join token, which starts with `mesh1.`; `mesh join-token create -command` "
    "prints one on a server. An address needs a running agent."
)


def is_token(text: str) -> bool:
    """Return whether an argument is meant as a join token, and not as an address."""
    return _TOKEN.search(text) is not None


@click.command(cls=FreeCommand)
@click.argument("addresses", nargs=-1, metavar="TOKEN | ADDRESS...")
@click.option("-credential", default="", help="With TOKEN: an ACL token, or @FILE, that root's commands prefer.")
@click.option(
    "-address",
    default="",
    help="This host's IP address; alone, a member's new one. [default: by the route to a server]",
)
@click.option("-node", default="", help="With TOKEN: the node's name. [default: the host name]")
@click.option(
    "-retry-join",
    multiple=True,
    help="With TOKEN: a server's address, `exec=COMMAND` or `provider=aws ...`, to try first. May be repeated.",
)
@click.option("-dry-run", is_flag=True, help="With TOKEN: run the checks, and print the changes without making them.")
@click.option("-wan", is_flag=True, help="With ADDRESS: join the WAN pool.")
@api_flags
def join(
    *,
    addresses: tuple[str, ...],
    wan: bool,
    credential: str = "",
    address: str = "",
    node: str = "",
    retry_join: tuple[str, ...] = (),
    dry_run: bool = False,
    **_: object,
) -> None:
    """Add this host to a cluster, as a client or a server.

    With a join token or @FILE, test the token, the clock and the ports, then configure and start an agent. If a step
    fails, the earlier ones are undone. On a member of the token's cluster, only replace the stored credential.

    With the address (host or host:port) of any member, make a running agent join that member's gossip pool.
    """
    if not addresses:
        if not address or wan or credential or node or retry_join:
            raise click.UsageError("specify a join token, a member's address, or only -address")
        from agent.cli.setup.address import move_member

        move_member(address, dry_run=dry_run)
    elif any(map(is_token, addresses)):
        if wan or len(addresses) > 1:
            raise click.UsageError("a join token takes no -wan and no further argument; remove any spaces in it")
        hide_arguments(addresses[0], credential)
        from agent.cli.setup.new_member import join_with_token  # imports Trio and the RPC client

        join_with_token(
            argument_value(addresses[0]),
            argument_value(credential),
            address=address,
            node=node,
            retry_join=retry_join,
            dry_run=dry_run,
        )
    elif credential or address or node or retry_join or dry_run:
        raise click.UsageError("-credential, -address, -node, -retry-join and -dry-run need a complete join token")
    else:
        _join_addresses(addresses, wan=wan)


def hide_arguments(*secrets: str) -> None:
    """Overwrite secrets in this process's command line, which every user can read."""
    with suppress(OSError):
        shown = Path("/proc/self/cmdline").read_bytes()
        for secret in (os.fsencode(one) for one in secrets if not one.startswith("@")):
            shown = shown.replace(secret, b"*" * len(secret))
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            memory.seek(int(fields[_ARG_START]))
            memory.write(shown)


def argument_value(text: str) -> str:
    """Return the token or key in an argument, or in the file that it names as @FILE."""
    with input_errors("the token or key"):
        if text.startswith("@"):
            return read_secret(text[1:], may_wrap=True)
        return parse_secret(text, "the argument", may_wrap=True)


def _join_addresses(addresses: tuple[str, ...], *, wan: bool) -> None:
    api, joined = connect(), 0
    for address in addresses:
        try:
            api.attempt("PUT", f"/v1/agent/join/{segment(address)}", {"wan": "1"} if wan else None)
            joined += 1
        except CallFailed as error:
            has_no_agent = api.is_here and not isinstance(error, ErrorResponse)
            text = f"{str(error).splitlines()[0]}\n{_TOKEN_ADVICE}" if has_no_agent else error
            click.echo(f"Error: cannot join through {address}: {text}", err=True)
    if not joined:
        raise SystemExit(1)
    click.echo(f"Successfully joined cluster by contacting {joined} nodes.")
