"""Reads a value, the local configuration or a confirmation. It imports neither the option parser nor the client."""

import os
import signal
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node.schema.losses import Loss, describe_losses
from node.commands.terminal.failures import CommandError, UsageError, sanitize_text

if TYPE_CHECKING:
    from node.config.config import Config


def parse_value(text: str) -> Any:
    """Parse an argument as JSON, or return it as text if it is not JSON. The node parses amounts such as 50GB."""
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text


def load_node_config(file: Path | None, data_dir: Path | None = None) -> "Config":
    """Load the configuration that a node would have if it were started here. Raises CommandError."""
    from node.config.config import ConfigError, load_config

    try:
        return load_config(file, os.environ, {"node.data_dir": str(data_dir)} if data_dir else {})
    except ConfigError as error:
        raise UsageError(str(error)) from None


def confirm_losses(losses: Sequence[Loss], *, yes: bool) -> None:
    """Say what would be destroyed, and ask unless the user gave --yes. Raises CommandError as `ask_confirmation`."""
    if not losses:
        return
    lines = map(sanitize_text, describe_losses(losses).split("\n"))
    if yes:
        print("\n".join(f"confirmed: {line}" for line in lines), file=sys.stderr)
    else:
        ask_confirmation("\n".join(lines), prompt="\nContinue?")


def has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def ask_confirmation(text: str, *, prompt: str = "") -> None:
    """Ask on the terminal. Raises CommandError unless the answer is yes, and UsageError if there is no terminal.

    `prompt`: the question that follows a `text` which is a statement. It is shown only to somebody who can answer.
    """
    if not has_terminal():
        raise UsageError(f"{text} There is no terminal to ask on; add --yes to confirm".lstrip())
    print(f"{text}{prompt} [y/N] ", end="", file=sys.stderr, flush=True)
    if _read_answer().strip().lower() not in ("y", "yes"):
        raise CommandError("nothing was changed")


def _read_answer() -> str:
    """Read a line from the terminal. Ctrl-C and Ctrl-D give "", even while an event loop handles the signals."""
    is_main = threading.current_thread() is threading.main_thread()
    previous = signal.signal(signal.SIGINT, signal.default_int_handler) if is_main else None
    try:
        return input("")
    except (KeyboardInterrupt, EOFError):
        return ""
    finally:
        if previous is not None:
            signal.signal(signal.SIGINT, previous)
