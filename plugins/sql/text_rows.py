r"""Holds rows in the text format of PostgreSQL's COPY, and decodes them when they are read.

Each row is one line of UTF-8, with a tab between its values. NULL is `\N`. A backslash and the control characters in a
value are escaped, so rows can be counted, cut and extended without decoding them. Unlike the binary format, the text
means the same on every server version, and the receiving server checks each value against the type of its column.
"""

import bisect
import itertools
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from collect_node._data.types import FLOAT_KINDS, INTEGER_RANGES
from plugins.sql.database import Row

NULL = "\\N"
ESCAPES = {"\\\\": "\0", "\\n": "\n", "\\t": "\t", "\\r": "\r", "\\b": "\b", "\\f": "\f", "\\v": "\v", "\0": "\\"}
"""Replacing these in order decodes a value. NUL stands in for the backslash meanwhile, because no value has one."""


class TextRows(Sequence[Row]):
    """Rows in the text format of COPY.

    `lines`: one for each row, with its line break. `kinds`: the `Column.driver_kind` of each value.

    The rows have the values that the driver would return for the same statement.
    """

    def __init__(self, lines: Sequence[bytes], kinds: Sequence[str]) -> None:
        self.lines = lines
        self.kinds = kinds

    def __len__(self) -> int:
        return len(self.lines)

    def __iter__(self) -> Iterator[Row]:
        if not self.lines:
            return iter(())
        columns = zip(*(line[:-1].decode().split("\t") for line in self.lines), strict=True)
        return zip(*itertools.starmap(_decode_column, zip(columns, self.kinds, strict=True)), strict=True)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return TextRows(self.lines[index], self.kinds)
        return next(iter(TextRows([self.lines[index]], self.kinds)))


def measure_lines(lines: Sequence[bytes]) -> int:
    """Return the bytes of the lines."""
    return sum(map(len, lines))


def split_lines(
    lines: Sequence[bytes], max_lines: int, max_bytes: int
) -> tuple[list[Sequence[bytes]], Sequence[bytes]]:
    """Cut lines into parts that each end at `max_lines`, or with the line that reaches `max_bytes`.

    Returns these full parts, and the remaining lines.
    """
    if len(lines) < max_lines and measure_lines(lines) < max_bytes:  # a sum costs far less than all offsets
        return [], lines

    offsets = list(itertools.accumulate(map(len, lines), initial=0))
    parts: list[Sequence[bytes]] = []
    start = 0
    while True:
        end = min(start + max_lines, bisect.bisect_left(offsets, offsets[start] + max_bytes))
        if not start < end <= len(lines):
            return parts, lines[start:]
        parts.append(lines[start:end])
        start = end


def encode_rows(rows: Sequence[Row], kinds: Sequence[str]) -> TextRows:
    """Encode rows that the driver has returned. It has read them from a cursor, which COPY cannot do."""
    columns = itertools.starmap(_encode_column, zip(zip(*rows, strict=True), kinds, strict=True))
    return TextRows([f"{line}\n".encode() for line in map("\t".join, zip(*columns, strict=True))], kinds)


def _encode_column(values: Sequence[Any], kind: str) -> Sequence[str]:
    if encode := _ENCODERS.get(kind):
        return [NULL if value is None else encode(value) for value in values]
    texts = escape_text("\0".join([value or "" for value in values])).split("\0")
    return [NULL if value is None else text for value, text in zip(values, texts, strict=True)]


def escape_text(text: str) -> str:
    """Encode a text value."""
    for character, escape in (("\\", "\\\\"), ("\n", "\\n"), ("\t", "\\t"), ("\r", "\\r")):
        text = text.replace(character, escape)
    return text


def _decode_column(texts: Sequence[str], kind: str) -> list[Any]:
    decode = _DECODERS.get(kind, _unescape_text)
    return [None if text == NULL else decode(text) for text in texts]


def _unescape_text(text: str) -> str:
    if "\\" in text:
        for escape, character in ESCAPES.items():
            text = text.replace(escape, character)
    return text


def decode_bytes(text: str) -> bytes:
    r"""Decode a binary value, which is `\\x` and hexadecimal digits."""
    return bytes.fromhex(text[3:])


_DECODERS: dict[str, Callable[[str], Any]] = {
    **dict.fromkeys(INTEGER_RANGES, int),
    "boolean": "t".__eq__,
    "float32": lambda text: struct.unpack("f", struct.pack("f", float(text)))[0],
    "float64": float,
    "binary": decode_bytes,
}
_ENCODERS: dict[str, Callable[[Any], str]] = {
    **dict.fromkeys((*INTEGER_RANGES, *FLOAT_KINDS), repr),
    "boolean": "ft".__getitem__,
    "binary": lambda value: f"\\\\x{value.hex()}",
}
