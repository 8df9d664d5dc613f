"""Small tasks that share their commits into a folder. Real jobs write to a disk and a bucket, and DuckDB judges."""

import asyncio
import contextlib
import functools
import itertools
import json
import random
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from collect_node.plugin import Checkpoint, Erasure, Permanent, PositionMoved, Record, RunSummary, SinkContext
from node.core.protocol.jobs import JobKey, JobReport, TaskBatchMembership, TaskPast
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs import small_runs
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.catalog.capabilities import RunCommit
from plugins.catalog.registry import Registry
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.files.writing.sink import FileSink
from state.facts import FIRST_RUN
from tests.node.execution.conftest import job
from tests.plugins.buckets import PLACES, Place, open_place
from tests.plugins.files.folder_tasks import CHANGES, DATABASE, READERS, READS, Task, crash_during, watch_store
from tests.support.file_sinks import make_batch, make_sink
from tests.support.group_commits import PagesSource, count_stored, forbid_receipts
from tests.support.plugin_contexts import change_context

pytestmark = pytest.mark.costly

FORMATS = pytest.mark.parametrize("kind", [ParquetSink, CsvSink, JsonlSink], ids=lambda kind: kind.format)
SECOND_RUN = "20300101T000000Z"
REGISTRY = Registry.from_entry_points()
REGISTRY.add("source", "pages", PagesSource)


def name_task(number: int) -> str:
    """Neighbouring tasks belong to two submissions."""
    return f"eu-001-{'ab'[number % 2] * 13}{number:03x}"


class Folder(Task):
    """A folder into which numbered tasks append. By default, each has one row with its number."""

    async def run_jobs(self, tasks: Mapping[int, list[Record]], run: str = FIRST_RUN, **fields: Any) -> list[JobReport]:
        """Run solo jobs side by side, as one worker does."""
        self.base.mkdir(exist_ok=True)
        host = PluginHost(
            registry=REGISTRY,
            roots=FolderRoots({"default": self.base}),
            secrets=Secrets(None),
            metrics=PluginCounters().get_metrics,
            log=lambda event, **fields: pytest.fail(f"{event}: {fields}"),
            turn=TimeSlice(time.monotonic),
            shared={},
        )
        sink = {"plugin": self.kind.format, "mode": "append", **self.options}
        fields = {"past": TaskPast((1,), "a"), "replaces": True, "batch": TaskBatchMembership("b", 1), **fields}

        async def run_job(number: int) -> JobReport:
            key = JobKey(name_task(number), run, "solo", "0")
            plugins = JobPlugins(job({"plugin": "pages", "pages": [tasks[number]]}, sink, key=key, **fields), host)
            reports: list[JobReport] = []
            await JobRun(plugins, host, reports.append).run(handle_job)
            return reports[-1]

        return await asyncio.gather(*map(run_job, tasks))

    async def append(self, numbers: Iterable[int], **fields: Any) -> None:
        reports = await self.run_jobs({number: [{"id": number}] for number in numbers}, **fields)
        assert set(map(count_stored, reports)) == {1}

    async def commit_group(self, numbers: Iterable[int]) -> set[int]:
        """Call `commit_many`, and return the tasks that it has stored."""
        sink = await make_sink(self.base, self.kind, **self.options)
        commits = {
            RunCommit(
                plugin=change_context(sink.context, task_batch="b"),
                shard=SinkContext(task=name_task(number), run=FIRST_RUN, shard="0"),
                batches=[make_batch([{"id": number}], None, "end")],
                to=Checkpoint("end"),
                run=RunSummary(task=name_task(number), run=FIRST_RUN, shards=["0"], records=1),
                is_full=True,
                needs_fingerprint=False,
                accepts_history=lambda *_: True,
                build_identity=lambda _: "identity",
            ): number
            for number in numbers
        }
        return {commits[commit] for commit in await sink.commit_many(list(commits))}

    async def commit_alone(self, numbers: Iterable[int]) -> None:
        """Take the ordinary steps for each task."""
        for number in numbers:
            shard = SinkContext(task=name_task(number), run=FIRST_RUN, shard="0")
            sink = await make_sink(self.base, self.kind, **self.options)
            if not (await sink.read_history(shard.task)).identity:
                await sink.write_identity(shard.task, "identity")
            if (await sink.open(shard)).position is None:
                await sink.write(make_batch([{"id": number}], None, "end"))
                with contextlib.suppress(PositionMoved):
                    await sink.commit(None, Checkpoint("end"))
            assert await sink.verify_shards(shard, ["0"], discard=True) == {"0": "end"}
            await sink.publish(RunSummary(task=shard.task, run=FIRST_RUN, shards=["0"], records=1))

    async def commit_together(self, numbers: Sequence[int]) -> None:
        await self.commit_alone(set(numbers) - await self.commit_group(numbers))

    def select(self, columns: str) -> list[Any]:
        files = [str(self.base / name) for name in self.list_visible_files()]
        query = f"SELECT {columns} FROM {READERS[self.kind.format]}(?, union_by_name = true) ORDER BY id"
        return DATABASE.execute(query, [files]).fetchall()

    def verify(self, task: str) -> Any:
        return self.kind.verify(FolderRoots({"default": self.base}), "out", task, deep=True, repair=False)

    def check(self, ids: Any) -> None:
        assert self.select("id") == [(number,) for number in sorted(ids)]
        manifest = json.loads((self.path / "_manifest.json").read_bytes())
        assert (manifest["records"], self.verify(manifest["task"])["problems"]) == (len(ids), [])


