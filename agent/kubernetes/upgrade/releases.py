"""The releases that charts and images name."""

import re
from typing import Literal

from mesh.agent_levels import PREVIOUS


def release_order(version: str) -> Literal["older", "previous", "newer"] | None:
    """Compare a chart's version or an image's tag with PREVIOUS. Return None if it is no release number."""
    found = re.match(r"v?([0-9]+)\.([0-9]+)\.[0-9]+", version)
    if found is None:
        return None
    given, previous = [*map(int, found.groups())], [*map(int, PREVIOUS.name.split(".")[:2])]
    return "older" if given < previous else "previous" if given == previous else "newer"
