"""Whatever parses JSON says so if an object repeats a key: it counts the value, or makes the record a dead letter."""

import contextlib
import json
import sqlite3
from collections import Counter
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from aiohttp import web
from msgspec.structs import replace

from collect_node._plugin.changes import ChangeStep, TableOrigin
from collect_node._plugin.context import Program
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY
from collect_node.plugin import Batch, CollectContext, Columns, JsonText, PluginContext, build_schema
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.bridges.lines import ExecSource
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.parquet_source import ParquetSource
from plugins.http.source import HttpSource
from plugins.kafka.debezium_decoder import DebeziumDecoder
from plugins.kafka.debezium_encoder import DebeziumEncoder, EventFormat
from plugins.kafka.registry import SchemaRegistry, UnreadableMessage
from plugins.kafka.source import KafkaSource
from plugins.shared.options.decoding import decode_options
from plugins.shared.records.json_batches import to_json_batch
from plugins.sql.reading.source import SqlSource
from plugins.sqlalchemy.source import SqlAlchemySource
from plugins.transforms.fields import FieldsTransform
from plugins.web.crawl import CrawlSource
from tests.plugins.http_server import respond_with, serve_api
from tests.plugins.kafka.events import load_recording
from tests.plugins.sample_data import make_request
from tests.support.plugin_contexts import change_context

TEXTS = ['{"id": 1, "a": {"b": "c:d"}}', '{"id": 2, "a": {"b": 1, "b": 2}}', '{"id": 3, "a": {"id": 3}}']
VALUES = [json.loads(text) for text in TEXTS]


