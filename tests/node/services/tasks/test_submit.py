"""Submits through two replicas: conflicting requests under one key or name, and requests that arrive again late."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from collect_node.schema.tasks import Task
from node.base.problems import Refused
from node.core import user_facts
from node.service import ServiceHost
from node.services.tasks.control.changer import ControlTask
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.create.submit import CreateTasks
from node.services.tasks.queries.read import TaskPlacement, explain_task
from node.services.tasks.storage.replicas import ReadTask
from state.facts import CommandFact
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.node.host import open_host
from tests.node.services.tasks.serving import serve_tasks
from tests.node.wire import FakeRpcNetwork
from tests.support.waiting import HANG_TIMEOUT

FIRST_SPEC, SECOND_SPEC = make_spec(), make_spec(priority=7)


class ReplicaPair:
    """`id`: the task that was submitted last."""

    def __init__(self, harnesses: list[CoreHarness], hosts: list[ServiceHost]) -> None:
        self.harnesses, self.replicas = harnesses, [serve_tasks(host).host.rpc for host in hosts]
        self.id = ""

    def get_commands(self, at: int) -> list[CommandFact]:
        submission, place = self.harnesses[at].locate_task(self.id)
        return submission.tasks[place].commands

    async def submit(self, at: int, raw: bytes, name: str | None, key: str = "k") -> Any:
        (part,) = user_facts.split_submit([raw], tenant="t", key=key, region="local", name=name, slots=8)
        self.id = part.ids[0]
        call = CreateTasks(
            submissions=[part], tenant="t", key=key, origin="ab"[at], roots={}, durability=None, force=False
        )
        return await self.replicas[at].call_local(call)

    async def submit_both(self, name: str | None) -> list[Any]:
        """Different tasks, one through each replica, at the same time."""
        both = (self.submit(0, FIRST_SPEC, name), self.submit(1, SECOND_SPEC, name))
        return list(await asyncio.gather(*both, return_exceptions=True))

    async def read_tasks(self) -> list[Task]:
        return [await replica.call_local(ReadTask(self.id)) for replica in self.replicas]


@asynccontextmanager
async def open_replica_pair(folder: Path, *, connected: bool) -> AsyncIterator[ReplicaPair]:
    """`connected`: a write reaches the other replica before its client is answered. Otherwise `deliver_messages`
    delivers it.
    """
    harnesses = [CoreHarness("a"), CoreHarness("b")]
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
    deliver_messages(*harnesses)
    advance_all(harnesses, 3.0)
    async with AsyncExitStack() as stack:
        hosts, wire = [], FakeRpcNetwork()
        for harness in harnesses:
            wait = (lambda: deliver_messages(*harnesses)) if connected else harness.advance
            hosts.append(await stack.enter_async_context(open_host(harness, folder, wire, wait=wait)))
        yield ReplicaPair(harnesses, hosts)


@pytest.mark.parametrize(("name", "kind"), [(None, "key-reused"), ("weather", "other-spec")])
async def test_one_of_two_conflicting_requests_is_refused(tmp_path: Path, name: str | None, kind: str) -> None:
    async with open_replica_pair(tmp_path, connected=True) as both:
        won, lost = await both.submit_both(name)
        assert won.created
        assert isinstance(lost, Refused)
        assert (lost.problem.status, lost.problem.type.rpartition(":")[2]) == (409, kind)
        assert [task.priority for task in await both.read_tasks()] == [5, 5]


@pytest.mark.parametrize("name", [None, "weather"])
async def test_an_accepted_request_that_lost_is_a_warning(tmp_path: Path, name: str | None) -> None:
    """The replicas learn of each other's request after both clients were answered."""
    async with open_replica_pair(tmp_path, connected=False) as both:
        answers = await both.submit_both(name)
        assert [answer.created for answer in answers] == [True, True]
        assert [answer.tasks[0].priority for answer in answers] == [5, 7]
        assert [task.warnings for task in await both.read_tasks()] == [[], []]
        deliver_messages(*both.harnesses)
        tasks = await both.read_tasks()
        assert [task.priority for task in tasks] == [5, 5]
        for task in tasks:
            (warning,) = task.warnings
            reused = "name" if name else "Idempotency-Key"
            assert warning.startswith(f"another request with this {reused} and a different spec")
            assert warning.endswith("through node b: this spec counts, but a run that has begun may use the other one")
        with pytest.raises(Refused) as caught:
            await both.submit(1, SECOND_SPEC, name)
        assert caught.value.problem.status == 409, "the same request again is refused"
        assert not (await both.submit(0, FIRST_SPEC, name)).created
        assert tasks[0].warnings[0] in explain_task(TaskPlacement(tasks[0], [], [], [])).reasons