@pytest.fixture(autouse=True)
def _skip_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(FileSink, "commit_interval", 0.0)


@pytest.fixture(params=["disk", pytest.param(PLACES[0], marks=pytest.mark.slow)])
def place(request: pytest.FixtureRequest) -> Place | None:
    return None if request.param == "disk" else open_place(request, request.param)


# ---- results


@FORMATS
async def test_a_group_leaves_one_file(tmp_path: Path, place: Place | None, kind: Any) -> None:
    folder = Folder(tmp_path, kind, place)
    assert await folder.commit_group(range(20)) == set(range(20))
    assert await folder.commit_group(range(30)) == set(range(20, 30))
    await folder.commit_alone([0, 1, 29])
    folder.check(range(30))
    assert len(folder.list_visible_files()) == 2
    assert len(folder.list_files()) < 10


@FORMATS
@pytest.mark.parametrize("variant", ["plain", "partitions", "computed"])
async def test_a_task_ends_as_it_would_alone(tmp_path: Path, kind: Any, variant: str) -> None:
    rng = random.Random(variant)
    ids = itertools.count()
    shapes: list[Record] = [{}, {"n": 1 << 40}, {"n": None}, {"note": "é,\"'"}, {"ok": True, "n": 3}]
    tasks = {
        number: [{"id": next(ids), "part": rng.choice("ab"), **rng.choice(shapes)} for _ in range(number % 4)]
        for number in range(14)
    }
    options: dict[str, Any] = {}
    spec = {"transform": [{"plugin": "fields", "compute": {"upper": "upper(part)"}}]} if variant == "computed" else {}
    if variant == "partitions":
        options = {"partition": ["part"], "compact": True}
        tasks[7][1]["part"] = "x" * 1000
    if kind is ParquetSink:
        options["types"] = {"id": "int64"}
        tasks[10][0]["id"] = "many"

    alone = Folder(tmp_path / "alone", kind, **options)
    together = Folder(tmp_path / "together", kind, **options)
    with forbid_receipts():
        expected = [(await alone.run_jobs({n: rows}, spec=spec))[0] for n, rows in tasks.items()]
    for report, other in zip(await together.run_jobs(tasks, spec=spec), expected, strict=True):
        assert (count_stored(report), report.counts.dead) == (count_stored(other), other.counts.dead)
    columns = "id, part, n::BIGINT, note::TEXT, ok::BOOL"
    assert together.select(columns) == alone.select(columns)
    assert (together.path / "_commits/@receipts").exists()
    assert not (alone.path / "_commits/@receipts").exists()


