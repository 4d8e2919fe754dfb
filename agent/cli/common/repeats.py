"""The rule for commands that generate objects: a repeated run changes only what its flags name, unless -reset.

A command declares each flag whose value ends up in an object as a `Setting`, and reads those values back from the
stored object. `Repeat` fills in the omitted flags, and keeps the edits that a user has made to the object:

    @click.option("-check", cls=Setting, default="")
    @click.option("-meta", cls=Setting, separator="=", type=Pair(), multiple=True)
    @reset_flag
    def add(*, name: str, **_: object) -> None:
        stored = read(name)
        former = flags_of(stored) if stored else {}  # {"check": "/health", "meta": {"version": "v1"}}
        repeat = Repeat(former)
        wanted = render(name, **repeat.flags)
        if stored:
            wanted = repeat.merge(f"the service {name}", render(name, **former), stored, wanted)
        write(wanted)

| Given | Result |
|---|---|
| `-check /ready`, or a list such as `-branch a -branch b` | Replaces the stored value, and names dropped items |
| `-meta tier=web` (a flag with a `separator`) | Sets one key, and keeps the others |
| `-meta tier=` | Removes that key |
| `-port-callers 90=web`, `-port-callers 90=-web` (`has_lists`) | Adds an item to that key's list, or removes one |
| `-check=`, `-meta=`, `-open-port=false` | Returns to the default |

Validate the combinations of flags on `repeat.flags`. `tests/support/repeats.py` needs a sample for each flag.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import click
from click.core import ParameterSource

from agent.cli.common.output import printable
from mesh.model.config.edits import ItemKeys, lost_edits, merge_edits

_REMOVED: Final = "mesh.removed"  # in click's `meta`: by parameter, the keys to remove, or "" for all

type _Lists = dict[Any, tuple[str, ...]]

reset_flag = click.option(
    "-reset", is_flag=True, help="Drop the omitted flags of earlier runs, and edits to what they wrote. Lists both."
)


class Setting(click.Option):
    """An option whose value is stored, and stays until a later run names it.

    With a `separator`, its values are pairs, which `Repeat.flags` has as a dict. `to_key` normalizes a key that the
    user removes. `show` formats a stored value for the notes, and `is_secret` keeps it out of them.
    With `has_lists`, each key has a tuple, to which a run adds items. An item after a minus sign is removed.
    """

    def __init__(
        self,
        declarations: Sequence[str],
        *,
        separator: str = "",
        to_key: Callable[[str], str] = str,
        show: Callable[[Any], str] = str,
        is_secret: bool = False,
        has_lists: bool = False,
        **attributes: Any,
    ) -> None:
        super().__init__(declarations, **attributes)
        self.separator, self._to_key, self._show, self._is_secret = separator, to_key, show, is_secret
        self.has_lists = has_lists

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        """Take out the empty values, which the option's type and callback would reject."""
        given = opts.get(self.name)
        texts = given if isinstance(given, list) else [given] if isinstance(given, str) else []
        if removals := [text for text in texts if self._is_removal(text)]:
            keys = {text and self._to_key(text.removesuffix(self.separator)) for text in removals}
            ctx.meta.setdefault(_REMOVED, {})[self.name] = keys
            opts = {name: value for name, value in opts.items() if name != self.name}
            if rest := [text for text in texts if text not in removals]:
                opts |= {self.name: rest}
        return super().handle_parse_result(ctx, opts, args)

    def _is_removal(self, text: str) -> bool:
        return not text or (bool(self.separator) and text.partition(self.separator)[1:] == (self.separator, ""))

    def dropped(self, stored: object, given: object) -> list[str]:
        """Return the flags for the items of a stored list that the given one lacks."""
        if not (self.multiple and isinstance(stored, list | tuple)):
            return []
        kept = set(self.spelled(given or ()))
        return [flag for flag in self.spelled(stored) if flag not in kept]

    def spelled(self, value: object) -> Iterator[str]:
        """Yield the flags that would set a value."""
        flag = self.opts[0]
        if value is True or self._is_secret:
            yield flag
        elif value is False:
            yield f"{flag}=false"
        elif isinstance(value, Mapping):
            yield from (f"{flag} {key}{self.separator}{self._show(item)}" for key, item in value.items())
        else:
            yield from (
                f"{flag} {self._show(item)}" for item in (value if isinstance(value, list | tuple) else [value])
            )


