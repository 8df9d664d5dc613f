"""The line of status on standard error, which a long command keeps up to date."""

import contextlib
import shutil
import sys

from node.commands.terminal.failures import sanitize_text

STATUS_SECONDS = 60.0
"""The time between two lines of status, if standard error is not a terminal."""


def overwrite_status(text: str) -> None:
    """Replace the last line of standard error, which must be a terminal. "" clears it."""
    with contextlib.suppress(OSError):  # the terminal has been closed
        print(f"\r\x1b[K{text[: shutil.get_terminal_size().columns - 1]}", end="", file=sys.stderr, flush=True)


def print_event(text: str) -> None:
    """Print a line that stays, in place of the status."""
    with contextlib.suppress(OSError):  # the terminal has been closed
        lines = "\n".join(map(sanitize_text, text.split("\n")))
        clear_status = "\r\x1b[K" if sys.stderr.isatty() else ""
        print(clear_status + lines, file=sys.stderr, flush=True)
