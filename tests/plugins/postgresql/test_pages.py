"""Pages that are read through COPY."""

import asyncio

import asyncpg
import pytest
import uvloop

from plugins.postgresql.pages import copy_page
from tests.support.waiting import HANG_TIMEOUT


@pytest.mark.parametrize("count", [1, 100_000], ids=["by the last row", "early"])
async def test_the_connection_answers_after_a_page_was_filled(postgresql: str, count: int) -> None:
    connection = await asyncpg.connect(f"{postgresql}/postgres")
    try:
        page = await copy_page(
            connection, f"SELECT repeat('x', 100) FROM generate_series(1, {count})", [], ["text"], 50
        )
        assert (len(page.rows), page.truncated) == (1, True)
        assert await asyncio.wait_for(connection.fetchval("SELECT 7"), HANG_TIMEOUT) == 7
    finally:
        connection.terminate()


@pytest.mark.core
def test_the_connection_answers_after_a_page_was_filled_while_rows_pour_in(postgresql: str) -> None:
    """Workers use uvloop, which may read from the socket before it runs the callbacks of a cancellation."""
    wide_rows = "SELECT repeat('x', 50000) FROM generate_series(1, 1000)"

    async def read_pages() -> None:
        connection = await asyncpg.connect(f"{postgresql}/postgres")
        try:
            for _ in range(20):
                assert (await copy_page(connection, wide_rows, [], ["text"], 4 << 20)).truncated
                assert await connection.fetchval("SELECT 7") == 7
        finally:
            connection.terminate()

    uvloop.run(asyncio.wait_for(read_pages(), HANG_TIMEOUT))
