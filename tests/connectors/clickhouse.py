"""`make connectors`: the ClickHouse plugins against the real engine, through the real client."""

import asyncio
import contextlib
import contextvars
import itertools
import json
import random
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from urllib3.connection import HTTPConnection

from collect_node._data import arrow
from collect_node._data.values import convert_value
from collect_node._plugin.base import read_source
from collect_node._plugin.changes import ChangeStep
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Columns,
    Field,
    Permanent,
    Record,
    RecordsRefused,
    RunSummary,
    Schema,
    SinkContext,
    Type,
    build_schema,
)
from collect_node.plugin.testing import SinkTarget, check_sink, make_context
from plugins.clickhouse.connection import Connection
from plugins.clickhouse.sink import ClickHouseSink
from plugins.clickhouse.source import ClickHouseSource
from plugins.clickhouse.state import StateStore
from tests.connectors.clickhouse_server import Database
from tests.connectors.clickhouse_server import db as db  # noqa: PLC0414 -- a fixture
from tests.connectors.clickhouse_server import port as port  # noqa: PLC0414 -- a fixture
from tests.plugins import sites
from tests.plugins.generated_types import FLAT_TYPES, TYPES, generate_values

pytestmark = pytest.mark.slow
MODES = ("append", "replace", "upsert")


async def create_sink(db: Database, **options: Any) -> ClickHouseSink:
    sink = ClickHouseSink()
    await sink.initialize(make_context(sink.Options(**{"url": db.url, "table": "t", **options})))
    return sink


async def run_shard(db: Database, context: SinkContext, batches: Sequence[Batch], **options: Any) -> None:
    """Continue at the sink's position as a node does, with one commit for each batch."""
    sink = await create_sink(db, **options)
    try:
        position = (await sink.open(context)).position
        for end, batch in enumerate(batches[position or 0 :], (position or 0) + 1):
            await sink.write(batch)
            await sink.commit(position, Checkpoint(end))
            position = end
    finally:
        await sink.shutdown()


async def run_task(
    db: Database, mode: str, *batches: Batch, run: str = "1", task: str = "a", generation: int = 0, **options: Any
) -> None:
    key, replaces = ("id",) * (mode == "upsert"), mode == "replace" or "on_delete" in options
    shared: dict[str, Any] = {"task": task, "run": run, "key": key, "replaces": replaces, "generation": generation}
    await run_shard(db, SinkContext(shard="0", mode=mode, **shared), batches, **options)
    sink = await create_sink(db, **options)
    try:
        await sink.publish(RunSummary(shards=["0"], records=sum(len(at.records) for at in batches), **shared))
    finally:
        await sink.shutdown()


def make_batch(*records: Record, **types: str) -> Batch:
    return Batch("t", records, None, None, schema=build_schema(**types))


@pytest.mark.parametrize("mode", MODES)
async def test_the_sink_meets_the_contract(port: int, mode: str) -> None:
    def create_target(_: str) -> SinkTarget:
        db = Database(port)

        def read_rows() -> list[Record]:
            return [{**row, "half": float(row["half"])} for row in db.read_table()]

        options = ClickHouseSink.Options(url=db.url, table="t")
        return SinkTarget(options=options, stored=read_rows, mode=mode, key=["id"] * (mode == "upsert"))

    await check_sink(ClickHouseSink, create_target, seeds=3)


# ---- faults at each statement

Hook = Callable[[], Awaitable[None]]
HOOK = contextvars.ContextVar[Hook | None]("hook", default=None)


