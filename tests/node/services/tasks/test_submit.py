"""Submits through two replicas: conflicting requests under one key or name, and requests that arrive again late."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from collect_node.schema.tasks import Task
from node.core import user_facts
from node.problems import Refused
from node.service import Host
from node.services.tasks.control import ControlOptions, ControlTask
from node.services.tasks.read import TaskPlacement, explain_task
from node.services.tasks.replicas import ReadTask
from node.services.tasks.submit import CreateTasks
from state.facts import CommandFact
from tests.node.core.harness import Desk, member, run_all, settle, spec
from tests.node.host import host_of
from tests.node.services.tasks.test_replicas import serve_tasks
from tests.node.wire import Wire

MINE, OTHER = spec(), spec(priority=7)


class Pair:
    """`id`: the task that was submitted last."""

    def __init__(self, desks: list[Desk], hosts: list[Host]) -> None:
        self.desks, self.replicas = desks, [serve_tasks(host).host.rpc for host in hosts]
        self.id = ""

    def wishes(self, at: int) -> list[CommandFact]:
        batch, place = self.desks[at].batch(self.id)
        return batch.tasks[place].commands

    async def submit(self, at: int, raw: bytes, name: str | None, key: str = "k") -> Any:
        (part,) = user_facts.group([raw], tenant="t", key=key, region="local", name=name, slots=8)
        self.id = part.ids[0]
        call = CreateTasks(
            submissions=[part], tenant="t", key=key, origin="ab"[at], roots={}, durability=None, force=False
        )
        return await self.replicas[at].call_here(call)

    async def submit_both(self, name: str | None) -> list[Any]:
        """Different tasks, one through each replica, at the same time."""
        both = (self.submit(0, MINE, name), self.submit(1, OTHER, name))
        return list(await asyncio.gather(*both, return_exceptions=True))

    async def read(self) -> list[Task]:
        return [await replica.call_here(ReadTask(self.id)) for replica in self.replicas]


@asynccontextmanager
async def pair(folder: Path, *, connected: bool) -> AsyncIterator[Pair]:
    """`connected`: a write reaches the other replica before its client is answered. Otherwise `settle` delivers it."""
    desks = [Desk("a"), Desk("b")]
    for desk in desks:
        desk.join(member("a"), member("b"))
    settle(*desks)
    run_all(desks, 3.0)
    async with AsyncExitStack() as stack:
        hosts, wire = [], Wire()
        for desk in desks:
            wait = (lambda: settle(*desks)) if connected else desk.step
            hosts.append(await stack.enter_async_context(host_of(desk, folder, wire, wait=wait)))
        yield Pair(desks, hosts)


@pytest.mark.parametrize(("name", "kind"), [(None, "key-reused"), ("weather", "other-spec")])
async def test_one_of_two_conflicting_requests_is_refused(tmp_path: Path, name: str | None, kind: str) -> None:
    async with pair(tmp_path, connected=True) as both:
        won, lost = await both.submit_both(name)
        assert won.created
        assert isinstance(lost, Refused)
        assert (lost.problem.status, lost.problem.type.rpartition(":")[2]) == (409, kind)
        assert [task.priority for task in await both.read()] == [5, 5]


@pytest.mark.parametrize("name", [None, "weather"])
async def test_an_accepted_request_that_lost_is_a_warning(tmp_path: Path, name: str | None) -> None:
    """The replicas learn of each other's request after both clients were answered."""
    async with pair(tmp_path, connected=False) as both:
        answers = await both.submit_both(name)
        assert [answer.created for answer in answers] == [True, True]
        assert [answer.tasks[0].priority for answer in answers] == [5, 7]
        assert [task.warnings for task in await both.read()] == [[], []]
        settle(*both.desks)
        tasks = await both.read()
        assert [task.priority for task in tasks] == [5, 5]
        for task in tasks:
            (warning,) = task.warnings
            reused = "name" if name else "Idempotency-Key"
            assert warning.startswith(f"another request with this {reused} and a different spec")
            assert warning.endswith("through node b: this spec counts, but a run that has begun may use the other one")
        with pytest.raises(Refused) as caught:
            await both.submit(1, OTHER, name)
        assert caught.value.problem.status == 409, "the same request again is refused"
        assert not (await both.submit(0, MINE, name)).created
        assert tasks[0].warnings[0] in explain_task(TaskPlacement(tasks[0], [], [], [])).reasons


