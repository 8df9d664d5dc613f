"""The keyboard: turns the bytes from a terminal in raw mode into key names."""

import os
import re
import sys
import termios
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager

NAMES = {
    "\x1b[A": "up",
    "\x1bOA": "up",
    "\x1b[B": "down",
    "\x1bOB": "down",
    "\x1b[5~": "pageup",
    "\x1b[6~": "pagedown",
    "\x1b[H": "home",
    "\x1bOH": "home",
    "\x1b[1~": "home",
    "\x1b[F": "end",
    "\x1bOF": "end",
    "\x1b[4~": "end",
    "\r": "enter",
    "\n": "enter",
    "\t": "tab",
    "\x1b": "esc",
    "\x7f": "backspace",
    "\b": "backspace",
}
_KEY = re.compile(r"\x1b(?:\[\[?|O)[0-9;]*[A-Za-z~]|.", re.DOTALL)


def keys(data: bytes) -> list[str]:
    """The keys in one read. Unknown sequences are left out."""
    found = [NAMES.get(part, part) for part in _KEY.findall(data.decode(errors="ignore"))]
    return [key for key in found if (len(key) > 1 and key.isalpha()) or (len(key) == 1 and key.isprintable())]


@contextmanager
def keyboard() -> Iterator[Callable[[], list[str] | None]]:
    """Inside the block, keys arrive immediately and without echo. Yields a function that returns the pressed keys, or
    None once the terminal is gone.
    """
    fd = sys.stdin.fileno()
    before = termios.tcgetattr(fd)
    try:
        tty.setcbreak(fd)
        yield lambda: keys(data) if (data := os.read(fd, 256)) else None
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)
