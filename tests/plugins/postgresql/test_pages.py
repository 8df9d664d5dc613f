"""Pages that are read through COPY."""

import asyncio

import asyncpg
import pytest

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
