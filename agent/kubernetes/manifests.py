"""Sidecar injection into manifest files, for `mesh k8s inject`. All functions raise ConfigError."""

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
import yaml
from msgspec.structs import replace

from agent.common.definitions.resources import parsed_documents
from agent.common.parsing.pem_files import read_certificates
from mesh.errors import ConfigError
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.injection.pod import Injector
from mesh.kubernetes.injection.workloads import inject_workloads
from mesh.kubernetes.installation import CA_KEY, CONFIG_FILE, RECORD
from mesh.parsing.saved_text import saved_text
from mesh.parsing.strict_json import text_as_written

_KUBECTL_S_MAX: Final = 60.0
_ADVICE: Final = "Set -mesh-namespace, or pass -image and -ca-file"
# Kubernetes' YAML parser reads some of these strings as numbers or booleans, although PyYAML does not.
_AMBIGUOUS = re.compile(r"[yYnN]|[-+.0-9][-+.0-9a-fA-FoOxX_]*")


class _ConfigMap(msgspec.Struct):
    data: dict[str, str]


class _Dumper(yaml.SafeDumper):  # type: ignore[misc]
    """A writer of YAML that Kubernetes reads back as the same values."""

    def ignore_aliases(self, data: object) -> bool:
        return True


def _string(dumper: _Dumper, text: str) -> yaml.ScalarNode:
    style = "|" if "\n" in text else "'" if _AMBIGUOUS.fullmatch(text) else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _string)


def load_injector(namespace: str, image: str, ca_file: Path | None, url: str) -> Injector:
    """Return the injector for the chart in `namespace`. The other arguments, unless empty, override its settings."""
    if image and ca_file:
        config, ca_pem = ControllerConfig(namespace=namespace, url=f"https://mesh-controller.{namespace}.svc"), ""
    else:
        config, ca_pem = _installed_settings(namespace)
    if url and not url.startswith("https://"):
        raise ConfigError("-controller-url must start with https://")
    if ca_file:
        ca_pem = read_certificates(ca_file)
    config = replace(config, image=image or config.image, url=url or config.url, modes=("node", "sidecar"))
    return Injector(config, ca_pem, replaces=True)


def _installed_settings(namespace: str) -> tuple[ControllerConfig, str]:
    files, record = _config_map(namespace, "mesh-controller"), _config_map(namespace, RECORD)
    try:
        return msgspec.yaml.decode(files[CONFIG_FILE], type=ControllerConfig), (record | files)[CA_KEY]
    except (KeyError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot read the chart's settings in {namespace}: {error}. {_ADVICE}") from error


def _config_map(namespace: str, name: str) -> dict[str, str]:
    """Read a ConfigMap with kubectl, which supports every kind of credential in a kubeconfig file."""
    command = ("kubectl", "get", "configmap", name, f"--namespace={namespace}", "--output=json")
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_KUBECTL_S_MAX, check=False
        )
        if not done.returncode:
            return msgspec.json.decode(done.stdout, type=_ConfigMap).data
        reason = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    except (OSError, subprocess.TimeoutExpired, msgspec.DecodeError) as error:
        reason = str(error)
    raise ConfigError(f"cannot read the ConfigMap {namespace}/{name} with kubectl: {reason}. {_ADVICE}")


def inject_manifests(texts: Mapping[str, bytes], injector: Injector, notes: list[str]) -> str:
    """Return the documents of all files as one YAML stream. A document without a workload keeps its text."""
    output = []
    for file, data in texts.items():
        try:
            for source, parsed in parsed_documents(saved_text(data)):
                document = _plain(parsed)
                if document and inject_workloads(document, injector, notes):
                    output.append(yaml.dump(document, Dumper=_Dumper, sort_keys=False, width=1 << 20))
                else:
                    output.append(source.removesuffix("\n") + "\n")
        except (ValueError, ConfigError) as error:
            raise ConfigError(f"{file}: {error}") from error
    if not output:
        raise ConfigError("the input is empty")
    return "---\n".join(output)


def _plain(value: object) -> object:
    """Return a parsed value as plain dicts and lists."""
    if isinstance(value, dict):
        return {key: _member(value, key, item) for key, item in value.items()}
    return [_member(value, index, item) for index, item in enumerate(value)] if isinstance(value, list) else value


def _member(container: object, key: str | int, value: object) -> object:
    written = text_as_written(container, key) if isinstance(value, int | float) else ""
    return written if ":" in written else _plain(value)  # PyYAML reads 10:30 as a number, and Kubernetes as a string