@pytest.fixture
def hooked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Await the `HOOK` of the current task before and after each statement that changes something."""

    def wrap(send: Any) -> Any:
        async def send_with_hook(self: Connection, text: str, *more: Any, **settings: Any) -> Any:
            hook = None if text.startswith(("SELECT", "EXISTS")) else HOOK.get()
            await (hook() if hook else asyncio.sleep(0))
            answer = await send(self, text, *more, **settings)
            await (hook() if hook else asyncio.sleep(0))
            return answer

        return send_with_hook

    for name in ("execute", "insert_table"):
        monkeypatch.setattr(Connection, name, wrap(getattr(Connection, name)))


def make_change(action: Any = "", load: str = "", **changes: Any) -> Batch:
    records = [{"id": int(key[1:]), "v": v, "_change": "update" if v else "delete"} for key, v in changes.items()]
    schema = Schema() if action else build_schema(("id",), id="int64", v="text")
    return Batch("t", records, None, None, schema=schema, change=ChangeStep(action=action, load=load))


CHANGES = [
    make_change("begin", "x"), make_change("", "x", k1="a", k2="b"), make_change("swap", "x"),
    make_change(k1=None, k3="c"), make_change("truncate"), make_change(k2="d", k4="e"), make_change(k2=None),
]  # fmt: skip
LATER_CHANGES = [make_change("begin", "y"), make_change("", "y", k3="b"), make_change("swap", "y"), make_change(k4="c")]
FIRST = [make_batch({"id": 1}, {"id": 2}, id="int32"), make_batch({"id": 3, "v": "a"}, id="int64", v="text")]
SECOND = make_batch({"id": 3, "v": "b"}, {"id": 4, "v": "c"}, id="int64", v="text")


def make_keyless(*changes: tuple[int, str, str]) -> Batch:
    records = [{"id": number, "v": v, "_change": change} for number, v, change in changes]
    return Batch("t", records, None, None, schema=build_schema(id="int64", v="text"), change=ChangeStep())


KEYLESS = [make_keyless((1, "a", "insert"), (1, "a", "insert")), make_keyless((1, "a", "delete"), (2, "b", "insert"))]
STREAMS = {
    "mirror": ("upsert", CHANGES, LATER_CHANGES),
    "keyless": ("upsert", KEYLESS, [make_keyless((2, "b", "delete"))]),
    "history": ("append", KEYLESS, [make_keyless((2, "b", "delete"))]),
}
"""The mode of the sink, the changes of the writer that stops, and those that follow."""


@pytest.mark.usefixtures("hooked")
@pytest.mark.parametrize("mode", [*MODES, *STREAMS])
async def test_a_writer_that_stops_at_any_step_changes_nothing(port: int, mode: str) -> None:
    """To its successor, a frozen writer is a dead one. The result is checked before and after it wakes up."""
    old, new = [(0, "z"), (1, None), (2, None), (3, "a")], [(3, "b"), (4, "c")]
    results: dict[str, tuple[list[Any], list[Any]]] = {
        "append": (old, old + new),
        "replace": (old[1:], new),
        "upsert": (old, old[:3] + new),
        "mirror": ([(4, "e")], new),
        "keyless": ([(1, "a"), (2, "b")], [(1, "a")]),
        "history": ([(1, "a")] * 3 + [(2, "b")], [(1, "a")] * 3 + [(2, "b")] * 2),
    }

    async def write_rows(db: Database, *, is_later: bool = False) -> None:
        if mode in STREAMS:
            own, first, later = STREAMS[mode]
            context = SinkContext(task="a", run="1", shard="0", mode=own, changes=True)
            await run_shard(db, context, first + later * is_later)
        else:
            await (run_task(db, mode, SECOND, run="2") if is_later else run_task(db, mode, *FIRST))

    def read_rows(db: Database) -> Counter[Any]:
        return Counter((row["id"], row["v"]) for row in db.read_table())

    first, second = map(Counter, results[mode])
    for step in itertools.count(0, 2):  # stopping after a statement equals stopping before the next one
        db, steps, frozen, woken = Database(port), itertools.count(), asyncio.Event(), asyncio.Event()

        async def freeze() -> None:
            if next(steps) == step:  # noqa: B023 -- awaited in this iteration
                frozen.set()  # noqa: B023
                await woken.wait()  # noqa: B023

        if mode in MODES:
            await run_task(db, mode, make_batch({"id": 0, "v": "z"}, id="int32", v="text"), run="0")
        (context := contextvars.copy_context()).run(HOOK.set, freeze)
        writer = asyncio.create_task(write_rows(db), context=context)
        writer.add_done_callback(lambda _, event=frozen: event.set())  # type: ignore[misc]
        await frozen.wait()
        if writer.done():
            await writer
            assert step > 20
            print(f"\n{mode}: stopped at each of {step // 2} statements")
            return
        await write_rows(db)
        assert read_rows(db) == first, step
        await write_rows(db, is_later=True)
        woken.set()
        with contextlib.suppress(CollectError):
            await writer
        assert read_rows(db) == second, step
        db.execute(f"DROP DATABASE {db.url.rpartition('/')[2]}")


@pytest.mark.usefixtures("hooked")
@pytest.mark.parametrize("mode", MODES)
async def test_simultaneous_writers_store_each_row_once(db: Database, mode: str) -> None:
    """Two writers for each of two shards, whose statements overlap in the engine. Some answers get lost."""
    chance, key = random.Random(mode), ("id",) * (mode == "upsert")

    async def disturb() -> None:
        await asyncio.sleep(chance.random() / 50)
        if chance.random() < 0.02:
            raise CollectError("the answer was lost")

    async def retry(work: Callable[[], Awaitable[None]]) -> None:
        HOOK.set(disturb)
        for _ in range(200):
            with contextlib.suppress(CollectError):
                return await work()
        return await work()

    async def write_shard(shard: int) -> None:
        batches = [make_batch(*({"id": shard * 50 + at * 10 + n} for n in range(10))) for at in range(5)]
        await retry(
            lambda: run_shard(db, SinkContext(task="a", run="1", shard=str(shard), mode=mode, key=key), batches)
        )

    async def publish() -> None:
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback((sink := await create_sink(db)).shutdown)
            await sink.publish(RunSummary(task="a", run="1", shards=["0", "1"], replaces=mode == "replace", key=key))

    await asyncio.gather(*map(write_shard, (0, 0, 1, 1)))
    await asyncio.gather(retry(publish), retry(publish))
    assert [row["id"] for row in db.read_table()] == [*range(100)]
    await publish()
    assert {*db.list_tables()} <= {"t", "_collect_state", "_collect_versions_t"}


async def test_an_insert_whose_answer_is_lost_is_stored_once(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the driver repeated the request, the staging table would have the rows twice."""
    receive, lost = HTTPConnection.getresponse, list[str]()

    def lose_answer(self: HTTPConnection) -> Any:
        url, answer = str(self._response_options and self._response_options.request_url), receive(self)
        if "ArrowStream" in url and not lost:
            lost.append(url)
            raise ConnectionResetError
        return answer

    monkeypatch.setattr(HTTPConnection, "getresponse", lose_answer)
    with pytest.raises(CollectError, match="no answer"):
        await run_task(db, "append", make_batch({"id": 1}, {"id": 2}))
    await run_task(db, "append", make_batch({"id": 1}, {"id": 2}))
    assert (len(lost), db.read_table()) == (1, [{"id": 1}, {"id": 2}])