async def test_the_steward_goes_on_with_the_request_that_won(tmp_path: Path) -> None:
    """Half of the slots are stewarded by the node whose request lost."""
    scheduled = [make_spec(schedule="0 0 1 1 *", priority=priority) for priority in (5, 7)]
    async with open_replica_pair(tmp_path, connected=False) as both:
        for name in "abcdefgh":
            await asyncio.gather(*(both.submit(at, raw, name) for at, raw in enumerate(scheduled)))
        deliver_messages(*both.harnesses)
        live = [task for harness in both.harnesses for task in harness.core.scheduler.tasks.values()]
        assert [task.priority for task in live] == [5] * 8
        assert all(harness.core.scheduler.tasks for harness in both.harnesses), "both are stewards"


async def test_one_request_through_two_replicas_is_one_task(tmp_path: Path) -> None:
    async with open_replica_pair(tmp_path, connected=False) as both:
        answers = await asyncio.gather(both.submit(0, FIRST_SPEC, None), both.submit(1, FIRST_SPEC, None))
        assert [answer.created for answer in answers] == [True, True]
        deliver_messages(*both.harnesses)
        assert [task.warnings for task in await both.read_tasks()] == [[], []]


async def test_a_resume_counts_on_a_replica_that_does_not_know_of_the_pause(tmp_path: Path) -> None:
    async with open_replica_pair(tmp_path, connected=False) as both:
        await both.submit(0, FIRST_SPEC, None)
        deliver_messages(*both.harnesses)
        for at, action in ((0, "pause"), (1, "resume")):
            await both.replicas[at].call_local(ControlTask(both.id, action, ControlOptions(), key=action))
        deliver_messages(*both.harnesses)
        assert [task.state == "paused" for task in await both.read_tasks()] == [False, False]


@pytest.mark.parametrize("at", [0, 1])
async def test_a_late_repetition_does_not_bring_a_deleted_task_back(tmp_path: Path, at: int) -> None:
    """A node that stood still sends it, for example."""
    async with open_replica_pair(tmp_path, connected=True) as both:
        assert (await both.submit(0, FIRST_SPEC, "weather")).created
        both.harnesses[0].send_command(both.id, "delete")
        deliver_messages(*both.harnesses)
        with pytest.raises(Refused, match="since been deleted") as caught:
            await both.submit(at, FIRST_SPEC, "weather")
        assert caught.value.problem.status == 409
        assert not [wish.kind for wish in both.get_commands(at) if wish.kind != "delete"]


async def test_a_repeated_resubmit_does_not_bring_a_deleted_task_back(tmp_path: Path) -> None:
    async with open_replica_pair(tmp_path, connected=True) as both:
        await both.submit(0, FIRST_SPEC, "weather")
        both.harnesses[0].send_command(both.id, "delete")
        assert (await both.submit(0, FIRST_SPEC, "weather", key="second")).created
        both.harnesses[0].send_command(both.id, "delete")
        with pytest.raises(Refused, match="since been deleted"):
            await both.submit(0, FIRST_SPEC, "weather", key="second")
        assert (await both.submit(0, FIRST_SPEC, "weather", key="third")).created


@pytest.mark.parametrize("name", [None, "weather"])
async def test_a_repeated_request_counts_only_disks_that_have_the_task(tmp_path: Path, name: str | None) -> None:
    async with open_replica_pair(tmp_path, connected=False) as both:
        both.harnesses[0].durable = False
        for _ in range(2):
            with pytest.raises(Refused, match="could not write its log"):
                await both.submit(0, FIRST_SPEC, name)
        both.harnesses[0].durable = True
        both.harnesses[0].sync_disk()
        assert (await both.submit(0, FIRST_SPEC, name)).level == 1
        deliver_messages(*both.harnesses)
        async with asyncio.timeout(HANG_TIMEOUT):  # a replica that is slow to answer does not count
            while (await both.submit(0, FIRST_SPEC, name)).level < 2:
                pass


@pytest.mark.parametrize("name", [None, "weather"])
@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_task_that_hides_a_field_gets_a_secret_key(
    tmp_path: Path, name: str | None, *, is_edited: bool
) -> None:
    plain = make_spec(name=name, tenant="t")
    hiding = make_spec(name=name, tenant="t", transform=[{"plugin": "t"}])
    async with open_replica_pair(tmp_path, connected=True) as both:
        await both.submit(0, plain if is_edited else hiding, name)
        if is_edited:
            options = ControlOptions(spec=hiding, confirmed=True)
            await both.replicas[0].call_local(ControlTask(both.id, "replace", options, "edit"))
            await both.replicas[0].call_local(ControlTask(both.id, "run", ControlOptions(queue=True), "run"))
            for harness in both.harnesses:
                for job in list(harness.jobs.values()):
                    harness.end_job(job)
        advance_all(both.harnesses, 3.0)
        (key,) = {job.checkpoint_key for harness in both.harnesses for job in harness.started if job.spec == hiding}
        assert key not in ("", "k")


async def test_the_default_attempts_make_no_other_task(tmp_path: Path) -> None:
    async with open_replica_pair(tmp_path, connected=True) as both:
        await both.submit(0, make_spec(), "weather")
        assert not (await both.submit(0, make_spec(retry={"attempts": 9}), "weather", "again")).created
        with pytest.raises(Refused):
            await both.submit(0, make_spec(retry={"attempts": 8}), "weather", "other")
