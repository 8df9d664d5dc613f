"""Chooses the nodes and the token for a command or a client.

A flag or an argument wins over the environment (`COLLECT_URL`, `COLLECT_TOKEN`), then comes a context, then
http://127.0.0.1:8700. If you name a node, the current context is ignored: its token is only sent to its own
nodes. Contexts are defined in `~/.config/collect/contexts.toml`:

    current = "lab"
    [contexts.lab]
    urls = ["http://10.0.0.5:8700", "http://10.0.0.6:8700"]
    token_file = "~/.config/collect/lab.token"
"""

import os
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from collect_node.client.errors import InvalidInput
from collect_node.client.tokens import get_login_file

DEFAULT_URL = "http://127.0.0.1:8700"


class ConnectionTarget(msgspec.Struct, frozen=True):
    """The nodes to try, in this order, and the bearer token or None."""

    urls: tuple[str, ...]
    token: str | None


class MeshContext(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One table `[contexts.NAME]`."""

    urls: tuple[str, ...] = ()
    token_file: str | None = None


class ContextsFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of `contexts.toml`."""

    current: str | None = None
    contexts: dict[str, MeshContext] = {}


def resolve_target(
    urls: Sequence[str], token_file: Path | None, context: str | None, environ: Mapping[str, str] = os.environ
) -> ConnectionTarget:
    """Choose the nodes and the token. Raises InvalidInput for an invalid URL, token or context."""
    chosen = _choose_context(urls, context, environ)
    if token_file is not None:
        token = _read_token_file(token_file)
    elif context is None and environ.get("COLLECT_TOKEN"):
        token = _validate_token(environ["COLLECT_TOKEN"], "COLLECT_TOKEN")
    else:
        token = _read_token_file(Path(chosen.token_file).expanduser()) if chosen.token_file else ""
    return ConnectionTarget(chosen.urls, token or _read_login_token(chosen.urls))


def resolve_urls(urls: Sequence[str], context: str | None) -> tuple[str, ...]:
    """Choose the nodes as `resolve_target` does, without reading a token."""
    return _choose_context(urls, context, os.environ).urls


def _choose_context(urls: Sequence[str], context: str | None, environ: Mapping[str, str]) -> MeshContext:
    from_environ = environ.get("COLLECT_URL", "").replace(",", " ").split()
    named = tuple(urls) or tuple(from_environ if context is None else ())
    chosen = MeshContext() if named and context is None else _find_context(context, environ)
    return MeshContext(tuple(map(normalize_url, named or chosen.urls or (DEFAULT_URL,))), chosen.token_file)


def _read_login_token(urls: Sequence[str]) -> str | None:
    """Return the token of `collect access login`, if it was for all of these nodes."""
    try:
        tokens = {_read_token_file(get_login_file(url)) for url in urls}
    except InvalidInput:
        return None
    return tokens.pop() if len(tokens) == 1 else None


def normalize_url(text: str) -> str:
    """Add the scheme if it is missing. Raises InvalidInput."""
    url = text if "://" in text else f"http://{text}"
    try:
        parts = urlsplit(url)
        usable = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0 and " " not in url
    except ValueError:
        usable = False
    if not usable:
        raise InvalidInput(f"{text!r} is not the URL of a node; use a URL such as {DEFAULT_URL}")
    return url.rstrip("/")


def _read_token_file(path: Path) -> str:
    try:
        token = path.read_text(encoding="utf-8-sig").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidInput(f"token file {path} cannot be read: {error}") from None
    return _validate_token(token, f"token file {path}")


def _validate_token(token: str, where: str) -> str:
    """Return the token if it is valid in an HTTP header. Errors never show it."""
    if not (token and token.isascii() and token.isprintable()) or " " in token:
        raise InvalidInput(f"{where} must hold one line with the token and nothing else")
    return token


def get_current_context() -> str | None:
    """Return the name of the current context, or None. Raises InvalidInput if the file is invalid."""
    return _load_contexts(_locate_contexts_file(os.environ)).current


def list_contexts() -> list[str]:
    """Return the names of all contexts, the current one first. Raises InvalidInput if there are none."""
    path = _locate_contexts_file(os.environ)
    config = _load_contexts(path)
    if not config.contexts:
        raise InvalidInput(f"there are no contexts in {path}; add a table [contexts.NAME] with urls for each mesh")
    return sorted(config.contexts, key=lambda name: (name != config.current, name))


def _locate_contexts_file(environ: Mapping[str, str]) -> Path:
    config = Path(environ.get("XDG_CONFIG_HOME") or Path(environ.get("HOME", "~"), ".config").expanduser())
    return config / "collect" / "contexts.toml"


def _find_context(name: str | None, environ: Mapping[str, str]) -> MeshContext:
    path = _locate_contexts_file(environ)
    config = _load_contexts(path)
    wanted = name or config.current
    if wanted is None:
        return MeshContext()
    if wanted not in config.contexts:
        known = ", ".join(sorted(config.contexts)) or "none"
        raise InvalidInput(f"no context {wanted!r} in {path} (known: {known})")
    return config.contexts[wanted]


def _load_contexts(path: Path) -> ContextsFile:
    try:
        return msgspec.convert(tomllib.loads(path.read_text(encoding="utf-8-sig")), ContextsFile)
    except (FileNotFoundError, NotADirectoryError):
        return ContextsFile()
    except (OSError, ValueError) as error:
        raise InvalidInput(f"{path}: {error}") from None
