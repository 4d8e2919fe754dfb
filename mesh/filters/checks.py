"""The checks that route tables and the settings of filters have in common."""

import re

from mesh.errors import ConfigError, InvalidRequest
from mesh.model.match import StringMatch
from mesh.model.pattern import Pattern

TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")  # RFC 9110 5.6.2
HEADER_VALUE = re.compile(r"[^\x00-\x08\n-\x1f\x7f\U00010000-\U0010ffff]*")  # the allowed range is slow to compile


class InvalidRoute(ConfigError):
    """An error in a route table. `part` is the innermost step of its location, and `problem` the rest of the text."""

    part = ""
    problem = ""


class Location:
    """A location in a route table, for error messages."""

    __slots__ = ("_part", "_text")

    def __init__(self, text: str, part: str = "") -> None:
        self._text = text
        self._part = part

    def inside(self, text: str) -> "Location":
        """Return the location of a part."""
        return Location(f"{self._text}, {text}", text)

    def require(self, holds: object, problem: str) -> None:
        """Raise ConfigError if `holds` is false. The message contains this location and the text `problem`."""
        if not holds:
            error = InvalidRoute(f"{self._text}: {problem}")
            error.part, error.problem = self._part, problem
            raise error


def check_pattern(text: str, place: Location) -> Pattern:
    """Compile a regular expression, or raise InvalidRoute."""
    try:
        return Pattern(text)
    except InvalidRequest as error:
        place.require(None, f"{text!r} is not a valid RE2 regular expression: {error}")
        raise


def check_text(match: StringMatch, place: Location) -> None:
    """Raise InvalidRoute if the value does not suit the kind of match."""
    if match.kind == "present":
        place.require(not match.value, f"`present` takes no value, but {match.value!r} is given")
    elif match.kind == "regex":
        check_pattern(match.value, place)
    else:
        place.require(match.value or match.kind == "exact", f"`{match.kind}` needs a non-empty value")


def check_percent(percent: float, place: Location) -> None:
    """Raise InvalidRoute unless the value is from 0 to 100."""
    place.require(0.0 <= percent <= 100.0, f"{percent} is outside 0 to 100")


def check_status(status: int, place: Location) -> None:
    """Raise InvalidRoute unless a final response can have the status."""
    place.require(200 <= status <= 599, f"{status} is outside 200 to 599")


def check_not_negative(seconds: float | None, place: Location) -> None:
    """Raise InvalidRoute for a negative or infinite duration."""
    place.require(seconds is None or 0.0 <= seconds < float("inf"), f"{seconds} is not a finite, non-negative duration")
