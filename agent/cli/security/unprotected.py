"""The warning about a cluster that admits agents without a certificate."""

import sys
from contextlib import suppress

import click

from agent.cli.common.client import Api, CallFailed


def warn_if_unprotected(api: Api) -> None:
    """Print a warning if agents can join the cluster without a certificate, but only if stderr is a terminal."""
    if not sys.stderr.isatty():
        return
    with suppress(CallFailed), api.probing():
        found = api.attempt("GET", "/v1/operator/tls", accept=(403,))
        if found.status_code == 200 and found.json()["Open"]:
            click.echo(f"\nWarning: agent certificates are not required. {found.json()['Open']}.", err=True)
