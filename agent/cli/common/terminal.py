"""Full-screen terminal output and unbuffered key input."""

import contextlib
import os
import sys
import termios
import tty
from collections.abc import Sequence
from typing import Final

import click
import trio

from agent.cli.observability.live_table import Line, Style
from agent.cli.observability.traffic_view import styled

_ENTER, _LEAVE = (
    "\x1b[?1049h\x1b[?25l",
    "\x1b[?25h\x1b[?1049l",
)  # switch to the alternate screen and hide the cursor; undo both
_NAMED: Final = {
    b"\x1b[A": "up",
    b"\x1b[B": "down",
    b"\x1bOA": "up",
    b"\x1bOB": "down",
    b"\x1b[5~": "page-up",
    b"\x1b[6~": "page-down",
    b"\x1b[H": "home",
    b"\x1b[F": "end",
    b"\x1b": "escape",
    b"\r": "enter",
    b"\n": "enter",
    b"\x7f": "backspace",
    b"\x08": "backspace",
}


def is_interactive() -> bool:
    """Return True if both standard input and standard output are a terminal."""
    return sys.stdin.isatty() and sys.stdout.isatty()


class Terminal:
    """A terminal in full-screen mode. `leave` restores its original settings."""

    def __init__(self) -> None:
        self._input = sys.stdin.fileno()
        self._before = termios.tcgetattr(self._input)
        self._shown = ""

    def enter(self) -> None:
        """Switch to the alternate screen and unbuffered input."""
        tty.setcbreak(self._input)
        self._shown = ""
        self._write(_ENTER)

    def leave(self) -> None:
        """Restore the terminal. Ignore errors, because the terminal may be closed."""
        with contextlib.suppress(OSError, termios.error):
            self._write(_LEAVE)
            termios.tcsetattr(self._input, termios.TCSADRAIN, self._before)

    def draw(self, lines: Sequence[Line]) -> None:
        """Replace the screen's contents with `lines`."""
        text = "\r\n".join(_styled(line.text, line.style) + "\x1b[K" for line in lines)
        if text != self._shown:
            self._shown = text
            self._write(f"\x1b[H{text}\x1b[J")

    async def keys(self) -> tuple[str, ...]:
        """Wait for keyboard input and return the keys pressed, as characters or as names such as `enter`.

        Return an empty tuple if the terminal is closed.
        """
        await trio.lowlevel.wait_readable(self._input)
        try:
            data = os.read(self._input, 1024)
        except OSError:
            data = b""
        if data in _NAMED:
            return (_NAMED[data],)
        if data.startswith(b"\x1b"):
            return ("unknown",)
        return tuple([_NAMED.get(key.encode(), key) for key in data.decode(errors="replace")])

    @staticmethod
    def _write(text: str) -> None:
        sys.stdout.write(text)
        sys.stdout.flush()


def _styled(text: str, style: Style) -> str:
    match style:
        case "title":
            return click.style(text, bold=True)
        case "selected":
            return click.style(text, reverse=True)
        case _:
            return styled(text, style)
