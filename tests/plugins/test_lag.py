"""`lag` into a sink without a key, while a writer commits rows late. The source's own client judges the copy."""

import random
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from bson import Decimal128
from pymongo import MongoClient

from collect_node.plugin import Permanent
from plugins.mongodb.source import MongoSource
from plugins.shared.reading import boundary
from plugins.sql.reading import scan
from plugins.sql.reading.source import SqlSource
from tests.plugins.copies import CopyRunner
from tests.plugins.databases import open_session

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")

START = datetime(2024, 1, 1, tzinfo=UTC)
LATE_TICKS = 5
COLUMNS: dict[str, tuple[float, Callable[[int], Any]]] = {
    "bigint": (LATE_TICKS, lambda tick: 2**60 + tick),
    "decimal(12,1)": (LATE_TICKS / 10 + 0.07, lambda tick: tick / 10),
    "date": (LATE_TICKS * 86_400 + 60, lambda tick: f"'{START + timedelta(days=tick):%F}'"),
    "timestamp(0)": (LATE_TICKS + 0.7, lambda tick: f"'{START + timedelta(seconds=tick):%F %T}'"),
}
"""Type -> a lag that does not fit the precision of the type, and the value at a tick."""


async def run_with_late_writer(copy: CopyRunner, chance: random.Random, store: Callable[[int, int], object]) -> None:
    """`store(n, tick)` writes a version of a row. The tick 0 deletes the row."""
    now, ticks = 10, dict[int, int]()

    def write_rows(count: int = 1) -> None:
        nonlocal now
        for _ in range(count):
            now += chance.random() < 0.2
            number, tick = chance.randrange(80), now - chance.randint(0, LATE_TICKS)
            if tick > ticks.get(number, 0):
                ticks[number] = tick
                store(number, 0 if chance.random() < 0.1 else tick)

    copy.between = write_rows
    for count in (chance.choice([0, 60]), 5, 0, 60, 15):
        write_rows(count)
        await copy.run("at")
    copy.between = lambda: None
    await copy.run("at")


@pytest.mark.slow
@pytest.mark.parametrize("server", ["sqlite", "postgresql", "mariadb"])
@pytest.mark.parametrize("column", COLUMNS)
@pytest.mark.parametrize("key", ["PRIMARY KEY", ""])
@pytest.mark.campaign("*decimal*-postgresql", "*decimal*-mariadb", "*date-postgresql", "*date-mariadb")
async def test_each_version_of_a_row_is_stored_once(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, server: str, column: str, key: str
) -> None:
    chance, (lag, to_value) = random.Random(request.node.name), COLUMNS[column]
    monkeypatch.setattr(boundary, "MAX_RANGES", chance.choice([2, 250]))
    monkeypatch.setattr(scan, "FIRST_ROWS", 2)
    with open_session(request, server, tmp_path) as db:

        def store(number: int, tick: int) -> None:
            db.run(f"DELETE FROM t WHERE n = {number}")
            if tick:
                db.run(f"INSERT INTO t VALUES ({number}, {tick}, {to_value(tick)})")

        db.run(f"CREATE TABLE t (n int {key}, v int, at {column} NULL)")
        db.run("INSERT INTO t VALUES (-1, 0, NULL)")
        if chance.random() < 0.5:
            db.run("CREATE INDEX by_time ON t (at)")
        if server == "sqlite":
            db.run("PRAGMA journal_mode = WAL")
            db.run("CREATE VIEW w AS SELECT * FROM t")  # it has no rowid
        options = SqlSource.Options(url=db.url, table="w" if server == "sqlite" and not key else "t")
        copy = CopyRunner(SqlSource, options, tmp_path, "copy", keyed=False, chance=chance if key else WholeShards())
        copy.lag, copy.accepts_columns, copy.batch_records = lag, chance.random() < 0.7, 8
        await run_with_late_writer(copy, chance, store)
        assert not Counter(map(tuple, db.run("SELECT n, v FROM t"))) - copy.read()
    assert (max(copy.read().values()), copy.alerts) == (1, [])


class WholeShards(random.Random):
    """Never interrupts a shard. A table without a key could not resume after a change."""

    def choice(self, seq: Any) -> Any:
        return seq[-1]


@pytest.mark.parametrize("kind", ["date", "number"])
@pytest.mark.campaign("number")
async def test_each_version_of_a_document_is_stored_once(mongodb: str, tmp_path: Path, kind: str) -> None:
    chance = random.Random(kind)
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        collection = client.lag.create_collection(kind)

        def store(number: int, tick: int) -> None:
            forms = [START + timedelta(seconds=tick)] if kind == "date" else [tick, float(tick), Decimal128(str(tick))]
            collection.delete_one({"n": number})
            if tick:
                collection.insert_one({"n": number, "v": tick, "at": chance.choice(forms)})

        options = MongoSource.Options(url=f"{mongodb}/lag", collection=kind)
        copy = CopyRunner(MongoSource, options, tmp_path, "copy", keyed=False, chance=chance)
        copy.lag, copy.accepts_columns = LATE_TICKS, kind == "date"
        await run_with_late_writer(copy, chance, store)
        assert not Counter((document["n"], document["v"]) for document in collection.find()) - copy.read()
    assert (max(copy.read().values()), copy.alerts) == (1, [])


@pytest.mark.costly
@pytest.mark.parametrize("server", ["sqlite", "postgresql"])
@pytest.mark.parametrize("limit", ["MAX_KEYS", "MAX_DIGESTS"])
async def test_limits_and_changes_of_lag(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, server: str, limit: str
) -> None:
    monkeypatch.setattr(boundary, "MAX_RANGES", 1)
    monkeypatch.setattr(boundary, limit, 4)
    with open_session(request, server, tmp_path) as db:
        db.run("CREATE TABLE t (n int PRIMARY KEY, v int)")
        copy = CopyRunner(SqlSource, SqlSource.Options(url=db.url, table="t"), tmp_path, "copy", keyed=False)

        async def collect(lag: int, *values: int) -> list[int]:
            for value in values:
                db.run(f"INSERT INTO t SELECT coalesce(max(n), 0) + 1, {value} FROM t")
            before, copy.lag = copy.read() if copy.cursor else Counter(), lag
            await copy.run("v")
            return sorted(value for _, value in (copy.read() - before).elements())

        assert await collect(0, 18, 20) == [18, 20]
        assert await collect(9, 20) == [20]
        assert await collect(0, 15) == [15]
        assert await collect(9, 20, 40) == [20, 40]
        assert await collect(9, 34, 35, 36, 37, 38) == [34, 35, 36, 37, 38]
        assert (await collect(9), copy.alerts) == ([], [])
        db.run("DELETE FROM t WHERE v = 36")
        assert await collect(9, 39, 60) == [60]
        assert await collect(9, 55) == [55]
    assert [text[:25] for text in copy.alerts] == ["late rows may be missing "]


async def test_lag_on_a_text_cursor_is_refused(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    with open_session(request, "sqlite", tmp_path) as db:
        db.run("CREATE TABLE t AS SELECT 'v1' AS at")
    copy = CopyRunner(SqlSource, SqlSource.Options(url=db.url, table="t"), tmp_path, "copy", keyed=False)
    copy.lag = 60
    with pytest.raises(Permanent, match="lag needs times or numbers"):
        await copy.run("at")