@pytest.mark.parametrize("mode", MODES)
async def test_the_batches_of_one_commit_may_differ(db: Database, mode: str) -> None:
    records: list[Record] = [{"id": 1, "a": 1}, {"id": 2}, {"a": 3, "id": 3}, {"id": 4, "a": 0.5}, {"id": 5}]
    sink, key = await create_sink(db), ("id",) * (mode == "upsert")
    await sink.open(SinkContext(task="a", run="1", shard="0", mode=mode, key=key))
    for record in records:
        await sink.write(make_batch(record))
    await sink.commit(None, Checkpoint(1))
    await sink.write(make_batch({"id": 6}))
    await sink.publish(RunSummary(task="a", run="1", shards=["0"], replaces=mode == "replace", key=key))
    await sink.shutdown()
    assert db.fetch_rows("SELECT id, a FROM t ORDER BY id") == [{"a": None, **record} for record in records]


# ---- types and tables


async def read_with_source(db: Database, table: str = "t") -> list[Batch]:
    options = ClickHouseSource.Options(url=db.url, table=table)
    return [batch async for batch in read_source(ClickHouseSource(), make_context(None), options)]


@settings(max_examples=25, deadline=None, suppress_health_check=list(HealthCheck), database=None)
@given(data=st.data(), kinds=st.lists(FLAT_TYPES | TYPES, min_size=4, max_size=8), is_arrow=st.booleans())
def test_generated_values_come_back(port: int, data: st.DataObject, kinds: list[Type], *, is_arrow: bool) -> None:
    db, fields = Database(port), [Field(f"c`.\\'%{{{at}", kind) for at, kind in enumerate(kinds)]
    values = {at.name: data.draw(st.lists(generate_values(at.type), min_size=3, max_size=3)) for at in fields}
    written = pa.table({at.name: arrow.build_array(values[at.name], at.type) for at in fields})
    records = Columns(written) if is_arrow else [*Columns(written)]
    asyncio.run(run_task(db, "replace", Batch("t", records, None, None, schema=Schema(tuple(fields)))))
    stored = pa.ipc.open_stream(db.execute("SELECT * FROM t FORMAT ArrowStream")).read_all()
    collected = [record for batch in asyncio.run(read_with_source(db)) for record in batch.records]
    for field in fields:
        column, wanted = stored[field.name], arrow.list_json_values(written[field.name])
        is_text = field.type.kind in ("time", "duration") or field.type.children
        if not is_text:
            assert repr(arrow.list_json_values(column.cast(written[field.name].type))) == repr(wanted)
        read = [record[field.name] for record in collected]
        read = [json.loads(at, parse_float=Decimal) if at and field.type.children else at for at in read]
        back = arrow.build_array([at if at is None else convert_value(at, field.type) for at in read], field.type)
        assert "json" in str(field.type) or sorted(map(repr, arrow.list_json_values(back))) == sorted(map(repr, wanted))


