"""The standard streams and the keyboard. On Windows, keys are read only by prompts."""

import contextlib
import io
import locale
import os
import sys
from collections.abc import Iterator

if sys.platform == "win32":
    from collect_node.platform import windows

    class _RedirectedStream(io.TextIOWrapper):
        def isatty(self) -> bool:
            return False

    def prepare_streams() -> None:
        """Use UTF-8 and line feeds for pipes and files, and escape sequences for a console.

        Windows calls the device NUL a terminal, so a scheduled command would ask questions.
        """
        for name in ("stdin", "stdout", "stderr"):
            stream = getattr(sys, name)
            if stream is not None and not windows.prepare_console(stream.fileno(), is_output=name != "stdin"):
                redirected = _RedirectedStream(
                    stream.buffer,
                    encoding="utf-8",
                    errors=stream.errors,
                    newline=None if name == "stdin" else "\n",
                    line_buffering=stream.line_buffering,
                    write_through=stream.write_through,
                )
                setattr(sys, name, redirected)

else:
    import termios
    import tty


def find_terminal_encoding(stream_encoding: str) -> str:
    """Return the encoding that a terminal understands, to which Python writes in `stream_encoding`.

    In the locale C, Python writes UTF-8 of its own accord, which such a terminal may not understand.
    """
    if sys.platform != "win32" and sys.flags.utf8_mode and not os.environ.get("PYTHONUTF8"):
        return locale.getencoding()
    return stream_encoding


def has_keyboard() -> bool:
    """Check whether a loop can read keys from standard input. A job in the background would be suspended for it."""
    if sys.platform != "win32":
        with contextlib.suppress(OSError, ValueError):
            return sys.stdin is not None and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return False


def discard_keys(terminal: int) -> None:
    """Drop what was typed and not yet read."""
    if sys.platform != "win32":
        termios.tcflush(terminal, termios.TCIFLUSH)


@contextlib.contextmanager
def read_single_keys(terminal: int) -> Iterator[None]:
    """Inside the block, keys arrive immediately and without echo. Windows is left as it is."""
    if sys.platform == "win32":
        yield
    else:
        before = termios.tcgetattr(terminal)
        try:
            tty.setcbreak(terminal)
            yield
        finally:
            termios.tcsetattr(terminal, termios.TCSADRAIN, before)


def has_display() -> bool:
    """Check whether a browser could open a window."""
    return sys.platform != "linux" or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))
