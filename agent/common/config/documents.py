"""Parsing of HCL, JSON, TOML and YAML configuration files, with the position of each key for error messages."""

import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from agent.common.parsing.saved_text import saved_text
from agent.common.parsing.strict_json import JSON_DEPTH_MAX, Block, Items, MalformedJson, decode
from agent.common.parsing.yaml_limits import AliasBudget, check_yaml, yaml_loader
from agent.common.parsing.yaml_limits import MisplacedYaml as MisplacedYaml
from mesh.errors import ConfigError

if TYPE_CHECKING:
    import yaml

FILE_BYTES_MAX = 4 * 1024 * 1024
VALUES_MAX = 1_000_000  # per YAML file: aliases can expand a small file into a huge value
_NUMBER_CHARACTERS_MAX = 3000  # converting a number takes quadratic time

Keys = tuple[str | int, ...]  # the path from a document's root to a value


class Document(NamedTuple):
    """A parsed configuration file or `-hcl` flag."""

    name: str
    tree: Mapping[str, object]
    text: str = ""  # JSON source, kept so that line numbers can be computed on demand


class Origin(msgspec.Struct, frozen=True):
    """The position of a value in a document. Its string form (file, line and key path) prefixes error messages."""

    document: Document
    keys: Keys

    def __str__(self) -> str:
        if not self.keys:
            return self.document.name
        line = _line_of(self.document, self.keys)
        path = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in self.keys).lstrip(".")
        return f"{self.document.name}:{f'{line}:' if line else ''} {path}"

    def down_to(self, key: str) -> "Origin":
        """Return the position of the least deeply nested key named `key` inside this value.

        Return this position unchanged if the value contains no such key.
        """
        ways: list[tuple[Keys, object]] = [(self.keys, _value_at(self.document.tree, self.keys))]
        for way, value in ways:  # breadth-first search: the list grows during the loop
            if isinstance(value, dict):
                if key in value:
                    return Origin(self.document, (*way, key))
                ways += [((*way, name), inner) for name, inner in value.items()]
            elif isinstance(value, list):
                ways += [((*way, index), inner) for index, inner in enumerate(value)]
        return self


def _value_at(value: object, keys: Keys) -> object:
    found: Any = value
    for key in keys:
        found = found[key]
    return found


def _line_of(document: Document, keys: Keys) -> int:
    """Return the line number at which the key path `keys` is set in the document.

    If that line is unknown, return the line of the closest parent key, or 0 if none is known.
    """
    value: object = document.tree
    if document.text:
        try:
            value = read_yaml(document.text.replace("\t", " "))  # JSON is valid YAML, except for tabs between tokens
        except ValueError:
            return 0
    line = 0
    for key in keys:
        if isinstance(value, Block) and isinstance(key, str):
            line = value.lines.get(key, line)
            value = value.get(key)
        elif isinstance(value, list) and isinstance(key, int):
            value = value[key]
    return line


def _read_json(text: str) -> object:
    return decode(text.encode())


def _read_hcl(text: str) -> object:
    from agent.common.config.hcl import parse_hcl

    return parse_hcl(text)


def _is_json(text: str) -> bool:
    """Return True if an HCL file actually holds JSON. HCL never starts with a brace or bracket."""
    return text.lstrip()[:1] in ("{", "[")


def _read_toml(text: str) -> object:
    import tomllib

    return tomllib.loads(text)


def read_yaml(
    text: str, *, values_max: int = VALUES_MAX, aliases: AliasBudget | None = None, local_tags: bool = False
) -> object:
    """Parse a single YAML document. Raises MisplacedYaml if it is invalid, too deeply nested or too large.

    `values_max` limits the number of values. `aliases`, if given, limits how much YAML aliases may expand to. With
    `local_tags`, a value such as `!Ref x` becomes `{"!Ref": "x"}`.
    """
    check_yaml(text, values_max, aliases)
    try:
        with yaml_loader(text) as loader:
            node = loader.get_single_node()
            return {} if node is None else _YamlReader(loader, local_tags=local_tags).value(node, 0)
    except RecursionError:
        raise MisplacedYaml(f"nested deeper than {JSON_DEPTH_MAX} levels") from None


