"""A sink's `check` refuses the same records as its `write`, without storing anything."""

from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Batch, Checkpoint, RecordError, SinkContext
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.sql.writing.sink import SqlSink
from tests.plugins.sqlite.sinks import make_sink as sqlite_sink
from tests.support.file_sinks import make_sink as file_sink

GOOD = {"id": 1}


async def open_sink(base: Path, kind: type[Any]) -> Any:
    sink = await sqlite_sink(base) if kind is SqlSink else await file_sink(base, kind)
    await sink.open(SinkContext(task="t", run="r", shard="0"))
    return sink


def make_batch(start: int | None, end: int, *records: dict[str, Any]) -> Batch:
    return Batch("", list(records), start, end)


@pytest.mark.parametrize(
    ("kind", "bad"),
    [(JsonlSink, {"id": object()}), (CsvSink, {"id": 2, "new": 1}), (SqlSink, {"id": object()})],
    ids=["jsonl", "csv", "sqlite"],
)
async def test_a_check_refuses_what_a_write_refuses_and_keeps_nothing(
    tmp_path: Path, kind: type[Any], bad: dict[str, Any]
) -> None:
    sink = await open_sink(tmp_path, kind)
    await sink.write(make_batch(None, 1, GOOD))
    with pytest.raises(RecordError) as written:
        await sink.write(make_batch(1, 2, bad))
    await sink.commit(None, Checkpoint(1))
    await sink.shutdown()
    sink = await open_sink(tmp_path, kind)
    with pytest.raises(RecordError) as checked:
        await sink.check_batch(make_batch(1, 2, GOOD, bad))
    assert checked.value.record is written.value.record is bad
    assert (checked.value.reason, checked.value.code) == (written.value.reason, written.value.code)
    await sink.check_batch(make_batch(1, 2, GOOD))
    await sink.commit(1, Checkpoint(2))
    await sink.shutdown()
    sink = await sqlite_sink(tmp_path) if kind is SqlSink else await file_sink(tmp_path, kind)
    assert (await sink.open(SinkContext(task="t", run="r", shard="0"))).committed_records == 1
    await sink.shutdown()
