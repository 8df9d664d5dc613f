"""Reads the small files that options name, such as keys and certificates."""

from pathlib import Path

from node.commands.terminal.failures import UsageError


def read_text_file(path: str | Path, label: str) -> str:
    """Read a key or a certificate. Raises UsageError, which calls the file `label`."""
    try:
        return Path(path).expanduser().read_text(encoding="utf-8-sig")
    except OSError as error:
        raise UsageError(f"cannot read {label} {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UsageError(f"{label} {path} is not a text file; convert it to the PEM format") from None
