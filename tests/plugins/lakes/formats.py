"""The table formats that the tests of lakes run on, each with a reader that is not our code."""

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable
from pyiceberg.table import StaticTable

from collect_node.plugin import Batch, Checkpoint, Record, RunSummary, Schema, SinkContext
from collect_node.plugin.testing import TASK_ID, FolderRoots, make_context
from plugins.delta.plugin import DeltaSink, DeltaSource
from plugins.iceberg.plugin import IcebergSink, IcebergSource
from plugins.lakes.sink import LakeSink
from plugins.lakes.source import LakeSource


class LakeFormat(NamedTuple):
    """`locate`: the options for a table with this name. `read`: its rows, below this root."""

    sink: type[LakeSink[Any]]
    source: type[LakeSource[Any]]
    locate: Callable[[str], dict[str, Any]]
    read: Callable[[Path, str], pa.Table]


def read_delta(root: Path, name: str) -> pa.Table:
    if not (root / name / "_delta_log").exists():
        return pa.table({})
    return pa.table(DeltaTable(root / name).scan().read_all())


def read_iceberg(root: Path, name: str) -> pa.Table:
    if not (root / name / "metadata/version-hint.text").exists():
        return pa.table({})
    scan = StaticTable.from_metadata(str(root / name)).scan()
    if not re.search("(list|map)<.*struct<", str(scan.projection())):
        return scan.to_arrow()
    # pyiceberg turns a null list or map of structs into an empty one
    files = [task.file.file_path.removeprefix("file://") for task in scan.plan_files()]
    return pa.concat_tables(pq.ParquetFile(file).read() for file in files)


FORMATS = {
    "delta": LakeFormat(DeltaSink, DeltaSource, lambda name: {"path": name}, read_delta),
    "iceberg": LakeFormat(IcebergSink, IcebergSource, lambda name: {"path": name}, read_iceberg),
}


class Lake:
    """The tables of one format below a root. The default table is `t`."""

    def __init__(self, kind: LakeFormat, root: Path) -> None:
        self.kind, self.root, self._runs = kind, root, 0

    def build_options(self, name: str = "t", **options: Any) -> Any:
        return msgspec.convert(self.kind.locate(name) | options, self.kind.sink.Options)

    async def create_sink(self, name: str = "t", **options: Any) -> LakeSink[Any]:
        sink = self.kind.sink()
        await sink.initialize(make_context(self.build_options(name, **options), roots=FolderRoots(self.root)))
        return sink

    def read_rows(self, name: str = "t", *columns: str) -> list[Record]:
        table = self.kind.read(self.root, name)
        rows = (table.select(columns) if columns else table).to_pylist()
        return sorted(rows, key=lambda row: (row.get("id", 0), repr(row)))

    async def stage_run(
        self,
        *commits: Sequence[Record],
        schema: Schema = Schema(),  # noqa: B008 -- frozen
        options: Mapping[str, Any] = {},
        **shard: Any,
    ) -> RunSummary:
        """Commit the records of a new run. `shard`: fields of its `SinkContext`."""
        self._runs += 1
        context = SinkContext(**{"task": TASK_ID, "run": f"run-{self._runs:04d}", "shard": "0", **shard})
        await (sink := await self.create_sink(**options)).open(context)
        for number, records in enumerate(commits):
            await sink.write(Batch("", records, number or None, number + 1, schema=schema))
            await sink.commit(number or None, Checkpoint(number + 1))
        await sink.shutdown()
        known = {name: getattr(context, name) for name in ("task", "run", "generation", "replaces", "key")}
        return RunSummary(shards=["0"], records=sum(map(len, commits)), **known)

    async def load(self, *commits: Sequence[Record], options: Mapping[str, Any] = {}, **run: Any) -> None:
        """Commit and publish a new run."""
        summary = await self.stage_run(*commits, options=options, **run)
        await (await self.create_sink(**options)).publish(summary)
