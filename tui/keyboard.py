"""Decodes what the terminal sends: keys, and the answer to the question for its background colour."""

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from collect_node.platform.terminal import read_single_keys

ASK_FOR_BACKGROUND = "\x1b]11;?\x1b\\"
"""The operating system command 11 of xterm. A terminal that does not know it sends no answer."""
KEY_NAMES = {
    "\x1b[A": "up",
    "\x1bOA": "up",
    "\x1b[B": "down",
    "\x1bOB": "down",
    "\x1b[C": "right",
    "\x1bOC": "right",
    "\x1b[D": "left",
    "\x1bOD": "left",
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
_KEY = re.compile(r"\x1b\]11;[^\x07\x1b]*(?:\x07|\x1b\\)?|\x1b(?:\[\[?|O)[0-9;]*[A-Za-z~]|.", re.DOTALL)
_BACKGROUND = re.compile(r"\x1b\]11;rgba?:([0-9a-f]{2})\w*/([0-9a-f]{2})\w*/([0-9a-f]{2})", re.IGNORECASE)


def parse_keys(data: bytes) -> list[str]:
    """Return the keys in one read, without unknown ones. The answer about the background is "dark" or "light"."""
    names = map(_name_key, _KEY.findall(data.decode(errors="ignore")))
    return list(filter(_is_known_key, names))


def _name_key(sequence: str) -> str:
    if match := _BACKGROUND.match(sequence):
        red, green, blue = (int(part, 16) for part in match.groups())
        luma = 0.299 * red + 0.587 * green + 0.114 * blue  # ITU-R BT.601
        return "light" if luma >= 128 else "dark"
    return KEY_NAMES.get(sequence, sequence)


def _is_known_key(key: str) -> bool:
    """Check for a printable character, or a name. An unknown sequence has other characters."""
    return key.isprintable() if len(key) == 1 else key.isalpha()


@contextmanager
def open_keyboard() -> Iterator[Callable[[], list[str] | None]]:
    """Let keys arrive immediately and without echo during the block.

    Yields a function that returns the pressed keys, or None once the terminal is gone.
    """
    fd = sys.stdin.fileno()
    with read_single_keys(fd):
        yield lambda: parse_keys(data) if (data := os.read(fd, 256)) else None
