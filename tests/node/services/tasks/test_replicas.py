"""Which replica's answer counts, in particular the answer that a task does not exist."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gossip.identity import NodeId
from gossip.member import State
from node.calls import CallHandler
from node.problems import Refused, refuse
from node.security.roster import Entry
from node.service import Host
from node.services.tasks.listing import TaskFilter
from node.services.tasks.read import ReadRuns
from node.services.tasks.replicas import TaskRef
from node.services.tasks.service import Tasks
from sharding.ids import TaskId
from tests.node.core.harness import Desk, member, settle, spec
from tests.node.host import host_of
from tests.node.wire import Wire

ABSENT = "local-003-aaaaaaaaaaaaa000"


def node_of(*names: str) -> Desk:
    """Node a in a mesh of these nodes."""
    desk = Desk("a")
    desk.join(*(member(name) for name in names))
    settle(desk)
    return desk


def serve_tasks(host: Host) -> Tasks:
    host.settings.declare(Tasks.settings)
    service = Tasks(host)
    host.rpc.serve(service.calls)
    return service


@asynccontextmanager
async def service_of(desk: Desk, folder: Path, wire: Wire | None = None) -> AsyncIterator[Tasks]:
    async with host_of(desk, folder, wire) as host:
        yield serve_tasks(host)


async def status_of(service: Tasks, task: str) -> int:
    with pytest.raises(Refused) as refused:
        await service.reads.read_runs(TaskRef(task))
    return refused.value.problem.status


@pytest.mark.parametrize(("names", "status"), [("a", 404), ("ab", 503)])
async def test_a_task_is_absent_only_if_every_live_replica_says_so(tmp_path: Path, names: str, status: int) -> None:
    """Node b does not answer."""
    async with service_of(node_of(*names), tmp_path) as service:
        assert await status_of(service, ABSENT) == status


@pytest.mark.parametrize(("state", "status"), [(State.DEAD, 503), (State.LEFT, 404)])
async def test_a_task_of_an_unreachable_region_may_exist(tmp_path: Path, state: State, status: int) -> None:
    """The copy in this region may lack what was accepted in the last seconds."""
    far = member("b", state=state)
    far = msgspec.structs.replace(far, meta=msgspec.structs.replace(far.meta, region="eu"))
    desk = Desk("a")
    desk.join(member("a"), far)
    async with service_of(desk, tmp_path) as service:
        assert await status_of(service, "eu-003-aaaaaaaaaaaaa000") == status


async def test_a_node_that_has_just_started_does_not_say_that_a_task_is_absent(tmp_path: Path) -> None:
    """It has met no other node yet. The others may know the task."""
    desk = node_of("a")
    (task,) = desk.submit(spec())
    async with host_of(desk, tmp_path) as host:
        host.roster.join([Entry(public_key=letter * 40, name="") for letter in (b"A", b"B")])
        service = serve_tasks(host)
        assert await status_of(service, ABSENT) == 503
        assert await service.reads.read_runs(TaskRef(task)) == [], "it answers about the tasks that it knows"
        with pytest.raises(Refused, match="comparing its state with its peers"):
            await service.lists.fetch_page(TaskFilter(), limit=100)


async def test_all_other_replicas_are_asked_at_once(tmp_path: Path) -> None:
    """Node a does not know the task. Each other node answers only when both have been asked."""
    both_asked = asyncio.Barrier(2)
    wire, knowing = Wire(), set[str]()

    def answer(name: str) -> Any:
        async def runs(call: ReadRuns) -> Any:
            await both_asked.wait()
            if name not in knowing:
                raise refuse(404, "not-found", f"node {name} has no {call.id}")
            return []

        return CallHandler(ReadRuns, runs)

    for name in ("b", "c"):
        wire.join(NodeId(name), {"runs": answer(name)})
    desk = node_of("a", "b", "c")
    slot = next(slot for slot in range(8) if desk.core.steward_of(slot) == desk.core.me)
    task = str(TaskId(slot, "aaaaaaaaaaaaa", 0))
    async with service_of(desk, tmp_path, wire) as service:
        assert await status_of(service, task) == 404
        knowing.add("c")
        assert await service.reads.read_runs(TaskRef(task)) == []
