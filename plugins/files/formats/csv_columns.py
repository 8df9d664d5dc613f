"""Parses blocks of CSV with Arrow. It imports pyarrow.

Arrow accepts more than Python's reader does, such as text after a closing quote, and it turns a blank line into a row.
So a block must first match the grammar of RFC 4180, in which the two agree. Arrow reads all columns as text.
"""

import functools
from collections.abc import Collection, Sequence
from operator import itemgetter

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from collect_node._data.arrow import cast_column, replace_with_nulls
from collect_node.plugin import Type
from plugins.files.reading.casts import Cast
from plugins.files.reading.columns import build_column
from plugins.files.reading.lines import BOM

MIN_BYTES_PER_QUOTE = 100
"""With more quotes, a regular expression checks a block faster than splitting it does."""


def cut_regular_records(block: bytes, delimiter: str, quote: str) -> bytes:
    """Return the whole records of a block of lines. Returns b"" if they do not all match the grammar."""
    if _matches_grammar(block, delimiter, quote):
        return block
    if not quote or block.count(quote.encode()) % 2 == 0:
        return b""
    end = len(block)
    quotes = 1
    while quotes % 2:  # the block ends inside a quoted field
        start = block.rfind(b"\n", 0, block.rfind(quote.encode(), 0, end)) + 1
        quotes = quotes + block.count(quote.encode(), start, end)
        end = start
    return block[:end] if end and _matches_grammar(block[:end], delimiter, quote) else b""


def _has_few_regular_quotes(block: bytes, delimiter: bytes, quote: bytes) -> bool:
    """Check the grammar three times as fast if there are few quotes. False may also mean "unknown"."""
    # Leave NUL bytes, blank lines and a CR without LF to the full grammar.
    if b"\0" in block or b"\n\n" in block or block.startswith((b"\n", b"\r")):
        return False
    if b"\r" in block and (b"\n\r" in block or b"\r" in block.replace(b"\r\n", b"")):
        return False
    if not quote or quote not in block:
        return True
    limit = len(block) // MIN_BYTES_PER_QUOTE
    parts = block.split(quote, limit)
    if len(parts) > limit or len(parts) % 2 == 0:  # too many quotes, or one is never closed
        return False
    outside = parts[::2]  # an empty part lies between doubled quotes
    before = bytes(map(itemgetter(-1), filter(None, outside[:-1])))
    after = bytes(map(itemgetter(0), filter(None, outside[1:])))
    # Only a delimiter or a line end may precede an opening quote, or follow a closing one.
    return not (before + after).translate(None, delimiter + b"\r\n")


def _matches_grammar(block: bytes, delimiter: str, quote: str) -> bool:
    if _has_few_regular_quotes(block, delimiter.encode(), quote.encode()):
        return True
    offsets = pa.array([0, len(block)], pa.int32()).buffers()[1]
    text = pa.Array.from_buffers(pa.binary(), 1, [None, offsets, pa.py_buffer(block)])
    return bool(pc.match_substring_regex(text, _build_grammar(delimiter, quote))[0].as_py())


@functools.lru_cache(maxsize=16)
def _build_grammar(delimiter: str, quote: str) -> str:
    """Build the pattern for records. A quote inside a field without quotes is an ordinary character."""
    comma, mark = (rf"\x{ord(char):02x}" if char else "" for char in (delimiter, quote))
    field = rf"[^{mark}{comma}\r\n\x00][^{comma}\r\n\x00]*"
    if quote:
        field = rf"(?:{field}|(?:{mark}[^{mark}\x00]*{mark})+)"
    record = rf"(?:{field}|(?:(?:{field})?{comma})+(?:{field})?)"
    return rf"\A(?:{record}\r?\n)*(?:{record})?\z"


def parse_texts(block: bytes, encoding: str, names: Sequence[str], delimiter: str, quote: str) -> pa.Table | None:
    """Parse regular records into text columns. Returns None if a row has another width, or does not decode."""
    try:
        if not block.isascii():
            text = block.decode(encoding)
            if encoding != "utf-8":
                block = text.encode()
        if block.startswith(BOM):  # Arrow would remove it
            return None
        return pyarrow.csv.read_csv(
            pa.BufferReader(block),
            pyarrow.csv.ReadOptions(column_names=list(names), use_threads=False, block_size=len(block) + 1),
            pyarrow.csv.ParseOptions(delimiter=delimiter, quote_char=quote or False, newlines_in_values=True),
            pyarrow.csv.ConvertOptions(check_utf8=False, column_types=dict.fromkeys(names, pa.string())),
        )
    except (UnicodeError, pa.ArrowException):
        return None


def has_row(table: pa.Table, row: Sequence[str]) -> bool:
    """Check whether a table of texts contains this row."""
    for index, value in enumerate(row):
        if not pc.any(matches := pc.equal(table.column(index), pa.scalar(value, pa.string()))).as_py():
            return False
        table = table.filter(matches)
    return True


def has_blank_row(table: pa.Table) -> bool:
    """Check whether a table of texts may contain a row that has only spaces."""
    for index in range(table.num_columns):
        # Only an empty text, or one that begins with whitespace, sorts before the first visible character.
        if not pc.any(matches := pc.less(table.column(index), pa.scalar("!", pa.string()))).as_py():
            return False
        table = table.filter(matches)
    return any(not "".join(row.values()).strip(" \t") for row in table.to_pylist())


def convert_texts(table: pa.Table, nulls: Collection[str], casts: Sequence[tuple[int, Cast, Type]]) -> pa.Table | None:
    """Apply the options `null` and `types`. Returns None if a value does not fit."""
    columns = [replace_with_nulls(column, nulls) for column in table.columns] if nulls else table.columns
    for index, cast, target in casts:
        if (column := _cast_texts(replace_with_nulls(columns[index], [""]), cast, target)) is None:
            return None
        columns[index] = column
    return pa.table(columns, table.column_names)


def _cast_texts(texts: pa.ChunkedArray, cast: Cast, target: Type) -> pa.ChunkedArray | None:
    is_verbatim = target.kind in ("text", "interval")  # Arrow would keep a value of only spaces
    if cast.is_standard and not is_verbatim and (column := cast_column(texts, target)) is not None:
        return column
    distinct = pc.unique(texts)
    values, fits = cast.convert_column(distinct.to_pylist())
    converted = build_column(values, target) if fits else None
    return None if converted is None else pc.take(converted, pc.index_in(texts, distinct))
