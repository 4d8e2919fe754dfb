"""Environment variables that have two names: `MESH_*`, and Consul's `CONSUL_*`. Mesh's name takes precedence."""

import os
import re
from collections.abc import Mapping
from typing import Final

PREFIXES: Final = ("MESH_", "CONSUL_")
_CREDENTIAL: Final = re.compile(r"(^|_)(TOKEN|SECRET|PASSWORD|KEY|AUTH|ENCRYPT|LOCAL_CONFIG)(_|$)", re.IGNORECASE)


def variable_names(name: str) -> tuple[str, ...]:
    """Return the full names for a name such as `HTTP_ADDR`, in the order of their precedence."""
    return tuple(prefix + name for prefix in PREFIXES)


def read_variable(name: str) -> str:
    """Return the value under the first of the two names that has one, or ""."""
    return next(filter(None, map(os.environ.get, variable_names(name))), "")


def variables_for_child(name: str, value: str) -> dict[str, str]:
    """Return the value under both names, for a child process."""
    return dict.fromkeys(variable_names(name), value)


def without_credentials(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for a worker. It needs those of OpenTelemetry, and an access log may print any other."""
    return {name: value for name, value in environment.items() if name[:5] == "OTEL_" or not _CREDENTIAL.search(name)}
