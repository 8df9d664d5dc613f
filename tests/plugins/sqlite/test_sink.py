import asyncio
import contextlib
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import (
    Batch,
    Checkpoint,
    Field,
    Permanent,
    PositionMoved,
    RecordError,
    RecordsRefused,
    RunSummary,
    Schema,
    SinkContext,
    parse_type,
)
from collect_node.plugin.testing import make_records
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.sql.writing.sink import SqlSink
from plugins.sqlite.dialect import Sqlite
from tests.plugins.sample_data import read_sqlite_table
from tests.plugins.sqlite.sinks import make_sink

R1, R2, R3 = "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"
ROWS = make_records(10)


async def open_sink(base: Path, run: str = R1, table: str = "rows", **context: Any) -> SqlSink:
    sink = await make_sink(base, table)
    try:
        await sink.open(SinkContext(**{"task": "t", "run": run, "shard": "0", **context}))
    except BaseException:
        await sink.shutdown()
        raise
    return sink


async def commit_rows(sink: SqlSink, rows: list[dict[str, Any]], expected: Any = None) -> None:
    await sink.write(Batch(stream="", records=rows, start=expected, end="end"))
    await sink.commit(expected, Checkpoint("end"))
    await sink.shutdown()


async def publish_run(base: Path, run: str, **summary: Any) -> None:
    sink = await make_sink(base)
    try:
        await sink.publish(RunSummary(**{"task": "t", "run": run, "shards": ("0",), **summary}))
    finally:
        await sink.shutdown()


def read_stored(base: Path, table: str = "rows") -> list[dict[str, Any]]:
    return read_sqlite_table(base / "out" / "x.db", table)


async def test_upsert_keeps_one_row_a_key(tmp_path: Path) -> None:
    context: dict[str, Any] = {"key": ("id", "k"), "mode": "upsert"}
    await commit_rows(await open_sink(tmp_path, **context), [{"id": 1, "k": "a", "v": 1}, {"id": 1, "k": "b", "v": 1}])
    await commit_rows(
        await open_sink(tmp_path, R2, **context),
        [{"id": 1, "k": "a", "v": 2}, {"id": 1, "k": "a", "v": 3}, {"id": 2, "k": "a", "w": [1, None]}],
    )
    assert read_stored(tmp_path) == [
        {"id": 1, "k": "a", "v": 3, "w": None},
        {"id": 1, "k": "b", "v": 1, "w": None},
        {"id": 2, "k": "a", "v": None, "w": "[1,null]"},
    ]


async def test_types_stay_what_they_are(tmp_path: Path) -> None:
    row = {"i": 2**62, "f": 0.1, "s": "007", "n": None, "t": True, "o": {"a": 1}}
    await commit_rows(await open_sink(tmp_path), [row])
    await publish_run(tmp_path, R1)
    assert read_stored(tmp_path) == [{**row, "t": 1, "o": '{"a":1}'}]


async def test_a_field_that_a_transform_declares_without_a_type_gets_that_of_its_values(tmp_path: Path) -> None:
    sink = await open_sink(tmp_path)
    schema = Schema((Field("id", parse_type("null"), inferred=True), Field("day", parse_type("date"))))
    await sink.write(Batch("", [{"id": 1, "day": "2024-01-31"}], None, "end", schema=schema))
    await commit_rows(sink, [])
    await publish_run(tmp_path, R1)
    with contextlib.closing(sqlite3.connect(tmp_path / "out/x.db")) as db:
        assert db.execute("SELECT name, type FROM pragma_table_info('rows')").fetchone() == ("id", "INTEGER")


@pytest.mark.parametrize("name", ['a"; DROP TABLE rows; --', "select", "ü b", "'", "a.b"])
async def test_identifiers_are_quoted(tmp_path: Path, name: str) -> None:
    await commit_rows(await open_sink(tmp_path, table=name, key=(name,), mode="upsert"), [{name: 1, "x y": 2}])
    assert read_stored(tmp_path, name) == [{name: 1, "x y": 2}]


