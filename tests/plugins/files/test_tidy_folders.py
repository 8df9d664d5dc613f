"""Folders over many runs: what they cost, what is merged, and that no crash or race loses or repeats a record.

DuckDB reads the folders. Faults are injected at each call of the store, on a disk and in a bucket. With
ALL_PLACES=1 in the environment they are also injected in Azurite and over SFTP, which takes minutes.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Permanent,
    PositionMoved,
    Retryable,
    RunSummary,
    SinkContext,
)
from collect_node.plugin.testing import FolderRoots
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.files.stores.store import FolderStore
from plugins.files.writing import manifest, merging
from plugins.files.writing.commits import list_run_folders
from plugins.files.writing.manifest import MANIFEST_FILE
from tests.plugins.buckets import PLACES, Place, open_place
from tests.plugins.files.folder_tasks import (
    CHANGES,
    READS,
    SCHEMA,
    Task,
    crash_during,
    make_rows,
    name_run,
    watch_store,
)
from tests.plugins.sample_data import read_manifest
from tests.support.file_sinks import make_batch, make_sink


@pytest.fixture(autouse=True)
def _skip_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)


@pytest.fixture
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manifest, "RUNS_PER_PAGE", 2)


@pytest.fixture(params=["disk", *(PLACES if os.environ.get("ALL_PLACES") else PLACES[:1])])
def place(request: pytest.FixtureRequest) -> Place | None:
    return None if request.param == "disk" else open_place(request, request.param)


# ---- cost


@pytest.mark.costly
async def test_an_empty_run_leaves_nothing(tmp_path: Path, place: Place | None) -> None:
    task = Task(tmp_path, bucket=place)
    await task.run(0, [1, 2, 3])
    files, listed = task.list_files(), (task.path / "_manifest.json").read_bytes()
    for number in range(1, 15):
        await task.run(number, [], shards="01")
    assert len(task.list_files()) == len(files)
    assert (task.path / "_manifest.json").read_bytes() == listed
    assert sum(path.stat().st_size for path in task.path.glob("_commits/@log/*")) < 1000
    task.check([1, 2, 3])
    if place is not None:
        assert list_run_folders(place.open_store(f"{tmp_path.name}/out")) == []


@pytest.mark.costly
@pytest.mark.parametrize("compact", [False, True])
async def test_the_cost_of_a_run_does_not_grow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compact: bool) -> None:
    task, cost = Task(tmp_path, compact=compact), Counter[str]()

    def measure(name: str) -> None:
        method = getattr(FolderStore, name)

        def call(*arguments: Any) -> Any:
            result = method(*arguments)
            cost["manifest" if arguments[-1] == MANIFEST_FILE else name] += len(result or ())
            return result

        monkeypatch.setattr(FolderStore, name, call)

    for name in ("read_file", "list_files", "list_folders"):
        measure(name)
    costs = []
    with watch_store(lambda _: cost.update(["calls"]), CHANGES + READS):
        for number in range(60):
            cost.clear()
            await task.run(number, [number])
            costs.append(cost.copy())
    for name in costs[0]:
        early, late = (max(run[name] for run in runs) for runs in (costs[5:15], costs[50:]))
        if name == "manifest" and not compact:  # it lists every file, and is read once
            assert late <= (task.path / MANIFEST_FILE).stat().st_size
        else:
            assert late <= early * (1.2 if name in ("read_file", "manifest") else 1), name
    task.check(range(60))
    assert len(task.list_visible_files()) == (1 if compact else 60)


@pytest.mark.costly
async def test_the_manifest_lists_all_files_up_to_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plugins.files.writing.manifest.MAX_LISTED_FILES", 15)
    task = Task(tmp_path)
    for number in range(20):
        if number == 12:  # the older entries then come from the pages
            (task.path / MANIFEST_FILE).write_bytes((task.path / MANIFEST_FILE).read_bytes().replace(b"sha", b"x"))
        await task.run(number, [number])
        parts = json.loads((task.path / MANIFEST_FILE).read_bytes())["parts"]
        assert [part["file"] for part in parts if part["sha256"]] == sorted(path.name for path in task.path.glob("*l"))
    await task.run(20, [20])
    assert len(json.loads((task.path / MANIFEST_FILE).read_bytes())["parts"]) == 2
    task.check(range(21))


# ---- merging


@pytest.mark.costly
@pytest.mark.parametrize("kind", [JsonlSink, CsvSink, ParquetSink])
async def test_a_small_run_gives_one_file_in_each_folder(tmp_path: Path, kind: Any) -> None:
    task = Task(tmp_path, kind, partition=["group"])
    await task.run(0, range(20), shards="012")
    first = {name: (tmp_path / name).stat() for name in task.list_visible_files()}
    assert [name.split("/")[1] for name in first] == ["group=g0", "group=g1"]
    await task.run(1, range(20, 30), shards="012")
    assert len(task.list_visible_files()) == 4
    assert all((tmp_path / name).stat().st_ino == status.st_ino for name, status in first.items())
    task.check(range(30))


async def test_large_parts_are_not_rewritten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merging, "SMALL_PART_BYTES", 1000)
    task = Task(tmp_path)
    await task.write_shard(0, "0", make_rows(range(100)), step=100)
    (large,) = ((tmp_path / name).stat().st_ino for name in task.list_files() if name.endswith(".tmp"))
    await task.write_shard(0, "1", make_rows(range(100, 110)))
    await task.publish(0, "01")
    assert [(tmp_path / name).stat().st_ino == large for name in task.list_visible_files()] == [True, False]
    task.check(range(110))


async def test_all_csv_files_of_a_run_have_one_header(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merging, "SMALL_PART_BYTES", 1)
    task = Task(tmp_path, CsvSink)
    await task.write_shard(0, "0", [{"id": 1, "a": "x\ny"}])
    await task.write_shard(0, "1", [{"b": 'q"', "id": 2}])
    await task.publish(0, "01")
    await task.write_shard(1, "0", [{"b": "z", "id": 3}])
    await task.publish(1)
    assert [(tmp_path / name).read_text().partition("\n")[0] for name in task.list_visible_files()] == ["id,a,b"] * 3
    assert task.query("*").fetchall() == [(1, "x\ny", None), (2, None, 'q"'), (3, None, "z")]


async def test_csv_columns_follow_the_schema(tmp_path: Path) -> None:
    task = Task(tmp_path, CsvSink, path="all.csv")
    sink, _ = await task.open_shard(0)
    await sink.write(Batch("", [{"more": 1, "group": "a"}], None, 1, schema=SCHEMA))
    await sink.commit(None, Checkpoint(1))
    await task.publish(0)
    assert task.path.read_text() == "id,group,more\n,a,1\n"


@pytest.mark.costly
@pytest.mark.parametrize("kind", [CsvSink, ParquetSink])
@pytest.mark.parametrize(("path", "partition"), [("out", []), ("out", ["group"]), ("all.{}", [])])
async def test_an_empty_table_is_readable(tmp_path: Path, kind: Any, path: str, partition: list[str]) -> None:
    task = Task(tmp_path, kind, path=path.format(kind.format), partition=partition)
    for number, ids, replaces in ((0, [], False), (1, [], False), (2, [2], False), (3, [], True), (4, [], True)):
        await task.run(number, ids, replaces=replaces)
        assert [column[0] for column in task.query("*").description] == ["id", "group"]
        assert len(task.list_visible_files()) == 1
        task.check(ids)


@pytest.mark.costly
async def test_compaction_may_be_turned_on_later(tmp_path: Path) -> None:
    task = Task(tmp_path, ParquetSink, partition=["group"])
    for number in range(13):
        await task.run(number, [number])
    task.options["compact"] = True
    await task.run(13, [13])
    assert len(task.list_visible_files()) == 2
    task.check(range(14))


# ---- old runs


@pytest.mark.costly
@pytest.mark.usefixtures("_small_pages")
async def test_old_runs_are_still_known(tmp_path: Path, place: Place | None) -> None:
    task = Task(tmp_path, bucket=place)
    zombie, _ = await task.open_shard(1)
    await zombie.write(make_batch(make_rows([99]), None, 1))
    await task.write_shard(2, "0", make_rows([100]))
    await task.publish(2, complete=False)
    await task.write_shard(3, "0", make_rows([101]))  # it fails, and is retried much later
    for number in (0, 1, 4, 5, 6, 7, 8, 9):
        await task.run(number, [] if number in (1, 6) else [number])
    with pytest.raises(Permanent, match="accepts no more rows"):
        await zombie.commit(None, Checkpoint(1))
    with pytest.raises(Permanent, match="accepts no more rows"):
        await task.run(6, [99])
    await task.run(0, [0])
    assert await task.call("verify_shards", SinkContext(task="t", run=name_run(0), shard=""), ["0"], discard=True) == {
        "0": 1
    }
    await task.run(2, [100, 102], shards="01")
    await task.run(3, [101, 103])
    task.check([0, 4, 5, 7, 8, 9, 100, 101, 102, 103])
    assert read_manifest(task.path)["complete"]
    await task.run(10, [10], generation=1)
    task.check([10])
    assert len([name for name in task.list_files() if not name.endswith(".folder")]) == 4


@pytest.mark.costly
@pytest.mark.usefixtures("_small_pages")
@pytest.mark.parametrize("lost", range(7))
async def test_the_loss_of_any_file_is_noticed_in_turn(tmp_path: Path, lost: int) -> None:
    task = Task(tmp_path)
    for number in range(7):
        await task.run(number, [number])
    (tmp_path / (name := task.list_visible_files()[lost])).unlink()
    for number in range(7, 10):
        if missing := await task.call("verify_published", "t", accept=False):
            break
        await task.run(number, [])
    assert missing == f"the folder lacks {name.removeprefix('out/')}"
    assert await task.call("verify_published", "t", accept=True) == ""
    await task.run(10, [])
    task.check(set(range(7)) - {lost})


@pytest.mark.usefixtures("_small_pages")
async def test_old_runs_are_exported_and_erased(tmp_path: Path) -> None:
    task = Task(tmp_path)
    for number in range(7):
        await task.run(number, [2 * number, 2 * number + 1])
    assert await task.erase(0, 1, 2, 13) == 4
    task.check(range(3, 13))
    data, at, seen = b"", (0, 0), ""
    while at is not None:
        piece = JsonlSink.export(FolderRoots(tmp_path), "out", at, seen)
        data, at, seen = data + piece.data, piece.next, piece.seen  # type: ignore[assignment]  # None ends the loop
    assert [json.loads(line)["id"] for line in data.splitlines()] == list(range(3, 13))


# ---- faults

SCENARIOS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "append": ({}, {}),
    "replace": ({"partition": ["group"]}, {"replaces": True}),
    "compact": ({"compact": True}, {}),
    "one file": ({"path": "all.jsonl"}, {}),
}


async def prepare_run(base: Path, place: Place | None, scenario: str) -> tuple[Task, dict[str, Any]]:
    """Publish two runs, and commit the two shards of a third."""
    options, how = SCENARIOS[scenario]
    task = Task(base, bucket=place, **options)
    for number in range(2):
        await task.write_shard(number, "0", make_rows([number]))
        await task.publish(number)
    await task.write_shard(2, "0", make_rows([2, 3]), step=1)
    await task.write_shard(2, "1", make_rows([4]))
    return task, how


def list_fault_points(place: Place | None, scenario: str) -> Iterator[int]:
    """A bucket is slow, so each scenario takes every fifth point there."""
    return itertools.count(list(SCENARIOS).index(scenario), 5) if place else itertools.count()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # a dead node closes no files
@pytest.mark.usefixtures("_small_pages")
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.campaign("s3-replace", "s3-compact", "s3-one file")
async def test_a_publish_may_die_at_any_change(tmp_path: Path, place: Place | None, scenario: str) -> None:
    for at in list_fault_points(place, scenario):
        task, how = await prepare_run(tmp_path / str(at), place, scenario)
        if not await crash_during(task.publish(2, "01", records=3, **how), at):
            break
        if at % 2 and (await task.call("read_history", "t")).run == name_run(2):
            await task.run(3, [])  # the next run finishes the work
        else:
            await task.run(2, [2, 4, 3], shards="01", **how)
        task.check(range(2 if how else 0, 5))
    assert at > 10


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.usefixtures("_small_pages")
@pytest.mark.parametrize("scenario", ["append", "one file"])
async def test_an_erasure_may_die_at_any_change(tmp_path: Path, scenario: str) -> None:
    for at in itertools.count():
        task, _ = await prepare_run(tmp_path / str(at), None, scenario)
        await task.run(3, [5, 6])
        if not await crash_during(task.erase(0, 3, 5), at):
            break
        await task.erase(0, 3, 5)
        await task.publish(2, "01")
        task.check([1, 2, 4, 6])


@pytest.mark.slow
@pytest.mark.usefixtures("_small_pages")
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.campaign("s3-append", "s3-compact", "s3-one file")
async def test_a_publisher_may_be_overtaken_at_any_call(tmp_path: Path, place: Place | None, scenario: str) -> None:
    """While it publishes one shard, another node publishes the whole run, and then two more runs."""

    async def overtake(task: Task, how: dict[str, Any]) -> None:
        await task.publish(2, "01", records=3, **how)
        await task.run(3, [5])
        await task.run(4, [])

    for at in list_fault_points(place, scenario):
        task, how = await prepare_run(tmp_path / str(at), place, scenario)
        calls = itertools.count()

        def pause(_: str, task: Task = task, how: Any = how, calls: Any = calls, at: int = at) -> None:
            if next(calls) == at * 3:
                asyncio.run(overtake(task, how))

        with watch_store(pause, CHANGES + READS):
            sink = await make_sink(task.base, **task.options)
            await sink.publish(RunSummary(task="t", run=name_run(2), shards=["0"], records=2, complete=False, **how))
        if next(calls) <= at * 3:
            break
        task.check(range(2 if how else 0, 6))
    assert at > 10


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["compact", "append"])
async def test_a_run_may_be_published_at_any_change_of_an_erasure(tmp_path: Path, scenario: str) -> None:
    for at in itertools.count():
        task, _ = await prepare_run(tmp_path / str(at), None, scenario)
        calls = itertools.count()

        def pause(_: str, task: Task = task, calls: Any = calls, at: int = at) -> None:
            if next(calls) == at:
                asyncio.run(task.publish(2, "01", records=3))

        with watch_store(pause):
            try:
                await task.erase(0, 3)
            except Retryable:
                await task.erase(0, 3)
        if next(calls) <= at:
            break
        task.check([1, 2, 4])


@pytest.mark.slow
@pytest.mark.usefixtures("_small_pages")
@pytest.mark.parametrize("scenario", ["append", "compact", "one file"])
async def test_nodes_that_race_store_each_record_once(tmp_path: Path, scenario: str) -> None:
    """Three nodes carry out the same runs at once, in threads, while a fourth erases."""
    task, chance = Task(tmp_path, **SCENARIOS[scenario][0]), random.Random(1)
    runs = [range(10 * number + 1, 10 * number + 1 + chance.choice([0, 2, 5])) for number in range(12)]
    await task.run(0, [-1, -2])

    async def work() -> None:
        for number, ids in enumerate(runs, 1):
            for _ in range(50):
                with contextlib.suppress(CollectError, PositionMoved):
                    await task.run(number, ids, shards="01")
                    break

    await asyncio.gather(work(), work(), work(), task.erase(-1))
    await task.run(99, [])
    task.check([-2, *itertools.chain(*runs)])
