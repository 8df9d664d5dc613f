"""What Iceberg supplies to the base for lake tables, judged by pyiceberg's own catalogs and scans."""

import asyncio
import datetime as dt
import io
import shutil
import uuid
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyiceberg.expressions import EqualTo
from pyiceberg.transforms import BucketTransform

from collect_node._data import arrow
from collect_node._data.types import build_schema
from collect_node._data.values import to_json_value
from collect_node.plugin import CollectError, Permanent, Schema
from plugins.iceberg import catalogs, versions
from plugins.iceberg.table import IcebergTable
from plugins.lakes.table import DataFile, Snapshot, TableCommit
from tests.plugins.iceberg.catalogs import KINDS, Place, place

__all__ = ["place"]

SCHEMA = build_schema(id="int64", name="text")
NOON = dt.datetime(1969, 7, 20, 12, tzinfo=dt.UTC)


def stage_file(
    table: IcebergTable, base: Snapshot | None, rows: list[dict[str, Any]], schema: Schema = SCHEMA, **partition: Any
) -> DataFile:
    columns = {at.name: arrow.build_array([row.get(at.name) for row in rows], at.type) for at in schema.fields}
    pq.write_table(pa.table(columns, table.build_file_schema(base, schema)), data := io.BytesIO())
    name, ids = table.store.write_new_file(f"{uuid.uuid4()}.parquet", data.getvalue()), [row["id"] for row in rows]
    return DataFile(name, len(rows), len(data.getvalue()), partition, {"id": (min(ids), max(ids), 0)})


async def load(table: IcebergTable, version: int | None = None) -> Snapshot:
    snapshot = await asyncio.to_thread(table.load, version)
    assert snapshot is not None
    return snapshot


async def add_row(table: IcebergTable, number: int, *, replaces: bool = False) -> None:
    base = await asyncio.to_thread(table.load)
    removed = base.files if base and replaces else ()
    change = TableCommit(
        schema=SCHEMA, added=[stage_file(table, base, [{"id": number}])], removed=removed, marker=number
    )
    assert await asyncio.to_thread(table.commit, base, change)


def read_rows(table: IcebergTable, snapshot: Snapshot) -> list[dict[str, Any]]:
    return [row for file in snapshot.files for part in table.read_file(snapshot, file) for row in part.to_pylist()]


def list_ids(place: Place) -> list[int]:
    return [row["id"] for row in place.read_rows()]


@pytest.mark.costly
@pytest.mark.parametrize("place", KINDS, indirect=True)
async def test_stale_writer_cannot_commit(place: Place) -> None:
    table, frozen = await place.open_table(), await place.open_table()
    assert await asyncio.to_thread(frozen.load) is None
    await add_row(table, 1)
    change = TableCommit(schema=SCHEMA, added=[stage_file(frozen, None, [{"id": 9}])], marker=9)
    assert not await asyncio.to_thread(frozen.commit, None, change)
    base = await load(frozen)
    await add_row(table, 2)
    assert not await asyncio.to_thread(frozen.commit, base, change)
    assert (list_ids(place), (await load(frozen)).marker) == ([1, 2], 2)


@pytest.mark.costly
@pytest.mark.parametrize("place", [kind for kind in KINDS if "rest" not in str(kind)], indirect=True)
async def test_one_of_racing_writers_commits(place: Place) -> None:
    tables = [await place.open_table() for _ in range(4)]
    for count in (1, 2):
        base = await asyncio.to_thread(tables[0].load)
        changes = [TableCommit(schema=SCHEMA, added=[stage_file(table, None, [{"id": count}])]) for table in tables]
        commits = (asyncio.to_thread(at.commit, base, change) for at, change in zip(tables, changes, strict=True))
        assert sum(await asyncio.gather(*commits)) == 1
    assert list_ids(place) == [1, 2]