@pytest.mark.parametrize(
    ("row", "code"),
    [({"id": None}, "key"), ({"v": 1}, "key"), ({"id": 1, "": 2}, "column")],
)
async def test_a_record_that_no_row_can_hold_is_refused(tmp_path: Path, row: dict[str, Any], code: str) -> None:
    sink = await open_sink(tmp_path, key=("id",), mode="upsert")
    with pytest.raises(RecordError) as caught:
        await sink.write(Batch(stream="", records=[{"id": 5}, row], start=None, end=1))
    assert (caught.value.record, caught.value.code) == (row, code)
    await commit_rows(sink, [{"id": 5}])
    assert read_stored(tmp_path) == [{"id": 5}]


async def test_an_older_run_cannot_commit_once_a_newer_has_opened(tmp_path: Path) -> None:
    zombie = await open_sink(tmp_path, R1)
    await zombie.write(Batch(stream="", records=ROWS, start=None, end=1))
    await commit_rows(await open_sink(tmp_path, R2), ROWS[:3])
    with pytest.raises(Permanent) as caught:
        await zombie.commit(None, Checkpoint(1))
    assert caught.value.code == "superseded"
    with pytest.raises(Permanent):
        await open_sink(tmp_path, R1)
    await zombie.shutdown()
    await publish_run(tmp_path, R2)
    assert read_stored(tmp_path) == ROWS[:3]


@pytest.mark.costly
async def test_a_run_is_not_published_silently_once_a_later_one_was(tmp_path: Path) -> None:
    """Its rows are on_delete: of a run that adds rows, they would be missing beside those of the later."""
    await commit_rows(await open_sink(tmp_path, R1), ROWS[:1])
    await commit_rows(await open_sink(tmp_path, R2), ROWS[1:2])
    await publish_run(tmp_path, R2)
    for later in (R2, R3):
        with pytest.raises(Permanent, match="superseded by") as caught:
            await publish_run(tmp_path, R1)
        assert caught.value.code == "superseded"
        if later == R2:
            await commit_rows(await open_sink(tmp_path, R3), ROWS[2:3])
            await publish_run(tmp_path, R3)
    await publish_run(tmp_path, R2)
    assert read_stored(tmp_path) == ROWS[1:3]


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["upsert", "append"])
async def test_a_run_that_was_published_may_be_published_again_after_a_later_one(tmp_path: Path, mode: str) -> None:
    for at, run in enumerate((R1, R2)):
        await commit_rows(await open_sink(tmp_path, run, key=("id",), mode=mode), ROWS[at : at + 1])
        await publish_run(tmp_path, run)
    await publish_run(tmp_path, R1)
    assert read_stored(tmp_path) == ROWS[:2]


async def test_data_and_position_are_one_transaction(tmp_path: Path) -> None:
    with_rules = "CREATE TABLE rows (id INTEGER CHECK (id < 5))"
    (tmp_path / "out").mkdir()
    with contextlib.closing(sqlite3.connect(tmp_path / "out" / "x.db")) as db, db:
        db.execute(with_rules)
    db.close()
    upsert: dict[str, Any] = {"mode": "upsert", "key": ("id",)}
    sink = await open_sink(tmp_path, **upsert)
    await sink.write(Batch(stream="", records=[{"id": 1}, {"id": 7}], start=None, end=2))
    with pytest.raises(RecordsRefused, match="CHECK constraint failed"):
        await sink.commit(None, Checkpoint(2))
    await sink.shutdown()
    again = await open_sink(tmp_path, **upsert)
    await commit_rows(again, [{"id": 1}])
    late = await make_sink(tmp_path)
    checkpoint = await late.open(SinkContext(task="t", run=R1, shard="0", mode="upsert", key=("id",)))
    assert checkpoint == Checkpoint("end", 1)
    with pytest.raises(PositionMoved):
        await late.commit(None, Checkpoint("other"))
    await late.shutdown()
    assert read_stored(tmp_path) == [{"id": 1}]


