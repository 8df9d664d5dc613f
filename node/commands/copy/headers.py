"""Applies `--header`, which has the forms of curl. No message repeats its text, because that may be a credential."""

from collections.abc import Iterator, Sequence
from typing import Any

from collect_node._plugin.options import InvalidOption, check_headers
from node.commands.terminal.failures import UsageError
from node.commands.terminal.text_files import read_text_file
from node.spec.connections import is_public_header
from plugins.catalog.traits import get_traits

_DEFAULT_HEADERS = ("Accept", "Authorization", "Content-Type")
"""Plugins set these themselves, and only the same spelling replaces them."""


def add_headers(task: dict[str, Any], texts: Sequence[str]) -> list[str]:
    """Give the headers to the source, or to the sink if only that is on the web. Raises UsageError.

    Returns the names of those whose values must become secrets.
    """
    table = next((task[role] for role in ("source", "sink") if _sends_requests(task[role])), None)
    if table is None:
        raise UsageError("--header needs an http or https address as the source or the sink; leave it out")

    headers = _parse_headers(texts)
    replaced = {name.lower() for name in headers}  # such as the login from ~/.netrc
    kept = {name: value for name, value in table.get("headers", {}).items() if name.lower() not in replaced}
    table["headers"] = kept | headers
    return [name for name in headers if not is_public_header(name)]


def _sends_requests(table: dict[str, Any]) -> bool:
    return get_traits(table).is_api or str(table.get("path")).startswith(("http://", "https://"))


def _parse_headers(texts: Sequence[str]) -> dict[str, str]:
    spellings = {name.lower(): name for name in _DEFAULT_HEADERS}
    headers: dict[str, str] = {}
    for line in _iter_lines(texts):
        name, value = _split_header(line)
        name = spellings.setdefault(name.lower(), name)
        if name in headers:  # a repeated header is a list (RFC 9110)
            separator = "; " if name.lower() == "cookie" else ", "
            value = headers[name] + separator + value
        headers[name] = value
    return headers


def _iter_lines(texts: Sequence[str]) -> Iterator[str]:
    for text in texts:
        if text.startswith("@"):
            yield from filter(str.strip, read_text_file(text[1:], "--header").splitlines())
        else:
            yield text


def _split_header(line: str) -> tuple[str, str]:
    name, colon, value = line.strip().partition(":")
    if not (colon or name.endswith(";")):
        raise UsageError('--header has no colon; write it in quotes, as in -H "Authorization: Bearer $TOKEN"')

    name = name.removesuffix(";")
    value = value.strip()
    try:
        check_headers({name: value})
    except InvalidOption as error:
        raise UsageError(f"--header: the headers {error.message}; {error.remedy or f'use {error.allowed}'}") from None
    if colon and not value:
        raise UsageError(f'--header {name} has no value; check its variable, or write "{name};" to send it empty')
    return name, value
