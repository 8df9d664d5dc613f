"""Lists of tasks by state, and the reasons that `collect why` gives."""

import asyncio
import itertools
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.schema.tasks import TASK_STATES
from node.core.task_view import TaskReader
from node.runtime.compaction import Compactor, Pace
from node.runtime.storage import Storage
from node.services.tasks import listing
from node.services.tasks.listing import SlotSearch
from node.services.tasks.read import NO_STEWARD, TaskPlacement, explain_task
from node.services.tasks.replicas import ListTasks
from sharding.ids import parse
from tests.node.core.harness import Desk, spec
from tests.node.host import archive
from tests.node.services.turns import counted


@pytest.fixture
def desk() -> Desk:
    """With tasks in many states, in bulk and single."""
    desk = Desk()
    desk.join()
    first = desk.submit(*[spec("solo")] * 6)
    jobs = {job.key.task: job for job in desk.waiting("solo")}
    assert set(first) <= jobs.keys()
    desk.end(jobs[first[0]], written=1)
    desk.end(jobs[first[1]], "failed", error="broken", code="x", retryable=False)
    desk.end(jobs[first[2]], "progress", written=1, position=1)
    desk.wish(first[3], "pause")
    desk.wish(first[4], "cancel")
    desk.submit(spec("solo", schedule="0 0 1 1 *"), spec("count"))
    (gone,) = desk.submit(spec("solo", schedule="0 0 1 1 *"))
    desk.wish(gone, "delete")
    desk.core.executor.pause(paused=True)
    desk.step()
    desk.submit(*[spec("solo")] * 5)
    desk.step()
    return desk


@pytest.fixture
def compactor(desk: Desk, tmp_path: Path) -> Iterator[Compactor]:
    """With an empty archive."""
    storage = Storage(tmp_path)
    with closing(storage.batches.archive):
        yield Compactor(desk.core, storage, Pace(), flush_soon=desk.flush)


async def ids(desk: Desk, compactor: Compactor, **arguments: Any) -> list[str]:
    query = {"slots": list(range(8)), "limit": 100, **arguments}
    return [task.id for task in await SlotSearch(desk.core, compactor).list_by_id(ListTasks(**query))]


def state_of(desk: Desk, task: str) -> str:
    at = parse(task)
    assert at is not None
    return TaskReader(desk.core, at, desk.wall).state()[0]


async def test_a_list_by_state_has_each_task_in_that_state(desk: Desk, compactor: Compactor) -> None:
    every = await ids(desk, compactor)
    states = {task: state_of(desk, task) for task in every}
    assert {"succeeded", "failed", "running", "pending", "scheduled", "paused", "cancelled"} <= set(states.values())
    for count in (1, 2):
        for wanted in itertools.combinations(TASK_STATES, count):
            found = await ids(desk, compactor, state=list(wanted))
            assert found == [task for task in every if states[task] in wanted], wanted


async def test_a_list_by_state_reads_few_other_tasks(
    desk: Desk, compactor: Compactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk.submit(*[spec("solo")] * 50)
    desk.step()
    looked = []
    init = TaskReader.__init__

    def counting(self: TaskReader, core: Any, task: Any, *rest: Any) -> None:
        looked.append(task)
        init(self, core, task, *rest)

    monkeypatch.setattr(TaskReader, "__init__", counting)
    assert len(await ids(desk, compactor, state=["failed"])) == 1
    assert len(looked) < 15


async def test_other_work_has_turns_while_a_list_finds_nothing(
    desk: Desk, compactor: Compactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "TURN", 2)
    for _ in range(8):
        desk.submit(spec("solo"))
    found, turns = await counted(ids(desk, compactor, tenant="nobody"))
    assert found == []
    assert turns >= 4


@pytest.mark.parametrize("turns", [1, 4], ids=["before its turn", "while its tasks are read"])
async def test_a_batch_that_is_archived_while_the_list_is_made_is_listed(
    desk: Desk, compactor: Compactor, monkeypatch: pytest.MonkeyPatch, turns: int
) -> None:
    monkeypatch.setattr(listing, "TURN", 1)
    replicator = desk.core.replicator
    slot, name = next(
        (slot, name)
        for slot, ledger in replicator.ledgers.items()
        for name, batch in ledger.batches.items()
        if len(batch.present) == 6
    )
    before = await ids(desk, compactor, slots=[slot])
    pending = asyncio.create_task(ids(desk, compactor, slots=[slot]))
    for _ in range(turns):
        await asyncio.sleep(0)
    archive(compactor, slot, name)
    assert name not in replicator.ledger(slot).batches
    assert await pending == before


@pytest.mark.parametrize("steward", [None, "a"])
def test_a_scheduled_task_without_a_steward_says_so_first(desk: Desk, steward: str | None) -> None:
    (task_id,) = desk.submit(spec("solo", schedule="0 0 1 1 *"))
    task = msgspec.structs.replace(desk.reader(task_id).task(), reason=None, steward=steward)
    found = explain_task(TaskPlacement(task, [], [], [])).reasons
    assert found[0] == (NO_STEWARD if steward is None else f"it runs next at {task.next_run_at}")
    assert found[-1] == f"it runs next at {task.next_run_at}"


@pytest.mark.parametrize("limit", ["LARGE_ROW", "LARGEST_ROW"])
async def test_a_large_batch_is_read_after_a_compaction(
    desk: Desk, compactor: Compactor, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From the archive, unless its row would not fit into a message."""
    monkeypatch.setattr(f"node.runtime.compaction.{limit}", 1)
    (task,) = desk.submit(spec("many"))
    desk.wish(task, "cancel")
    desk.step(20, pace=20)
    slot, batch, _ = desk.reader(task).id
    compactor.compact(slot)
    assert (compactor.find(slot, batch) is None) == (limit == "LARGEST_ROW")
    assert compactor.read(slot, batch) is compactor.read(slot, batch)
    assert task in await ids(desk, compactor, state=["cancelled"])
