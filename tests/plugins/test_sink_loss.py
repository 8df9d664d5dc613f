"""Somebody removes what a run has committed before it is published: the run must not end as if all were there."""

import contextlib
import errno
import itertools
import os
import shutil
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Batch, Checkpoint, Permanent, Retryable, RunSummary, Sink, SinkContext
from collect_node.plugin.testing import FolderRoots, count_records, make_context, make_records
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.stores.store import FolderStore
from plugins.sql.writing.sink import SqlSink
from tests.plugins.sample_data import read_published_jsonl, read_sqlite_table

RUN = "2026-01-01T00:00:00Z"
ROWS = make_records(30)
SinkFactory = Callable[[], Any]


def make_jsonl_sink() -> tuple[Any, Any]:
    return JsonlSink(), JsonlSink.Options(path="out")


def make_sqlite_sink() -> tuple[Any, Any]:
    return SqlSink(), SqlSink.Options(path="out/x.db", table="rows")


async def start_sink(base: Path, kind: SinkFactory) -> Any:
    sink, options = kind()
    await sink.initialize(make_context(options, roots=FolderRoots(base)))
    return sink


async def open_sink(base: Path, kind: SinkFactory, shard: str, mode: str = "append") -> Any:
    sink = await start_sink(base, kind)
    await sink.open(SinkContext(task="t", run=RUN, shard=shard, mode=mode, key=("id",)))
    return sink


async def write_rows(sink: Sink, rows: list[dict[str, Any]], start: int | None, end: int) -> None:
    await sink.write(Batch(stream="", records=rows, start=start, end=end))


async def commit_shard(base: Path, kind: SinkFactory, shard: str, rows: list[dict[str, Any]], mode: str) -> None:
    sink = await open_sink(base, kind, shard, mode)
    await write_rows(sink, rows, None, 10)
    await sink.commit(None, Checkpoint(10))
    await sink.shutdown()


async def publish_run(base: Path, kind: SinkFactory, *shards: str) -> None:
    sink = await start_sink(base, kind)
    try:
        await sink.publish(RunSummary(task="t", run=RUN, shards=shards, records=len(ROWS)))
    finally:
        await sink.shutdown()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "mode"), [(make_jsonl_sink, "append"), (make_sqlite_sink, "append"), (make_sqlite_sink, "upsert")]
)
async def test_what_vanished_is_not_published_as_if_it_were_whole(tmp_path: Path, kind: SinkFactory, mode: str) -> None:
    await commit_shard(tmp_path, kind, "a", ROWS[:10], mode)
    shutil.rmtree(tmp_path / "out")
    await commit_shard(tmp_path, kind, "b", ROWS[10:], mode)
    for _ in range(2):
        with pytest.raises(Retryable, match="shard a") as caught:
            await publish_run(tmp_path, kind, "a", "b")
        assert caught.value.code == "sink-lost"
    await commit_shard(tmp_path, kind, "a", ROWS[:10], mode)
    await publish_run(tmp_path, kind, "a", "b")
    stored = (
        read_published_jsonl(tmp_path / "out")
        if kind is make_jsonl_sink
        else read_sqlite_table(tmp_path / "out/x.db", "rows")
    )
    assert count_records(stored) == count_records(ROWS)


async def test_a_part_that_vanished_is_not_published(tmp_path: Path) -> None:
    await commit_shard(tmp_path, make_jsonl_sink, "a", ROWS, "append")
    (part,) = (tmp_path / "out").rglob(".*.tmp")
    part.rename(tmp_path / "aside")
    with pytest.raises(Retryable, match="run committed are missing"):
        await publish_run(tmp_path, make_jsonl_sink, "a")
    (tmp_path / "aside").rename(part)
    await publish_run(tmp_path, make_jsonl_sink, "a")
    assert read_published_jsonl(tmp_path / "out") == ROWS


