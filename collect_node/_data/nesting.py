"""The limits on how deeply lists and objects may be nested, and the checks that enforce them.

Do not leave such a limit to RecursionError. The decoders that are written in C raise it at about 1,000 levels on Python
3.11, but only at 25,000 on 3.14. Nodes would then disagree about what is valid, and our own recursive functions would
get values that are too deep for them. docs/reference/limits.md lists the limits for users.

A list or an object without another one inside has one level.
"""

import itertools
from collections.abc import Iterable
from typing import Any

import msgspec

MAX_TASK_DEPTH = 100
"""The levels of a task. Stewards and plugins walk through its options recursively."""
MAX_DOCUMENT_DEPTH = 256
"""The levels of a row or a JSON document. At three calls a level, it still fits into Python's stack of 1,000 calls."""
MAX_REPORT_DEPTH = 384
"""The levels of a job's report. It holds documents, and its parts are wrapped again in facts and messages."""
MAX_MESSAGE_DEPTH = 512
"""The levels of a fact or a message between nodes. Every supported version of Python can decode that many."""

Encoded = bytes | bytearray | memoryview | msgspec.Raw

_CONTAINERS = frozenset({dict, list, tuple})
_PACKED_CONTAINERS = bytes([*range(0x80, 0xA0), *range(0xDC, 0xE0)])
"""The first bytes of MessagePack's maps and arrays."""
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Turns brackets into the signed bytes 1 and -1."""
_NOT_PACKED_CONTAINERS = bytes(byte for byte in range(256) if byte not in _PACKED_CONTAINERS)
_NOT_BRACKETS_OR_QUOTES = bytes(byte for byte in range(256) if byte not in b'[{]}"')
_NOT_OPENERS_OR_NEWLINES = bytes(byte for byte in range(256) if byte not in b"[{\n")


class NestedTooDeeply(msgspec.DecodeError):
    """A value has more levels than its limit. It is a ValueError too."""

    def __init__(self, limit: int) -> None:
        super().__init__(f"it is nested too deeply: at most {limit} levels of lists and objects are allowed")


def check_value_depth(value: object, limit: int = MAX_DOCUMENT_DEPTH) -> None:
    """Raise NestedTooDeeply if a decoded value has more than `limit` levels."""
    level: Iterable[Any] = [value]
    for _ in range(limit + 1):
        # By identity, because a list that contains itself twice would double with each level.
        containers = {id(item): item for item in level if type(item) in _CONTAINERS}
        if not containers:
            return
        level = itertools.chain.from_iterable(
            item.values() if type(item) is dict else item for item in containers.values()
        )
    raise NestedTooDeeply(limit)


def check_json_depth(text: Encoded | str, limit: int = MAX_DOCUMENT_DEPTH) -> None:
    """Raise NestedTooDeeply if JSON has more than `limit` levels. It does not check the syntax."""
    if len(text) <= 2 * limit:  # each level takes two brackets, and a decoder refuses those that are not closed
        return
    data = text.encode(errors="replace") if isinstance(text, str) else bytes(text)
    steps = data.translate(_STEPS, _NOT_BRACKETS_OR_QUOTES)
    if steps.count(1) <= limit:
        return

    if b"\\" in data and b'\\"' in data:  # an escaped quote does not end a string
        steps = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_STEPS, _NOT_BRACKETS_OR_QUOTES)
    if steps.count(b'"') == 2 * steps.count(b'""'):  # no string contains a bracket
        steps = steps.translate(None, b'"')
    else:
        steps = b"".join(steps.replace(b'""', b"").split(b'"')[::2])

    if max(itertools.accumulate(memoryview(steps).cast("b")), default=0) > limit:
        raise NestedTooDeeply(limit)


def may_have_deep_line(lines: bytes) -> bool:
    """Check quickly whether a line of JSON Lines opens enough brackets to need `check_json_depth`."""
    openers = lines.translate(_STEPS, _NOT_OPENERS_OR_NEWLINES)
    return b"\x01" * (MAX_DOCUMENT_DEPTH + 1) in openers


def check_packed_depth(data: Encoded, limit: int = MAX_MESSAGE_DEPTH) -> None:
    """Raise NestedTooDeeply if MessagePack has more than `limit` levels. May raise ValueError if it is malformed.

    It also covers the unknown fields that a typed decoder skips.
    """
    if len(data) <= limit or len(bytes(data).translate(None, _NOT_PACKED_CONTAINERS)) <= limit:
        return
    try:
        value = msgspec.msgpack.decode(data)
    except RecursionError:
        raise NestedTooDeeply(limit) from None
    except TypeError:  # the key of a map is a map
        raise msgspec.DecodeError("a map has a key that is not hashable") from None
    check_value_depth(value, limit)