class _YamlReader:
    """Converter from YAML nodes to values. As in the other formats, keys are unique strings and dates stay strings."""

    def __init__(self, loader: "yaml.SafeLoader", *, local_tags: bool) -> None:
        self._local_tags = local_tags
        self._construct: Callable[[object], object] = loader.construct_object

    def value(self, node: "yaml.Node", depth: int) -> object:
        content, tag, mark = node.value, str(node.tag), node.start_mark
        if depth > JSON_DEPTH_MAX:
            raise MisplacedYaml.at(mark, f"nested deeper than {JSON_DEPTH_MAX} levels")
        if self._local_tags and tag.startswith("!"):
            untagged = {"sequence": ":seq", "mapping": ":map"}.get(node.id, ":str")
            return {tag: self.value(type(node)(untagged, content, mark), depth + 1)}
        if tag.endswith(":seq"):
            items = Items(self.value(item, depth + 1) for item in content)
            items.written = _source_texts(zip(range(len(items)), content, items, strict=True))
            return items
        if tag.endswith(":map"):
            found = Block()
            merged: list[Block] = []
            for key, item in content:
                name, at = key.value, key.start_mark
                if not isinstance(name, str):
                    raise MisplacedYaml.at(at, "a key that is not a string")
                value = self.value(item, depth + 1)
                if key.tag.endswith(":merge"):  # explicit keys win, then the first merged mapping
                    for one in value if isinstance(value, list) else [value]:
                        if not isinstance(one, Block):
                            raise MisplacedYaml.at(at, "the value of << must be a mapping")
                        merged.append(one)
                    continue
                if name in found:
                    raise MisplacedYaml.at(at, f"duplicate key {name}")
                found[name] = value
                found.lines[name] = at.line + 1
                found.written |= _source_texts([(name, item, value)])
            return _merge_objects([*reversed(merged), found]) if merged else found
        if tag.endswith((":int", ":float", ":bool", ":null")):
            return self._scalar(node, tag)
        if tag.endswith((":str", ":timestamp")):
            return content
        raise MisplacedYaml.at(mark, f"unknown type {tag}")

    def _scalar(self, node: "yaml.Node", tag: str) -> object:
        if len(node.value) > _NUMBER_CHARACTERS_MAX:
            raise MisplacedYaml.at(node.start_mark, f"a number of more than {_NUMBER_CHARACTERS_MAX} characters")
        try:
            value = self._construct(node)
            str(value)  # Python limits the digits of an integer
        except (ValueError, LookupError, OverflowError):
            raise MisplacedYaml.at(node.start_mark, f"not a valid value of the type {tag}") from None
        return value


def _merge_objects(blocks: Iterable[Block]) -> Block:
    """Merge several parsed objects into one. If they share a key, the last object's value is used."""
    joined = Block()
    for block in blocks:
        for name in block:
            joined.written.pop(name, None)
        joined.update(block)
        joined.lines |= block.lines
        joined.written |= block.written
    return joined


def _source_texts(members: Iterable[tuple[str | int, Any, object]]) -> dict[str | int, str]:
    """Map the key of each number or boolean with an unusual spelling, such as `010` or `on`, to its source text.

    `members` holds the (key, YAML node, parsed value) of each member of a mapping or list.
    """
    return {
        key: node.value
        for key, node, value in members
        if isinstance(value, int | float) and node.value != str(value).lower()
    }


# File extension -> (format name for messages, parser). Parsers raise ValueError.
FORMATS: Mapping[str, tuple[str, Callable[[str], object]]] = {
    "hcl": ("HCL", _read_hcl),
    "json": ("JSON", _read_json),
    "toml": ("TOML", _read_toml),
    "yaml": ("YAML", read_yaml),
    "yml": ("YAML", read_yaml),
}

