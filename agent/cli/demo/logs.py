"""Log excerpts that help to explain why the demo failed."""

import re
from pathlib import Path

_ERROR_LINE = re.compile(r"\[(ERROR|WARN)\]|^[\w.]*(Error|Exception)\b")
_LINES_MAX = 3  # the last matching lines of each log


def error_lines(folder: Path) -> list[str]:
    """Return the last three error, warning or exception lines of each log in `folder`, prefixed with the file name."""
    found: list[str] = []
    for path in sorted((*folder.glob("*.log"), *folder.glob("*/worker.log"))):
        lines = [line for line in path.read_text(errors="replace").splitlines() if _ERROR_LINE.search(line)]
        found += [f"{path.relative_to(folder)}: {line}" for line in lines[-_LINES_MAX:]]
    return found