async def test_a_changed_value_is_reported_by_its_own_task(tmp_path: Path) -> None:
    folder = Folder(tmp_path, ParquetSink)
    await folder.run_jobs({0: [{"id": 0, "n": 1}]})
    reports = await folder.run_jobs({number: [{"id": number, "n": n}] for number, n in [(1, 1), (2, ""), (3, 3)]})
    assert [bool(report.counts.changed) for report in reports] == [False, True, False]


@pytest.mark.parametrize("first", [1, 20, 41])
async def test_a_type_that_the_batch_has_guessed_widens(tmp_path: Path, first: int) -> None:
    folder = Folder(tmp_path, ParquetSink)
    rows: list[Record] = [{"id": number, "size": 40, "price": 1, "day": None} for number in range(40)]
    rows.append({"id": 40, "size": "XL", "price": 1.5, "day": "Monday", "new": True})
    reports = []
    for part in (rows[:first], rows[first:]):
        reports += await folder.run_jobs({row["id"]: [row] for row in part})
    assert folder.select("size, price, day, new") == [("40", 1, None, None)] * 40 + [("XL", 1.5, "Monday", True)]
    is_reported = any("size was widened" in change for report in reports for change in report.counts.schema_changes)
    # A column of the first file is text from the start, and its tasks report their changed values.
    assert is_reported or (first == len(rows) and reports[0].counts.changed)

    (other,) = await folder.run_jobs({50: [{"id": 50}, {"id": "x"}]}, batch=TaskBatchMembership("other", 2))
    assert (count_stored(other), other.counts.dead) == (1, 1)


# ---- other jobs