def is_given(name: str) -> bool:
    """Return whether the command line names a parameter, also with an empty value or `=false`."""
    context = click.get_current_context()
    return context.get_parameter_source(name) == ParameterSource.COMMANDLINE or name in context.meta.get(_REMOVED, ())


class Repeat:
    """A run of the current command over the objects of its earlier runs. It prints what it keeps or drops.

    `former` has the stored values by the names of their parameters, and is empty in a first run. None is no value.
    `flags` then has the value in effect for each `Setting`.
    """

    def __init__(self, former: Mapping[str, Any]) -> None:
        context = click.get_current_context()
        self.is_reset = bool(context.params.get("reset"))
        settings = {option.name: option for option in context.command.params if isinstance(option, Setting)}
        assert former.keys() <= settings.keys(), former.keys() - settings.keys()
        self.flags: dict[str, Any] = {}
        omitted: list[str] = []
        for name, option in settings.items():
            given, stored = context.params[name], former.get(name)
            if option.separator:
                given, removed = dict(given or ()), context.meta.get(_REMOVED, {}).get(name, ())
                stored = {} if "" in removed else dict(stored or ())
                stored = {key: value for key, value in stored.items() if key not in removed}
                if option.has_lists:
                    stored = _without_items(stored, given)
                    self.flags[name] = _with_items({} if self.is_reset else stored, given)
                else:
                    self.flags[name] = given if self.is_reset else stored | given
                    stored = {key: value for key, value in stored.items() if key not in given}
            else:
                if is_given(name) and (dropped := option.dropped(stored, given)):
                    _note(f"{option.opts[0]} replaces its list, which drops {' '.join(dropped)}")
                stored = None if is_given(name) else stored
                self.flags[name] = given if stored is None or self.is_reset else stored
            if stored != given and (
                stored or (isinstance(stored, int) and given is None)
            ):  # 0 and False can be choices
                omitted += option.spelled(stored)
        if omitted and self.is_reset:
            _note(f"-reset drops {' '.join(omitted)}")
        elif omitted:
            _note(f"keeping {' '.join(omitted)} from before; -reset drops omitted flags")

    def merge[T](self, subject: str, before: T, stored: T, after: T, keys: ItemKeys | None = None) -> T:
        """Return the object to write. `before` is generated from the former flags, and `after` from `flags`.

        `keys` identifies the items of lists, as in `{"upstreams": lambda item: item["destination_name"]}`.
        """
        written = after if self.is_reset else merge_edits(before, stored, after, keys or {})
        if lost := lost_edits(before, stored, written, keys or {}):
            _note(
                f"{'-reset drops' if self.is_reset else 'the flags replace'} the edits of {subject}: {', '.join(lost)}"
            )
        return written


def _without_items(stored: _Lists, given: _Lists) -> _Lists:
    """Return the stored items that a run neither adds nor removes."""
    named = {(key, item.removeprefix("-")) for key, items in given.items() for item in items}
    lists = {key: tuple(item for item in items if (key, item) not in named) for key, items in stored.items()}
    return {key: items for key, items in lists.items() if items}


def _with_items(kept: _Lists, given: _Lists) -> _Lists:
    """Return the lists with the added items, sorted so that a repeated run writes the same."""
    added = {key: [item for item in items if not item.startswith("-")] for key, items in given.items()}
    lists = {key: tuple(sorted((*kept.get(key, ()), *items))) for key, items in added.items()}
    return {key: items for key, items in sorted((kept | lists).items()) if items}


def _note(text: str) -> None:
    click.echo(printable(f"Note: {text}"), err=True)
