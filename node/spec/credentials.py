"""Finds credentials that a task holds as plain text. Everybody who may read the task can read them."""

import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from collect_node.schema.spec import TaskSpec

_NAME = re.compile(
    r"(.*[-_])?(authorization|cookie|api[-_]?key|token|secret|password|passwd|pwd|signature)|key|sig",
    re.IGNORECASE,
)


def is_credential(name: str) -> bool:
    """Whether a header or parameter of this name usually holds a credential."""
    return _NAME.fullmatch(name) is not None


def warnings(spec: TaskSpec) -> list[str]:
    """One warning for each credential, with its place and the remedy."""
    found = [*_credentials(spec.source, "source")]
    for name, tables in (("sink", spec.sink), ("transform", spec.transform)):
        for table in tables:
            found += _credentials(table, name)
    return [
        f"{place} holds a credential as plain text, which everybody with access to the API can read: store it with "
        f"`collect secrets set NAME`, and write {remedy} instead"
        for place, remedy in found
    ]


def _credentials(value: Any, place: str) -> Iterator[tuple[str, str]]:
    """(place, what to write instead)"""
    if isinstance(value, dict):
        sensitive = place.endswith((".headers", ".params", ".config"))
        for key, inner in value.items():
            at = f"{place}.{key}"
            if sensitive and _NAME.fullmatch(key) and _is_plain(inner):
                yield at, '{secret = "NAME"}'
            elif type(inner) in (dict, list) or (type(inner) is str and "://" in inner):
                yield from _credentials(inner, at)
    elif isinstance(value, list):
        for inner in value:
            yield from _credentials(inner, place)
    elif isinstance(value, str) and "://" in value:
        yield from _in_url(value, place)


def _in_url(url: str, place: str) -> Iterator[tuple[str, str]]:
    try:
        parts = urlsplit(url)
        query = parse_qsl(parts.query)
    except ValueError:  # more than a URL parser understands, such as a list of hosts
        return
    if ":" in parts.netloc.rpartition("@")[0]:
        yield place, 'password = {secret = "NAME"}'
    for name, value in query:
        if _NAME.fullmatch(name) and _is_plain(value):
            yield place, '{secret = "NAME"} in params or headers'


def _is_plain(value: Any) -> bool:
    """Whether it is a text without a placeholder, such as `{cursor}`."""
    return isinstance(value, str) and value != "" and "{" not in value