@pytest.mark.parametrize("mode", ["append", "upsert"])
async def test_columns_are_added_and_widened(db: Database, mode: str) -> None:
    await run_task(db, mode, make_batch({"id": 1, "n": 1, "d": "2024-01-31", "m": 1}, d="date", m="int8"))
    await run_task(db, mode, make_batch({"id": 2, "n": 2, "new": "x"}), run="2")
    late = make_batch({"id": 3, "n": 0.5, "d": "2024-02-01T10:00:00", "m": "1.25"}, d="datetime", m="decimal")
    await run_task(db, mode, late, run="3")
    assert db.read_table() == [
        {"d": "2024-01-31 00:00:00.000000", "m": "1", "id": 1, "n": 1, "new": None},
        {"d": "2024-02-01 10:00:00.000000", "m": "1.25", "id": 3, "n": 0.5, "new": None},
        {"d": None, "m": None, "id": 2, "n": 2, "new": "x"},
    ]
    with pytest.raises(Permanent, match="is now uuid"):
        await run_task(db, mode, make_batch({"id": 4, "d": uuid.uuid4()}, d="uuid"), run="4")
    await run_task(db, mode, make_batch({"id": 4, "d": "x"}, id="int64", d="text"), run="5", generation=1)
    assert db.read_table() == [{"id": 4, "d": "x"}]


async def test_a_large_integer_is_not_rounded(db: Database) -> None:
    await run_task(db, "append", make_batch({"n": 2**53 + 1}))
    with contextlib.suppress(Permanent):
        await run_task(db, "append", make_batch({"n": 0.5}), run="2")
    assert str(2**53 + 1) in str(db.read_table())


