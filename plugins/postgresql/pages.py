"""Reads the result of a SELECT through COPY, and leaves its rows undecoded; see `plugins.sql.text_rows`."""

import asyncio
import io
from collections.abc import Sequence
from typing import Any

from plugins.sql.database import PLACEHOLDER, RowPage
from plugins.sql.text_rows import TextRows, split_lines

MIN_READ_BYTES = 64 << 10
READ_PAUSE = 0.002
"""After a smaller read, wait this many seconds. A wake-up for each 8 kB from the server took 40 % of the CPU."""


async def copy_page(
    connection: Any, statement: str, values: Sequence[Any], kinds: Sequence[str], max_bytes: int
) -> RowPage:
    """Fetch rows until they reach `max_bytes`. That ends the transaction, which must then be rolled back."""
    import asyncpg

    lines = list[bytes]()
    size = 0
    cancel_sent = asyncio.Future[None]()

    async def append_rows(rows: bytearray) -> None:
        nonlocal size
        if size >= max_bytes:  # the server has not stopped yet
            return

        lines.extend(io.BytesIO(rows))  # the driver passes on whole rows only
        size += len(rows)
        if size >= max_bytes:
            # Only the server can end the COPY safely. After an exception from here, the driver waits for ever if these
            # rows were the last ones. If its task is cancelled just as more rows arrive, it loses the connection.
            connection._cancel_current_command(cancel_sent)  # noqa: SLF001 -- the driver has no public method for it
        elif len(rows) < MIN_READ_BYTES < size:
            await asyncio.sleep(READ_PAUSE)

    # Unlike a SELECT, COPY keeps the snapshot from before its wait for locks. A table that was rewritten or truncated
    # and refilled meanwhile would look empty. So a statement without rows takes the locks first.
    query = _interpolate_values(statement, values)
    script = f"SELECT FROM ({query}) AS page LIMIT 0; COPY ({query}) TO STDOUT"
    try:
        await connection._copy_out(script, append_rows, None)  # noqa: SLF001 -- the public method sends one statement
    except asyncpg.PostgresError:
        if size < max_bytes:  # otherwise it is the cancellation, or concerns a row of a later page
            raise
    if size < max_bytes:
        return RowPage(TextRows(lines, kinds))

    await cancel_sent  # a late request would cancel the next statement
    parts, _ = split_lines(lines, len(lines), max_bytes)  # so a page does not depend on how the network has cut it
    return RowPage(TextRows(parts[0], kinds), truncated=True)


def _interpolate_values(statement: str, values: Sequence[Any]) -> str:
    """COPY takes no parameters. The statement casts each value from text."""
    first, *rest = statement.split(PLACEHOLDER)
    escaped = (str(value).replace("\\", "\\\\").replace("'", "''") for value in values)
    return first + "".join(f"E'{text}'{part}" for text, part in zip(escaped, rest, strict=True))