@pytest.mark.parametrize(("kind", "gone"), [(make_jsonl_sink, "out/_commits"), (make_sqlite_sink, "out")])
async def test_a_writer_whose_commits_vanished_starts_anew(tmp_path: Path, kind: SinkFactory, gone: str) -> None:
    sink = await open_sink(tmp_path, kind, "a")
    await write_rows(sink, ROWS[:10], None, 10)
    await sink.commit(None, Checkpoint(10))
    await write_rows(sink, ROWS[10:], 10, 30)
    shutil.rmtree(tmp_path / gone)
    with pytest.raises(Retryable, match="run committed are missing") as caught:
        await sink.commit(10, Checkpoint(30))
    assert caught.value.code == "sink-lost"
    await sink.shutdown()
    again = await start_sink(tmp_path, kind)
    assert (await again.open(SinkContext(task="t", run=RUN, shard="a"))).position is None
    await again.shutdown()


@pytest.mark.parametrize("kind", [make_jsonl_sink, make_sqlite_sink])
async def test_a_shard_that_had_nothing_to_write_is_not_missed(tmp_path: Path, kind: SinkFactory) -> None:
    await commit_shard(tmp_path, kind, "a", ROWS, "append")
    empty = await open_sink(tmp_path, kind, "b")
    await empty.commit(None, Checkpoint(None))
    await empty.shutdown()
    await publish_run(tmp_path, kind, "a", "b")


async def test_an_empty_shard_of_an_older_program_is_not_missed(tmp_path: Path) -> None:
    """That left no row of a shard that had nothing to commit."""
    await commit_shard(tmp_path, make_sqlite_sink, "a", ROWS, "append")
    empty = await open_sink(tmp_path, make_sqlite_sink, "b")
    await empty.shutdown()
    with contextlib.closing(sqlite3.connect(tmp_path / "out/x.db")) as db:
        db.execute("DELETE FROM _collect_positions WHERE shard = 'b'")
        db.commit()
    await publish_run(tmp_path, make_sqlite_sink, "a", "b")
    assert read_sqlite_table(tmp_path / "out/x.db", "rows") == ROWS


@pytest.mark.parametrize("replaces", [True, False])
async def test_a_table_with_rows_of_its_own_is_not_emptied(tmp_path: Path, replaces: bool) -> None:
    (tmp_path / "out").mkdir()
    with contextlib.closing(sqlite3.connect(tmp_path / "out/x.db")) as db:
        db.execute("CREATE TABLE rows (id, text, half)")
        db.execute("INSERT INTO rows VALUES (99, 'mine', 0)")
        db.commit()
    await commit_shard(tmp_path, make_sqlite_sink, "a", ROWS, "append")
    sink = await start_sink(tmp_path, make_sqlite_sink)
    run = RunSummary(task="t", run=RUN, shards=("a",), records=len(ROWS), replaces=replaces)
    if replaces:
        with pytest.raises(Permanent, match="has rows from elsewhere"):
            await sink.publish(run)
    else:
        await sink.publish(run)
    await sink.shutdown()
    stored = [row["id"] for row in read_sqlite_table(tmp_path / "out/x.db", "rows")]
    assert stored == [99] if replaces else [99, *(row["id"] for row in ROWS)]


async def test_a_publish_that_a_full_disk_stops_has_published_nothing(tmp_path: Path) -> None:
    """Else the next run of the task would show its rows, and those of the stopped one beside them."""
    for room in itertools.count():
        base = tmp_path / str(room)
        await commit_shard(base, make_jsonl_sink, "a", ROWS, "append")
        with pytest.MonkeyPatch.context() as patched:
            disk = FullDisk(patched, room)
            stopped = False
            try:
                await publish_run(base, make_jsonl_sink, "a")
            except Retryable as error:
                stopped = error.code == "disk-full"
        assert stopped == (disk.left < 0)
        if not stopped:
            break
        assert not list((base / "out/_commits").glob("@log/*")), f"room for {room} files"
    assert room > 2
    assert read_published_jsonl(base / "out") == ROWS


def test_a_full_disk_keeps_nothing_of_what_it_did_not_take(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "no room")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="no room"):
        FolderStore(FolderRoots(tmp_path), "").write_new_file("a", b"x" * 1000)
    assert list(tmp_path.iterdir()) == []


class FullDisk:
    """Lets `left` more files be made, and then none."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, left: int) -> None:
        self.left, self._open = left, os.open
        monkeypatch.setattr(os, "open", self._open_file)

    def _open_file(self, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        if flags & os.O_CREAT:
            self.left -= 1
            if self.left < 0:
                raise OSError(errno.ENOSPC, "no room")
        return self._open(path, flags, mode, dir_fd=dir_fd)
