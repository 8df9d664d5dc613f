"""What every table format must do as a sink and as a source."""

import asyncio
import datetime as dt
import os
import random
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest
from deltalake import DeltaTable
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pyiceberg.catalog.sql import SqlCatalog

from collect_node._data import types
from collect_node._data.arrow import from_arrow_schema, from_arrow_type, list_json_values
from collect_node._data.values import convert_value, to_json_value
from collect_node._plugin.base import read_source
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, digest_rows
from collect_node.plugin import (
    Batch,
    Columns,
    Field,
    Permanent,
    PositionMoved,
    Record,
    RecordsRefused,
    Schema,
    SinkContext,
    build_schema,
)
from collect_node.plugin.testing import (
    TASK_ID,
    FolderRoots,
    SinkTarget,
    check_failure,
    check_sink,
    check_source,
    make_context,
    make_records,
)
from plugins.lakes import merging
from plugins.lakes.state import TaskFolder
from tests.plugins.generated_types import TYPES, generate_values
from tests.plugins.lakes.all_types import LAKE_TYPES
from tests.plugins.lakes.formats import FORMATS, Lake
from tests.plugins.lakes.mirrors import Mirror

UPSERT: dict[str, Any] = {"mode": "upsert", "key": ["id"]}


@pytest.fixture(params=FORMATS)
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    return Lake(FORMATS[request.param], tmp_path)


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["append", "replace", "upsert"])
async def test_the_sink_keeps_the_contract(lake: Lake, mode: str) -> None:
    def build_target(check: str) -> SinkTarget:
        name, key = check.replace("-", "_"), ["id"] if mode == "upsert" else []
        options, roots = lake.build_options(name), FolderRoots(lake.root)
        return SinkTarget(options=options, stored=lambda: lake.read_rows(name), roots=roots, key=key, mode=mode)

    await check_sink(lake.kind.sink, build_target, seeds=2)


@pytest.mark.costly
async def test_the_source_keeps_the_contract(lake: Lake) -> None:
    records = make_records(9)
    await lake.load(records[:5], records[5:], options={"partition": ["text"]})
    options = msgspec.convert(lake.kind.locate("t"), lake.kind.source.Options)
    await check_source(lake.kind.source, options, roots=FolderRoots(lake.root), expected=records, sizes=(1, 100))