_SUSPECTS = (
    (("YAML",), re.compile(r"^ *\t", re.MULTILINE), "a tab in its indentation; use spaces"),
    (("YAML", "TOML"), re.compile(r"^[ \t]*\xa0|[:=,] *\xa0", re.MULTILINE), "a no-break space"),
    (("YAML", "TOML"), re.compile(r"^```", re.MULTILINE), "a Markdown code fence"),
    (("YAML", "TOML"), re.compile(r"[:=,\[{] *[\u2018\u2019\u201c\u201d\u201e]"), "curly quotes"),
    (("YAML",), re.compile(r"[:-] \{\w+\}[^\s,\]}]"), "a placeholder in braces; replace it with a value"),
)

# Containers mount each Secret here as a directory with one file per key.
SECRETS = Path("/run/secrets")

ENDINGS = ", ".join(f".{suffix}" for suffix in FORMATS)


def read_file(path: Path, format_name: str = "") -> Document:
    """Parse a configuration file. The format comes from the file extension unless `format_name` is set.

    Raises ConfigError with the file name and, if known, the line.
    """
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        hint = ""
        if isinstance(error, FileNotFoundError) and path.parent.parent == SECRETS:
            hint = f"; is there a Secret {path.parent.name} with the key {path.name}?"
        raise ConfigError(f"{path}: cannot read the file: {error.strerror}{hint}") from error
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{path}: larger than {FILE_BYTES_MAX} bytes, the size limit for a configuration file")
    suffix = format_name or suffix_of(path)
    if suffix not in FORMATS:
        raise ConfigError(f"{path}: unknown format: its name must end in one of {ENDINGS}, or set -config-format")
    return read_text(data, str(path), suffix)


def read_text(data: bytes, name: str, suffix: str) -> Document:
    """Parse a configuration from bytes. `name` identifies it in error messages. Raises ConfigError."""
    text, suffix = _text(data, name, suffix)
    tree = _value(text, name, suffix) if text.strip() else {}
    if not isinstance(tree, dict):
        raise ConfigError(f"{name}: not a {FORMATS[suffix][0]} object")
    return Document(name, tree, text if suffix == "json" else "")


def read_value(data: bytes, name: str, suffix: str) -> object:
    """Parse `data` in the format that the file extension `suffix` names. The top level need not be an object.

    Raises ConfigError if the data is invalid. The message starts with `name`, which identifies the input.
    """
    text, suffix = _text(data, name, suffix)
    return _value(text, name, suffix)


def suffix_of(path: Path) -> str:
    """Return the lowercase file extension without the dot, such as `hcl` for `WEB.HCL`."""
    return path.suffix.removeprefix(".").lower()


def _text(data: bytes, name: str, suffix: str) -> tuple[str, str]:
    """Decode a configuration file's bytes, and return the text and the name of the format to parse it with.

    The format is the file extension `suffix`, except that it is "json" for an HCL file that contains JSON.
    """
    try:
        text = saved_text(data)
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from None
    return text, "json" if suffix == "hcl" and _is_json(text) else suffix


def _value(text: str, name: str, suffix: str) -> object:
    title, read = FORMATS[suffix]
    try:
        return read(text)
    except (MalformedJson, ValueError, RecursionError) as error:
        reason = " ".join(str(error).split()) or "nested too deeply"
        raise ConfigError(f"{name}: not valid {title}: {reason}{syntax_hint(text, title)}") from error


def syntax_hint(text: str, title: str) -> str:
    """Return a hint to append to a syntax error if the text has copy-and-paste damage, such as curly quotes.

    `title` is the name of the text's format, such as "YAML". Return "" if no damage is found.
    """
    for titles, pattern, what in _SUSPECTS:
        match = pattern.search(text) if title in titles else None
        if match is not None:
            return f"; line {text.count(chr(10), 0, match.end()) + 1} has {what}"
    return ""
