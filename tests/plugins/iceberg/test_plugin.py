"""The sink and the source with catalogs, and with the tables of other programs. See also `tests.plugins.lakes`."""

import asyncio
import contextlib
import datetime as dt
import uuid
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from pyiceberg import manifest
from pyiceberg.manifest import DataFile, DataFileContent
from pyiceberg.table import Table
from pyiceberg.typedef import Record as Partition
from pyiceberg.types import StringType

from collect_node._data import arrow, types
from collect_node._data.values import convert_value, to_json_value
from collect_node._plugin.base import read_source
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Field,
    Permanent,
    PluginContext,
    Record,
    RunSummary,
    Schema,
    SinkContext,
    build_schema,
)
from collect_node.plugin.testing import TASK_ID, FolderRoots, SinkTarget, check_sink
from plugins.iceberg.plugin import IcebergOptions, IcebergSink, IcebergSource
from tests.plugins.generated_types import TYPES, generate_values
from tests.plugins.iceberg.catalogs import KINDS, Place, place

__all__ = ["place"]
UPSERT: dict[str, Any] = {"mode": "upsert", "key": ["id"]}
UUID = uuid.UUID("0b1e5c2a-7f00-4d3b-9a41-ffe0c1d2e3f4")


async def load_run(place: Place, number: int, records: list[Record], schema: Schema, **shard: Any) -> None:
    await (sink := IcebergSink()).initialize(place.make_context())
    await sink.open(context := SinkContext(task=TASK_ID, run=f"run-{number}", shard="0", **shard))
    await sink.write(Batch("", records, None, 1, schema=schema))
    await sink.commit(None, Checkpoint(1))
    await sink.publish(RunSummary(task=TASK_ID, run=context.run, shards=["0"], records=len(records), key=context.key))


async def collect_rows(place: Place) -> list[Record]:
    context = place.make_context(IcebergOptions)
    rows = [row async for batch in read_source(IcebergSource(), context, context.options) for row in batch.records]
    return sorted(rows, key=lambda row: row["id"])


def create_other_table(place: Place, schema: pa.Schema) -> Table:
    catalog = place.open_catalog()
    catalog.create_namespace("sales")
    return catalog.create_table("sales.orders", schema, location=str(place.folder / "lake/orders"))


@pytest.mark.parametrize("place", [KINDS[3]], indirect=True)
async def test_the_sink_keeps_the_contract_on_s3_with_a_rest_catalog(place: Place) -> None:
    def build_target(check: str) -> SinkTarget:
        suffix, catalog = check.replace("-", "_"), place.options.get("catalog")
        options = place.options | {"path": place.options["path"] + suffix}
        options |= {"catalog": catalog | {"table": catalog["table"] + suffix}} if catalog else {}
        own = Place(place.folder, place.session, options, place.properties)
        return SinkTarget(
            options=own.make_context().options,
            stored=own.read_rows,
            roots=FolderRoots(place.folder),
            **UPSERT,
        )

    class ConnectedSink(IcebergSink):
        async def initialize(self, context: PluginContext) -> None:
            await super().initialize(replace(context, http=lambda: place.session))

    await check_sink(ConnectedSink, build_target, seeds=1)


@pytest.mark.costly
@pytest.mark.parametrize("key", [["id"], ["id", "at"]])
async def test_upserts_by_uuid_and_time(place: Place, key: list[str]) -> None:
    schema = build_schema(id="uuid", at="time", n="int64")
    rows = [{"id": uuid.UUID(int=2**127 + number), "at": dt.time(number), "n": 0} for number in range(3)]
    await load_run(place, 1, [rows[0] | {"n": 5}, *rows], schema, mode="upsert", key=key)
    await load_run(place, 2, [changed := rows[1] | {"n": 1}], schema, mode="upsert", key=key)
    assert place.read_rows() == [row | {"at": str(row["at"])} for row in (rows[0], changed, rows[2])]


@pytest.mark.costly
@pytest.mark.parametrize("place", ["sqlite"], indirect=True)
async def test_a_time_column_of_the_user_keeps_its_type(place: Place) -> None:
    create_other_table(place, pa.schema({"id": pa.int64(), "at": pa.time64("us")}))
    await load_run(place, 1, rows := [{"id": 1, "at": dt.time(10)}], build_schema(id="int64", at="time"))
    assert place.read_rows() == rows


@pytest.mark.slow
@settings(max_examples=15, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
async def test_values_survive_the_rewrite_of_their_file(place: Place, data: st.DataObject) -> None:
    kind = IcebergSink.table_class.choose_type(data.draw(TYPES.filter(lambda at: at != types.NULL)))
    await check_rewrite(place, kind, data.draw(st.lists(generate_values(kind), min_size=1, max_size=4)))


@pytest.mark.parametrize("place", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("list<uuid>", [[UUID, None], [], None]),
        ("list<uuid>", [[]]),
        ("list<list<uuid>>", [[[UUID], None]]),
        ("map<text, uuid>", [[("a", UUID), ("b", None)]]),
        ("struct<a: uuid, b: list<uuid>>", [{"a": UUID, "b": [UUID]}, {"a": None, "b": None}]),
    ],
)
async def test_nested_uuids_survive_the_rewrite_of_their_file(place: Place, kind: str, values: list[Any]) -> None:
    await check_rewrite(place, build_schema(v=kind).fields[0].type, values)


