"""The index of tasks equals a full scan, reads only what has changed, and works in turns with other work."""

import random
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pyroaring import BitMap

from node.base.calls import ListSortedTasks
from node.core.task_view import TaskReader
from node.core.user_facts import build_bulk_command_fact
from node.runtime import task_index
from node.runtime.compaction import Compactor
from node.runtime.task_index import TaskCounts, TaskIndex
from node.services.tasks.queries import listing
from node.services.tasks.queries.listing import SlotSearch, SummarizeFailures
from node.services.tasks.storage.replicas import ListTasks
from sharding.ids import parse_task_id
from state.commands import COMMAND_TYPES
from state.storage.archive import ArchiveRow, compress_facts
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.host import open_host
from tests.node.services.tasks.reading import get_task_state, harness, list_task_ids
from tests.node.services.turns import count_loop_turns
from tests.sim.index import compare_index

__all__ = ["harness"]


@pytest.fixture
async def compactor(harness: CoreHarness, tmp_path: Path) -> AsyncIterator[Compactor]:
    """Of a node that has seven more tasks in its archive, of another tenant."""
    async with open_host(harness, tmp_path) as host:
        row = ArchiveRow("archived", 1, False, "sales", None, {"succeeded": 7, "failed": 0}, compress_facts([]))
        host.driver.storage.submissions.put(0, row)
        yield host.driver.compactor


@pytest.fixture
def counts(compactor: Compactor) -> TaskCounts:
    return TaskCounts(TaskIndex(compactor))


async def test_every_task_is_counted_in_its_state(
    harness: CoreHarness, compactor: Compactor, counts: TaskCounts
) -> None:
    expected = Counter({("sales", "succeeded"): 7})
    expected.update(("t", get_task_state(harness, task)) for task in await list_task_ids(harness, compactor))
    assert len(expected) > 6
    assert await counts.read() == expected


async def test_counting_tasks_yields_to_the_event_loop(
    harness: CoreHarness, counts: TaskCounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_index, "YIELD_AFTER", 0)
    for _ in range(10):
        harness.submit(make_spec("solo", schedule="0 0 1 1 *"))
    harness.advance()
    _, turns = await count_loop_turns(counts.read())
    assert turns > 5


def send_bulk_command(harness: CoreHarness, compactor: Compactor, task: str, rng: random.Random) -> None:
    """Send a command to the task and those before it in its submission."""
    at = parse_task_id(task)
    assert at is not None
    compactor.restore_submission(at.slot, at.submission)
    kind = rng.choice(["pause", "resume", "cancel", "delete", "fail", "fail", "requeue"])
    fact = build_bulk_command_fact(
        harness.core.replicator.ensure_ledger(at.slot), at.submission, BitMap(range(at.task_index + 1)),
        msgspec.convert({"error": "gone: 3"}, COMMAND_TYPES[kind]), writer=harness.core.writer, key=str(rng.random()),
        now_ms=harness.wall,
    )  # fmt: skip
    harness.core.write_facts(at.slot, [fact], harness.now, harness.wall)


def take_random_step(harness: CoreHarness, compactor: Compactor, tasks: list[str], rng: random.Random) -> None:  # noqa: C901
    jobs = list(harness.find_jobs("solo"))
    steps = ["submit", "submit", "schedule", "command", "bulk", "tenant", "job", "job", "pause", "wait", "compact"]
    match rng.choice(steps):
        case "submit":
            specs = [make_spec("solo", priority=rng.choice([2, 7])) for _ in range(rng.randint(1, 6))]
            tasks += harness.submit(*specs, tenant=rng.choice("tu"))
        case "schedule":
            tasks += harness.submit(make_spec("solo", schedule="* * * * *"), name=f"feed-{len(tasks)}")
        case "command" if tasks:
            task = rng.choice(tasks)
            at = parse_task_id(task)
            assert at is not None
            compactor.restore_submission(at.slot, at.submission)
            harness.send_command(task, rng.choice(["pause", "resume", "cancel", "delete"]))
        case "bulk" if tasks:
            send_bulk_command(harness, compactor, rng.choice(tasks), rng)
        case "tenant":
            harness.core.set_paused_tenants(rng.choice([{}, {}, {"u": "ann"}]), harness.now, harness.wall)
        case "job":
            for job in rng.sample(jobs, min(4, len(jobs))):
                state = rng.choice(["done", "done", "progress", "failed"])
                error = {"error": rng.choice(["gone: 1", "gone: 2", "slow"]), "retryable": rng.random() < 0.3}
                fields: dict[str, Any] = error if state == "failed" else {}
                harness.end_job(job, state, written=rng.randint(0, 3), **fields)
        case "pause":
            harness.core.executor.set_paused(paused=rng.random() < 0.3)
        case "wait":
            harness.advance(rng.choice([0.1, 20.0, 60.0]), pace=5.0)
        case "compact":
            for job in jobs[: rng.choice([0, len(jobs)])]:
                harness.end_job(job, written=rng.randint(0, 3))
            harness.advance(15.0, pace=5.0)  # a submission is archived only when it has settled
            for slot in list(harness.core.replicator.ledgers):
                compactor.compact_slot(slot)
    harness.advance()


