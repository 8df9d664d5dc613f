"""Finds the API tokens of the nodes that the same user runs on this host, so that local clients need no token.

Each node links its token file in `~/.local/state/collect/`, under the port of its API. The folder belongs to the user
and nobody else can read it.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote, urlsplit

from collect_node._plugin.hosts import is_loopback


def link_token(port: int, token_file: Path) -> Callable[[], None]:
    """Link the token file of the node whose API is at `port`. Return a function that removes the link again.

    Without a home folder nothing is linked, and clients must name the file.
    """
    link = _get_link_path(port)
    target = str(token_file.absolute())
    with contextlib.suppress(OSError):
        link.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        draft = link.with_name(f".{link.name}.{os.getpid()}")
        draft.symlink_to(target)
        draft.replace(link)

    def remove_link() -> None:
        with contextlib.suppress(OSError):
            if str(link.readlink()) == target:
                link.unlink()

    return remove_link


def find_token(url: str) -> str | None:
    """Return the token of the node at this URL, or None unless the node runs on this host as this user."""
    try:
        file = locate_token_file(url)
        return (file.read_text("ascii").strip() or None) if file else None
    except (OSError, ValueError):
        return None


def locate_token_file(url: str) -> Path | None:
    """Return where the token of the node at this URL would be, or None if the URL names no port of this host."""
    parts = urlsplit(url)
    try:
        return Path(os.path.realpath(_get_link_path(parts.port or 0))) if is_loopback(parts.hostname or "") else None
    except ValueError:
        return None


def _get_link_path(port: int) -> Path:
    return get_token_folder() / f"{port}.token"


def get_token_folder() -> Path:
    """Return the path of this user's private folder for tokens. The folder may not exist yet."""
    state = os.environ.get("XDG_STATE_HOME") or Path(os.environ.get("HOME") or Path.home(), ".local", "state")
    return Path(state, "collect")


def get_login_file(url: str) -> Path:
    """Return the path of the file in which `collect access login` keeps the token for the node at this URL."""
    return get_token_folder() / f"{quote(url, safe='')}.login"
