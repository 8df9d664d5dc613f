"""A JSON object that repeats a key loses a value when it is parsed, and the user is told."""

import json
from pathlib import Path
from typing import Any

import pyarrow as pa  # noqa: F401 -- small files are read as columns only if it is imported already
import pytest
from msgspec.structs import replace

from collect_node._plugin.duplicate_keys import has_all_members
from collect_node.plugin import CollectContext, Columns
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.json import JsonSource
from plugins.files.formats.jsonl import JsonlSource
from tests.plugins.sample_data import make_request

RECORD = b'{"id": 1, "x:y": "a:b", "at": "2024-01-02T03:04:05", "doc": {"a": [{"b": "c:d"}]}}'
CHANGES = [
    (b'"id": 1', b'"id" : 1', 0),
    (b'"id": 1', b'"id": 0, "id": 1', 1),
    (b'"id": 1', b'"i\\u0064": 0, "id": 1', 1),
    (b'"b": ', b'"b": 0, "b": ', 1),
    (b'"a:b"', b'"a\\u003Ab"', 0),
    (b'"a:b"', b'"a\\u003ab", "id": 1', 1),
]


@pytest.mark.costly
@pytest.mark.parametrize(("old", "new", "repeats"), CHANGES)
@pytest.mark.parametrize("form", ["columns", "typed columns", "rows", "array", "documents"])
async def test_a_repeated_key_is_counted(tmp_path: Path, form: str, old: bytes, new: bytes, repeats: int) -> None:
    records = [RECORD.replace(old, new), *[RECORD] * 100] * 2 + [RECORD.replace(old, new)]
    (tmp_path / "x").write_bytes(b"[%b]" % b",".join(records) if form == "array" else b"\n".join(records) + b"\n")
    source: Any = JsonSource() if form in ("array", "documents") else JsonlSource()
    options = source.Options(path="x", types={"at": "timestamp"} if form == "typed columns" else {})
    counts: list[int] = []
    context = make_context(options, roots=FolderRoots(tmp_path))
    await source.initialize(replace(context, count_changed_values=lambda _field, _reason, count: counts.append(count)))
    (shard,) = await source.plan(make_request())
    run = CollectContext(request=make_request(schema=source.schema), shard=shard, accepts_columns="columns" in form)
    batches = [batch async for batch in source.collect(run)]
    await source.shutdown()
    assert [row["id"] for batch in batches for row in batch.records] == [json.loads(text)["id"] for text in records]
    assert sum(counts) == 3 * repeats
    if "columns" in form and not (repeats or b"\\" in new):
        assert all(isinstance(batch.records, Columns) for batch in batches)


@pytest.mark.parametrize("space", [b"", b" ", b"\t", b"\r", b"\n"])
def test_white_space_does_not_hide_a_repeated_key_of_a_flat_object(space: bytes) -> None:
    for key, is_whole in ((b"a", False), (b"b", True)):
        text = b'{"%b"%b: 1, "a": "12:00"}' % (key, space)
        assert has_all_members([json.loads(text)], text) == is_whole
