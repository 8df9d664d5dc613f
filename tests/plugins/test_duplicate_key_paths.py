"""On each path of a JSON column, all members of its objects arrive, or the loss is reported. `json` is the oracle."""

import asyncio
import contextlib
import json
import sqlite3
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import bson
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from collect_node._data import types
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Columns,
    Field,
    JsonText,
    PluginContext,
    RunSummary,
    Schema,
    SinkContext,
    build_schema,
)
from collect_node.plugin.testing import FolderRoots, make_context
from node.core.protocol.jobs import JobStep
from node.execution.host.dead_letters import DeadLetters
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.mongodb.types import DocumentEncoder
from plugins.shared.options.decoding import decode_options
from plugins.sql.writing.sink import SqlSink
from plugins.sqlalchemy.sink import SqlAlchemySink
from plugins.transforms.fields import FieldsTransform
from tests.plugins.databases import ScratchDatabase


def build_objects(values: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    keys = st.sampled_from(['"a"', r'"\u0061"', '"b"', '":"', r'"\u003a"'])
    members = st.tuples(keys, st.sampled_from([":", " : "]), values).map("".join)
    return st.lists(members, max_size=3).map(lambda parts: "{" + ",".join(parts) + "}")


VALUES = st.recursive(
    st.sampled_from(["1", "null", '"c:d"', r'"{\"a\":1,\"a\":2}"']),
    lambda values: build_objects(values) | st.lists(values, max_size=2).map(lambda items: f"[{','.join(items)}]"),
    max_leaves=4,
)


def count_members(text: str) -> int:
    sizes: list[int] = []
    json.loads(text, object_pairs_hook=lambda pairs: sizes.append(len(pairs)))
    return sum(sizes)


def count_losses(texts: Sequence[str], copies: Sequence[str]) -> int:
    return sum(count_members(copy) != count_members(text) for text, copy in zip(texts, copies, strict=True))


class Trial:
    """`reported`: how many values the plugins have counted for a repeated key."""

    def __init__(self, texts: list[str], folder: Path, *, is_columnar: bool) -> None:
        self.texts = texts
        self.folder = folder
        self.is_columnar = is_columnar
        self.reported = 0
        self.last_values = [json.dumps(json.loads(text)) for text in texts]

    def build_batch(self, kind: str = "json", texts: Sequence[str] = ()) -> Batch:
        documents = pa.array(texts or self.texts, pa.string() if kind == "text" else pa.json_())
        if kind.startswith("struct"):
            documents = pa.StructArray.from_arrays([documents], ["body"])
        columns = Columns(pa.table({"doc": documents}))
        return Batch("", columns if self.is_columnar else [*columns], None, 1, schema=build_schema(doc=kind))

    def count_changed_values(self, field: str, reason: str, count: int) -> None:
        assert "repeats a key" in reason, field
        self.reported += count

    def build_context(self, kind: Any, options: dict[str, Any]) -> PluginContext:
        context = make_context(decode_options(kind.Options, options), roots=FolderRoots(self.folder))
        return replace(context, count_changed_values=self.count_changed_values)

    async def transform_batch(self, batch: Batch, **options: Any) -> list[Any]:
        transform = FieldsTransform()
        await transform.initialize(self.build_context(FieldsTransform, options))
        result = transform.apply(batch)
        assert not result.rejected
        return [record["doc"] for record in result.records]

    async def store_batch(self, kind: Any, batch: Batch, **options: Any) -> None:
        sink = kind()
        await sink.initialize(self.build_context(kind, options))
        try:
            await sink.open(SinkContext(task="a", run="0001", shard="0"))
            await sink.write(batch)
            await sink.commit(None, Checkpoint(1))
            await sink.publish(RunSummary(task="a", run="0001", generation=0, shards=["0"]))
        finally:
            await sink.shutdown()

    def read_sqlite(self, expression: str) -> list[str]:
        with contextlib.closing(sqlite3.connect(self.folder / "x.db")) as db:
            return [text for (text,) in db.execute(f"SELECT {expression} FROM t ORDER BY rowid")]


# Each path returns the number of documents that did not arrive whole.


async def hash_documents(trial: Trial) -> int:
    """A document is not whole if it gets the hash of one with fewer members."""
    options: dict[str, Any] = {"mask": {"doc": "hash"}, "mask_key": {"secret": "KEY"}}
    hashes = await trial.transform_batch(trial.build_batch(texts=[*trial.texts, *trial.last_values]), **options)
    pairs = zip(trial.texts, trial.last_values, hashes, hashes[len(trial.texts) :], strict=False)
    return sum(count_losses([text], [last]) for text, last, own, other in pairs if own == other)


def look_up_key(kind: str, **options: Any) -> Callable[[Trial], Any]:
    """An expression sees one value of the key `a`. It may also be reported if another key or object has the repeat."""

    async def run(trial: Trial) -> int:
        await trial.transform_batch(trial.build_batch(kind), **options)
        keys = [[key for key, _ in json.loads(text, object_pairs_hook=list)] for text in trial.texts]
        lost = sum(names.count("a") > 1 for names in keys)
        return min(max(lost, trial.reported), count_losses(trial.texts, trial.last_values))

    return run


def look_up_key_in_a_string(expression: str) -> Callable[[Trial], Any]:
    """Each document is a string in another one, as the body of a message is."""

    async def run(trial: Trial) -> int:
        batch = trial.build_batch(texts=[json.dumps({"body": text}) for text in trial.texts])
        await trial.transform_batch(batch, compute={"a": expression})
        pairs = zip(trial.texts, trial.last_values, strict=True)
        return sum(count_losses([text], [last]) or r"{\"a\":1,\"a\":2}" in text for text, last in pairs)

    return run


async def look_up_a_missing_key(trial: Trial) -> int:
    texts = [text for text in trial.texts if "\\u0061" not in text] or ["{}"]
    await trial.transform_batch(
        trial.build_batch(texts=texts), where="doc->>'$.x[0].y' IS NULL", compute={"x": "doc.x"}
    )
    return 0


async def compute_an_inner_object(trial: Trial) -> int:
    batch = trial.build_batch(texts=[f'{{"x":{text}}}' for text in trial.texts])
    copies = await trial.transform_batch(batch, compute={"doc": "doc.x"})
    return count_losses(trial.texts, [*map(json.dumps, copies)])


async def compute_whole_documents(trial: Trial) -> int:
    options = {"where": "doc IS NOT NULL", "compute": {"doc": "coalesce(doc, '{}')", "text": "CAST(doc AS TEXT)"}}
    return count_losses(trial.texts, await trial.transform_batch(trial.build_batch(), **options))


async def compute_from_an_inferred_field(trial: Trial) -> int:
    batch = replace(trial.build_batch(), schema=Schema((Field("doc", types.JSON, inferred=True),)))
    copies = await trial.transform_batch(replace(batch, records=[*batch.records]), compute={"doc": "doc"})
    return count_losses(trial.texts, [*map(json.dumps, copies)])


async def store_as_map(trial: Trial) -> int:
    await trial.store_batch(ParquetSink, trial.build_batch(), path="x.parquet", types={"doc": "map<text, json>"})
    maps = pq.read_table(trial.folder / "x.parquet")["doc"].to_pylist()
    members = ([f"{json.dumps(key)}:{value or 'null'}" for key, value in pairs] for pairs in maps)
    return count_losses(trial.texts, ["{" + ",".join(parts) + "}" for parts in members])


async def store_in_a_parquet_struct(trial: Trial) -> int:
    batch = trial.build_batch("struct<body: json>")
    await trial.store_batch(ParquetSink, batch, path="x.parquet")
    structs = pq.read_table(trial.folder / "x.parquet")["doc"].to_pylist()
    return count_losses(trial.texts, [struct["body"] for struct in structs])


def store_in_sqlite(sink: Any, kind: str) -> Callable[[Trial], Any]:
    async def run(trial: Trial) -> int:
        url = "sqlite:x.db" if sink is SqlSink else f"sqlite:///{trial.folder}/x.db"
        await trial.store_batch(sink, trial.build_batch(kind), url=url, table="t")
        return count_losses(trial.texts, trial.read_sqlite("doc" if kind == "json" else "doc -> 'body'"))

    return run


def encode_bson(named: dict[str, str]) -> Callable[[Trial], Any]:
    async def run(trial: Trial) -> int:
        batch = trial.build_batch()
        encoder = DocumentEncoder(batch.schema, batch.records, named)
        copies = [bson.decode(encoder.encode_record(record))["doc"] for record in batch.records]
        for (field, reason), count in encoder.changed.items():
            trial.count_changed_values(field, reason, count)
        return count_losses(trial.texts, [json.dumps(dict(copy)) for copy in copies])

    return run


async def keep_as_dead_letters(trial: Trial) -> int:
    letters = DeadLetters("0", secrets=set())
    for index, text in enumerate(trial.texts):
        letters.add(
            Batch("", [], None, 1), (JobStep("sink"), 1, index), code="", reason="", record={"doc": JsonText(text)}
        )
    trial.reported = Counter("repeats a key" in letter.reason for letter in letters.uncommitted)[True]
    return count_losses(trial.texts, [json.dumps(letter.record["doc"]) for letter in letters.uncommitted])


PATHS = {
    "hash": hash_documents,
    "where and compute": look_up_key("json", where="(doc->>'a') IS DISTINCT FROM 'x'", compute={"a": "doc->'a'"}),
    "subscript": look_up_key("json", compute={"a": "doc['a']"}),
    "dotted name": look_up_key("json", where="doc.a IS NULL"),
    "dotted name in a struct": look_up_key("struct<body: json>", where="doc.body.a IS NULL"),
    "function on text": look_up_key("text", compute={"a": "json_extract(doc, '$.a')"}),
    "computed key": look_up_key("json", compute={"a": "doc->>lower('A')"}),
    "JSON in a string": look_up_key_in_a_string("(doc->>'body')->>'a'"),
    "cast of a string": look_up_key_in_a_string("TRY_CAST(doc->>'body' AS STRUCT(a TEXT))"),
    "missing key": look_up_a_missing_key,
    "inner object": compute_an_inner_object,
    "whole documents": compute_whole_documents,
    "inferred field": compute_from_an_inferred_field,
    "map column": store_as_map,
    "struct column": store_in_a_parquet_struct,
    "json column": store_in_sqlite(SqlSink, "json"),
    "struct in a json column": store_in_sqlite(SqlSink, "struct<body: json>"),
    "struct through SQLAlchemy": store_in_sqlite(SqlAlchemySink, "struct<body: json>"),
    "type of a MongoDB field": encode_bson({"doc": "map<text, json>"}),
    "type within a MongoDB field": encode_bson({"doc.c": "text"}),
    "dead letter": keep_as_dead_letters,
}


@pytest.mark.slow
@pytest.mark.parametrize("path", PATHS)
@settings(max_examples=5)
@given(texts=st.lists(build_objects(VALUES), min_size=3, max_size=12), is_columnar=st.booleans())
@example(texts=['{"a":1,"a":2}', '{"a":2}', r'{"a":1,"\u0061":2}'], is_columnar=True)
@example(texts=['{"b":[{"a":1,"a":1}]}', '{"a":{"a":2}}'], is_columnar=False)
def test_all_members_arrive_or_the_loss_is_reported(path: str, texts: list[str], *, is_columnar: bool) -> None:
    with tempfile.TemporaryDirectory() as folder:
        trial = Trial(texts, Path(folder), is_columnar=is_columnar)
        lost = asyncio.run(PATHS[path](trial))
    assert trial.reported == lost


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sink", "column"),
    [(SqlAlchemySink, "json"), (SqlAlchemySink, "jsonb"), (SqlSink, "json[]"), (SqlSink, "jsonb[]")],
)
def test_a_column_of_postgresql_counts_a_loss_once(postgresql: str, tmp_path: Path, sink: Any, column: str) -> None:
    db = ScratchDatabase(postgresql)
    db.run(f"CREATE TABLE t (doc {column})")
    url = db.url if sink is SqlSink else db.url.replace("postgresql:", "postgresql+psycopg:")
    trial = Trial(['[{"a":1,"a":2}]'], tmp_path, is_columnar=False)
    asyncio.run(trial.store_batch(sink, trial.build_batch(), url=url, table="t"))
    copies = [row["doc"] for row in db.fetch_rows("SELECT to_json(doc)::text AS doc FROM t")]
    assert trial.reported == count_losses(trial.texts, copies) == (column != "json")
