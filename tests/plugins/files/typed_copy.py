"""Copies a file source into the Parquet sink as a node does, and reads the result with pyarrow."""

import collections
import contextlib
import itertools
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data.exact_json import to_json
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    Columns,
    Record,
    RecordsRefused,
    RunSummary,
    Schema,
    SinkContext,
)
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.parquet_sink import ParquetSink
from tests.plugins.sample_data import make_request, read_published_parquet


class Copy(msgspec.Struct):
    """`letters`: the code and the record of each dead letter. `ends`: the last position of each shard."""

    schema: Schema
    rows: list[Record] = []
    letters: collections.Counter[tuple[str, bytes]] = msgspec.field(default_factory=collections.Counter)
    changed: collections.Counter[str] = msgspec.field(default_factory=collections.Counter)
    dropped: collections.Counter[str] = msgspec.field(default_factory=collections.Counter)
    ends: list[Any] = []
    columnar_rows: int = 0
    folder: Path = Path()


async def copy_to_parquet(
    source_class: Any,
    options: Any,
    folder: Path,
    *,
    request: Mapping[str, Any] = {},
    schema: Schema | None = None,
    types: Mapping[str, str] = {},
    paths: Sequence[bool] = (True,),
    batch_records: int = 32_768,
) -> Copy:
    """`paths`: whether to accept columns. With several, the shard resumes with the next after each batch."""
    source, sink, roots = source_class(), ParquetSink(), FolderRoots(folder)
    await source.initialize(make_context(options, roots=roots))
    plans = await source.plan(make_request(**request))
    copy = Copy(schema or source.schema, folder=Path(tempfile.mkdtemp(dir=folder)))
    context = make_context(
        ParquetSink.Options(path=copy.folder.name, types=dict(types), native_types=True), roots=roots
    )
    await sink.initialize(
        replace(context, count_changed_values=lambda *at: copy.changed.update({f"{at[0]}: {at[1]}": at[2]}))
    )
    await sink.open(SinkContext(task="t", run="r", shard="0"))
    planned, choices, records = make_request(**request, schema=copy.schema), itertools.cycle(paths), 0
    for plan in plans:
        shard, has_more = (
            CollectContext(request=planned, shard=plan, batch_records=batch_records, batch_bytes=4 << 20),
            True,
        )
        while has_more:
            has_more = False
            async with contextlib.aclosing(source.collect(replace(shard, accepts_columns=next(choices)))) as batches:
                async for batch in batches:
                    assert batch.start == shard.resume
                    records += await _write_batch(sink, batch, copy)
                    shard = replace(shard, resume=batch.end)
                    if has_more := len(paths) > 1 and batch.end != batch.start:
                        break
        copy.ends.append(shard.resume)
    await sink.commit(None, Checkpoint(1))
    await sink.publish(RunSummary(task="t", run="r", shards=("0",), records=records))
    await sink.shutdown()
    await source.shutdown()
    copy.rows = read_published_parquet(copy.folder) if records else []
    return copy


async def _write_batch(sink: ParquetSink, batch: Batch, copy: Copy) -> int:
    copy.columnar_rows += len(batch.records) if isinstance(batch.records, Columns) else 0
    copy.letters.update((item.code, to_json(item.raw)) for item in batch.rejected)
    for drop in batch.dropped if batch.end != batch.start else ():
        copy.dropped[drop.reason] += drop.count
    try:
        await sink.write(batch)
    except RecordsRefused as refused:
        copy.letters.update((error.code, msgspec.json.encode(error.reason)) for error in refused.errors)
        bad = {id(error.record) for error in refused.errors}
        batch = replace(batch, records=[record for record in batch.records if id(record) not in bad])
        await sink.write(batch)
    return len(batch.records)
