"""Generator of the configuration reference page.

Run `python -m agent.common.config.reference > docs/reference/configuration.md`. A test fails when the page is out of
date.
"""

from collections.abc import Iterable, Iterator
from operator import attrgetter

import msgspec
from msgspec.structs import astuple, replace

from agent.common.config.changes import is_reloaded
from agent.common.config.documents import FORMATS
from agent.common.config.flags import FLAGS
from agent.common.config.key_types import Key
from agent.common.config.keys import KEYS
from agent.common.config.unsupported import ENTERPRISE, IGNORED, NOT_SUPPORTED_YET
from agent.common.config.values import AgentConfig
from mesh.model.duration import format_duration

HEAD = """# Configuration

This page lists every configuration key and flag of the agent. It is generated from the code. Nearly all keys are the
same as Consul's; a few, such as `proxy_workers` and `join_token`, exist only in Mesh.

```hcl
node_name  = "web-1"
data_dir   = "/var/lib/mesh"
bind_addr  = "{{ GetInterfaceIP \\"eth0\\" }}"
retry_join = ["10.1.0.1", "10.1.0.2"]

service {
  name = "web"
  port = 8080
  connect { sidecar_service {} }
  check {
    http     = "http://127.0.0.1:8080/health"
    interval = "10s"
  }
}
```

`mesh validate PATH...` checks configuration files without starting an agent.

## Configuration files and precedence

`-config-file` and `-config-dir` can be repeated, and are read in the order given. In a directory, the agent reads the
files that end in FORMATS, in name order. It logs a warning for other files and
for subdirectories, and skips editors' files. Use `-config-format` to read files with other names.

Later values replace earlier ones, lists are concatenated, and maps and sections are merged. Flags override all files,
and `-hcl 'key = "value"'` overrides the other flags. If any file is invalid, the agent does not start, or the reload
changes nothing.

Write durations as `"1m30s"` or `"90d"`. An integer means nanoseconds, and one below a million is rejected because
it was probably meant as seconds. An HCL file may contain HCL version 1, as in Consul, or JSON. Files may use UTF-8 or
UTF-16, with any line endings.

`mesh validate` is stricter than the agent. So that an upgrade never stops it, an agent starts with some invalid
settings, and logs a warning for each. The API and the CLI reject such settings.

## Address templates (go-sockaddr)

Any address can be a go-sockaddr template: `{{ GetPrivateIP }}`, `{{ GetInterfaceIP "eth0" }}`, or
`{{ GetAllInterfaces | include "network" "10.0.0.0/8" | sort "size" | attr "address" }}`. Mesh supports all its
interface sources, and `include`, `exclude`, `sort`, `unique`, `limit`, `offset`, `attr` and `join`. It does not support
`math` or loops.

`client_addr` and `addresses` accept several addresses separated by spaces, and `addresses.http` also accepts
`unix:///path`. If one template matches nothing, for example because a VPN is down, the agent listens on the other
addresses.

## Watches

```hcl
watches = [
  { type = "service", service = "web", passingonly = true, args = ["/usr/local/bin/write-backends"] },
  { type = "key", key = "app/level", http_handler_config = { path = "http://127.0.0.1:8080/level", timeout = "3s" } }
]
```

Watches have the same types and parameters as [`mesh watch`](cli.md), plus `datacenter` and `stale`. The type
`agent_service` takes `service_id`. Handlers can be defined only in configuration files, not through the API.

A handler receives the current data when the agent starts, and again after each change. A command gets the data on
standard input and the index in `MESH_INDEX` and `CONSUL_INDEX`.
A URL gets a POST with the index in `X-Consul-Index`. If a handler
fails, the agent logs the error and calls it again at the next change.

At most 16 handlers run at a time. A command times out after 5 minutes, and a request after 10 s unless `timeout` is
set. The agent stops a handler at shutdown, or when a reload removes its watch. A reload does not restart unchanged
watches.

## Flags of `mesh agent`

If a flag sets a key, the key's description below names that flag. Repeat the flag for each item of a list or a map, and
write a map's item as `key:value`. To turn a boolean off, add `=false`, as in `-ui=false`.
"""

_KINDS = {
    "address": "address", "addresses": "addresses", "boolean": "boolean", "definition": "object",
    "definitions": "list of objects", "duration": "duration", "duration_map": "map of durations", "integer": "integer",
    "number": "number", "port": "integer", "text": "string", "text_map": "map of strings", "texts": "list of strings",
}  # fmt: skip
_FLAG_OF_KEY = {flag.key: flag.name for flag in FLAGS}
# Sections whose keys are described in another section's table.
_DESCRIBED_IN = {
    "gossip_wan": "gossip_lan",
    "tls.grpc": "tls.defaults",
    "tls.https": "tls.defaults",
    "tls.internal_rpc": "tls.defaults",
}


