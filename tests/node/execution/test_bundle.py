"""A bundle gives what its jobs give one by one, whatever happens to a member."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, ClassVar

import msgspec
import pytest

from collect_node import plugin
from collect_node.plugin import Batch, Checkpoint, CollectContext, Retryable, RunSummary, SinkContext
from node.core.protocol.jobs import Bundle, BundleReport, Job, JobKey, Report
from node.execution import loop
from node.execution.roots import FolderRoots
from node.execution.runner import Runner
from node.execution.secrets import Secrets
from plugins.net import NetworkRules
from tests.node.execution.conftest import job
from tests.node.execution.samples import STORES, CountSource, MemorySink, Store, registry
from tests.node.transport.kit import until

ODD = JobKey("2", "run", "solo", "0")
TOKEN = (7, "node", 1)


class Source(CountSource):
    acknowledge = plugin.Source.acknowledge

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        self.context.log("reading", of=context.request.task)
        return super().collect(context)


class TaskSink(MemorySink):
    """Keeps tasks apart. `trouble`: (step, what happens there to the task ODD)."""

    trouble: ClassVar[tuple[str, Any]] = ("", None)

    async def _at(self, step: str, task: str) -> None:
        where, what = self.trouble
        if (step, task) != (where, ODD.task):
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
        await self._at("open", context.task)
        return await super().open(msgspec.structs.replace(context, run=context.task))

    async def write(self, batch: Batch) -> None:
        await self._at("write", self.key[0])
        await super().write(batch)

    async def commit(self, expected: Any, to: Checkpoint) -> None:
        await self._at("commit", self.key[0])
        await super().commit(expected, to)

    async def publish(self, run: RunSummary) -> None:
        await self._at("publish", run.task)
        await super().publish(run)


def solo(task: str, spec: Any = None, **source: Any) -> Job:
    sink = {"plugin": "memory", "store": "bundles", "refuse": [9]}
    return job({"total": 3, **source}, sink, spec=spec, key=JobKey(task, "run", "solo", "0"), token=TOKEN)


class Trial:
    """A bundle of four jobs, the third `odd`, and a bundle of one. `together`: those that succeeded in a bundle."""

    def __init__(self, folder: Path, **odd: Any) -> None:
        self.jobs = [solo(task, **(odd if task == ODD.task else {})) for task in "01234"]
        self.ends: dict[str, Report] = {}
        self.together = ""
        self.logs: list[dict[str, Any]] = []
        self.plugins = registry()
        self.plugins.add("collector", "count", Source)
        self.plugins.add("sink", "memory", TaskSink)
        self.runner = Runner(
            registry=self.plugins,
            roots=FolderRoots({"default": folder}),
            secrets=Secrets(None),
            network=NetworkRules(),
            on_report=self._hear,
            log=lambda _, **fields: self.logs.append(fields),
        )

    def _hear(self, report: Report | BundleReport) -> None:
        if isinstance(report, BundleReport):
            for counts, keys in report.done:
                for key in keys:
                    self.together += key.task
                    self._hear(Report(key=key, state="done", token=TOKEN, counts=counts))
        elif report.state != "progress":
            assert self.ends.setdefault(report.key.task, report) is report

    async def start(self, *, bundled: bool = True, **first: Any) -> None:
        """`first`: options of the job from which the runner learns about the plugins."""
        STORES["bundles"] = Store()
        self.runner.submit(solo("first", **first))
        await until(lambda: bool(self.ends.pop("first", None)), "the first job has ended")
        self.store = STORES["bundles"] = Store()
        for some in (self.jobs[:4], self.jobs[4:]):
            self.runner.submit_many(Bundle(some[0], {job.key: job.spec for job in some}) if bundled else some)

    async def result(self) -> Any:
        await until(lambda: len(self.ends) == 5, "all jobs have ended")
        assert not self.runner.running()
        await self.runner.close()
        assert all(fields.get("of", fields["task"]) == fields["task"] for fields in self.logs)
        told = {
            task: (
                end.state,
                end.counts,
                end.letters,
                end.error,
                end.after,
                end.state == "done" or end.position,
            )
            for task, end in self.ends.items()
        }
        return told, self.store.records, sorted(self.store.published, key=lambda run: run.task)


@pytest.fixture(autouse=True)
def endless_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "TURN", 1e9)


async def compared(folder: Path, **odd: Any) -> str:
    single, bundled = Trial(folder, **odd), Trial(folder, **odd)
    await single.start(bundled=False)
    expected = await single.result()
    await bundled.start()
    assert await bundled.result() == expected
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
async def test_an_odd_source_ends_as_it_does_alone(tmp_path: Path, odd: Any, together: str) -> None:
    assert await compared(tmp_path, **odd) == together


@pytest.mark.parametrize(
    "trouble",
    [
        *((step, what) for step in ("open", "write", "commit", "publish") for what in ("raises", "waits")),
        ("open", "overtaken"),
        ("commit", "overtaken"),
    ],
    ids=str,
)
async def test_an_odd_sink_ends_as_it_does_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: Any) -> None:
    monkeypatch.setattr(TaskSink, "trouble", trouble)
    assert await compared(tmp_path) == "014"


async def test_a_member_is_stopped_between_two_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trial = Trial(tmp_path)
    await trial.start()
    monkeypatch.setattr(loop, "TURN", -1.0)
    while not trial.together:
        await asyncio.sleep(0)
    trial.runner.stop_job(ODD, drain=False)
    await trial.result()
    assert (trial.together, trial.ends[ODD.task].state) == ("0134", "stopped")
    assert len(trial.store.records) == 4


@pytest.mark.parametrize(
    ("step", "state", "position"),
    [("write", "stopped", None), ("commit", "stopped", 3), ("publish", "done", 3)],
)
async def test_a_stuck_member_holds_up_no_other_and_can_be_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str, state: str, position: int | None
) -> None:
    trial, free = Trial(tmp_path), asyncio.Event()
    monkeypatch.setattr(TaskSink, "trouble", (step, free))
    await trial.start()
    await until(lambda: len(trial.ends) == 4, "the others have ended")
    trial.runner.stop_job(ODD, drain=False)
    free.set()
    await trial.result()
    assert (trial.ends[ODD.task].state, trial.ends[ODD.task].position) == (state, position)
    assert trial.store.positions.get((ODD.task, "0")) == position
    assert len(trial.store.published) == 4 + (state == "done")


async def test_a_source_that_is_known_to_wait_is_never_read_twice(tmp_path: Path) -> None:
    trial = Trial(tmp_path, pause=0.001)
    await trial.start(pause=0.001)
    await trial.result()
    assert (trial.together, len(trial.logs)) == ("", 6)


async def test_a_source_that_wants_acknowledgements_gets_a_pipeline(tmp_path: Path) -> None:
    trial = Trial(tmp_path)
    trial.plugins.add("collector", "count", CountSource)
    await trial.start()
    await trial.result()
    assert trial.together == ""


async def test_closing_stops_the_members(tmp_path: Path) -> None:
    trial = Trial(tmp_path)
    await trial.start()
    await trial.runner.close()
    assert [end.state for end in trial.ends.values()] == ["stopped"] * 5