async def test_the_steward_goes_on_with_the_request_that_won(tmp_path: Path) -> None:
    """Half of the slots are stewarded by the node whose request lost."""
    scheduled = [spec(schedule="0 0 1 1 *", priority=priority) for priority in (5, 7)]
    async with pair(tmp_path, connected=False) as both:
        for name in "abcdefgh":
            await asyncio.gather(*(both.submit(at, raw, name) for at, raw in enumerate(scheduled)))
        settle(*both.desks)
        live = [task for desk in both.desks for task in desk.core.table.tasks.values()]
        assert [task.priority for task in live] == [5] * 8
        assert all(desk.core.table.tasks for desk in both.desks), "both are stewards"


async def test_one_request_through_two_replicas_is_one_task(tmp_path: Path) -> None:
    async with pair(tmp_path, connected=False) as both:
        answers = await asyncio.gather(both.submit(0, MINE, None), both.submit(1, MINE, None))
        assert [answer.created for answer in answers] == [True, True]
        settle(*both.desks)
        assert [task.warnings for task in await both.read()] == [[], []]


async def test_a_resume_counts_on_a_replica_that_does_not_know_of_the_pause(tmp_path: Path) -> None:
    async with pair(tmp_path, connected=False) as both:
        await both.submit(0, MINE, None)
        settle(*both.desks)
        for at, action in ((0, "pause"), (1, "resume")):
            await both.replicas[at].call_here(ControlTask(both.id, action, ControlOptions(), key=action))
        settle(*both.desks)
        assert [task.state == "paused" for task in await both.read()] == [False, False]


@pytest.mark.parametrize("at", [0, 1])
async def test_a_late_repetition_does_not_bring_a_deleted_task_back(tmp_path: Path, at: int) -> None:
    """A node that stood still sends it, for example."""
    async with pair(tmp_path, connected=True) as both:
        assert (await both.submit(0, MINE, "weather")).created
        both.desks[0].wish(both.id, "delete")
        settle(*both.desks)
        with pytest.raises(Refused, match="since been deleted") as caught:
            await both.submit(at, MINE, "weather")
        assert caught.value.problem.status == 409
        assert not [wish.kind for wish in both.wishes(at) if wish.kind != "delete"]


async def test_nor_does_the_repetition_of_a_request_that_brought_it_back_before(tmp_path: Path) -> None:
    async with pair(tmp_path, connected=True) as both:
        await both.submit(0, MINE, "weather")
        both.desks[0].wish(both.id, "delete")
        assert (await both.submit(0, MINE, "weather", key="second")).created
        both.desks[0].wish(both.id, "delete")
        with pytest.raises(Refused, match="since been deleted"):
            await both.submit(0, MINE, "weather", key="second")
        assert (await both.submit(0, MINE, "weather", key="third")).created


@pytest.mark.parametrize("name", [None, "weather"])
async def test_a_repeated_request_counts_only_disks_that_have_the_task(tmp_path: Path, name: str | None) -> None:
    async with pair(tmp_path, connected=False) as both:
        both.desks[0].durable = False
        for _ in range(2):
            with pytest.raises(Refused, match="could not write its log"):
                await both.submit(0, MINE, name)
        both.desks[0].durable = True
        both.desks[0].synced()
        assert (await both.submit(0, MINE, name)).level == 1
        settle(*both.desks)
        async with asyncio.timeout(60):  # a replica that is slow to answer does not count
            while (await both.submit(0, MINE, name)).level < 2:
                pass
