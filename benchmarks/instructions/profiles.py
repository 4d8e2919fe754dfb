"""Callgrind's counts, and their comparison."""

import os
from collections import Counter

from msgspec import Struct

GROWTH_MAX = 0.03


class Profile(Struct, frozen=True, kw_only=True):
    """The cost of one call, by function and without the function's callees."""

    instructions: Counter[str]
    system_calls: Counter[str]


def parse_profile(text: str, calls: int) -> Profile:
    """Read a profile that has uncompressed names, and divide its counts by `calls`."""
    profile = Profile(instructions=Counter(), system_calls=Counter())
    events, library, function = [], "", ""
    lines = iter(text.splitlines())
    for line in lines:
        key, _, value = line.partition("=")
        if line.startswith("events:"):
            events = line.split()[1:]
        elif key == "ob":
            library = os.path.basename(value)
        elif key == "fn":
            function = library if value.startswith("0x") else value  # a stripped library counts as one function
        elif key == "calls":
            next(lines)  # the callee's cost
        elif line and line[0] in "0123456789+-*":
            costs = dict(zip(events, map(int, line.split()[1:]), strict=False))
            profile.instructions[function] += costs.get("Ir", 0) / calls
            profile.system_calls[function] += costs.get("sysCount", 0) / calls
    if not (profile.instructions.total() and profile.system_calls.total()):
        raise ValueError("callgrind's profile has no instructions, or no system calls")
    return profile


def growth(current: Counter[str], released: Counter[str]) -> float:
    """Return the change of the total, as a share of the release's."""
    return (current.total() - released.total()) / released.total()


def is_within_budget(current: Profile, released: Profile) -> bool:
    pairs = (current.instructions, released.instructions), (current.system_calls, released.system_calls)
    return all(growth(*pair) < GROWTH_MAX for pair in pairs)
