"""`mesh create secret tls`, which stores a certificate from files."""

import json
from pathlib import Path

import click

from agent.cli.common.client import connect
from agent.cli.common.flags import FreeCommand, GoGroup, namespaced_api_flags
from agent.cli.common.input_errors import input_errors
from agent.cli.common.output import printable
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.common.repeats import Repeat, Setting, reset_flag
from agent.common.definitions.resources import parsed_documents, read_resources
from agent.common.http.api_basics import segment
from agent.common.parsing.pem_files import read_certificates, read_key_pair
from mesh.ca.key_pairs import chain_warning
from mesh.rules.resources.secret_manifests import TLS_TYPE

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.group(cls=GoGroup)
def create() -> None:
    """Create a resource without writing a manifest."""


@create.group(cls=GoGroup)
def secret() -> None:
    """Store a Secret."""


@secret.command(cls=FreeCommand)
@click.argument("name")
@click.option("-cert", "chain", type=_FILE, required=True, help="The certificate and its intermediates, in PEM.")
@click.option("-key", type=_FILE, required=True, help="The private key, in PEM and without a passphrase.")
@click.option("-cacert", "ca", cls=Setting, type=_FILE, help="CA certificates that verify the peer, in PEM.")
@reset_flag
@namespaced_api_flags("The Secret's namespace. [default: default]")
@waits_for_proxies
def tls(*, name: str, chain: Path, key: Path, ca: Path | None, of_namespace: str, **_: object) -> None:
    """Store a certificate and its key as the Secret NAME, or replace those of that Secret.

    Gateways that use the Secret serve the new certificate without a restart. The key cannot be read back.
    An omitted -cacert stays.
    """
    api = connect()
    with input_errors():
        chain_pem, key_pem = read_key_pair(chain, key)
        ca_pem = read_certificates(ca, with_revocations=True) if ca else ""
    metadata = {"name": name, "namespace": of_namespace or "default"}
    path = f"/v1/resources/{segment(f'Secret/{metadata["namespace"]}/{name}')}"
    found = api.call("GET", path, accept=(404,))
    stored = next(iter(parsed_documents(found.json()["Source"])))[1] if found.is_success else {}
    former = stored.get("stringData", {}) if isinstance(stored, dict) else {}
    repeat = Repeat({"ca": "ca.crt" in former or None})
    if repeat.flags["ca"] is True:
        ca_pem = former["ca.crt"] + former.get("ca.crl", "")
    if warning := chain_warning(chain_pem, ca_pem):
        click.echo(printable(f"Warning: {chain}: {warning}"), err=True)
    data = {"tls.crt": chain_pem, "tls.key": key_pem} | ({"ca.crt": ca_pem} if ca_pem else {})
    manifest = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": TLS_TYPE, "stringData": data}
    body = json.dumps(manifest).encode()
    reading = read_resources({"": body})
    for problem in (*(one.text for one in reading.faults), *(note for one in reading.accepted for note in one.notes)):
        api.fail(f"nothing was stored: {problem}")
    (row,) = api.call("PUT", "/v1/resources", body=body).json()["Resources"]
    click.echo(f"{reading.accepted[0].name} {row['Change']}")
    for note in row["Notes"]:
        click.echo(f"Warning: {note}", err=True)