@pytest.mark.parametrize(("kind", "value"), [("datetime", "9999-12-31T00:00:00"), ("date", "1600-01-01")])
async def test_a_distant_time_is_not_clipped_to_nanoseconds(db: Database, kind: str, value: str) -> None:
    precise = make_batch({"at": "2024-01-01T00:00:00.5"}, at="datetime(ns)")
    await run_task(db, "append", make_batch({"at": value}, {"at": None}, at=kind))
    with pytest.raises(Permanent, match="column 'at' needs nanoseconds"):
        await run_task(db, "append", precise, run="2")
    assert value[:10] in str(db.read_table())
    await run_task(db, "append", make_batch({"at": "2024" + value[4:]}, at=kind), run="3", generation=1)
    await run_task(db, "append", precise, run="4", generation=1)
    assert len(db.read_table()) == 2


async def test_added_rows_and_materialized_views_are_reported(db: Database) -> None:
    await run_task(db, "replace", make_batch({"id": 1}))
    sink = ClickHouseSink()
    await sink.initialize(make_context(sink.Options(url=db.url, table="t")))
    assert not (await sink.read_content("a")).is_foreign
    db.execute("INSERT INTO t SELECT 2")
    assert (await sink.read_content("a")).is_foreign
    db.execute("CREATE MATERIALIZED VIEW fed ENGINE = MergeTree ORDER BY () AS SELECT * FROM t")
    await sink.open(SinkContext(task="a", run="2", shard="0"))
    with pytest.raises(Permanent, match=r"do not reach the materialized view 'fed'.*bypassed-views"):
        await sink.write(make_batch({"id": 3}))

    db.execute("DROP VIEW fed")
    db.execute("CREATE MATERIALIZED VIEW fed REFRESH EVERY 1 HOUR ENGINE = MergeTree ORDER BY () AS SELECT * FROM t")
    await sink.write(make_batch({"id": 3}))
    await sink.shutdown()


async def test_a_full_upsert_can_delete_missing_rows(db: Database) -> None:
    await run_task(db, "upsert", make_batch({"id": 1}, {"id": 2}), on_delete="delete")
    await run_task(db, "upsert", make_batch({"id": 2}, {"id": 3}, {"id": 3}), run="2", on_delete="delete")
    assert db.read_table() == [{"id": 2}, {"id": 3}]
    await run_task(db, "upsert", run="3", on_delete="delete")
    assert db.read_table() == []


async def test_a_table_of_the_user_keeps_its_structure(db: Database) -> None:
    db.execute(
        "CREATE TABLE t (id UInt8, day Date, tag LowCardinality(String) DEFAULT 'none', e Enum('a', 'b'), "
        "twice UInt16 MATERIALIZED id * 2) ENGINE = MergeTree PARTITION BY day ORDER BY id"
    )
    rows = [{"id": 1, "day": "2024-01-01", "e": "a"}, {"id": 2, "day": "2024-01-02", "e": "b", "x": 1}]
    await run_task(db, "replace", make_batch(rows[0]))
    await run_task(db, "append", make_batch(rows[1]), run="2")
    assert db.read_table() == [{"tag": "none", "x": None} | row for row in rows]
    assert b"PARTITION BY day" in db.execute("SHOW CREATE t")
    for misfit in ({"id": 256}, {"day": "1969-12-31"}, {"tag": None}):
        with pytest.raises(RecordsRefused):
            await run_task(db, "append", make_batch(rows[0] | misfit), run="3")