@pytest.mark.costly
async def test_writer_cannot_reuse_a_deleted_version(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalogs, "KEPT_METADATA_FILES", 2)
    table = await place.open_table()
    await add_row(table, 0)
    base = await load(table)
    for number in range(1, 5):
        await add_row(table, number)
    with pytest.raises(CollectError, match="has changed many times"):
        table.commit(base, TableCommit(schema=SCHEMA, removed=base.files))
    assert (list_ids(place), (await load(table)).rows) == ([0, 1, 2, 3, 4], 5)


@pytest.mark.costly
@pytest.mark.parametrize("place", [KINDS[0], KINDS[1], KINDS[3]], indirect=True)
async def test_old_snapshots_stay_readable_after_types_change(place: Place) -> None:
    table = await place.open_table()
    await add_row(table, 1)
    first = await load(table)
    schema = build_schema(id="int64", tags="list<struct<a: date, b: map<text, float64>>>", **{"a.b c": "int32"})
    row = {"id": 2, "tags": [{"a": NOON.date(), "b": [("x", 0.5)]}], "a.b c": 7}
    added = [stage_file(table, first, [row], schema, **{"a.b c": 7})]
    change = TableCommit(schema=schema, partition=["a.b c"], added=added, removed=first.files)
    assert await asyncio.to_thread(table.commit, first, change)
    second = await load(table)
    assert (second.schema, second.files, second.marker, place.read_rows()) == (schema, added, 1, [row])
    assert read_rows(table, await load(table, first.version)) == [{"id": 1, "name": None}]
    await add_row(table, 3, replaces=True)
    assert read_rows(table, await load(table, second.version)) == [row]
    judge = place.load_table()
    assert judge.scan(snapshot_id=judge.snapshots()[1].snapshot_id).to_arrow().to_pylist() == [row]


@pytest.mark.parametrize(
    ("kind", "value", "unit", "part"),
    [
        *(("timestamp", NOON, *pair) for pair in (("year", "1969"), ("month", "1969-07"), ("hour", "1969-07-20-12"))),
        ("date", NOON.date(), "day", "1969-07-20"),
        *(("date", NOON.date(), "", ""), ("text", "", "", ""), ("boolean", False, "", ""), ("int64", -1, "", "")),
    ],
)
async def test_readers_find_rows_by_partition(place: Place, kind: str, value: Any, unit: str, part: str) -> None:
    table, schema, entry = await place.open_table(), build_schema(id="int64", at=kind), f"at:{unit}".rstrip(":")
    added = [
        stage_file(table, None, [{"id": 1, "at": value}], schema, **{entry: part or to_json_value(value)}),
        stage_file(table, None, [{"id": 2}], schema, **{entry: None}),
    ]
    assert table.commit(None, TableCommit(schema=schema, partition=[entry], added=added))
    snapshot = await load(table)
    assert (snapshot.partition, snapshot.files) == ([entry], added)
    [task] = place.load_table().scan(EqualTo("at", value)).plan_files()  # type: ignore[call-arg, arg-type]
    assert task.file.file_path.endswith(added[0].name)
    assert table.commit(snapshot, TableCommit(schema=schema, partition=[entry], removed=added[1:]))
    assert place.read_rows() == [{"id": 1, "at": value}]


@pytest.mark.costly
@pytest.mark.parametrize("place", [KINDS[1], KINDS[3]], indirect=True)
async def test_expiry_deletes_only_files_that_no_snapshot_needs(place: Place) -> None:
    table = await place.open_table()
    staged = stage_file(table, None, [{"id": 0}])
    for number in range(1, 6):
        await add_row(table, number, replaces=number < 5)
    judge = place.load_table()
    judge.manage_snapshots().create_tag(tagged := judge.snapshots()[1].snapshot_id, "audit").commit()
    await asyncio.to_thread(table.expire, 3600)
    assert len(place.load_table().snapshots()) == 5
    await asyncio.to_thread(table.expire, 0)
    judge = place.load_table()
    assert (len(judge.snapshots()), list_ids(place), (await load(table)).marker) == (2, [4, 5], 5)
    assert judge.scan(snapshot_id=tagged).to_arrow()["id"].to_pylist() == [2]
    needed = [*judge.inspect.all_data_files()["file_path"].to_pylist(), staged.name]
    needed += [*judge.inspect.all_manifests()["path"].to_pylist(), *(at.manifest_list for at in judge.snapshots())]
    stored = table.store.list_files() + [at for at in table.store.list_files("metadata") if at.endswith(".avro")]
    assert set(stored) == {path.rpartition("/")[2] for path in needed}