async def test_later_jobs_know_the_tasks(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    await folder.append(range(12))
    await folder.append([0, 1, 11], attempt=2)
    with mock.patch.object(small_runs, "MAX_RECORDS", 0):  # these take the ordinary steps
        await folder.append([0, 10])
    folder.check(range(12))

    await folder.append([0, 11], run=SECOND_RUN, past=TaskPast((1,), "a", FIRST_RUN))
    for edited in await folder.run_jobs({0: [{"id": 99}], 9: [{"id": 99}]}, f"{SECOND_RUN}-2", generation=1):
        assert "other" in str(edited.error)
    (stranger,) = await folder.run_jobs({20: [{"id": 99}]}, tenant="acme", spec={"tenant": "acme"})
    (namesake,) = await folder.run_jobs({8: [{"id": 99}]}, past=TaskPast((2,), "another request"))
    assert stranger.state == namesake.state == "failed"
    folder.check([*range(12), 0, 11])


async def test_a_lone_task_keeps_its_folder_to_itself(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    await folder.append([0])
    assert folder.verify(name_task(0))["runs"] == {FIRST_RUN: 1}
    await folder.run_jobs({0: [{"id": 5}]}, SECOND_RUN, generation=1)
    folder.check([5])


async def test_groups_join_tasks_that_have_no_receipts(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    for number in range(7):
        with forbid_receipts():
            await folder.append([number])
    await folder.append(range(7, 12))
    await folder.append([0, 3, 6, 12])
    folder.check(range(13))


@FORMATS
async def test_a_task_erases_rows_of_a_shared_file(tmp_path: Path, kind: Any) -> None:
    folder = Folder(tmp_path, kind)
    task = name_task(9)
    await folder.run(0, [0])
    await folder.commit_together(range(1, 10))
    with pytest.raises(Permanent, match="shared"):
        await folder.call("erase_records", Erasure(task=task, field="id", values=("9",), spares_shared=True))
    with pytest.raises(Permanent, match="shared"):
        folder.verify(task)
    assert await folder.call("erase_records", Erasure(task=task, field="id", values=("9",))) == 1
    assert await folder.call("find_remains", Erasure(task=task, field="id", values=("end",)))  # a position
    await folder.commit_together([9])
    folder.check(range(9))


async def test_a_takeover_forgets_the_tasks(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    await folder.commit_together(range(10))
    await folder.call("take_over", "t")
    await folder.run(1, [50], generation=1, replaces=True)
    await folder.commit_together([11])
    folder.check([11, 50])
    assert not (await folder.call("read_history", name_task(9))).identity


# ---- cost


async def test_the_cost_of_a_task_does_not_grow(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    calls = Counter[int]()
    sizes: list[int] = []
    with watch_store(lambda _: calls.update([len(sizes) // 5]), CHANGES + READS):
        for start in range(0, 250, 10):
            await folder.commit_together(range(start, start + 9))
            await folder.commit_alone([start + 9])
            sizes.append(sum(path.stat().st_size for path in folder.path.glob("_commits/**/*") if path.is_file()))
    assert calls[4] <= calls[1]
    assert sizes[-1] < sizes[9] + 200
    folder.check(range(250))


# ---- faults

STEPS = pytest.mark.parametrize(("step", "start"), [("together", 0), ("together", 8), ("alone", 8)])


async def prepare_fault(base: Path, place: Place | None, step: str, start: int) -> tuple[Folder, Any, range]:
    """Return a folder with `start` tasks, the action that is to meet the fault, and its tasks."""
    folder = Folder(base, bucket=place)
    await folder.commit_together(range(start))
    numbers = range(start, start + (1 if step == "alone" else 3))
    return folder, getattr(folder, f"commit_{step}")(numbers), numbers


async def repeat_tasks(folder: Folder, numbers: range, *, is_alone: bool) -> None:
    await (folder.commit_alone if is_alone else folder.commit_together)(numbers)
    await folder.commit_together([20, 21])


@STEPS
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # a dead node closes no files
async def test_a_task_may_die_at_any_change(tmp_path: Path, place: Place | None, step: str, start: int) -> None:
    for at in itertools.count(0, 3 if place else 1):
        folder, action, numbers = await prepare_fault(tmp_path / str(at), place, step, start)
        if not await crash_during(action, at):
            break
        await repeat_tasks(folder, numbers, is_alone=at % 2 == 1)
        assert await folder.commit_group(range(numbers.stop)) == set()
        folder.check([*range(numbers.stop), 20, 21])
        assert [name for name in folder.list_files() if name.endswith(".tmp")] == []


async def freeze_during(action: Any, at: int, names: tuple[str, ...], meanwhile: Any) -> bool:
    """Run the action, and let other nodes work before this call of the store. Returns False if it ended before."""
    calls = itertools.count()

    def freeze(_: str) -> None:
        if next(calls) == at:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(asyncio.run, meanwhile()).result()

    with watch_store(freeze, names):
        await action
    return next(calls) > at


@STEPS
@pytest.mark.parametrize("names", [CHANGES, pytest.param(READS, marks=pytest.mark.slow)], ids=["changes", "reads"])
async def test_a_task_may_freeze_at_any_call(
    tmp_path: Path, place: Place | None, step: str, start: int, names: tuple[str, ...]
) -> None:
    for at in itertools.count(0, 5 if place else 1):
        folder, action, numbers = await prepare_fault(tmp_path / str(at), place, step, start)
        meanwhile = functools.partial(repeat_tasks, folder, numbers, is_alone=at % 2 == 1)
        if not await freeze_during(action, at, names, meanwhile):
            break
        ids = [*range(numbers.stop), 20, 21]
        assert await folder.commit_group(ids) == set()
        folder.check(ids)


async def test_workers_commit_side_by_side(tmp_path: Path, place: Place | None) -> None:
    folder = Folder(tmp_path, ParquetSink, place)

    async def work(first: int) -> None:
        for start in range(first, first + 20, 4):
            numbers = range(start, start + 4)
            assert await folder.commit_group(numbers) == set(numbers)

    await asyncio.gather(*map(work, range(0, 80, 20)))
    assert await folder.commit_group(range(80)) == set()
    folder.check(range(80))
