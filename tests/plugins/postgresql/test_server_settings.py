"""The defaults of a server, a database or a role neither lose rows nor stop a copy. psql is the judge."""

import asyncio
import os
import signal
import tempfile
from pathlib import Path

import pytest

from plugins.postgresql.dialect import Postgresql
from plugins.sql.url import ConnectionSettings, parse_database_url
from tests.node.commands.copy.conftest import _home, read_result
from tests.support.kafka_copies import ONCE, drop_slots
from tests.support.postgresql_statements import connect_to
from tests.support.psql import create_database, run_psql, set_defaults
from tests.support.servers import run_postgresql, run_postgresql18
from tests.support.waiting import HANG_TIMEOUT

__all__ = ["_home"]

NUMBERS = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2), (3)"
POOLER = "?pgbouncer=true"
"""With it, a session keeps no settings, and each transaction applies them."""


async def connect(url: str, *, replication: bool = False) -> Postgresql:
    settings = ConnectionSettings(url=parse_database_url(url), timeout=HANG_TIMEOUT, replication=replication)
    return await Postgresql(settings).connect()


async def wait_until_blocked(url: str, call: asyncio.Task[object], seconds: float = 0) -> None:
    """Wait until a session of the database has waited this long for a lock, or until the call has ended."""
    blocked = f"""SELECT 1 FROM pg_stat_activity JOIN pg_locks USING (pid)
        WHERE datname = current_database() AND waitstart < clock_timestamp() - interval '{seconds} s'"""
    async with connect_to(url) as observer:
        while not (call.done() or await observer.fetch(blocked)):
            await asyncio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.core("transaction")