async def test_replace_is_invisible_until_published_and_keeps_indexes(tmp_path: Path) -> None:
    await commit_rows(await open_sink(tmp_path), [{"id": 0, "old": 1}])
    await publish_run(tmp_path, R1)
    with contextlib.closing(sqlite3.connect(tmp_path / "out" / "x.db")) as db, db:
        db.execute("CREATE INDEX mine ON rows (id)")
    db.close()
    await commit_rows(await open_sink(tmp_path, R2, mode="replace"), ROWS)
    assert read_stored(tmp_path) == [{"id": 0, "old": 1}]
    await publish_run(tmp_path, R2, replaces=True)
    await publish_run(tmp_path, R2, replaces=True)
    await publish_run(tmp_path, R1)
    assert read_stored(tmp_path) == [{"old": None, **row} | {"old": None} for row in ROWS]
    with contextlib.closing(sqlite3.connect(tmp_path / "out" / "x.db")) as db, db:
        names = {name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'")}
    db.close()
    assert names == {
        "_collect_counts",
        "_collect_identities",
        "rows",
        "mine",
        "_collect_owned",
        "_collect_positions",
        "_collect_tables",
        "_collect_targets",
    }


async def test_state_tables_that_were_dropped_are_created_again(tmp_path: Path) -> None:
    await commit_rows(await open_sink(tmp_path), ROWS)
    await publish_run(tmp_path, R1)
    db = sqlite3.connect(tmp_path / "out" / "x.db")
    db.executescript("DROP TABLE rows; DROP TABLE _collect_targets; DROP TABLE _collect_positions")
    db.close()
    await commit_rows(await open_sink(tmp_path), ROWS)
    await publish_run(tmp_path, R1)
    assert read_stored(tmp_path) == ROWS


async def test_an_empty_replacing_run_empties_the_table(tmp_path: Path) -> None:
    await commit_rows(await open_sink(tmp_path), ROWS)
    await publish_run(tmp_path, R1)
    sink = await open_sink(tmp_path, R2, mode="replace")
    await sink.commit(None, Checkpoint("end"))
    await sink.shutdown()
    await publish_run(tmp_path, R2, replaces=True)
    assert read_stored(tmp_path) == []


async def test_a_new_generation_replaces_when_published(tmp_path: Path) -> None:
    await commit_rows(await open_sink(tmp_path), ROWS)
    await publish_run(tmp_path, R1)
    await commit_rows(await open_sink(tmp_path, R2, generation=1), ROWS[:2])
    assert read_stored(tmp_path) == ROWS
    await publish_run(tmp_path, R2, generation=1)
    assert read_stored(tmp_path) == ROWS[:2]


async def test_a_file_that_is_not_a_database_is_refused(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "x.db").write_bytes(b"not a database, but long enough to be read as one" * 50)
    with pytest.raises(Permanent, match=r"out/x\.db: file is not a database"):
        await open_sink(tmp_path)


@pytest.mark.parametrize("table", ["", "sqlite_x", "_collect_positions", "a\0b"])
def test_invalid_table_names_are_refused(table: str) -> None:
    with pytest.raises(OptionErrors):
        decode_options(SqlSink.Options, {"path": "x", "table": table})


@pytest.mark.costly
async def test_a_full_run_in_append_mode_replaces_when_the_node_says_so(tmp_path: Path) -> None:
    for run, rows in ((R1, ROWS), (R2, ROWS[:4])):
        await commit_rows(await open_sink(tmp_path, run), rows)
        await publish_run(tmp_path, run, replaces=True)
        assert read_stored(tmp_path) == rows
    await commit_rows(await open_sink(tmp_path, R3), ROWS[4:])
    assert read_stored(tmp_path) == ROWS[:4]
    await publish_run(tmp_path, R3)
    assert read_stored(tmp_path) == ROWS


async def test_an_upsert_keeps_what_it_wrote_when_a_run_replaces(tmp_path: Path) -> None:
    upsert: dict[str, Any] = {"mode": "upsert", "key": ("id",)}
    for run, rows in ((R1, ROWS[:6]), (R2, ROWS[3:])):
        await commit_rows(await open_sink(tmp_path, run, **upsert), rows)
        await publish_run(tmp_path, run, replaces=True)
    assert read_stored(tmp_path) == ROWS


async def test_a_run_may_be_published_in_parts(tmp_path: Path) -> None:
    await commit_rows(await open_sink(tmp_path, shard="a"), ROWS[:4])
    half = await open_sink(tmp_path, shard="b")
    await half.write(Batch(stream="", records=ROWS[4:6], start=None, end=6))
    await half.commit(None, Checkpoint(6))
    await half.shutdown()
    await publish_run(tmp_path, R1, shards=("a",), complete=False, replaces=True)
    assert read_stored(tmp_path) == ROWS[:4]
    again = await make_sink(tmp_path)
    assert (await again.open(SinkContext(task="t", run=R1, shard="b"))).position == 6
    await commit_rows(again, ROWS[6:], 6)
    for _ in range(2):
        await publish_run(tmp_path, R1, shards=("a", "b"), replaces=True)
        assert read_stored(tmp_path) == ROWS


@pytest.mark.costly
async def test_another_task_may_append_to_a_table_but_not_replace_it(tmp_path: Path) -> None:
    for task in ("t", "other"):
        await commit_rows(await open_sink(tmp_path, task=task), ROWS)
        await publish_run(tmp_path, R1, task=task)
    await commit_rows(await open_sink(tmp_path, R2, task="other"), ROWS[:1])
    with pytest.raises(Permanent, match=r"rows from elsewhere|task t"):
        await publish_run(tmp_path, R2, task="other", replaces=True)
    assert read_stored(tmp_path) == ROWS * 2


@pytest.mark.parametrize(
    "statement",
    [
        "CREATE TABLE t (n CHECK (fts3_tokenizer('simple') IS NOT NULL))",
        "SELECT fts3_tokenizer('simple')",
        "ATTACH ':memory:' AS other",
        "VACUUM INTO ':memory:'",
        "PRAGMA writable_schema = ON",
        "CREATE VIRTUAL TABLE t USING fts4(a)",
    ],
)
async def test_a_writer_may_do_only_what_the_sink_needs(tmp_path: Path, statement: str) -> None:
    db = await Sqlite(tmp_path / "a.db", "a.db", 60, writes=True).connect()
    with pytest.raises(Permanent, match="authoriz"):
        await db.execute(statement)
    await db.close()


async def test_a_source_cannot_name_sql_as_a_type_or_a_state_table_as_a_stream(tmp_path: Path) -> None:
    sink = await open_sink(tmp_path, table="{stream}", mode="upsert", key=("id",))
    with pytest.raises(Permanent, match="invalid table name '_collect_targets'"):
        await sink.write(Batch("_collect_targets", ROWS, None, 1))
    for forged in ("text(1), injected text(1)", "text references other", "int primary key"):
        column = SqlSink.choose_column(sink.options, Field("a", parse_type("text"), native=("sqlite", forged)))
        assert column is not None
        assert column.native == ("sqlite", "TEXT")
    await sink.shutdown()


async def test_waiting_writers_leave_a_thread_to_the_writer_with_the_lock(tmp_path: Path) -> None:
    async def write() -> None:
        db = await Sqlite(tmp_path / "a.db", "a.db", 60, writes=True).connect()
        try:
            async with db.transaction():
                await db.execute("CREATE TABLE IF NOT EXISTS t (n)")
        finally:
            await db.close()

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    await asyncio.gather(write(), write())
