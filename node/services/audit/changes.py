"""Turns what a request has changed into a short table without credentials."""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Any

import msgspec

from node.spec.credentials import is_credential
from node.spec.problems import MASK, escape

MOST = 20
"""Maximum changed values in one entry. A page of 1000 entries must fit into one message between nodes."""
LONGEST = 120
"""Maximum characters in a value or a pointer."""
_IN_URL = re.compile(r"(?<=://)[^/]*(?=@)|(?<=\?).*", re.DOTALL)
"""Matches the user, password and query of a URL."""


def changes(before: Any, after: Any) -> dict[str, tuple[Any, Any]]:
    """JSON pointer -> (value before, value after)."""
    old, new = (dict(_leaves(msgspec.to_builtins(value), "")) for value in (before, after))
    changed = (at for at in old | new if old.get(at) != new.get(at))
    return {at[:LONGEST]: (_masked(at, old.get(at)), _masked(at, new.get(at))) for at in islice(changed, MOST)}


def _leaves(value: Any, pointer: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict | list | tuple):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _leaves(inner, f"{pointer}/{escape(str(key))}")
    else:
        yield pointer, value


def _masked(pointer: str, value: Any) -> Any:
    if isinstance(value, int) and value.bit_length() > 63:  # calls between nodes cannot carry it
        value = str(value)
    if not isinstance(value, str):
        return value
    if is_credential(pointer.rpartition("/")[2]):
        return MASK
    return (_IN_URL.sub(MASK, value) if "://" in value else value)[:LONGEST]
