"""Which replica's answer counts, in particular the answer that a task does not exist."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gossip.identity import NodeId
from gossip.member import MemberState
from node.base.calls import CallHandler
from node.base.problems import Refused, build_refusal
from node.security.roster import RosterEntry
from node.services.tasks.queries.listing import TaskSelector
from node.services.tasks.queries.read import ReadRuns
from node.services.tasks.service import TaskService
from node.services.tasks.storage.replicas import TaskRef
from sharding.ids import TaskId
from tests.node.core.harness import CoreHarness, make_member, make_spec
from tests.node.host import open_host
from tests.node.services.tasks.serving import make_node_in_mesh, serve_tasks, service_of
from tests.node.wire import FakeRpcNetwork

UNKNOWN_TASK = "local-003-aaaaaaaaaaaaa000"


async def get_error_status(service: TaskService, task: str) -> int:
    with pytest.raises(Refused) as refused:
        await service.reads.read_runs(TaskRef(task))
    return refused.value.problem.status


@pytest.mark.parametrize(("names", "status"), [("a", 404), ("ab", 503)])
async def test_a_task_is_absent_only_if_every_live_replica_says_so(tmp_path: Path, names: str, status: int) -> None:
    """Node b does not answer."""
    async with service_of(make_node_in_mesh(*names), tmp_path) as service:
        assert await get_error_status(service, UNKNOWN_TASK) == status


@pytest.mark.parametrize(("state", "status"), [(MemberState.DEAD, 503), (MemberState.LEFT, 404)])
async def test_a_task_of_an_unreachable_region_may_exist(tmp_path: Path, state: MemberState, status: int) -> None:
    """The copy in this region may lack what was accepted in the last seconds."""
    far = make_member("b", state=state)
    far = msgspec.structs.replace(far, meta=msgspec.structs.replace(far.meta, region="eu"))
    harness = CoreHarness("a")
    harness.set_members(make_member("a"), far)
    async with service_of(harness, tmp_path) as service:
        assert await get_error_status(service, "eu-003-aaaaaaaaaaaaa000") == status


async def test_a_node_that_has_just_started_does_not_say_that_a_task_is_absent(tmp_path: Path) -> None:
    """It has met no other node yet. The others may know the task."""
    harness = make_node_in_mesh("a")
    (task,) = harness.submit(make_spec())
    async with open_host(harness, tmp_path) as host:
        host.roster.merge_entries([RosterEntry(public_key=letter * 40, name="") for letter in (b"A", b"B")])
        service = serve_tasks(host)
        assert await get_error_status(service, UNKNOWN_TASK) == 503
        assert await service.reads.read_runs(TaskRef(task)) == [], "it answers about the tasks that it knows"
        with pytest.raises(Refused, match="comparing its state with its peers"):
            await service.lists.fetch_page(TaskSelector(), limit=100)


async def test_all_other_replicas_are_asked_at_once(tmp_path: Path) -> None:
    """Node a does not know the task. Each other node answers only when both have been asked."""
    both_asked = asyncio.Barrier(2)
    wire, knowing = FakeRpcNetwork(), set[str]()

    def answer(name: str) -> Any:
        async def runs(call: ReadRuns) -> Any:
            await both_asked.wait()
            if name not in knowing:
                raise build_refusal(404, "not-found", f"node {name} has no {call.id}")
            return []

        return CallHandler(ReadRuns, runs)

    for name in ("b", "c"):
        wire.add_node(NodeId(name), {"runs": answer(name)})
    harness = make_node_in_mesh("a", "b", "c")
    slot = next(slot for slot in range(8) if harness.core.find_steward(slot) == harness.core.me)
    task = str(TaskId(slot, "aaaaaaaaaaaaa", 0))
    async with service_of(harness, tmp_path, wire) as service:
        assert await get_error_status(service, task) == 404
        knowing.add("c")
        assert await service.reads.read_runs(TaskRef(task)) == []
