"""A database of its own for each test, on real servers."""

import asyncio
import contextlib
import itertools
import re
import sqlite3
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from plugins.sql.url import parse_database_url

_numbers = itertools.count(1)
SERVERS = ["mariadb", "postgresql"]


class ScratchDatabase:
    """A new database. `url` is for a plugin's options. `run` and `fetch_rows` use the driver directly."""

    def __init__(self, server: str) -> None:
        self.server = server
        self.name = f"test_{next(_numbers)}"
        self.url = server
        self.run(f"CREATE DATABASE {self.name}")
        self.url = f"{server}/{self.name}"

    def run(self, *statements: str) -> None:
        if statements:
            self._execute_in_thread(statements)

    def fetch_rows(self, statement: str) -> list[dict[str, Any]]:
        return self._execute_in_thread([statement])

    def read_table(self, name: str) -> list[dict[str, Any]]:
        """All rows. Empty if there is no such table."""
        quote = '"' if self.url.startswith("postgresql") else "`"
        try:
            return self.fetch_rows(f"SELECT * FROM {quote}{name.replace(quote, 2 * quote)}{quote}")
        except Exception as error:
            if " exist" in str(error):
                return []
            raise

    def _execute_in_thread(self, statements: Sequence[str]) -> list[dict[str, Any]]:
        """In a thread, because tests have an event loop of their own."""
        ask = _execute_on_postgresql if self.url.startswith("postgresql") else _execute_on_mysql
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(asyncio.run, ask(self.url, statements)).result()


async def _execute_on_mysql(url: str, statements: Sequence[str]) -> list[dict[str, Any]]:
    import asyncmy
    from asyncmy.cursors import DictCursor

    place = parse_database_url(url)
    connection = await asyncmy.connect(
        host=place.host, port=place.port, user=place.user, db=place.database or None, autocommit=True
    )
    try:
        async with connection.cursor(DictCursor) as cursor:
            for statement in statements:
                await cursor.execute(statement)
            return list(await cursor.fetchall() or [])
    finally:
        connection.close()


async def _execute_on_postgresql(url: str, statements: Sequence[str]) -> list[dict[str, Any]]:
    import asyncpg

    place = parse_database_url(url)
    connection = await asyncpg.connect(
        host=place.host, port=place.port, user=place.user, database=place.database or "postgres"
    )
    try:
        return [dict(row) for statement in statements for row in await connection.fetch(statement)]
    finally:
        await connection.close()


def query_file(file: Path, script: str) -> list[tuple[Any, ...]]:
    """Run SQL in a DuckDB file with DuckDB alone, as soon as nobody else has the file."""
    import duckdb

    for _ in range(3000):
        try:
            with duckdb.connect() as db:
                db.execute(f"ATTACH '{file}' AS file; USE file; SET TimeZone = 'UTC'")
                return db.execute(script).fetchall()
        except duckdb.Error as error:
            if not re.search("Could not set lock|Unique file handle", str(error)):
                raise
            time.sleep(0.02)
    raise AssertionError(f"{file} stays locked")


def query_sqlite(file: Path, script: str) -> list[tuple[Any, ...]]:
    """Run the statements between semicolons, and return the rows of the last one."""
    with contextlib.closing(sqlite3.connect(file, isolation_level=None, timeout=60)) as db:
        return [db.execute(statement).fetchall() for statement in script.split(";")][-1]


def name_state_table(url: str, name: str) -> str:
    """Name a state table of the sink `sql`, such as "positions", for the default schema of a database."""
    return f"{'_collect.' * url.startswith(('postgresql', 'duckdb'))}_collect_{name}"


class Session(NamedTuple):
    """A connection that stays open. `run` executes a statement and returns its rows."""

    url: str
    run: Callable[[str], Sequence[Sequence[Any]]]


@contextlib.contextmanager
def open_session(request: pytest.FixtureRequest, server: str, folder: Path) -> Iterator[Session]:
    """Connect to a new database. `server`: the name of a server's fixture, or "sqlite" for a file in `folder`."""
    if server == "sqlite":
        with contextlib.closing(sqlite3.connect(folder / "source.db", isolation_level=None)) as db:
            yield Session("sqlite:source.db", lambda statement: db.execute(statement).fetchall())
    else:
        with connect_session(ScratchDatabase(request.getfixturevalue(server)).url) as session:
            yield session


@contextlib.contextmanager
def connect_session(url: str) -> Iterator[Session]:
    """The driver runs in a thread, because tests have an event loop of their own."""
    import asyncmy
    import asyncpg

    place, postgres = parse_database_url(url), url.startswith("postgresql")
    settings = {"host": place.host, "port": place.port, "user": place.user, "database": place.database}

    async def start() -> Any:
        return await (asyncpg.connect(**settings) if postgres else asyncmy.connect(**settings, autocommit=True))

    async def fetch(statement: str) -> Any:
        if postgres:
            return await connection.fetch(statement)
        async with connection.cursor() as cursor:
            await cursor.execute(statement)
            return await cursor.fetchall()

    def wait(call: Coroutine[Any, Any, Any]) -> Any:
        return thread.submit(loop.run_until_complete, call).result()

    with ThreadPoolExecutor(1) as thread, contextlib.closing(asyncio.new_event_loop()) as loop:
        connection = wait(start())
        try:
            yield Session(url, lambda statement: wait(fetch(statement)))
        finally:
            wait(connection.close() if postgres else connection.ensure_closed())


@pytest.fixture
async def shared(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[dict[Any, Any]]:
    """What the jobs of one worker process share: `PluginContext.shared`."""
    monkeypatch.setattr("plugins.sql.pool.LINGER", 600)
    objects: dict[Any, Any] = {}
    yield objects
    for item in reversed(objects.values()):
        if hasattr(item, "close"):  # the threads and queries of transforms end when they are dropped
            await item.close()


@pytest.fixture(params=SERVERS)
def base(request: pytest.FixtureRequest) -> ScratchDatabase:
    """On each server."""
    return ScratchDatabase(request.getfixturevalue(request.param))


@pytest.fixture
def mysql(mariadb: str) -> ScratchDatabase:
    return ScratchDatabase(mariadb)


@pytest.fixture
def postgres(postgresql: str) -> ScratchDatabase:
    return ScratchDatabase(postgresql)


def list_sessions(base: ScratchDatabase) -> set[int]:
    statement = "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> connection_id()"
    if base.url.startswith("postgresql"):
        statement = (
            "SELECT pid AS id FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() "
            "AND backend_type = 'client backend'"
        )
    return {row["id"] for row in base.fetch_rows(statement)}


def kill_sessions(base: ScratchDatabase) -> None:
    kill = "SELECT pg_terminate_backend({})" if base.url.startswith("postgresql") else "KILL {}"
    for session in list_sessions(base):
        with contextlib.suppress(Exception):  # it has ended by itself
            base.run(kill.format(session))