@pytest.mark.costly
async def test_metadata_stays_small(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "MAX_SNAPSHOTS", 5)
    monkeypatch.setattr(versions, "MIN_RETENTION_SECONDS", 0)
    table = await place.open_table()
    for number in range(25):
        await add_row(table, number)
    table.expire(86_400)
    judge = place.load_table()
    assert (len(judge.snapshots()), len(judge.inspect.manifests()), list_ids(place)) == (5, 4, list(range(25)))


@pytest.mark.costly
@pytest.mark.parametrize("place", ["sqlite"], indirect=True)
async def test_table_of_another_program(place: Place) -> None:
    rows = pa.table({"id": [1, 2, 3], "label": ["a", "b", None]})
    with place.open_catalog() as catalog:
        catalog.create_namespace("sales")
        other = catalog.create_table("sales.orders", rows.schema, location=str(place.folder / "lake/orders"))
        other.append(rows)
        other.update_schema().rename_column("label", "name").commit()
        await add_row(table := await place.open_table(), 4)
        other.refresh().update_schema().rename_column("name", "title").commit()
        other.delete("id = 2")
        other.update_spec().add_field("id", BucketTransform(4)).commit()
    snapshot = await load(table)
    assert sorted(read_rows(table, snapshot), key=str) == place.read_rows()
    assert (list_ids(place), snapshot.marker, snapshot.obstacle) == ([1, 3, 4], 4, "it is partitioned by id:bucket[4]")


@pytest.mark.parametrize("place", [KINDS[1], KINDS[3]], indirect=True)
async def test_wrong_catalog_is_an_error(place: Place) -> None:
    await add_row(await place.open_table(), 1)
    catalog, path = place.options["catalog"], place.options["path"]
    mistakes: list[tuple[dict[str, Any], str]] = [
        ({"catalog": None}, "is registered in a catalog"),
        ({"catalog": catalog | {"table": "sales.other"}}, "holds an Iceberg table, but .* has no table sales.other"),
        ({"catalog": {"url": "sqlite:other.db"}}, "holds an Iceberg table, but the catalog 'default' in sqlite:other"),
        ({"catalog": {"url": "http://127.0.0.1:1"}}, "the catalog http://127.0.0.1:1 has failed: .*cannot be reached"),
        ({"path": f"{path}2"}, "set path to"),
    ]
    for options, message in mistakes:
        with pytest.raises(CollectError, match=message):
            await add_row(await place.open_table(**options), 2)
    assert (list_ids(place), (place.folder / "other.db").exists()) == ([1], False)


async def test_metadata_cannot_lead_out_of_the_folder(place: Place) -> None:
    await add_row(await place.open_table(), 1)
    shutil.move(place.folder / "lake/orders", place.folder / "moved")
    table = await place.open_table(path="moved")
    snapshot = await load(table)
    assert (read_rows(table, snapshot), "was moved here" in snapshot.obstacle) == ([{"id": 1, "name": None}], True)
    file = place.folder / "moved/metadata/v2.metadata.json"
    file.write_text(file.read_text().replace("/metadata/snap-", "/../../snap-"))
    with pytest.raises(Permanent, match="which is not in"):
        table.load()
    file.write_text("{")
    with pytest.raises(Permanent, match="is damaged"):
        table.load()