@pytest.mark.slow
@settings(max_examples=40, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
async def test_values_of_any_type_are_stored_exactly_or_refused(lake: Lake, data: st.DataObject) -> None:
    kind, name = data.draw(TYPES), f"t{random.SystemRandom().getrandbits(60)}"
    values = data.draw(st.lists(generate_values(kind), min_size=1, max_size=4))
    records = [{"id": number, "v": value} for number, value in enumerate(values)]
    try:
        await lake.load(records, schema=Schema((Field("id", types.INT64), Field("v", kind))), options={"name": name})
    except RecordsRefused:
        assert "(ns)" in str(kind)
        return
    except Permanent as error:
        assert "upper and lower case" in str(error)  # noqa: PT017 -- one of three outcomes
        return
    column = lake.kind.read(lake.root, name)["v"]
    stored = lake.kind.sink.table_class.choose_type(kind)
    assert from_arrow_type(column.type).kind == stored.kind
    wanted = [None if value is None else convert_value(value, stored) for value in values]
    actual = [None if value is None else convert_value(value, stored) for value in list_json_values(column)]
    assert to_json_value(actual) == to_json_value(wanted)


async def read_source_table(lake: Lake) -> tuple[dict[str, str], list[Record]]:
    options = msgspec.convert(lake.kind.locate("t"), lake.kind.source.Options)
    context = make_context(options, roots=FolderRoots(lake.root))
    batches = [batch async for batch in read_source(lake.kind.source(), context, options)]
    records = sorted((record for batch in batches for record in batch.records), key=lambda record: record["id"])
    return {field.name: str(field.type) for field in batches[0].schema.fields}, records


@pytest.mark.costly
async def test_the_source_restores_the_types_that_the_sink_was_given(lake: Lake) -> None:
    table = LAKE_TYPES.drop_columns("json")
    schema = from_arrow_schema(table.schema)
    await lake.load(Columns(table), schema=schema, **UPSERT)
    await lake.load(Columns(table.slice(1)), schema=schema, options={"compact_files": 2}, **UPSERT)
    kinds, records = await read_source_table(lake)
    assert kinds == {field.name: str(field.type) for field in schema.fields}
    assert to_json_value(records) == to_json_value([*Columns(table)])


@pytest.mark.costly
async def test_a_type_is_restored_only_while_all_values_have_it(lake: Lake) -> None:
    await lake.load([{"id": 1, "v": "24:00:00", "n": "NaN"}], schema=build_schema(v="time", n="decimal(40,1)"))
    await lake.load([{"id": 2, "v": None, "n": "1.25"}], schema=build_schema(n="decimal(40,2)"))
    kinds, records = await read_source_table(lake)
    assert (kinds["v"], kinds["n"], records[0]) == ("time", "decimal(41,2)", {"id": 1, "v": "24:00:00", "n": "NaN"})
    await lake.load([{"id": 3, "v": "noon"}], schema=build_schema(v="text"))
    await lake.load([{"id": 4, "v": "10:00:00", "n": "many"}], schema=build_schema(v="time"))
    assert (await read_source_table(lake))[0] == {"id": "int64", "v": "text", "n": "text"}
    await lake.load([{"id": 5, "v": "10:00:00"}], schema=build_schema(v="time"), replaces=True)
    assert (await read_source_table(lake))[0] == {"id": "int64", "v": "time"}


@pytest.mark.costly
async def test_columns_are_added_and_widened(lake: Lake) -> None:
    await lake.load([{"id": 1, "n": 5}], schema=build_schema(id="int32", n="int32"))
    await lake.load([{"id": 2, "n": 6, "at": "2024-01-31T10:00:00"}], schema=build_schema(id="int32", at="datetime"))
    await lake.load([{"id": 2**40, "n": 7}], [{"id": 2**41, "n": 1.5}], schema=build_schema(id="int64"))
    assert [[*row.values()] for row in lake.read_rows("t", "id", "n", "at")] == [
        [1, 5, None],
        [2, 6, dt.datetime.fromisoformat("2024-01-31T10:00:00")],
        [2**40, 7, None],
        [2**41, 1.5, None],
    ]
    with pytest.raises(Permanent, match="is now text in the source"):
        await lake.load([{"id": "x"}], schema=build_schema(id="text"))
    await lake.load([{"id": "x"}], schema=build_schema(id="text"), generation=1, replaces=True)
    assert lake.read_rows() == [{"id": "x"}]


@pytest.mark.slow
@pytest.mark.parametrize("partition", [[], ["group", "at:month"]])
async def test_the_last_row_of_a_key_wins(lake: Lake, monkeypatch: pytest.MonkeyPatch, partition: list[str]) -> None:
    monkeypatch.setattr(merging, "MAX_KEYS", 25)
    chance, wanted = random.Random(1), dict[Any, Record]()

    def draw_record() -> Record:
        at = dt.datetime(2024, chance.randint(1, 2), 28, 23, tzinfo=dt.UTC)
        record = {"id": chance.randrange(30), "sub": chance.choice("a:"), "group": chance.choice(["x/%20 é", None])}
        wanted[record["id"], record["sub"]] = record = {**record, "at": at, "n": chance.random()}
        return record

    schema = build_schema(id="int32", sub="text", group="text", at="timestamp", n="float64")
    for _ in range(3):
        commits = [[draw_record() for _ in range(15)] for _ in range(3)]
        options = {"partition": partition, "compact_files": 3}
        await lake.load(*commits, mode="upsert", key=["id", "sub"], schema=schema, options=options)
        assert lake.read_rows("t", *schema.index_fields()) == sorted(
            wanted.values(), key=lambda at: (at["id"], repr(at))
        )


@pytest.mark.costly
@pytest.mark.parametrize(("on_delete", "ids"), [("keep", [1, 2, 3]), ("delete", [2, 3]), ("soft_delete", [1, 2, 3])])
async def test_a_full_run_finds_deleted_rows(lake: Lake, on_delete: str, ids: list[int]) -> None:
    for run in ([1, 2], [2, 3]):
        await lake.load([{"id": at} for at in run], replaces=True, options={"on_delete": on_delete}, **UPSERT)
    assert [row["id"] for row in lake.read_rows()] == ids
    assert [row["id"] for row in lake.read_rows() if row.get("_deleted_at")] == [1] * (on_delete == "soft_delete")


async def test_shards_with_different_columns_make_one_table(lake: Lake) -> None:
    """Each shard guesses the field ids of its files."""
    rows: list[Record] = [{"id": 0, "a": [1], "b": 2}, {"b": 3, "c": 4, "a": [5], "id": 1}]
    for number, row in enumerate(rows):
        schema = build_schema(**{name: "list<int64>" if name == "a" else "int64" for name in row})
        run = await lake.stage_run([row], schema=schema, run="run", shard=str(number))
    await (await lake.create_sink()).publish(msgspec.structs.replace(run, shards=["0", "1"], records=2))
    assert lake.read_rows() == [rows[0] | {"c": None}, rows[1]]


@pytest.mark.costly
async def test_nulls_inside_a_column_are_refused_where_the_table_forbids_them(lake: Lake) -> None:
    number = pa.field("n", pa.int64(), nullable=False)
    columns = {"s": pa.struct([number]), "l": pa.list_(number), "m": pa.map_(pa.string(), number)}
    schema, options = pa.schema(columns), dict[str, Any]()
    if lake.kind is FORMATS["delta"]:
        DeltaTable.create(lake.root / "t", schema)
    else:
        options = {"catalog": {"url": "sqlite:catalog.db"}}
        with SqlCatalog("default", uri=f"sqlite:///{lake.root}/catalog.db") as catalog:
            catalog.create_namespace("default")
            catalog.create_table("default.t", schema, location=f"{lake.root}/t")
    await lake.load([{"s": {"n": 1}, "l": [1], "m": [("k", 1)]}, {"s": None, "l": [], "m": None}], options=options)
    for name, value in (("s", {"n": None}), ("l", [1, None]), ("m", [("k", None)])):
        with pytest.raises(RecordsRefused, match=f"{name}: has a null inside"):
            await lake.load([{name: value}], options=options)


async def test_both_zeros_are_one_key(lake: Lake) -> None:
    for zero in (0.0, -0.0):
        await lake.load([{"id": zero, "v": str(zero)}], schema=build_schema(id="float64", v="text"), **UPSERT)
    assert lake.read_rows() == [{"id": 0, "v": "-0.0"}]


async def test_a_struct_whose_fields_differ_in_case_is_text(lake: Lake) -> None:
    await lake.load([{"id": 1, "v": {"a": 1, "A": 2}}], schema=build_schema(id="int64", v="struct<a: int8, A: int8>"))
    assert lake.read_rows() == [{"id": 1, "v": '{"a":1,"A":2}'}]


@pytest.mark.costly
async def test_the_source_reads_the_tables_of_a_folder(lake: Lake) -> None:
    for name in ("lake/raw_a", "lake/raw_b c", "lake/other"):
        await lake.load([{"id": name}], options={"name": name})
    (lake.root / "lake/raw_files").mkdir()
    options, roots = {"path": "lake/raw_{stream}"}, FolderRoots(lake.root)
    source = lake.kind.source()
    await source.initialize(make_context(msgspec.convert(options, source.Options), roots=roots))
    assert [(stream.name, stream.records) for stream in await source.discover()] == [("a", 1), ("b c", 1)]
    single = msgspec.convert(options | {"stream": "b c"}, source.Options)
    await check_source(lake.kind.source, single, roots=roots, expected=[{"id": "lake/raw_b c"}])
    for wrong, remedy in (
        (options | {"stream": "c"}, "the tables are: a, b c"),
        ({"path": "lake"}, "write lake/{stream}"),
    ):
        assert remedy in str(await check_failure(lake.kind.source, msgspec.convert(wrong, source.Options), roots=roots))


@pytest.mark.costly
async def test_a_frozen_publisher_cannot_commit_again(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    await lake.load([{"id": 1}])
    table_class, calls = lake.kind.sink.table_class, []
    commit = table_class.commit

    def freeze(*arguments: Any) -> bool:
        calls.append(arguments)
        raise Permanent("frozen")

    run = await lake.stage_run([{"id": 2}])
    with monkeypatch.context() as patch:
        patch.setattr(table_class, "commit", freeze)
        with pytest.raises(Permanent, match="frozen"):
            await (await lake.create_sink()).publish(run)
    assert lake.read_rows() == [{"id": 1}]
    await lake.load([{"id": 3}])
    assert not commit(*calls[0])
    await (await lake.create_sink()).publish(run)
    assert lake.read_rows() == [{"id": 1}, {"id": 2}, {"id": 3}]


@pytest.mark.costly
async def test_a_run_that_is_overtaken_as_it_publishes_is_told(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    older, newer = await lake.stage_run([{"id": 1}]), await lake.stage_run([{"id": 2}])
    other_sink = await lake.create_sink()

    def let_newer_run_pass(*arguments: Any) -> None:
        monkeypatch.undo()
        TaskFolder.mark_published(*arguments)
        asyncio.run(other_sink.publish(newer))

    monkeypatch.setattr(TaskFolder, "mark_published", let_newer_run_pass)
    for _ in range(2):
        with pytest.raises(Permanent, match="was superseded"):
            await (await lake.create_sink()).publish(older)
    assert lake.read_rows() == [{"id": 2}]


@pytest.mark.costly
async def test_small_files_are_merged_and_old_ones_deleted(lake: Lake) -> None:
    options = {"compact_files": 3, "retention_days": 0}
    for number in range(7):
        await lake.load([{"id": number}], options=options)
    assert lake.read_rows() == [{"id": number} for number in range(7)]
    assert len([*lake.root.rglob("part-*.parquet")]) <= 4  # the last compaction may be too young to expire
    assert await (await lake.create_sink()).verify_published(TASK_ID, accept=False) == ""


@pytest.mark.costly
async def test_rows_of_another_task_are_replaced_only_on_request(lake: Lake) -> None:
    await lake.load([{"id": 1}], task="other")
    await lake.load([{"id": 2}])
    sink = await lake.create_sink()
    assert (await sink.read_content(TASK_ID)).is_foreign
    for task in (TASK_ID, "other"):
        with pytest.raises(Permanent, match="which this task has not written"):
            await lake.load([{"id": 3}], replaces=True, task=task)
    await sink.take_over(TASK_ID)
    await lake.load([{"id": 3}], replaces=True)
    assert lake.read_rows() == [{"id": 3}]
    assert len([*lake.root.rglob("shards")]) == 1


async def test_a_shard_that_has_lost_a_file_starts_again(lake: Lake) -> None:
    run = await lake.stage_run([{"id": 1}])
    sink, context = await lake.create_sink(), SinkContext(task=TASK_ID, run=run.run, shard="0")
    assert await sink.verify_shards(context, ["0"], discard=False) == {"0": 1}
    next(lake.root.rglob("part-*.parquet")).unlink()
    assert await sink.verify_shards(context, ["0"], discard=True) == {}
    assert (await sink.open(context)).position is None


async def test_a_replayed_record_does_not_overwrite_a_newer_row(lake: Lake) -> None:
    await lake.load([{"id": 1, "v": 5}], **UPSERT)
    with pytest.raises(RecordsRefused, match="newer version"):
        await lake.load([{"id": 1, "v": 4}], version_field="v", **UPSERT)


@pytest.mark.costly
async def test_a_repair_rewrites_rows_unless_they_have_changed(lake: Lake) -> None:
    await lake.load([{"id": 1, "v": 1}, {"id": 2, "v": 2}, {"id": 3, "v": 3}], **UPSERT)
    sink, copy = await lake.create_sink(), CopyContext(task=TASK_ID, key=["id"], mode="upsert")
    selection = RowSelection(keys=[[1], [2]])
    digest = digest_rows([batch async for batch in sink.read_copy(copy, selection)])
    repair = Repair(rows=Batch("", [{"id": 1, "v": 9}], None, None), deleted=[[2]], selection=selection, digest=digest)
    assert [await sink.repair_copy(copy, repair) for _ in range(2)] == [True, False]
    assert lake.read_rows() == [{"id": 1, "v": 9}, {"id": 3, "v": 3}]
    assert await sink.verify_published(TASK_ID, accept=False) == ""


@pytest.mark.slow
@pytest.mark.parametrize("on_delete", ["delete", "keep", "soft_delete"])
async def test_a_mirror_follows_random_changes(lake: Lake, on_delete: str) -> None:
    chance, mirror, rows, load = random.Random(on_delete), Mirror(lake, on_delete), dict[int, str](), ""
    await mirror.open()
    for step in range(24):
        if step % 10 == 0:
            visible, load = sorted(rows.items()), f"load{step}"
            rows = {at: "loaded" for at in range(12) if chance.random() < 0.5}
            await mirror.write("keyed", action="begin", load=load)
            await mirror.write("keyed", *({"id": at, "v": v, "_change": "read"} for at, v in rows.items()), load=load)
        if step % 10 == 3:
            await mirror.write("keyed", action="swap", load=load)
            load = ""
        for _ in range(0 if step % 10 == 3 else 8):
            if (number := chance.randrange(12)) in rows and chance.random() < 0.5:
                del rows[number]
                await mirror.write("keyed", {"id": number, "_change": "delete"}, load=load)
            elif chance.random() < 0.03:
                rows = {}
                await mirror.write("keyed", action="truncate", load=load)
            else:
                rows[number] = str(chance.random())
                await mirror.write("keyed", {"id": number, "v": rows[number], "_change": "update"}, load=load)
        await mirror.commit()
        assert mirror.read_live("keyed") == (visible if load else sorted(rows.items()))
        if chance.random() < 0.3:
            await mirror.open()
    kept = lake.read_rows("keyed")
    assert len({row["id"] for row in kept}) == len(kept) >= len(rows) + (on_delete != "delete")
    assert all(row["v"] for row in kept)
    assert sum(bool(row.get("_deleted_at")) for row in kept) == (len(kept) - len(rows)) * (on_delete == "soft_delete")


@pytest.mark.costly
async def test_a_mirror_keeps_its_key_and_its_partitioning_after_an_action(lake: Lake) -> None:
    mirror = Mirror(lake, "delete", partition=["v", "other"])
    for action, load in (("begin", "load"), ("truncate", "")):
        await mirror.open()
        await mirror.write("keyed", action=action, load=load)
        for value in ("old", action):
            await mirror.write("keyed", {"id": 1, "v": value, "_change": "update"}, load=load)
            await mirror.commit()
        if load:
            await mirror.open()
            await mirror.write("keyed", action="swap", load=load)
            await mirror.commit()
        assert mirror.read_live("keyed") == [(1, action)]
        assert [*lake.root.glob(f"keyed/v={action}/*.parquet")]


async def test_a_mirror_without_a_key_deletes_one_equal_row(lake: Lake) -> None:
    await (mirror := Mirror(lake, "delete")).open()
    await mirror.write("plain", *[{"id": 1, "v": "a", "_change": "insert"}] * 3, {"id": 2, "v": "b"})
    await mirror.commit()
    await mirror.write("plain", {"id": 1, "v": "a", "_change": "delete"})
    await mirror.commit()
    assert mirror.read_live("plain") == [(1, "a"), (1, "a"), (2, "b")]


@pytest.mark.costly
async def test_a_frozen_follower_cannot_commit(lake: Lake) -> None:
    await (frozen := Mirror(lake, "delete")).open()
    await frozen.write("keyed", {"id": 1, "v": "old"})
    await (mirror := Mirror(lake, "delete")).open()
    for _ in range(4):
        await mirror.write("keyed", {"id": 1, "v": "new"})
        await mirror.commit()
    with pytest.raises(PositionMoved):
        await frozen.commit()
    assert mirror.read_live("keyed") == [(1, "new")]


async def test_a_removed_table_stops_a_mirror(tmp_path: Path) -> None:
    await (mirror := Mirror(Lake(FORMATS["delta"], tmp_path), "delete")).open()
    await mirror.write("keyed", {"id": 1, "v": "a"})
    await mirror.commit()
    shutil.rmtree(tmp_path / "keyed")
    await mirror.open()
    assert await mirror.sink.verify_published(TASK_ID, accept=False) == "keyed: the table does not exist"
    await mirror.write("keyed", {"id": 2, "v": "b"})
    with pytest.raises(Permanent, match="does not exist; to load it again"):
        await mirror.commit()


@pytest.mark.costly
async def test_a_commit_that_the_table_has_lost_is_reported(lake: Lake, tmp_path: Path) -> None:
    await lake.load([{"id": 1}])
    (log,) = (Path(folder) for folder, _, _ in os.walk(tmp_path) if folder.endswith(("_delta_log", "metadata")))
    shutil.copytree(log, tmp_path / "earlier")
    await lake.load([{"id": 2}])
    shutil.rmtree(log)
    (tmp_path / "earlier").rename(log)
    assert "replaced or restored" in await (await lake.create_sink()).verify_published(TASK_ID, accept=False)