def reference() -> str:
    """Return the reference page as Markdown."""
    *others, last = (f"`.{each}`" for each in FORMATS)
    return "\n".join(
        [HEAD.replace("FORMATS", f"{', '.join(others)} or {last}"), *_keys(), *_unsupported_sections(), ""]
    )


def _keys() -> Iterator[str]:
    yield "## Keys\n"
    yield "Keys marked ↻ take effect on reload (SIGHUP or `/v1/agent/reload`). The others need a restart."
    sections: dict[str, list[_Row]] = {}
    for name in sorted(KEYS):
        sections.setdefault(name.rpartition(".")[0], []).append(_row(name))
    for section, rows in sorted(sections.items()):
        if section:
            yield f"\n### `{section}`"
        if base := _DESCRIBED_IN.get(section):
            yield from _differences(rows, base, sections[base])
        else:
            yield from _table(("Key", "Type", "Default", "Description"), map(astuple, rows))


class _Row(msgspec.Struct, frozen=True, kw_only=True):
    """A row of a table of keys."""

    key: str
    kind: str
    default: str
    description: str


def _row(name: str) -> _Row:
    key = KEYS[name]
    mark = " ↻" if is_reloaded(name) else ""
    flag = f" Flag: `-{_FLAG_OF_KEY[name]}`." if name in _FLAG_OF_KEY else ""
    return _Row(
        key=f"`{name.rpartition('.')[2]}`{mark}",
        kind=_KINDS[key.kind],
        default=_default(key),
        description=key.help + flag,
    )


def _differences(rows: list[_Row], base: str, base_rows: list[_Row]) -> Iterator[str]:
    """Describe a section by the keys of `base` that it lacks, and by its other defaults."""
    if other := {replace(row, default="") for row in rows} - {replace(row, default="") for row in base_rows}:
        key = min(row.key for row in other)
        raise LookupError(f"{base} does not describe {key}; remove that key's section from _DESCRIBED_IN")
    missing = sorted({row.key for row in base_rows} - {row.key for row in rows})
    exceptions = f", except {' and '.join(key.removesuffix(' ↻') for key in missing)}" if missing else ""
    yield f"\nThis section has the same keys as [`{base}`](#{base.replace('.', '')}){exceptions}."
    if defaults := [(row.key, row.default) for row in rows if row not in base_rows]:
        yield "These defaults differ:"
        yield from _table(("Key", "Default"), defaults)


def _default(key: Key) -> str:
    if key.only is not None:
        return f"{'always' if key.is_harmless else 'only'} `{str(key.only).lower()}`"
    if not key.attribute:
        return ""
    value = attrgetter(key.attribute)(AgentConfig(node_name=""))
    if isinstance(value, tuple):
        value = " ".join(value)
    if value in ("", {}, None) or (value == 0 and key.low > 0):
        return ""
    text = format_duration(value) if key.kind == "duration" else f"{value}"
    return f"`{text.lower() if key.kind == 'boolean' else text}`"


def _unsupported_sections() -> Iterator[str]:
    yield "\n## Ignored Consul keys\n"
    yield "These keys affect neither access nor routing. The agent and `mesh validate` accept each with a warning."
    by_reason: dict[str, list[str]] = {}
    for name, reason in sorted(IGNORED.items()):
        by_reason.setdefault(reason, []).append(f"`{name}`")
    yield from _table(("Keys", "No effect, because"), ((", ".join(names), why) for why, names in by_reason.items()))
    yield "\n## Unsupported Consul keys\n"
    yield "These keys affect access or routing. An agent rejects them at start, unless they are empty or `false`.\n"
    for title, names in (("Not supported yet", NOT_SUPPORTED_YET), ("Consul Enterprise only", ENTERPRISE)):
        # One key per line, to avoid merge conflicts.
        yield f"{title}:\n" + ",\n".join(f"`{name}`" for name in sorted(names)) + ".\n"


def _table(titles: Iterable[str], rows: Iterable[tuple[str, ...]]) -> Iterator[str]:
    titles = tuple(titles)
    yield ""
    for row in (titles, ("---",) * len(titles), *rows):
        yield f"| {' | '.join(cell.replace('|', '&#124;') for cell in row)} |"


if __name__ == "__main__":
    print(reference(), end="")