@pytest.mark.costly
@pytest.mark.parametrize(("seed", "cached_items"), [(1, 1000), (2, 1000), (3, 8)])
@pytest.mark.core("3-8")
async def test_the_index_equals_a_full_scan_after_each_step(
    seed: int, cached_items: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_index, "MAX_CACHED_ARCHIVE_ITEMS", cached_items)
    monkeypatch.setattr(listing, "MIN_SORTED_GROUPS", 0)
    harness = CoreHarness()
    harness.set_members()
    rng = random.Random(seed)
    tasks: list[str] = []
    async with open_host(harness, tmp_path) as host:
        compactor = host.driver.compactor
        for _ in range(60):
            take_random_step(harness, compactor, tasks, rng)
            states = compare_index(host.driver.index, list(range(8)))
            assert await host.counts.read() == states
        assert compactor.submissions.archive.counts


async def test_a_repeated_search_reads_only_the_tasks_of_its_answer(
    harness: CoreHarness, compactor: Compactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    for job in harness.find_jobs("solo") + harness.find_jobs("plan"):
        harness.send_command(job.key.task, "cancel")
    harness.submit(*[make_spec("solo", schedule="0 0 1 1 *")] * 30, *[make_spec("solo")] * 300)
    harness.advance()
    index = TaskIndex(compactor)
    search = SlotSearch(index)
    slots = list(range(8))

    async def watch() -> int:
        """Return how many failed tasks the answer has labels for."""
        await TaskCounts(index).read()
        await search.list_by_id(ListTasks(slots=slots, limit=5, tenant="t", state=("partial",)))
        await search.list_sorted(ListSortedTasks(slots=slots, limit=5, tenant="t", sort="next"))
        parts = await search.summarize_failures(SummarizeFailures(slots=slots, limit=0, state=("failed",), tenant="t"))
        return sum(len(part.labels) for part in parts)

    await watch()
    opened = []
    init = TaskReader.__init__

    def count_reader(self: TaskReader, *arguments: Any) -> None:
        opened.append(self)
        init(self, *arguments)

    monkeypatch.setattr(TaskReader, "__init__", count_reader)
    labels = await watch()
    assert (len(opened), labels) == (6 + 1, 1)


async def test_a_schedule_that_no_steward_has_adopted_is_not_pending(tmp_path: Path) -> None:
    """A replica answers for a steward that is down, and has neither facts nor a live task for a new schedule."""
    harness = CoreHarness()
    harness.set_members()
    harness.core.executor.set_paused(paused=True)
    async with open_host(harness, tmp_path) as host:
        harness.submit(make_spec("solo"), make_spec("solo", schedule="0 0 1 1 *"), make_spec("solo", schedule="manual"))
        harness.advance()
        slots = list(harness.core.scheduler.owned_slots)
        for slot in slots:
            harness.core.steward._release_slot(slot)

        assert compare_index(TaskIndex(host.driver.compactor), slots) == {("t", "pending"): 1, ("t", "scheduled"): 2}


async def test_a_run_that_began_in_the_future_gets_its_lag_when_that_time_comes(tmp_path: Path) -> None:
    """The node that ran it had a clock that was ahead."""
    harness = CoreHarness()
    harness.set_members()
    async with open_host(harness, tmp_path) as host:
        tasks = harness.submit(*[make_spec("solo", schedule="0 0 1 1 *")] * 10)
        harness.advance()
        harness.send_command(max(tasks), "run", run="second")  # without a lag, it is not on the first page
        harness.advance()
        [job] = harness.find_jobs("solo")
        harness.end_job(job)
        harness.advance()

        for step_ms in (-60_000, 60_000):
            harness.core.scheduler.wall_ms += step_ms
            compare_index(host.driver.index, list(range(8)))
