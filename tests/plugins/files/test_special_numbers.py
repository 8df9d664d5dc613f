"""NaN and the infinities in JSON and JSON Lines files, as Python writes them."""

import collections
import json
import math
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node.plugin import CollectContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.json import JsonSource
from plugins.files.formats.jsonl import JsonlSource
from tests.plugins.files.typed_copy import copy_to_parquet
from tests.plugins.sample_data import collect_run, make_request

SOURCES = pytest.mark.parametrize("source_class", [JsonSource, JsonlSource])
ROWS = [{"x": 1.5, "n": ["NaN"]}, {"x": math.nan, "n": [math.inf]}, {"x": -math.inf, "n": ["to Infinity"]}]


def write_rows(folder: Path, source_class: Any) -> Any:
    text = json.dumps(ROWS) if source_class is JsonSource else "\n".join(map(json.dumps, ROWS))
    (folder / "x.json").write_text(text)
    return source_class.Options(path="x.json")


@SOURCES
async def test_they_are_counted_texts_for_a_sink_without_types(tmp_path: Path, source_class: Any) -> None:
    counts = collections.Counter[str]()
    context = make_context(write_rows(tmp_path, source_class), roots=FolderRoots(tmp_path))
    source = source_class()
    await source.initialize(replace(context, count_changed_values=lambda name, _, n: counts.update({name: n})))
    (plan,) = await source.plan(make_request())
    batches = source.collect(CollectContext(request=make_request(), shard=plan))

    records = [record async for batch in batches for record in batch.records]
    await source.shutdown()
    assert records == [ROWS[0], {"x": "nan", "n": ["inf"]}, {"x": "-inf", "n": ["to Infinity"]}]
    assert counts == {"x": 2, "n": 1}


@SOURCES
async def test_a_column_of_floats_keeps_them(tmp_path: Path, source_class: Any) -> None:
    copy = await copy_to_parquet(source_class, write_rows(tmp_path, source_class), tmp_path)
    assert repr([row["x"] for row in copy.rows]) == "[1.5, nan, -inf]"


@pytest.mark.parametrize("line", [b"NaN", b'{"a": -NaN}', b'{"a": NaN', b'{"a": NaN, "b": "\xff"}', b'{"a": NaNa}'])
async def test_they_do_not_make_a_damaged_line_valid(tmp_path: Path, line: bytes) -> None:
    (tmp_path / "x.jsonl").write_bytes('{"a": "éü"}\n'.encode() * 50 + line + b"\n")
    _, records, rejected = await collect_run(JsonlSource, JsonlSource.Options(path="x.jsonl"), tmp_path)
    assert (len(records), len(rejected)) == (50, 1)
