"""Values that a command reads from a file or from standard input.

The parsers are imported on use, because most commands of a group read no file.
"""

import re
import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar, cast

from agent.cli.common.client import Api, Json
from mesh.errors import ConfigError

if TYPE_CHECKING:
    from agent.common.config.documents import Document

T = TypeVar("T")

_RESOURCE_API = re.compile(r"(\w+\.istio\.io|gateway\.networking\.k8s\.io|mesh)/v")
_API_VERSION_LINE = re.compile(r"""^apiVersion: *["']?(\S+)""", re.MULTILINE)


def read_argument(api: Api, text: str) -> bytes:
    """Return the contents of `@FILE`, standard input for `-`, or else the argument itself. Exit on a read error."""
    return _read(api, text.removeprefix("@")) if text == "-" or text.startswith("@") else text.encode()


def _read(api: Api, file: str) -> bytes:
    try:
        return sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()
    except OSError as error:
        api.fail(f"cannot read {file}: {error.strerror}")


def read_value(api: Api, file: str) -> Json:
    """Parse a file, or standard input for `-`. Exit if it is unreadable or invalid.

    The file's extension selects the format. The default is HCL, which includes JSON.
    """
    from agent.common.config import documents

    return cast(Json, _parse_file(api, file, documents.read_value))


def read_document(api: Api, file: str) -> "Document":
    """Parse a file, or standard input for `-`, into a Document, which records line numbers for error messages.

    Exit with an error if the input is unreadable or invalid, or if its top level is not a single object.
    """
    return _parse_file(api, file, _consul_document)


def _consul_document(data: bytes, name: str, suffix: str) -> "Document":
    """Parse the contents of a Consul-style configuration file. Raise ConfigError if they are invalid.

    If the file is a Kubernetes-style manifest instead, the error suggests `mesh apply`.
    """
    from agent.common.config import documents

    try:
        document = documents.read_text(data, name, suffix)
    except ConfigError:
        # A manifest fails to parse if it has several YAML documents, or comes from standard input, which is HCL.
        _reject_resources(name, _API_VERSION_LINE.findall(data.decode("utf-8-sig", "replace")))
        raise
    _reject_resources(name, [str(document.tree.get("apiVersion"))])
    return document


def _reject_resources(name: str, api_versions: list[str]) -> None:
    if any(map(_RESOURCE_API.match, api_versions)):
        file = "-" if name == "standard input" else shlex.quote(name)
        problem = "this command does not accept Istio, Gateway API or Mesh resources"
        raise ConfigError(f"{name}: {problem}; use `mesh apply -f {file}`")


def _parse_file(api: Api, file: str, parse: Callable[[bytes, str, str], T]) -> T:
    from agent.common.config import documents

    data = _read(api, file)
    suffix = documents.suffix_of(Path(file))
    if suffix not in documents.FORMATS:
        suffix = "hcl"
    try:
        return parse(data, "standard input" if file == "-" else file, suffix)
    except ConfigError as error:
        api.fail(str(error))
