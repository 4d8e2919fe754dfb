"""`mesh login` and `mesh logout`: ACL tokens from an auth method."""

import json
import os
import sys
from pathlib import Path

import click

from agent.cli.common.client import connect
from agent.cli.common.flags import GoCommand, api_flags
from agent.system.files import replace_file


@click.command(cls=GoCommand)
@click.option("-method", required=True, help="Name of the auth method.")
@click.option(
    "-bearer-token-file", required=True, metavar="FILE", help="File with the bearer token, such as a JWT; - for stdin."
)
@click.option(
    "-token-sink-file", required=True, metavar="FILE", help="File to write the ACL token to. Only you can read it."
)
@click.option(
    "-meta", multiple=True, metavar="KEY=VALUE", help="Metadata for the token's description. May be repeated."
)
@click.option("-type", "kind", default="", help="Ignored. Accepted for compatibility with Consul.")
@api_flags
def login(
    *, method: str, bearer_token_file: str, token_sink_file: str, meta: tuple[str, ...], kind: str, **_: object
) -> None:
    """Exchange a bearer token for an ACL token. Use the result with -token-file, and destroy it with `mesh logout`."""
    del kind
    metadata = dict(one.partition("=")[::2] for one in meta)
    if not all("=" in one for one in meta) or "" in metadata:
        raise click.UsageError("-meta needs KEY=VALUE")
    api = connect()
    try:
        file = bearer_token_file
        bearer = (sys.stdin.read() if file == "-" else Path(file).read_text("utf-8")).strip()
    except OSError as error:
        api.fail(f"cannot read {bearer_token_file}: {error.strerror}")
    except UnicodeDecodeError:
        api.fail(f"{bearer_token_file} is not valid UTF-8")
    if not bearer:
        api.fail(f"the bearer token file {bearer_token_file} is empty")
    sink = Path(token_sink_file)
    if not os.access(sink.parent, os.W_OK):  # check first, so that no token is created and then lost
        api.fail(f"cannot write {token_sink_file}: its directory does not exist or is not writable")
    body = {"AuthMethod": method, "BearerToken": bearer, "Meta": metadata}
    token = api.call("POST", "/v1/acl/login", {}, body=json.dumps(body).encode()).json()
    try:
        replace_file(sink, token["SecretID"].encode())
    except OSError as error:
        api.fail(f"cannot write {token_sink_file}: {error.strerror}")


@click.command(cls=GoCommand)
@api_flags
def logout(**_: object) -> None:
    """Destroy an ACL token that `mesh login` created. Pass the token with -token-file or -token."""
    connect().call("POST", "/v1/acl/logout", {})
