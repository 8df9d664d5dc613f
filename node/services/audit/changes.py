"""Turns what a request has changed into a short table without credentials."""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Any

import msgspec

from node.spec.credentials import is_credential
from node.spec.problems import MASK, escape_pointer

MAX_CHANGES = 20
"""Maximum changed values in one entry. A page of 1000 entries must fit into one message between nodes."""
MAX_VALUE_LENGTH = 120
"""Maximum characters in a value or a pointer."""
_IN_URL = re.compile(r"(?<=://)[^/]*(?=@)|(?<=\?).*", re.DOTALL)
"""Matches the user, password and query of a URL."""


def diff_for_audit(before: Any, after: Any) -> dict[str, tuple[Any, Any]]:
    """Map each JSON pointer that changed to (value before, value after)."""
    old, new = (dict(_walk_leaves(msgspec.to_builtins(value), "")) for value in (before, after))
    changed = (pointer for pointer in old | new if old.get(pointer) != new.get(pointer))
    return {
        pointer[:MAX_VALUE_LENGTH]: (_mask_value(pointer, old.get(pointer)), _mask_value(pointer, new.get(pointer)))
        for pointer in islice(changed, MAX_CHANGES)
    }


def _walk_leaves(value: Any, pointer: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict | list | tuple):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _walk_leaves(inner, f"{pointer}/{escape_pointer(str(key))}")
    else:
        yield pointer, value


def _mask_value(pointer: str, value: Any) -> Any:
    if isinstance(value, int) and value.bit_length() > 63:  # calls between nodes cannot carry it
        value = str(value)
    if not isinstance(value, str):
        return value
    if is_credential(pointer.rpartition("/")[2]):
        return MASK
    return (_IN_URL.sub(MASK, value) if "://" in value else value)[:MAX_VALUE_LENGTH]
