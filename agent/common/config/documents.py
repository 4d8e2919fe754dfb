"""Parsing of HCL, JSON, TOML and YAML configuration files, with the position of each key for error messages."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from agent.common.parsing.user_files import bounded, decoded, file_bytes
from mesh.errors import ConfigError
from mesh.parsing.notices import notice
from mesh.parsing.strict_json import JSON_DEPTH_MAX, Block, Items, MalformedJson, decode, is_zero_value
from mesh.parsing.yaml_limits import AliasBudget, MisplacedYaml, check_yaml, yaml_loader

if TYPE_CHECKING:
    import yaml

VALUES_MAX = 1_000_000  # per YAML file: aliases can expand a small file into a huge value
_NUMBER_CHARACTERS_MAX = 3000  # converting a number takes quadratic time
NO_VALUE = "it has no value, so it is ignored"

_HCL_START = re.compile(r"""(?:\s|#.*)*+(?:/[/*]|["\w.-]++[ \t]*+[={"])""")
# tomllib needs quadratic memory for a dotted key.
_DEEP_TOML_KEY = re.compile(rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{JSON_DEPTH_MAX}}}""")
_INDENTED = re.compile(r"^[ \t\xa0]++[^\s#]", re.MULTILINE)
_CHILD_AT_MARGIN = re.compile(r"^(?:[\w-]++: *+|- [\w-]++:.*+)\n++[\w-]++:", re.MULTILINE)

Keys = tuple[str | int, ...]  # the path from a document's root to a value


class Document(NamedTuple):
    """A parsed configuration file or `-hcl` flag."""

    name: str
    tree: Mapping[str, object]
    text: str = ""  # the source of JSON or YAML, for the line numbers and hints of errors


class Origin(msgspec.Struct, frozen=True):
    """The position of a value in a document. Its string form (file, line and key path) prefixes error messages."""

    document: Document
    keys: Keys

    def __str__(self) -> str:
        if not self.keys:
            return self.document.name
        line = _line_of(self.document, self.keys)
        return f"{self.document.name}:{f'{line}:' if line else ''} {self._path}"

    @property
    def _path(self) -> str:
        return "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in self.keys).lstrip(".")

    def describe(self, problem: str) -> str:
        """Return the message for a problem at this position. It names the key path once."""
        return f"{self}: {problem.removeprefix(f'{self._path}: ').removeprefix(f"'{self._path}': ")}"


class RawDefinition(msgspec.Struct, frozen=True, kw_only=True):
    """An unvalidated definition from a configuration file, such as a service. `agent.common.definitions` parses it."""

    source: Origin  # for messages
    body: object
    is_lenient: bool = False  # accept stored input that fails a check; see `mesh.parsing.notices`


def path_to(value: object, key: str, parent: object = None) -> Keys:
    """Return the path of `key` in a parsed value, or (). Prefer that in the object `parent`, and then the shortest."""
    places = [(found is not parent, len(keys), (*keys, key)) for keys, found in objects_in(value) if key in found]
    return min(places)[2] if places else ()


def objects_in(value: object, keys: Keys = ()) -> Iterator[tuple[Keys, dict[str, object]]]:
    """Yield each object in a parsed value with its path, parents first."""
    if isinstance(value, dict):
        yield keys, value
    if isinstance(value, dict | list):
        for key, member in value.items() if isinstance(value, dict) else enumerate(value):
            yield from objects_in(member, (*keys, key))


def needs_file_checks(value: object) -> bool:
    """Return True if a parsed value may have a mistake that is an error in a file, but that the API would accept.

    Those are an unknown key with a zero value, two spellings of one key, and a value that YAML converts surprisingly.
    """
    if isinstance(value, Block | Items) and value.written:
        return True
    if not isinstance(value, dict):
        return isinstance(value, list) and any(map(needs_file_checks, value))
    has_two_spellings = len({key.replace("_", "").lower() for key in value}) < len(value)
    return has_two_spellings or any(is_zero_value(member) or needs_file_checks(member) for member in value.values())


def blank_keys(value: object) -> Iterator[Keys]:
    """Yield the path of each YAML key with nothing after it, as a template or a wrong indentation leaves it."""
    for keys, block in objects_in(value):
        if isinstance(block, Block):
            yield from ((*keys, key) for key, text in block.written.items() if not text)


@lru_cache(maxsize=1)  # a file may have many errors
def _json_with_lines(text: str) -> object:
    try:
        return read_yaml(text.replace("\t", " "))  # JSON is valid YAML, except for tabs between tokens
    except ValueError:
        return None


def _line_of(document: Document, keys: Keys) -> int:
    """Return the line number at which the key path `keys` is set in the document.

    If that line is unknown, return the line of the closest parent key, or 0 if none is known.
    """
    value = _json_with_lines(document.text) if _is_json(document.text) else document.tree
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

    if _DEEP_TOML_KEY.search(text):
        raise ValueError(f"a key is nested deeper than {JSON_DEPTH_MAX} levels")
    return tomllib.loads(text)


def read_yaml(
    text: str, *, values_max: int = VALUES_MAX, aliases: AliasBudget | None = None, local_tags: bool = False
) -> object:
    """Parse one YAML document, beside any empty ones. Raises MisplacedYaml if it is invalid, too deep or too large.

    `values_max` limits the number of values. `aliases`, if given, limits how much YAML aliases may expand to. With
    `local_tags`, a value such as `!Ref x` becomes `{"!Ref": "x"}`.
    """
    check_yaml(text, values_max, aliases)
    try:
        with yaml_loader(text) as loader:
            nodes = []
            while loader.check_node():
                if (node := loader.get_node()) is not None and not _is_blank(node):
                    nodes.append(node)
            if len(nodes) > 1:
                raise MisplacedYaml.at(nodes[1].start_mark, "only `mesh apply` reads several documents; the second is")
            return _YamlReader(loader, local_tags=local_tags).value(nodes[0], 0) if nodes else {}
    except RecursionError:
        raise MisplacedYaml(f"nested deeper than {JSON_DEPTH_MAX} levels") from None


def _is_blank(node: yaml.Node) -> bool:
    return not node.value and str(node.tag).endswith(":null")


class _YamlReader:
    """Converter from YAML nodes to values. As in the other formats, keys are unique strings and dates stay strings."""

    def __init__(self, loader: yaml.SafeLoader, *, local_tags: bool) -> None:
        self._local_tags = local_tags
        self._construct: Callable[[object], object] = loader.construct_object

    def value(self, node: yaml.Node, depth: int) -> object:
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

    def _scalar(self, node: yaml.Node, tag: str) -> object:
        if len(node.value) > _NUMBER_CHARACTERS_MAX:
            raise MisplacedYaml.at(node.start_mark, f"a number of more than {_NUMBER_CHARACTERS_MAX} characters")
        try:
            value = self._construct(node)
            str(value)  # Python limits the digits of an integer
        except ValueError, LookupError, OverflowError:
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
    """Map the key of each value that is blank or has an unusual spelling, such as `010` or `on`, to its source text.

    `members` holds the (key, YAML node, parsed value) of each member of a mapping or list.
    """
    return {
        key: node.value
        for key, node, value in members
        if (isinstance(value, int | float) and node.value != str(value).lower()) or (value is None and not node.value)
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

# Commands keep these in the agent's configuration directory. Agents do not read subdirectories.
NOTIFICATIONS_FILE = "notifications/settings.json"
CLOSED_PORTS_FOLDER = "closed-ports"
ENDINGS = ", ".join(f".{suffix}" for suffix in FORMATS)


def read_file(path: Path, format_name: str = "") -> Document:
    """Parse a configuration file. The format comes from the file extension unless `format_name` is set.

    Raises ConfigError with the file name and, if known, the line.
    """
    data = file_bytes(path)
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
    document = Document(name, tree, "" if suffix in ("hcl", "toml") else text)
    for keys in blank_keys(tree):
        is_sidecar = str(keys[-1]).replace("_", "").lower() == "sidecarservice"
        hint = f"; to add a sidecar, write `{keys[-1]}: {{}}`" if is_sidecar else ""
        notice(f"{Origin(document, keys)}: {NO_VALUE}{hint}")
    return document


def read_value(data: bytes, name: str, suffix: str) -> object:
    """Parse `data` in the format that the file extension `suffix` names. The top level need not be an object.

    Raises ConfigError if the data is invalid. The message starts with `name`, which identifies the input.
    """
    text, suffix = _text(data, name, suffix)
    return _value(text, name, suffix)


def suffix_of(path: Path) -> str:
    """Return the lowercase file extension without the dot, such as `hcl` for `WEB.HCL`."""
    return path.suffix.removeprefix(".").lower()


def format_of(text: str, suffix: str) -> str:
    """Return the format of a file: its extension `suffix` if that is known, or else the one that its text begins in."""
    if suffix in FORMATS and suffix != "hcl":
        return suffix
    return "json" if _is_json(text) else "hcl" if suffix == "hcl" or _HCL_START.match(text) else "yaml"


def _text(data: bytes, name: str, suffix: str) -> tuple[str, str]:
    """Decode a file, and return its text and its format."""
    text = decoded(bounded(data, name), name)
    return text, format_of(text, suffix)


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
    return indentation_hint(text) if title == "YAML" else ""


def indentation_hint(text: str) -> str:
    """Return a hint to append to an error if YAML seems to have lost all of its indentation, or else ""."""
    is_flat = not _INDENTED.search(text) and _CHILD_AT_MARGIN.search(text)
    return "; no line is indented, so the YAML may have lost its indentation when it was copied" if is_flat else ""
