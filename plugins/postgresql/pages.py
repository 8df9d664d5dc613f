"""Reads the result of a SELECT through COPY into an Arrow table. It imports pyarrow.

The table has the values that the driver would return for the same statement, so that either can stand for the other.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

import pyarrow as pa
from pyarrow import csv

from plugins.sql.arrow_pages import TableRows, build_driver_schema
from plugins.sql.database import PLACEHOLDER, RowPage

MIN_READ_BYTES = 64 << 10
READ_PAUSE = 0.002
"""After a smaller read, wait this many seconds. A wake-up for each 8 kB from the server took 40 % of the CPU."""
_PARSE_OPTIONS = csv.ParseOptions(newlines_in_values=True, ignore_empty_lines=False)


class _PageFull(Exception):
    """Makes the driver cancel the COPY."""


async def copy_page(
    connection: Any, statement: str, values: Sequence[Any], kinds: Sequence[str], max_bytes: int
) -> RowPage:
    """Fetch rows until they exceed `max_bytes`. That ends the transaction, which must then be rolled back."""
    block = bytearray(b"\n")  # Arrow would drop a byte order mark at the very start

    async def append_rows(rows: bytes) -> None:
        block.extend(rows)  # the driver passes on whole rows only
        if len(block) > max_bytes:
            raise _PageFull
        if len(rows) < MIN_READ_BYTES < len(block):
            await asyncio.sleep(READ_PAUSE)

    with contextlib.suppress(_PageFull):
        await connection.copy_from_query(_interpolate_values(statement, values), output=append_rows, format="csv")
    if truncated := len(block) > max_bytes:
        del block[_find_row_end(block, max_bytes) :]
    return RowPage(TableRows(_parse_csv(block, build_driver_schema(kinds))) if len(block) > 1 else (), truncated)


def _interpolate_values(statement: str, values: Sequence[Any]) -> str:
    """COPY takes no parameters. The statement casts each value from text."""
    first, *rest = statement.split(PLACEHOLDER)
    escaped = (str(value).replace("\\", "\\\\").replace("'", "''") for value in values)
    return first + "".join(f"E'{text}'{part}" for text, part in zip(escaped, rest, strict=True))


def _find_row_end(block: bytearray, offset: int) -> int:
    """Return the end of the row at `offset`, so that a page does not depend on how the network has cut the result."""
    start = quotes = 0
    while True:
        end = block.index(b"\n", max(start, offset)) + 1
        quotes += block.count(b'"', start, end)
        if quotes % 2 == 0:
            return end
        start = end


def _parse_csv(block: bytearray, schema: pa.Schema) -> pa.Table:
    table = csv.read_csv(
        pa.BufferReader(pa.py_buffer(block)),
        csv.ReadOptions(column_names=schema.names, skip_rows=1, use_threads=False, block_size=len(block) + 2),
        _PARSE_OPTIONS,
        csv.ConvertOptions(
            column_types={field.name: pa.string() if field.type == pa.binary() else field.type for field in schema},
            null_values=[""],
            true_values=["t"],
            false_values=["f"],
            strings_can_be_null=True,
            quoted_strings_can_be_null=False,
        ),
    )
    for index, field in enumerate(schema):
        if field.type == pa.binary():
            decoded = [text and bytes.fromhex(text[2:]) for text in table[index].to_pylist()]
            table = table.set_column(index, field, pa.array(decoded, pa.binary()))
    return table