class Run:
    """`counts`: the field -> its values that were counted for a repeated key."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.counts = Counter[str]()
        self.reasons: list[str] = []

    def count_changed_values(self, field: str, reason: str, count: int) -> None:
        assert reason == DUPLICATE_KEY
        self.counts[field] += count

    def build_context(self, kind: Any, options: dict[str, Any], **more: Any) -> PluginContext:
        context = make_context(decode_options(kind.Options, options), roots=FolderRoots(self.folder))
        return change_context(context, count_changed_values=self.count_changed_values, **more)

    async def read_records(self, kind: Any, options: dict[str, Any], *, typed: bool = False, **more: Any) -> list[Any]:
        source = kind()
        await source.initialize(self.build_context(kind, options, **more))
        try:
            (shard,) = await source.plan(make_request())
            context = CollectContext(request=make_request(schema=source.schema), shard=shard, accepts_columns=typed)
            batches = [batch async for batch in source.collect(context)]
        finally:
            await source.shutdown()
        self.reasons = [item.reason for batch in batches for item in batch.rejected]
        return [record for batch in batches for record in batch.records]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path)


@pytest.mark.parametrize(
    ("body", "content_type"),
    [
        (f"[{','.join(TEXTS)}]".encode(), "application/json"),
        (json.dumps(VALUES, indent=1).replace('"b": 2', '"b": 1,\n"b": 2').encode("utf-16"), "application/json"),
        ("\n".join(TEXTS).encode(), "application/json"),
        ("\r\n".join(TEXTS).encode(), "application/x-ndjson"),
    ],
    ids=["array", "utf-16", "undeclared lines", "lines"],
)
async def test_a_response_is_counted(run: Run, body: bytes, content_type: str) -> None:
    async with serve_api() as api:
        api.handler = respond_with(lambda: web.Response(body=body, content_type=content_type))
        assert await run.read_records(HttpSource, {"url": api.build_url()}, http=api.pool.get_session) == VALUES
    assert run.counts == {"any field": 1}


async def test_a_web_page_is_counted_or_rejected(run: Run) -> None:
    page = "".join(f'<script type="application/ld+json">{text}</script>' for text in TEXTS)
    async with serve_api() as api:
        api.handler = respond_with(lambda: web.Response(text=page, content_type="text/html"))
        options = {"urls": [api.build_url()], "robots": False}
        records = await run.read_records(CrawlSource, options | {"jsonld": True}, http=api.pool.get_session)
        assert [record["a"] for record in records] == [value["a"] for value in VALUES]
        options |= {"items": "script", "fields": {"doc": {"css": "script", "type": "json"}}}
        records = await run.read_records(CrawlSource, options, http=api.pool.get_session)
    assert [record["doc"] for record in records] == VALUES[::2]
    assert (run.counts, ["repeats a key" in reason for reason in run.reasons]) == ({"any field": 1}, [True])


async def test_the_output_of_a_program_is_counted(run: Run) -> None:
    programs = {"it": Program(("printf", r"%s\n", *TEXTS))}
    assert await run.read_records(ExecSource, {"program": "it"}, programs=programs) == VALUES
    assert run.counts == {"any field": 1}


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize("kind", [ParquetSource, SqlSource, SqlAlchemySource])
async def test_a_json_column_keeps_its_text_or_is_counted(run: Run, kind: Any, *, typed: bool) -> None:
    path = run.folder / "data"
    options = {"url": "sqlite:data" if kind is SqlSource else f"sqlite:///{path}", "table": "t"}
    if kind is ParquetSource:
        pq.write_table(pa.table({"doc": pa.array(TEXTS, pa.json_())}), path)
        options = {"path": path.name}
    else:
        with contextlib.closing(sqlite3.connect(path)) as db, db:
            db.execute("CREATE TABLE t (id integer PRIMARY KEY, doc json)")
            db.executemany("INSERT INTO t VALUES (?, ?)", enumerate(TEXTS))
    records = await run.read_records(kind, options, typed=typed)
    assert ([record["doc"] for record in records], run.counts.total()) == ((TEXTS, 0) if typed else (VALUES, 1))


@pytest.mark.parametrize("typed", [False, True])
async def test_a_csv_cell_of_the_type_json_is_rejected(run: Run, *, typed: bool) -> None:
    (run.folder / "x.csv").write_text("doc\n" + "".join('"{}"\n'.format(text.replace('"', '""')) for text in TEXTS))
    records = await run.read_records(CsvSource, {"path": "x.csv", "types": {"doc": "json"}}, typed=typed)
    assert (len(records), ["repeats a key" in reason for reason in run.reasons]) == (2, [True])


@pytest.mark.parametrize("is_columnar", [False, True])
async def test_json_text_that_a_sink_or_a_transform_parses_is_counted(run: Run, *, is_columnar: bool) -> None:
    documents = pa.array([*TEXTS, None], pa.json_())
    columns = Columns(pa.table({"doc": documents, "inner": pa.StructArray.from_arrays([documents], ["doc"])}))
    schema = build_schema(doc="json", inner="struct<doc: json>")
    batch = Batch("", columns if is_columnar else [*columns], None, 1, schema=schema)
    assert isinstance(batch.records[0]["doc"], JsonText)
    assert [record["doc"] for record in to_json_batch(batch, run.count_changed_values).records] == [*VALUES, None]
    assert run.counts == {"doc": 1, "inner": 1}
    for options, counts in (
        ({"flatten": "."}, {"doc": 1, "inner": 1}),
        ({"types": {"doc": "text"}}, {"doc": 1}),
        ({"rename": {"doc": "body"}}, {}),
    ):
        run.counts.clear()
        transform = FieldsTransform()
        await transform.initialize(run.build_context(FieldsTransform, options))
        assert (len(transform.apply(batch).records), run.counts) == (4, counts)


async def test_a_cast_to_json_rejects_the_text(run: Run) -> None:
    transform = FieldsTransform()
    await transform.initialize(run.build_context(FieldsTransform, {"types": {"doc": "json"}}))
    result = transform.apply(Batch("", [{"doc": text} for text in TEXTS], None, 1))
    assert [record["doc"] for record in result.records] == VALUES[::2]
    assert ["repeats a key" in item.reason for item in result.rejected] == [True]


async def test_a_change_event_of_debezium_is_rejected(run: Run) -> None:
    message = next(iter(load_recording()[1].values()))[0]
    key, value = str(message.key).encode(), str(message.value).encode()
    decoder = DebeziumDecoder(SchemaRegistry(run.build_context(KafkaSource, {"url": "kafka://host", "topic": "t"})))
    assert (await decoder.decode_event(key, value, ())).row
    with pytest.raises(UnreadableMessage, match="repeats a key"):
        await decoder.decode_event(key, value.replace(b'"after":{', b'"after":{"id":0,'), ())
    with pytest.raises(UnreadableMessage, match="in its key, a JSON object repeats a key"):
        await decoder.decode_event(b'{"id":0,"id":1}', value, ())


def test_a_change_event_for_debezium_keeps_the_text_or_counts_it(run: Run) -> None:
    schema = build_schema(doc="json", docs="list<json>", grid="list<json>", pair="struct<doc: json, n: int64>")
    rows = [{"doc": doc, "docs": [doc], "grid": [[doc]], "pair": {"doc": doc, "n": 1}} for doc in map(JsonText, TEXTS)]
    origin = TableOrigin(system="postgresql", database="shop", schema="public", table="t")
    batch = Batch("t", [row | {"_change": "insert"} for row in rows], None, 1, schema=schema)
    encoder = DebeziumEncoder("", run.build_context(KafkaSource, {"url": "kafka://host", "topic": "t"}))
    messages = encoder.encode_batch(replace(batch, change=ChangeStep(is_page=True, origin=origin)), "t", EventFormat())
    after = json.loads(messages.values[1] or "")["payload"]["after"]
    assert (after["doc"], after["docs"]) == (TEXTS[1], [TEXTS[1]])
    assert run.counts == {"t.grid": 1, "t.pair": 1}