async def check_rewrite(place: Place, kind: types.Type, values: list[Any]) -> None:
    """Store the values, update another row of their file, and compare them."""
    place.options["path"] = uuid.uuid4().hex
    schema = Schema((Field("id", types.INT64), Field("v.w", kind)))
    try:
        await load_run(
            place, 1, [{"id": at, "v.w": value} for at, value in enumerate([None, *values])], schema, **UPSERT
        )
    except Permanent as error:
        assert "upper and lower case" in str(error)  # noqa: PT017 -- one of two outcomes
        return
    await load_run(place, 2, [{"id": 0}], schema, **UPSERT)
    found = [row["v.w"] for row in await collect_rows(place)][1:]
    assert to_json_value([at if at is None else convert_value(at, kind) for at in found]) == to_json_value(values)


@pytest.mark.costly
@pytest.mark.parametrize("place", ["sqlite"], indirect=True)
async def test_values_stay_in_a_column_whose_name_is_used_again(place: Place) -> None:
    schema = build_schema(id="int32", v="struct<a: int32, b: int32>", m="map<text, list<int32>>", gone="text")
    await load_run(place, 1, [{"id": 1, "v": {"a": 1, "b": 2}, "m": [("k", [3])], "gone": "x"}], schema)
    with contextlib.closing(place.open_catalog()) as catalog:
        table = catalog.load_table("sales.orders")
        table.update_schema().rename_column("v", "w").delete_column("gone").commit()
        table.update_schema().add_column("v", StringType()).add_column("gone", StringType()).commit()
    wanted = {"id": 1, "w": {"a": 1, "b": 2}, "m": [("k", [3])], "v": None, "gone": None}
    assert place.read_rows() == await collect_rows(place) == [wanted]


@pytest.mark.costly
@pytest.mark.parametrize("place", ["sqlite"], indirect=True)
async def test_source_follows_the_changes_of_another_program(place: Place) -> None:
    schema = build_schema(id="int32", gone="text", tag="uuid", parts="list<struct<a: int32, b: text>>")
    rows = [{"id": 1, "gone": "x", "tag": uuid.UUID(int=7).bytes, "parts": [{"a": 1, "b": "x"}, None]}, {"id": 2}]
    table = create_other_table(place, arrow.to_arrow_schema(schema))
    table.append(pa.Table.from_pylist(rows[:1], arrow.to_arrow_schema(schema)))
    await load_run(place, 1, [{"id": 2}, {"id": 3, "parts": [{"a": 3, "b": "y"}]}], schema)
    with table.refresh().update_schema() as update:
        update.rename_column(("parts", "element", "a"), "c").delete_column(("parts", "element", "b"))
        update.rename_column("tag", "label").delete_column("gone").add_column("new", StringType())
    assert await collect_rows(place) == [
        {"id": 1, "label": uuid.UUID(int=7), "parts": [{"c": 1}, None], "new": None},
        {"id": 2, "label": None, "parts": None, "new": None},
        {"id": 3, "label": None, "parts": [{"c": 3}], "new": None},
    ]


@pytest.mark.costly
@pytest.mark.parametrize("place", ["sqlite"], indirect=True)
async def test_rows_that_another_engine_has_deleted_stay_deleted(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    schema = build_schema(id="int64")
    await load_run(place, 1, [{"id": number} for number in range(4)], schema, **UPSERT)
    [task] = (table := place.load_table()).scan().plan_files()
    pq.write_table(
        pa.table({"file_path": [task.file.file_path], "pos": [1]}), path := place.folder / "lake/orders/d.parquet"
    )
    with monkeypatch.context() as patch, table.transaction() as change, change.update_snapshot().fast_append() as added:
        # pyiceberg does not write position deletes
        patch.setattr(manifest.ManifestWriterV2, "content", lambda _: manifest.ManifestContent.DELETES)
        sizes: dict[str, Any] = {"record_count": 1, "file_size_in_bytes": path.stat().st_size, "partition": Partition()}
        content = DataFileContent.POSITION_DELETES
        added.append_data_file(DataFile.from_args(content=content, file_path=str(path), file_format="PARQUET", **sizes))
    assert await collect_rows(place) == place.read_rows() == [{"id": 0}, {"id": 2}, {"id": 3}]
    await load_run(place, 2, [{"id": 2}], schema, **UPSERT)
    assert place.read_rows() == [{"id": 0}, {"id": 2}, {"id": 3}]


async def test_rest_catalog_gets_the_token_and_the_warehouse(place: Place) -> None:
    """SeaweedFS has neither OAuth nor prefixes, so this checks only the requests."""
    paths = []

    async def answer(request: web.Request) -> web.Response:
        if request.path == "/token":
            return web.json_response({"access_token": "granted"})
        paths.append((request.raw_path, request.headers["Authorization"]))
        if request.query.get("warehouse") == "a b":
            return web.json_response({"defaults": {}, "overrides": {"prefix": "p/1", "uri": "http://elsewhere"}})
        return web.json_response({"error": {"message": "it is unknown"}}, status=404)

    (app := web.Application()).router.add_route("*", "/{path:.*}", answer)
    async with TestServer(app) as server:
        auth = {"type": "oauth2", "token_url": str(server.make_url("/token")), "client_id": "a", "client_secret": "b"}
        catalog = {"url": str(server.make_url("/api/")), "table": "x.y.z/1", "auth": auth, "warehouse": "a b"}
        assert await asyncio.to_thread((await place.open_table(catalog=catalog)).load) is None
        with pytest.raises(Permanent, match=r"warehouse 'other', has failed: .*it is unknown"):
            await asyncio.to_thread((await place.open_table(catalog=catalog | {"warehouse": "other"})).load)
    wanted = ["/api/v1/config?warehouse=a%20b", "/api/v1/p/1/namespaces/x%1Fy/tables/z%2F1"]
    assert paths[:2] == [(path, "Bearer granted") for path in wanted]
