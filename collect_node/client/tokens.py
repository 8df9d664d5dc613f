"""Where `collect` finds the API tokens of the nodes that its user runs on this host.

Each node links its token file in `~/.local/state/collect/`, under the port of its API. The folder belongs to the user
and nobody else can read it.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote, urlsplit

from node.address import is_loopback


def remember(port: int, token_file: Path) -> Callable[[], None]:
    """Link the token file of a node that starts. Returns a function that removes the link again.

    Without a home folder nothing is linked, and clients must name the file.
    """
    link = _link(port)
    target = str(token_file.absolute())
    with contextlib.suppress(OSError):
        link.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        draft = link.with_name(f".{link.name}.{os.getpid()}")
        draft.symlink_to(target)
        draft.replace(link)

    def forget() -> None:
        with contextlib.suppress(OSError):
            if str(link.readlink()) == target:
                link.unlink()

    return forget


def find(url: str) -> str | None:
    """The token of the node at this URL, if it runs on this host as this user."""
    parts = urlsplit(url)
    if not is_loopback(parts.hostname or ""):
        return None
    try:
        return _link(parts.port or 0).read_text("ascii").strip() or None
    except (OSError, ValueError):
        return None


def _link(port: int) -> Path:
    return folder() / f"{port}.token"


def folder() -> Path:
    """This user's folder for tokens. Nobody else can read it."""
    state = os.environ.get("XDG_STATE_HOME") or Path(os.environ.get("HOME") or Path.home(), ".local", "state")
    return Path(state, "collect")


def login_file(url: str) -> Path:
    """The file that holds the token for the node at this URL."""
    return folder() / f"{quote(url, safe='')}.login"
