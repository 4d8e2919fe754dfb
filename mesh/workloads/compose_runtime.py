"""`runtime: mesh` in a project's own Compose file. Edits go by the parser's positions, so all other text stays.

Unlike the lines in the override, these have no mark: they are committed, and the operator writes the same ones.
"""

import re
from collections.abc import Collection, Iterator
from typing import Final

import yaml

from mesh.workloads.compose_inputs import ComposeLoader
from mesh.workloads.labels import RUNTIME, is_labelled

_SETTING: Final = re.compile(rf"""["']?runtime["']? *:[ \t]*["']?{RUNTIME}["']?(?: *,)? *""")
_LINE_END: Final = re.compile(r"[ \t]*(?:#.*)?\r?(?:\n|\Z)")


def add_runtime(text: str, services: Collection[str]) -> tuple[str, set[str]]:
    """Return the text with the runtime, and the services that got it. A file without a label for Mesh gets none."""
    defined = _services(text)
    if not any(_has_label(service) for _, service in defined):
        return text, set()
    chosen = {name: service for name, service in defined if name in services}
    starts = {service.value[0][0].start_mark.index: service for service in chosen.values()}  # aliases share one
    for at in sorted(starts, reverse=True):
        setting = f'"runtime": "{RUNTIME}"' if text[at] == '"' else f"runtime: {RUNTIME}"  # JSON stays JSON
        setting += "," if starts[at].flow_style else ""
        *lines, indent = text[:at].split("\n")
        if indent.strip():
            text = f"{text[:at]}{setting} {text[at:]}"
            continue
        while _LINE_END.fullmatch(lines[-1]):  # a comment stays with the key below it
            lines.pop()
        above, end = "\n".join(lines), "\r" if lines[-1].endswith("\r") else ""
        text = f"{above}\n{indent}{setting}{end}{text[len(above) :]}"
    return text, set(chosen)


def remove_runtime(text: str) -> str:
    """Return the text without the runtime. It stays where it is a mapping's only key, or comes from a variable."""
    starts = {
        key.start_mark.index
        for _, service in _services(text)
        for mapping, key, value in _entries(service)
        if (key.value, value.value) == ("runtime", RUNTIME) and len(mapping.value) > 1
    }
    for at in sorted(starts, reverse=True):
        if setting := _SETTING.match(text, at):
            above, rest = text[:at].rstrip(" \t"), _LINE_END.match(text, setting.end())
            text = above + text[rest.end() :] if rest and above.endswith("\n") else text[:at] + text[setting.end() :]
    return text


def _services(text: str) -> list[tuple[str, yaml.MappingNode]]:
    """Return the services that have settings, or none if the text is unreadable."""
    try:
        return [
            (name.value, service)
            for document in yaml.compose_all(text, ComposeLoader)
            for _, key, services in _entries(document)
            for _, name, service in _entries(services)
            if key.value == "services" and list(_entries(service))
        ]
    except yaml.YAMLError, RecursionError:
        return []


def _entries(node: yaml.Node) -> Iterator[tuple[yaml.MappingNode, yaml.Node, yaml.Node]]:
    """Yield each key and value of a mapping and of those that it merges, after the mapping that has them."""
    for key, value in node.value if isinstance(node, yaml.MappingNode) else ():
        if key.value == "<<":
            for merged in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                yield from _entries(merged)
        else:
            yield node, key, value


def _has_label(service: yaml.Node) -> bool:
    names: list[yaml.Node] = []
    for labels in (value for _, key, value in _entries(service) if key.value == "labels"):
        names += labels.value if isinstance(labels, yaml.SequenceNode) else [key for _, key, _ in _entries(labels)]
    return is_labelled({str(name.value): "" for name in names})