async def test_foreign_rows_stay_and_lost_rows_are_reported(db: Database) -> None:
    db.execute("CREATE TABLE t ENGINE = MergeTree ORDER BY () AS SELECT toInt64(7) AS id")
    for mode in ("replace", "upsert"):
        with pytest.raises(Permanent, match="choose another table"):
            await run_task(db, mode, make_batch({"id": 1}), task=mode)
    await run_task(db, "append", make_batch({"id": 1}))
    assert db.read_table() == [{"id": 1}, {"id": 7}]
    sink = await create_sink(db)
    assert (await sink.read_content("b")).is_foreign
    await sink.take_over("b")
    with pytest.raises(Permanent, match="needs a view in its place"):
        await run_task(db, "upsert", make_batch({"id": 2}), task="b", generation=1)
    assert db.read_table() == [{"id": 1}, {"id": 7}]
    db.execute("DROP TABLE t")
    await run_task(db, "upsert", make_batch({"id": 2}), task="b", generation=1)
    assert (db.read_table(), await sink.verify_published("b", accept=False)) == ([{"id": 2}], "")
    with pytest.raises(Permanent, match="is the view of an upsert"):
        await run_task(db, "replace", make_batch({"id": 1}), task="c")
    db.execute("DROP TABLE t")
    assert "does not exist" in await sink.verify_published("b", accept=False)
    assert await sink.verify_published("b", accept=True) == await sink.verify_published("b", accept=False) == ""
    await sink.shutdown()


async def test_lost_staging_tables_are_reported(db: Database) -> None:
    context = SinkContext(task="a", run="1", shard="0")
    await run_shard(db, context, [make_batch({"id": 1})])
    sink = await create_sink(db)
    assert await sink.verify_shards(context, ["0"], discard=False) == {"0": 1}
    db.execute(f"TRUNCATE TABLE {next(name for name in db.list_tables() if name != '_collect_state')}")
    with pytest.raises(CollectError, match="missing"):
        await sink.publish(RunSummary(task="a", run="1", shards=["0"], records=1))
    assert await sink.verify_shards(context, ["0"], discard=True) == {}
    await sink.shutdown()
    await run_task(db, "append", make_batch({"id": 1}))
    assert db.read_table() == [{"id": 1}]


# ---- the source


def share_table(db: Database) -> sites.Destination:
    return sites.Destination(ClickHouseSink, {"url": db.url, "table": "{stream}"}, db.read_table)


@pytest.mark.parametrize("mode", [mode for mode in sites.MODES if mode != "marks"])
async def test_sites_share_a_table(db: Database, mode: str) -> None:
    await sites.check_sites(share_table(db), mode)


async def test_a_site_notices_its_own_loss(db: Database) -> None:
    first, second = (sites.Site(share_table(db), name, "append") for name in ("007", "7"))
    first.columns["value"] = "int32"
    for site in (first, second):
        await site.run()
    db.execute("ALTER TABLE t DROP PARTITION '007'")
    await second.run()
    async with first.open_sink() as sink:
        assert "has 0 rows" in await sink.verify_published(first.task, accept=False)


@pytest.mark.parametrize("mode", ["append", "replace", "mirror"])
async def test_sites_leave_a_foreign_table_alone(db: Database, mode: str) -> None:
    await run_task(db, "append", make_batch({"id": 1}, id="int64"))
    with pytest.raises(Permanent, match="sites of this task"):
        await sites.Site(share_table(db), "7", mode).run()
    assert [*map(list, db.read_table())] == [["id"]]


@pytest.mark.parametrize("mode", ["append", "replace"])
async def test_a_site_finishes_its_commit_after_another_has_added_a_column(
    db: Database, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (sites.Site(share_table(db), name, mode) for name in ("007", "berlin"))
    with monkeypatch.context() as patch:
        patch.setattr(StateStore, "_finish_transfer", sites.crash)
        with pytest.raises(InterruptedError):
            await first.run()
    await second.run()
    async with first.open_sink() as sink:
        assert await sink.verify_published(first.task, accept=False) == ""
    assert Counter(row["_site"] for row in db.read_table()) == {"007": 6, "berlin": 6}
