"""A bundle gives what its jobs give one by one, whatever happens to a member."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, ClassVar

import msgspec
import pytest

from collect_node import plugin
from collect_node.plugin import Batch, Checkpoint, CollectContext, Retryable, RunSummary, SinkContext
from node.core.protocol.jobs import BundleReport, DoneReport, Job, JobBundle, JobKey, JobReport
from node.core.protocol.wire import pack_report
from node.execution.host import loop
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.workers.runner import Runner
from plugins.shared.network.net import NetworkRules
from tests.node.execution.conftest import job
from tests.node.execution.samples import STORES, CountSource, MemorySink, MemoryStore, registry
from tests.support.waiting import wait_until

FAULTY_JOB = JobKey("2", "run", "solo", "0")
TOKEN = (7, "node", 1)


class LoggingSource(CountSource):
    acknowledge = plugin.Source.acknowledge
    acknowledges = False

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        self.context.log("reading", of=context.request.task)
        return super().collect(context)


class TaskSink(MemorySink):
    """Stores each task separately. `trouble`: a step, and what happens to `FAULTY_JOB` at that step."""

    trouble: ClassVar[tuple[str, Any]] = ("", None)

    async def _inject_fault(self, step: str, task: str) -> None:
        where, what = self.trouble
        if (step, task) != (where, FAULTY_JOB.task):
            return
        if what == "raises":
            raise Retryable("later", after=3)
        if what == "overtaken":
            self.store.positions.setdefault(self.key, 1)
            self.store.records.setdefault(self.key, [1])
        else:
            await (asyncio.sleep(0) if what == "waits" else what.wait())

    async def open(self, context: SinkContext) -> Checkpoint:
        assert context.token == TOKEN
        self.key = (context.task, context.shard)
        await self._inject_fault("open", context.task)
        return await super().open(msgspec.structs.replace(context, run=context.task))

    async def write(self, batch: Batch) -> None:
        await self._inject_fault("write", self.key[0])
        await super().write(batch)

    async def commit(self, expected: Any, to: Checkpoint) -> None:
        await self._inject_fault("commit", self.key[0])
        await super().commit(expected, to)

    async def publish(self, run: RunSummary) -> None:
        await self._inject_fault("publish", run.task)
        await super().publish(run)


def make_solo_job(task: str, spec: Any = None, **source: Any) -> Job:
    sink = {"plugin": "memory", "store": "bundles", "refuse": [9]}
    return job({"total": 3, **source}, sink, spec=spec, key=JobKey(task, "run", "solo", "0"), token=TOKEN)


class BundleHarness:
    """Runs a bundle of four jobs and a bundle of one. `overrides` apply to the third job.

    `together`: the tasks that succeeded inside a bundle.
    """

    def __init__(self, folder: Path, **overrides: Any) -> None:
        self.jobs = [make_solo_job(task, **(overrides if task == FAULTY_JOB.task else {})) for task in "01234"]
        self.ends: dict[str, JobReport] = {}
        self.together = ""
        self.logs: list[dict[str, Any]] = []
        self.plugins = registry()
        self.plugins.add("source", "count", LoggingSource)
        self.plugins.add("sink", "memory", TaskSink)
        self.runner = Runner(
            registry=self.plugins,
            roots=FolderRoots({"default": folder}),
            secrets=Secrets(None),
            network=NetworkRules(),
            on_report=self._on_report,
            log=lambda _, **fields: self.logs.append(fields),
        )

    def _on_report(self, report: JobReport | BundleReport) -> None:
        if isinstance(report, BundleReport):
            for counts, keys in report.done:
                for key in keys:
                    self.together += key.task
                    self._on_report(DoneReport(key=key, token=TOKEN, counts=counts))
        elif report.state != "progress":
            assert self.ends.setdefault(report.key.task, report) is report

    async def start(self, *, bundled: bool = True, **first: Any) -> None:
        """`first`: options of the job from which the runner learns about the plugins."""
        STORES["bundles"] = MemoryStore()
        self.runner.submit_job(make_solo_job("first", **first))
        await wait_until(lambda: bool(self.ends.pop("first", None)), "the first job has ended")
        self.store = STORES["bundles"] = MemoryStore()
        for group in (self.jobs[:4], self.jobs[4:]):
            self.runner.submit_jobs(JobBundle(group[0], {job.key: job.spec for job in group}) if bundled else group)

    async def wait_for_results(self) -> Any:
        await wait_until(lambda: len(self.ends) == 5, "all jobs have ended")
        assert not self.runner.list_running_jobs()
        await self.runner.close()
        assert all(fields.get("of", fields["task"]) == fields["task"] for fields in self.logs)
        outcomes = {
            task: (
                end.state,
                end.counts,
                end.letters,
                end.error,
                pack_report(end).after,
                end.state == "done" or end.position,
            )
            for task, end in self.ends.items()
        }
        return outcomes, self.store.records, sorted(self.store.published, key=lambda run: run.task)


@pytest.fixture(autouse=True)
def endless_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "TURN_SECONDS", 1e9)


async def compare_with_single_jobs(folder: Path, **overrides: Any) -> str:
    single, bundled = BundleHarness(folder, **overrides), BundleHarness(folder, **overrides)
    await single.start(bundled=False)
    expected = await single.wait_for_results()
    await bundled.start()
    assert await bundled.wait_for_results() == expected
    return bundled.together


@pytest.mark.parametrize(
    ("odd", "together"),
    [
        ({}, "01234"),
        ({"total": 0}, "01324"),
        ({"total": "many"}, "0134"),
        ({"spec": {"transform": [{"plugin": "picky", "drop": 2}]}}, "0134"),
        ({"size": 1}, "014"),
        ({"pause": 0.001}, "014"),
        ({"bad": [2]}, "014"),
        ({"total": 9}, "014"),
        ({"size": 2, "fail_at": 2}, "014"),
        ({"fail_at": 0, "error": "exit"}, "014"),
    ],
    ids=str,
)
async def test_a_misbehaving_source_ends_the_same_in_a_bundle_as_alone(tmp_path: Path, odd: Any, together: str) -> None:
    assert await compare_with_single_jobs(tmp_path, **odd) == together


@pytest.mark.parametrize(
    "trouble",
    [
        *((step, what) for step in ("open", "write", "commit", "publish") for what in ("raises", "waits")),
        ("open", "overtaken"),
        ("commit", "overtaken"),
    ],
    ids=str,
)
async def test_a_misbehaving_sink_ends_the_same_in_a_bundle_as_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: Any
) -> None:
    monkeypatch.setattr(TaskSink, "trouble", trouble)
    assert await compare_with_single_jobs(tmp_path) == "014"


async def test_a_member_is_stopped_between_two_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trial = BundleHarness(tmp_path)
    await trial.start()
    monkeypatch.setattr(loop, "TURN_SECONDS", -1.0)
    while not trial.together:
        await asyncio.sleep(0)
    trial.runner.stop_job(FAULTY_JOB, drain=False)
    await trial.wait_for_results()
    assert (trial.together, trial.ends[FAULTY_JOB.task].state) == ("0134", "stopped")
    assert len(trial.store.records) == 4


@pytest.mark.parametrize(
    ("step", "state", "position"),
    [("write", "stopped", None), ("commit", "stopped", 3), ("publish", "done", 3)],
)
async def test_a_stuck_member_holds_up_no_other_and_can_be_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str, state: str, position: int | None
) -> None:
    trial, free = BundleHarness(tmp_path), asyncio.Event()
    monkeypatch.setattr(TaskSink, "trouble", (step, free))
    await trial.start()
    await wait_until(lambda: len(trial.ends) == 4, "the others have ended")
    trial.runner.stop_job(FAULTY_JOB, drain=False)
    free.set()
    await trial.wait_for_results()
    assert (trial.ends[FAULTY_JOB.task].state, trial.ends[FAULTY_JOB.task].position) == (state, position)
    assert trial.store.positions.get((FAULTY_JOB.task, "0")) == position
    assert len(trial.store.published) == 4 + (state == "done")


async def test_a_source_that_is_known_to_wait_is_never_read_twice(tmp_path: Path) -> None:
    trial = BundleHarness(tmp_path, pause=0.001)
    await trial.start(pause=0.001)
    await trial.wait_for_results()
    assert (trial.together, len(trial.logs)) == ("", 6)


async def test_a_source_that_wants_acknowledgements_gets_a_pipeline(tmp_path: Path) -> None:
    trial = BundleHarness(tmp_path)
    trial.plugins.add("source", "count", CountSource)
    await trial.start()
    await trial.wait_for_results()
    assert trial.together == ""


async def test_closing_stops_the_members(tmp_path: Path) -> None:
    trial = BundleHarness(tmp_path)
    await trial.start()
    await trial.runner.close()
    assert [end.state for end in trial.ends.values()] == ["stopped"] * 5