@pytest.mark.parametrize("kind", ["transaction", "statement"])
async def test_a_commit_outlasts_a_crash_although_commits_are_asynchronous(kind: str) -> None:
    """An immediate shutdown loses the log that the server has not written, as a crash does."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with run_postgresql(folder, "-c", "wal_writer_delay=10s", "-c", "autovacuum=off") as server:
            url = f"{server}/postgres"
            run_psql(url, "CREATE TABLE t (id int)")
            set_defaults(url, "synchronous_commit = off")
            async with await connect(url + POOLER if kind == "transaction" else url) as db:
                await db.execute("INSERT INTO t VALUES (1)")
            os.kill(int((folder / "data/postmaster.pid").read_text().split()[0]), signal.SIGQUIT)
        with run_postgresql(folder) as server:
            assert run_psql(f"{server}/postgres", "TABLE t") == ["1"]


@pytest.mark.parametrize("query", ["", POOLER])
async def test_a_stricter_synchronous_commit_stays(postgresql: str, query: str) -> None:
    url = create_database(postgresql)
    set_defaults(url, "synchronous_commit = remote_apply")
    async with await connect(url + query) as db:
        assert (await db.fetch_rows("SHOW synchronous_commit"))[0][0] == "remote_apply"


@pytest.mark.core("postgresql-*")
@pytest.mark.parametrize("isolation", ["read committed", "repeatable read"])
@pytest.mark.parametrize("way", ["copy", "select"])
@pytest.mark.parametrize("server", ["postgresql", "pgbouncer"])
async def test_a_page_that_has_waited_for_a_rewrite_has_its_rows(
    postgresql: str, server: str, isolation: str, way: str, request: pytest.FixtureRequest
) -> None:
    """A table that ALTER TABLE has rewritten looks empty to each snapshot from before."""
    url = create_database(postgresql, NUMBERS)
    set_defaults(url, f"default_transaction_isolation = '{isolation}'")

    async def count_page_rows() -> int:
        async with db.guard_table_page():
            if way == "copy":
                page = await db.reader.copy_page("SELECT id FROM t", [], ["integer"], 1000)
            else:
                page = await db.fetch_page("SELECT id FROM t", [])
        assert page is not None
        return len(page.rows)

    address = url.replace(postgresql, request.getfixturevalue(server))
    async with connect_to(url) as application, await connect(address) as db:
        await application.execute("BEGIN; ALTER TABLE t ALTER id TYPE bigint")
        count = asyncio.create_task(count_page_rows())
        await wait_until_blocked(url, count)
        await application.execute("COMMIT")
        assert await count == 3


@pytest.mark.slow
@pytest.mark.processes
def test_a_standby_is_read_although_transactions_are_serializable() -> None:
    """A standby has the defaults of its primary, but refuses serializable transactions."""
    with run_postgresql18() as primary:
        url = create_database(primary, NUMBERS)
        mirror = create_database(primary)
        set_defaults(url, "default_transaction_isolation = serializable")
        with run_postgresql18(primary=primary) as standby:
            for number, query in enumerate(["", POOLER, "?target_session_attrs=standby"]):
                read_result(url.replace(primary, standby) + query, mirror, "-t", "t", f"--set=sink.table=t{number}")
                assert run_psql(mirror, f"TABLE t{number} ORDER BY 1") == ["1", "2", "3"]


@pytest.mark.parametrize("query", ["", POOLER])
async def test_a_transaction_outlasts_the_transaction_timeout(postgresql18_logical: str, query: str) -> None:
    url = create_database(postgresql18_logical)
    set_defaults(url, "transaction_timeout = '500ms'")
    async with await connect(url + query) as db:
        for options in ({}, {"read_only": True}, {"read_only": True, "snapshot": True}):
            async with db.transaction(**options):
                await db.execute("SELECT pg_sleep(0.6)")


@pytest.mark.parametrize("replication", [False, True])
async def test_a_session_outlasts_the_idle_session_timeout(postgresql_logical: str, replication: bool) -> None:
    url = create_database(postgresql_logical)
    set_defaults(url, "idle_session_timeout = '500ms'")
    async with await connect(url, replication=replication) as db:
        if not replication:
            await db.fetch_rows("SELECT")
        run_psql(url, "SELECT pg_sleep(0.6)")
        assert not await db.is_standby()


async def test_a_slot_is_created_and_exported_despite_timeouts(postgresql18_logical: str) -> None:
    """The creation waits for open transactions, and the exported snapshot is an idle transaction."""
    url = create_database(postgresql18_logical, NUMBERS)
    timeouts = ("lock_timeout", "transaction_timeout", "idle_in_transaction_session_timeout")
    async with connect_to(url) as application:
        set_defaults(url, *(f"{name} = '500ms'" for name in timeouts))
        await application.execute("BEGIN; INSERT INTO t VALUES (4)")
        async with await connect(url, replication=True) as db:
            command = "CREATE_REPLICATION_SLOT patient TEMPORARY LOGICAL pgoutput EXPORT_SNAPSHOT"
            creation = asyncio.create_task(db.connection.execute(command))
            await wait_until_blocked(url, creation, 0.6)
            await application.execute("COMMIT")
            await creation
            await application.execute("SELECT pg_sleep(0.6)")
            assert not db.connection.is_closed()


@pytest.mark.processes
def test_changes_keep_their_values_whatever_the_formats_are(postgresql_logical: str) -> None:
    """More changes than fit into an INSERT, so that they go through COPY."""
    columns = "id int PRIMARY KEY, note text, day date, ratio float8, span interval, data bytea, at timestamptz"
    values = r"n, 'é\x', '2024-02-03', 0.1::float8 + 0.2, '-1 day 2 hours', '\x00ff', now()"
    shop = create_database(postgresql_logical, f"CREATE TABLE t ({columns}); INSERT INTO t (id) VALUES (0)")
    mirror = create_database(postgresql_logical)
    formats = [
        *("DateStyle = 'SQL, DMY'", "IntervalStyle = sql_standard", "extra_float_digits = -3", "bytea_output = escape"),
        *("TimeZone = 'Asia/Kolkata'", "client_encoding = latin1", "standard_conforming_strings = off"),
    ]
    read_result(shop, mirror, *ONCE)
    run_psql(shop, f"INSERT INTO t SELECT {values} FROM generate_series(1, 2000) AS n")
    expected = run_psql(shop, "TABLE t ORDER BY id")
    for url in (shop, mirror):
        set_defaults(url, *formats)
    read_result(shop, mirror, *ONCE)

    drop_slots(shop)
    run_psql(mirror, f"ALTER DATABASE {mirror.rpartition('/')[2]} RESET ALL")
    assert run_psql(mirror, "TABLE t ORDER BY id") == expected
