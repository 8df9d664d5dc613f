"""Runs a task that writes into a folder or a bucket, watches its file operations, and kills it at any of them."""

import contextlib
import itertools
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import duckdb
import pytest

from collect_node._data.types import Field, Schema, parse_type
from collect_node.plugin import Batch, Checkpoint, Erasure, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.stores.bucket_store import BucketStore
from plugins.files.stores.sftp_store import SftpStore
from plugins.files.stores.store import FolderStore
from tests.plugins.buckets import Place
from tests.plugins.sample_data import read_manifest
from tests.support.file_sinks import make_batch, make_sink

READERS = {"jsonl": "read_ndjson", "csv": "read_csv", "parquet": "read_parquet"}
CHANGES = ("create_exclusive", "replace_file", "start_file", "write_new_file", "move_file", "remove_files")
READS = ("read_file", "open_file", "get_size", "list_files", "list_folders")
SCHEMA = Schema(fields=(Field("id", parse_type("int64")), Field("group", parse_type("text"))))


class Killed(BaseException):
    """The node is dead."""


def name_run(number: int) -> str:
    return f"run-{number:05d}"


def make_rows(ids: Any) -> list[dict[str, Any]]:
    return [{"id": number, "group": f"g{number % 2}"} for number in ids]


class Task:
    """Does with a sink what the node does. `bucket`: the sink writes there, and is copied to `base` to be read."""

    def __init__(self, base: Path, kind: Any = JsonlSink, bucket: Place | None = None, **options: Any) -> None:
        self.base, self.kind, self.bucket, self.options = base, kind, bucket, {"path": "out", **options}
        self.path = base / self.options["path"]
        if bucket is not None:
            self.options |= {"path": f"{bucket.base}/{base.name}/{self.options['path']}", **bucket.options}

    async def call(self, method: str, *arguments: Any, **keywords: Any) -> Any:
        sink = await make_sink(self.base, self.kind, **self.options)
        try:
            return await getattr(sink, method)(*arguments, **keywords)
        finally:
            await sink.shutdown()

    async def open_shard(self, number: int, shard: str = "0", **context: Any) -> tuple[Any, int]:
        sink = await make_sink(self.base, self.kind, **self.options)
        checkpoint = await sink.open(SinkContext(task="t", run=name_run(number), shard=shard, **context))
        return sink, checkpoint.position or 0

    async def write_shard(self, number: int, shard: str, rows: list[Any], step: int = 2, **context: Any) -> None:
        sink, position = await self.open_shard(number, shard, **context)
        try:
            if not rows:
                await sink.write(Batch("", [], None, None, schema=SCHEMA))
            for start in range(position, len(rows), step):
                end = min(start + step, len(rows))
                await sink.write(make_batch(rows[start:end], start or None, end))
                await sink.commit(start or None, Checkpoint(end))
        finally:
            await sink.shutdown()

    async def publish(self, number: int, shards: str = "0", **summary: Any) -> None:
        await self.call("publish", RunSummary(task="t", run=name_run(number), shards=list(shards), **summary))

    async def run(self, number: int, ids: Any, shards: str = "0", **how: Any) -> None:
        await self.call("read_history", "t")
        assert await self.call("verify_published", "t", accept=False) == ""
        for index, shard in enumerate(shards):
            await self.write_shard(number, shard, make_rows(ids)[index :: len(shards)], **how)
        await self.publish(number, shards, records=len(ids), **how)

    async def erase(self, *ids: int) -> Any:
        return await self.call("erase_records", Erasure(task="t", field="id", values=tuple(map(str, ids))))

    def list_files(self) -> list[str]:
        if self.bucket is not None:
            shutil.rmtree(self.base, ignore_errors=True)
            self.bucket.download(self.base.name, self.base)
        return sorted(str(path.relative_to(self.base)) for path in self.base.rglob("*") if path.is_file())

    def list_visible_files(self) -> list[str]:
        return [name for name in self.list_files() if not any(step[0] in "._" for step in name.split("/"))]

    def query(self, columns: str = "id") -> Any:
        files = [str(self.base / name) for name in self.list_visible_files()]
        return DATABASE.execute(f"SELECT {columns} FROM {READERS[self.kind.format]}(?)", [files])

    def check(self, ids: Any) -> None:
        """The folder has these rows, agrees with its manifest, and has no leftovers."""
        assert sorted(row[0] for row in self.query().fetchall()) == sorted(ids)
        folder = self.kind.locate_output(str(self.path.relative_to(self.base))).folder
        report = self.kind.verify(FolderRoots(self.base), folder, "t", deep=True, repair=False)
        assert report["problems"] == []
        listed = read_manifest(self.base / folder)
        assert (listed["records"], len(listed["parts"])) == (len(ids), report["parts"])
        assert [name for name in self.list_files() if name.endswith(".tmp")] == []
        assert [name for name in self.list_files() if "_commits/run" in name] == []


DATABASE = duckdb.connect(config={"threads": 1})


@contextlib.contextmanager
def watch_store(before_call: Callable[[str], None], names: tuple[str, ...] = CHANGES) -> Iterator[None]:
    def wrap(name: str, method: Any) -> Any:
        def call(*arguments: Any) -> Any:
            before_call(name)
            return method(*arguments)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for store, name in itertools.product((FolderStore, BucketStore, SftpStore), names):
            patch.setattr(store, name, wrap(name, getattr(store, name)))
        yield


async def crash_during(action: Any, at: int) -> bool:
    """Run the action, and kill it at this change. Returns False if it ended before."""
    calls = itertools.count()

    def die(_: str) -> None:
        if next(calls) >= at:
            raise Killed

    with watch_store(die), contextlib.suppress(Killed):
        await action
        return False
    return True
