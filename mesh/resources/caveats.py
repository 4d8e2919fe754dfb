"""Caveats: problems of a resource that its schema cannot express. They never change how a stored resource is read."""

from collections.abc import Iterator
from itertools import chain
from typing import Literal, NamedTuple

from mesh.errors import ConfigError
from mesh.filters.headers.edits import compile_edits
from mesh.resources.schema import Keys, path_of
from mesh.traffic.fields import Table
from mesh.traffic.neutral import target_names
from mesh.traffic.route import Forward, RouteTable, Rule, VirtualHost, WeightedTarget
from mesh.traffic.validation import InvalidRoute, check_routes

_NAME_LISTS = frozenset(("headers", "withoutHeaders", "queryParams", "set", "add", "remove"))


class Caveat(NamedTuple):
    """A remark about the field at `keys`.

    `mesh apply` rejects an `error` and prints a `note`. A `change` says how the field's meaning differs from earlier
    releases, and `mesh analyze` reports it for the resources that those stored.
    """

    level: Literal["error", "note", "change"]
    keys: Keys
    text: str

    def __str__(self) -> str:
        return f"{path_of(self.keys)}: {self.text}"


def wildcard_changes(cors: Table, at: Keys) -> Iterator[Caveat]:
    """Yield a change for each wildcard of a CORS policy that browsers ignored in requests with credentials."""
    for field in ("allowMethods", "allowHeaders") if cors.flag("allowCredentials") else ():
        if cors.texts(field) == ("*",):
            text = "`*` allows whatever a preflight asks for (earlier releases sent a `*`, which browsers ignored)"
            yield Caveat("change", (*at, field), text)


def invalid_rules(rules: tuple[Rule, ...], source: object, keys: Keys) -> Iterator[Caveat]:
    """Yield an error if sidecars would reject the rules. They were translated from `source`, the value at `keys`."""
    table = RouteTable((VirtualHost(rules),))
    try:
        check_routes(table, target_names(table))
    except InvalidRoute as error:
        # The error quotes the invalid value, or else its location quotes the header's name.
        places = list(_leaves(source, keys))
        quoting = (at for at, value in places if error.problem.startswith((f"{value!r} ", f"'/{value}")))
        named = ((at, value) for at, value in places if not _NAME_LISTS.isdisjoint(at))
        naming = (at for at, value in named if repr(str(value).lower()) in error.part)
        yield Caveat("error", next(chain(quoting, naming), keys), error.problem)
        return
    for rule in rules:
        levels: list[Rule | WeightedTarget] = [rule]
        levels += rule.action.targets if isinstance(rule.action, Forward) else ()
        for level in levels:
            try:
                compile_edits(level.request_headers, response=False)
                compile_edits(level.response_headers, response=True)
            except ConfigError as error:
                formats = (at for at, value in _leaves(source, keys) if "%" in str(value) and _quotes(error, value))
                yield Caveat("error", next(formats, keys), str(error))
                return


def _quotes(error: ConfigError, value: object) -> bool:
    """Return True if the error contains the header value or one of its operators."""
    return repr(value) in str(error) or any(f"%{part}%" in str(error) for part in str(value).split("%")[1::2] if part)


def _leaves(value: object, keys: Keys) -> Iterator[tuple[Keys, object]]:
    """Yield every string and number below `value` with its keys. The keys of objects count as strings."""
    if isinstance(value, dict):
        for name, member in value.items():
            yield (*keys, name), name
            yield from _leaves(member, (*keys, name))
    elif isinstance(value, list | tuple):
        for number, item in enumerate(value):
            yield from _leaves(item, (*keys, number))
    else:
        yield keys, value
