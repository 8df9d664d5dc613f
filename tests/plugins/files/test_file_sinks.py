import asyncio
import gzip
import itertools
import lzma
import multiprocessing
import os
import random
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from msgspec.structs import replace

from collect_node._plugin.copies import ALL_ROWS, CopyContext
from collect_node.plugin import Checkpoint, Permanent, PositionMoved, RecordError, Retryable, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, count_records, make_context
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.stores.store import FolderStore
from plugins.files.writing.commits import format_position, to_file_name
from plugins.files.writing.log import read_log
from tests.plugins.sample_data import read_manifest, read_published_csv, read_published_jsonl
from tests.support.file_sinks import R1, R2, R3, ROWS, make_batch, make_sink, open_sink, publish_run, write_run


class Crash(BaseException):
    """The process is gone."""


class Failpoint:
    """Lets the process die at the n-th call that changes the disk."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, at: int) -> None:
        self.left = at
        for owner, name in ((os, "link"), (os, "fsync"), (os, "rename"), (os, "unlink"), (os, "open")):
            monkeypatch.setattr(owner, name, self._wrap_call(getattr(owner, name)))

    def _wrap_call(self, call: Any) -> Any:
        def wrapped(*arguments: Any, **named: Any) -> Any:
            if call.__name__ != "open" or arguments[1] & os.O_CREAT:
                self.left -= 1
            if self.left == 0:
                raise Crash
            return call(*arguments, **named)

        return wrapped


async def resume_and_publish(base: Path, *, replaces: bool) -> None:
    """What the executor and then the steward do, from wherever the sink stands."""
    sink = await make_sink(base)
    context = SinkContext(task="t", run=R2, shard="0", mode="replace" if replaces else "append")
    position = (await sink.open(context)).position
    for start in range(position or 0, 30, 10):
        await sink.write(make_batch(ROWS[start : start + 10], start or None, start + 10))
        await sink.commit(start or None, Checkpoint(start + 10))
    await publish_run(base, R2, replaces=replaces)


# a dead process closes its files; a dead object leaves that to the collector
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("replaces", [False, True])
async def test_a_crash_at_any_moment_loses_and_doubles_nothing(tmp_path: Path, replaces: bool) -> None:
    for at in itertools.count(1):
        base = tmp_path / str(at)
        await write_run(base, R1, [{"id": 0}])
        before = {path.name for path in (base / "out").glob("*.jsonl")}
        with pytest.MonkeyPatch.context() as monkeypatch:
            failpoint = Failpoint(monkeypatch, at)
            try:
                await resume_and_publish(base, replaces=replaces)
            except Crash:
                pass
        if failpoint.left > 0:
            break
        visible = {path.name for path in (base / "out").glob("*.jsonl")}
        logged = {part.file for run in read_log(FolderStore(FolderRoots(base), "out")).runs for part in run.parts}
        assert visible <= logged | before, f"crash at {at}: a visible part is not in the log"
        await resume_and_publish(base, replaces=replaces)
        rows = read_published_jsonl(base / "out")
        wanted = ROWS if replaces else [{"id": 0}, *ROWS]
        assert count_records(rows) == count_records(wanted), f"crash at {at}"
        assert not list((base / "out").rglob("*.tmp")), f"crash at {at}: dot files are left"
    assert at > 20


async def test_the_manifest_is_the_same_whoever_writes_it(tmp_path: Path) -> None:
    for run in (R2, R1):
        await write_run(tmp_path, run, ROWS)
    path = tmp_path / "out" / "_manifest.json"
    before = path.read_bytes()
    manifest = read_manifest(tmp_path / "out")
    assert list(manifest) == ["version", "task", "generation", "runs", "records", "complete", "parts"]
    assert list(manifest["parts"][0]) == ["file", "run", "shard", "from", "to", "records", "bytes", "sha256"]
    assert (manifest["runs"], manifest["records"], manifest["complete"]) == ([R1, R2], 60, True)
    path.unlink()
    await publish_run(tmp_path, R1)
    assert path.read_bytes() == before


async def test_another_task_cannot_replace(tmp_path: Path) -> None:
    await write_run(tmp_path, R1, ROWS)
    with pytest.raises(Permanent, match=r"belongs to task t; choose another path.* with the write mode append"):
        await open_sink(tmp_path, R1, task="other", mode="replace")
    assert count_records(read_published_jsonl(tmp_path / "out")) == count_records(ROWS)


async def test_a_replacing_run_is_invisible_until_it_is_complete(tmp_path: Path) -> None:
    await write_run(tmp_path, R1, [{"id": 0}])
    sink = await open_sink(tmp_path, R2, mode="replace")
    await sink.write(make_batch(ROWS, None, 30))
    await sink.commit(None, Checkpoint(30))
    assert read_published_jsonl(tmp_path / "out") == [{"id": 0}]
    await publish_run(tmp_path, R2, replaces=True, complete=False)
    assert read_published_jsonl(tmp_path / "out") == [{"id": 0}]
    await write_run(tmp_path, R3, ROWS[:5], replaces=True)
    assert read_published_jsonl(tmp_path / "out") == ROWS[:5]
    assert not list((tmp_path / "out" / "_commits").glob("[!@]*"))
    await publish_run(tmp_path, R1)
    assert read_published_jsonl(tmp_path / "out") == ROWS[:5]


async def test_a_new_generation_replaces_when_complete(tmp_path: Path) -> None:
    await write_run(tmp_path, R1, [{"id": 0}])
    sink = await open_sink(tmp_path, R2, generation=1)
    await sink.write(make_batch(ROWS, None, 30))
    await sink.commit(None, Checkpoint(30))
    assert read_published_jsonl(tmp_path / "out") == [{"id": 0}]
    await publish_run(tmp_path, R2, generation=1)
    assert read_published_jsonl(tmp_path / "out") == ROWS
    assert read_manifest(tmp_path / "out")["generation"] == 1


async def test_a_zombie_cannot_add_to_a_published_run(tmp_path: Path) -> None:
    zombie = await open_sink(tmp_path)
    await zombie.write(make_batch(ROWS[:10], None, 10))
    await write_run(tmp_path, R1, ROWS)
    with pytest.raises(PositionMoved) as moved:
        await zombie.commit(None, Checkpoint(10))
    assert moved.value.position == 30
    late = await open_sink(tmp_path)
    await late.write(make_batch(ROWS[:3], 30, 33))
    await publish_run(tmp_path, R1)
    with pytest.raises(Permanent, match="is published") as sealed:
        await late.commit(30, Checkpoint(33))
    assert sealed.value.code == "published"
    assert read_published_jsonl(tmp_path / "out") == ROWS


async def test_a_zombie_of_a_replaced_run_is_refused(tmp_path: Path) -> None:
    zombie = await open_sink(tmp_path, R1)
    await zombie.write(make_batch(ROWS, None, 30))
    await write_run(tmp_path, R2, ROWS[:5], replaces=True)
    with pytest.raises(Permanent, match="replaced by a newer one"):
        await zombie.commit(None, Checkpoint(30))
    with pytest.raises(Permanent, match="replaced by a newer one"):
        await open_sink(tmp_path, R1)
    await publish_run(tmp_path, R2, replaces=True)
    assert read_published_jsonl(tmp_path / "out") == ROWS[:5]
    assert not list((tmp_path / "out").rglob(".*.tmp"))


async def test_parts_of_a_running_run_are_not_swept(tmp_path: Path) -> None:
    sink = await open_sink(tmp_path, R2)
    await sink.write(make_batch(ROWS, None, 30))
    await write_run(tmp_path, R1, [{"id": 0}])
    await sink.commit(None, Checkpoint(30))
    await publish_run(tmp_path, R2)
    assert read_published_jsonl(tmp_path / "out") == [{"id": 0}, *ROWS]


async def test_a_cancelled_commit_is_whole_or_not_at_all(tmp_path: Path) -> None:
    for turns in range(6):
        base = tmp_path / str(turns)
        sink = await open_sink(base)
        await sink.write(make_batch(ROWS, None, 30))
        commit = asyncio.create_task(sink.commit(None, Checkpoint(30)))
        for _ in range(turns):
            await asyncio.sleep(0)
        commit.cancel()
        await asyncio.gather(commit, return_exceptions=True)
        await sink.shutdown()
        again = await make_sink(base)
        position = (await again.open(SinkContext(task="t", run=R1, shard="0"))).position
        assert position in (None, 30)
        if position is None:
            await again.write(make_batch(ROWS, None, 30))
            await again.commit(None, Checkpoint(30))
        await publish_run(base, R1)
        assert read_published_jsonl(base / "out") == ROWS


async def test_a_record_that_is_no_json_is_refused_before_anything_is_kept(tmp_path: Path) -> None:
    sink = await open_sink(tmp_path)
    bad = {"id": 2, "x": object()}
    with pytest.raises(RecordError) as caught:
        await sink.write(make_batch([{"id": 1}, bad], None, 2))
    assert caught.value.record is bad
    await sink.write(make_batch([{"id": 1}], None, 2))
    await sink.commit(None, Checkpoint(2))
    await publish_run(tmp_path, R1)
    assert read_published_jsonl(tmp_path / "out") == [{"id": 1}]


async def test_a_full_disk_is_a_retryable_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sink = await open_sink(tmp_path)
    await sink.write(make_batch(ROWS, None, 30))

    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        with pytest.raises(Retryable) as caught:
            await sink.commit(None, Checkpoint(30))
    assert caught.value.code == "disk-full"
    await sink.shutdown()
    await write_run(tmp_path, R1, ROWS)
    assert read_published_jsonl(tmp_path / "out") == ROWS


@pytest.mark.parametrize("damage", [b"", b'{"version": 1', b"[]"])
async def test_a_damaged_chain_is_named_and_nothing_is_written(tmp_path: Path, damage: bytes) -> None:
    await write_run(tmp_path, R1, ROWS)
    sink = await open_sink(tmp_path, R2)
    await sink.commit(None, Checkpoint(1))
    (tmp_path / "out" / "_commits" / to_file_name(R2) / "0" / "start").write_bytes(damage)
    with pytest.raises(Permanent, match="start: the record is damaged"):
        await open_sink(tmp_path, R2)
    (tmp_path / "out" / "_commits" / "@log" / "000000000001").write_bytes(damage)
    with pytest.raises(Permanent, match="01: the record is damaged"):
        await open_sink(tmp_path)


@pytest.mark.parametrize(
    "position",
    [None, 0, -7, 2**70, 1.5, "a/b", "../x", "start", "", ["x", 1], {"b": 1, "a": [None]}, True, "x" * 900],
)
async def test_any_position_gives_a_valid_file_name(tmp_path: Path, position: Any) -> None:
    name = format_position(position)
    assert len(name) < 60
    assert "/" not in name
    if position is None:
        return
    sink = await open_sink(tmp_path)
    await sink.write(make_batch(ROWS, None, position))
    await sink.commit(None, Checkpoint(position))
    again = await make_sink(tmp_path)
    assert await again.open(SinkContext(task="t", run=R1, shard="0")) == Checkpoint(position, 30)


def test_different_positions_get_different_names() -> None:
    positions = [None, 0, "0", "start", False, 0.5, [0], {"a": 0}, "", []]
    assert len({format_position(position) for position in positions}) == len(positions)
    assert len({to_file_name(name) for name in ("a*b", "a_b", "a/b", ".", "..", "", "a" * 65, "a" * 66)}) == 8


def _race_for_shard(base: str, seed: int, go: Any) -> None:
    async def work() -> None:
        chance = random.Random(seed)
        while True:
            sink = await make_sink(Path(base))
            position = (await sink.open(SinkContext(task="t", run=R1, shard="0", token=(1, f"n{seed}", 1)))).position
            try:
                while (position or 0) < 30:
                    end = min((position or 0) + chance.randint(1, 4), 30)
                    await sink.write(make_batch(ROWS[position or 0 : end], position, end))
                    await sink.commit(position, Checkpoint(end))
                    position = end
            except PositionMoved:
                continue
            finally:
                await sink.shutdown()
            break

    go.wait()
    asyncio.run(work())


@pytest.mark.costly
async def test_processes_that_race_for_a_shard_end_with_one_copy(tmp_path: Path) -> None:
    context = multiprocessing.get_context("spawn")
    go = context.Event()
    racers = [context.Process(target=_race_for_shard, args=(str(tmp_path), seed, go)) for seed in range(3)]
    for racer in racers:
        racer.start()
    go.set()
    for racer in racers:
        racer.join()
    assert [racer.exitcode for racer in racers] == [0, 0, 0]
    await publish_run(tmp_path, R1)
    assert read_published_jsonl(tmp_path / "out") == ROWS


async def test_csv_columns_stay_what_they_were(tmp_path: Path) -> None:
    async def again() -> Any:
        sink = await make_sink(tmp_path, CsvSink)
        await sink.open(SinkContext(task="t", run=R1, shard="0"))
        return sink

    sink = await again()
    await sink.write(make_batch([{"a": 1, "b": None}, {"c": [1, {"x": True}], "a": "q,\n"}], None, 2))
    await sink.commit(None, Checkpoint(2))
    sink = await again()
    with pytest.raises(RecordError, match="without a column: d; list all columns in the sink's option columns"):
        await sink.write(make_batch([{"a": 3, "d": 1}], 2, 3))
    await sink.write(make_batch([{"c": True, "a": 3}], 2, 3))
    await sink.commit(2, Checkpoint(3))
    await sink.publish(RunSummary(task="t", run=R1, shards=("0",)))
    assert read_published_csv(tmp_path / "out") == [
        {"a": "1", "b": "", "c": ""},
        {"a": "q,\n", "b": "", "c": '[1,{"x":true}]'},
        {"a": "3", "b": "", "c": "true"},
    ]


async def test_csv_is_read_as_it_was_whatever_is_in_it(tmp_path: Path) -> None:
    rows = [{"a\rb": text, "last": text} for text in ("x\ry", "x\r", "\r", "a\nb", "\r\n", 'q"', ",", "", "z")]
    sink = await make_sink(tmp_path, CsvSink)
    await sink.open(SinkContext(task="t", run=R1, shard="0"))
    await sink.write(make_batch(rows, None, 9))
    await sink.commit(None, Checkpoint(9))
    await sink.publish(RunSummary(task="t", run=R1, shards=("0",)))
    assert read_published_csv(tmp_path / "out") == rows


async def test_csv_columns_may_be_given(tmp_path: Path) -> None:
    sink = await make_sink(tmp_path, CsvSink, columns=["b", "a"], null="NA", delimiter=";")
    await sink.open(SinkContext(task="t", run=R1, shard="0"))
    await sink.write(make_batch([{"a": 1.5}], None, 1))
    await sink.commit(None, Checkpoint(1))
    await publish_run(tmp_path, R1)
    (part,) = (tmp_path / "out").glob("*.csv")
    assert part.read_bytes() == b"b;a\nNA;1.5\n"


async def test_a_run_may_be_published_in_parts(tmp_path: Path) -> None:
    done = await open_sink(tmp_path, shard="a")
    await done.write(make_batch(ROWS[:4], None, 4))
    await done.commit(None, Checkpoint(4))
    half = await open_sink(tmp_path, shard="b")
    await half.write(make_batch(ROWS[4:6], None, 6))
    await half.commit(None, Checkpoint(6))
    await half.write(make_batch(ROWS[6:], 6, 30))
    await publish_run(tmp_path, R1, shards=("a",), complete=False)
    assert read_published_jsonl(tmp_path / "out") == ROWS[:4]
    assert read_manifest(tmp_path / "out")["complete"] is False
    await half.commit(6, Checkpoint(30))
    await publish_run(tmp_path, R1, shards=("a", "b"))
    assert read_published_jsonl(tmp_path / "out") == ROWS
    assert read_manifest(tmp_path / "out")["complete"] is True


async def test_nothing_is_visible_before_it_is_published(tmp_path: Path) -> None:
    sink = await open_sink(tmp_path)
    await sink.write(make_batch(ROWS, None, 30))
    await sink.commit(None, Checkpoint(30))
    assert not list((tmp_path / "out").glob("*.jsonl"))
    await publish_run(tmp_path, R1)
    assert read_published_jsonl(tmp_path / "out") == ROWS


async def test_a_commit_by_an_older_version_has_no_highest_value(tmp_path: Path) -> None:
    """That of the commit before is none of its rows: the host reads them again to know theirs."""
    sink = await open_sink(tmp_path)
    for end, high in ((1, 5), (2, None)):
        await sink.write(make_batch([{"n": end}], sink._position, end))
        await sink.commit(sink._position, Checkpoint(end, max_cursor=high))
        again = await make_sink(tmp_path)
        assert await again.open(SinkContext(task="t", run=R1, shard="0")) == Checkpoint(end, end, high)
        await again.shutdown()
    await sink.shutdown()


async def test_a_path_like_a_compressed_file_gets_a_warning(tmp_path: Path) -> None:
    sink, warnings = CsvSink(), list[str]()
    context = make_context(CsvSink.Options(path="out.csv.zip"), roots=FolderRoots(tmp_path))
    await sink.initialize(replace(context, warn=warnings.append))
    await sink.shutdown()
    assert "is a folder, not a compressed file" in warnings[0]


@pytest.mark.parametrize("kind", [CsvSink, JsonlSink])
@pytest.mark.parametrize(("suffix", "unpack"), [(".gz", gzip.open), (".xz", lzma.open), (".zst", pa.input_stream)])
async def test_a_single_file_is_compressed(tmp_path: Path, kind: Any, suffix: str, unpack: Any) -> None:
    plain, packed = f"out.{kind.format}", f"out.{kind.format}{suffix}"
    for path, run in itertools.product((plain, packed), (R1, R2)):
        sink = await make_sink(tmp_path, kind, path=path)
        await sink.open(SinkContext(task="t", run=run, shard="0"))
        await sink.write(make_batch(ROWS, None, 1))
        await sink.commit(None, Checkpoint(1))
        await sink.publish(RunSummary(task="t", run=run, shards=("0",)))
        await sink.shutdown()
    with unpack(tmp_path / packed) as file:
        assert file.read() == (tmp_path / plain).read_bytes() != (tmp_path / packed).read_bytes()
    sink = await make_sink(tmp_path, kind, path=packed)
    assert sum([len(batch.records) async for batch in sink.read_copy(CopyContext(task="t"), ALL_ROWS)]) == 2 * len(ROWS)
    (tmp_path / packed).write_bytes((tmp_path / packed).read_bytes()[:-9])
    with pytest.raises(Permanent, match="cannot be read"):
        _ = [batch async for batch in sink.read_copy(CopyContext(task="t"), ALL_ROWS)]
    await sink.shutdown()
