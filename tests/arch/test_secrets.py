"""What holds a secret never prints it: values end up in logs, errors and assertion messages."""

import dataclasses
import importlib
import pkgutil
import re
from collections.abc import Iterator
from unittest.mock import MagicMock

import pytest

import agent
import mesh

SECRET = re.compile(r"(secret|token|password|key_pem|credentials|bearer|gossip_keys?)$")
NO_SECRETS = {
    ("AclBootstrap", "token"),  # a row, which hides its own
    ("AgentTls", "clients_by_token"),
    ("AgentTls", "servers_by_token"),
    ("AgentsTls", "knows_gossip_key"),  # names of nodes
    ("BroadcastFinished", "token"),  # a number
    ("ConfirmedToken", "token"),  # permissions
    ("Cors", "allow_credentials"),
    ("RequireTls", "clients_by_token"),
    ("RequireTls", "servers_by_token"),
    ("QueuedBroadcast", "token"),  # a number
    ("Certificate", "secret"),  # a name
    ("Challenge", "token"),  # public
    ("ClientTls", "secret"),  # a name
    ("Cloudflare", "secret"),  # a reference
    ("Rfc2136", "secret"),  # a reference
    ("Route53", "key_id_secret"),  # a reference
    ("Route53", "secret"),  # a reference
    ("_Host", "secret"),  # a name
    ("InstallationConfig", "tls_secret"),  # a name
    ("_Installation", "tls_secret"),  # the same, inherited
    ("Unfulfillable", "secret"),  # a name
    # These hold values of Credential, which hides its own key.
    ("_Proxy", "credentials"),
    ("GatewayInputs", "credentials"),
    ("GatewayHost", "credentials"),
    ("LinkInputs", "credentials"),
    ("Origination", "credentials"),
    ("SidecarInputs", "credentials"),
}
OTHER_NAMES = {
    ("Material", "key"),
    ("Order", "key"),
    ("KeyringCall", "key"),
    ("KeyringReport", "keys"),
    ("KeyringReport", "primary_keys"),
}


def fields_of(kind: type) -> tuple[str, ...]:
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    found = getattr(kind, "__struct_fields__", getattr(kind, "_fields", ()))
    return found if isinstance(found, tuple) else ()


def holders() -> Iterator[tuple[type, str]]:
    """Every kind of value that has a field for a secret, and that field."""
    for package in (agent, mesh):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if found.name.endswith("__main__"):
                continue
            for kind in vars(importlib.import_module(found.name)).values():
                if isinstance(kind, type) and kind.__module__ == found.name:
                    for field in fields_of(kind):
                        named = (kind.__name__, field)
                        if named in OTHER_NAMES or (SECRET.search(field) and named not in NO_SECRETS):
                            yield kind, field


@pytest.mark.slow
def test_no_repr_shows_a_secret() -> None:
    printed = []
    for kind, field in holders():
        given = {name: 1 if name.endswith("_s") else MagicMock() for name in fields_of(kind)}
        if "hunter2" in repr(kind(**given | {field: "hunter2"})):
            printed.append(f"{kind.__module__}.{kind.__name__}.{field}")
    assert not printed
