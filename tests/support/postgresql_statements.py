"""Executes statements in a PostgreSQL database with asyncpg."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg


@asynccontextmanager
async def connect_to(url: str) -> AsyncIterator["asyncpg.Connection[Any]"]:
    connection = await asyncpg.connect(url)
    try:
        yield connection
    finally:
        await connection.close()


async def execute_sql(url: str, *statements: str) -> None:
    async with connect_to(url) as connection:
        for statement in statements:
            await connection.execute(statement)
