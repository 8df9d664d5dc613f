"""Three real nodes: an event ends a wait, through any node. Reading the task again is only the fallback."""

import asyncio
import itertools
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.client import runs
from collect_node.schema.tasks import Task
from node.services.tasks.create import dependencies
from node.services.tasks.queries import waiting
from node.startup.app import NodeApp
from plugins.shared.concurrency import wait_for_event
from tests.integration.batches import hold_back_jobs
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until

pytestmark = pytest.mark.slow

SPEC = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}
MANUAL = {**SPEC, "name": "manual", "schedule": "manual"}


@pytest.fixture
async def apps(tmp_path: Path) -> AsyncIterator[list[NodeApp]]:
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second", "third"):
            apps.append(NodeApp(make_local_config(tmp_path, name), join=get_join_token(apps[0]) if apps else None))
            await apps[-1].start()
            stack.push_async_callback(apps[-1].stop, leave=False)
        await wait_until_ready(*apps)
        yield apps


@pytest.fixture
async def client(apps: list[NodeApp]) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(apps[0].url, timeout=NEVER) as client:
        yield client


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> set[asyncio.Event]:
    """The events for which replicas wait at the moment."""
    events: set[asyncio.Event] = set()

    async def record_wait(event: asyncio.Event, seconds: float) -> None:
        events.add(event)
        try:
            await wait_for_event(event, seconds)
        finally:
            events.remove(event)

    monkeypatch.setattr(waiting, "wait_for_event", record_wait)
    return events


@pytest.fixture
def _only_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "REREAD_INTERVAL", NEVER)
    monkeypatch.setattr(dependencies, "POLL_INTERVAL", NEVER)
    monkeypatch.setattr(dependencies, "WATCH_TIME", NEVER)


async def request_wait(app: NodeApp, ref: str | None) -> Task:
    async with AsyncClient(app.url, timeout=HANG_TIMEOUT) as client, asyncio.timeout(HANG_TIMEOUT):
        return await client.request("GET", f"/v1/tasks/{ref}/wait", Task, query={"timeout": NEVER})


@pytest.mark.core
@pytest.mark.usefixtures("_only_events")
async def test_an_event_ends_a_wait_through_any_node(
    apps: list[NodeApp], client: AsyncClient, held: set[asyncio.Event], monkeypatch: pytest.MonkeyPatch
) -> None:
    listeners = [list(app.core.listeners) for app in apps]
    gate = hold_back_jobs(apps, monkeypatch)
    bulk = (await client.submit_bulk(b"\n".join([json.dumps(SPEC).encode()] * 20))).ids
    manual = await client.submit_task(MANUAL)
    cancelled = await client.submit_task({**MANUAL, "name": "cancelled"})
    deleted = await client.submit_task({**MANUAL, "name": "deleted"})

    def start_waits(ref: str | None) -> asyncio.Future[list[Task | BaseException]]:
        return asyncio.gather(*(request_wait(app, ref) for app in apps), return_exceptions=True)

    of_cancelled, of_bulk, of_manual, of_deleted = map(start_waits, (cancelled.id, bulk[17], manual.id, deleted.id))
    await wait_until(lambda: len(held) == 12, "all requests wait at a replica")

    await client.control_task(cancelled.id, "cancel")
    assert [isinstance(task, Task) and task.state for task in await of_cancelled] == ["cancelled"] * 3
    await client.delete_task(deleted.id)
    assert [isinstance(error, ProblemError) and error.problem.status for error in await of_deleted] == [404] * 3

    gate.set_result(None)
    await client.start_run(manual.id)
    assert [isinstance(task, Task) and task.state for task in await of_bulk + await of_manual] == ["succeeded"] * 6
    assert [app.core.listeners for app in apps] == listeners, "writes cost nothing when nobody waits"


@pytest.mark.usefixtures("_only_events")
async def test_no_end_is_missed_while_a_wait_begins(apps: list[NodeApp], client: AsyncClient) -> None:
    for number in range(60):
        task = await client.submit_task(SPEC)
        assert (await request_wait(apps[number % 3], task.id)).state == "succeeded"


async def test_a_wait_outlives_the_steward(apps: list[NodeApp], client: AsyncClient, held: set[asyncio.Event]) -> None:
    task = await client.submit_task(MANUAL, durability=2)
    later = await client.submit_task({**SPEC, "name": "later", "after": ["manual"]}, durability=2)
    (steward,) = (app for app in apps if app.me == task.steward)
    survivor = next(app for app in apps if app is not steward)
    answers = asyncio.gather(request_wait(survivor, task.id), request_wait(survivor, later.id))
    await wait_until(lambda: len(held) == 2, "the requests wait at the stewards")

    await steward.stop(leave=False)
    async with AsyncClient(survivor.url) as other:
        await other.start_run(task.id)
    assert [answer.state for answer in await answers] == ["succeeded"] * 2


async def test_a_replica_that_does_not_know_the_call_is_polled(
    apps: list[NodeApp], client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals: list[None] = []
    for app in apps:
        rpc = app.driver.rpc
        rpc.register_operations({name: call for name, call in rpc._handlers.items() if name != "wait-for-change"})
        monkeypatch.setattr(rpc, "on_unknown_call", lambda: refusals.append(None))
    task = await client.submit_task(MANUAL)
    answer = asyncio.create_task(request_wait(next(app for app in apps if app.me != task.steward), task.id))
    await wait_until(lambda: refusals, "the replica has answered 501")

    await client.start_run(task.id)
    assert (await answer).state == "succeeded"


@pytest.mark.core
@pytest.mark.usefixtures("_only_events")
async def test_an_event_ends_the_wait_of_a_client(
    apps: list[NodeApp], client: AsyncClient, held: set[asyncio.Event], monkeypatch: pytest.MonkeyPatch
) -> None:
    for interval in ("POLL_INTERVAL", "REREAD_INTERVAL", "WAIT_REQUEST_TIME"):
        monkeypatch.setattr(runs, interval, NEVER)
    gate = hold_back_jobs(apps, monkeypatch)
    tasks = [await client.submit_task(SPEC), await client.submit_task(MANUAL)]
    quiet = asyncio.create_task(client.wait(tasks))
    with_progress = asyncio.create_task(client.wait(tasks, on_progress=lambda _: None))
    await wait_until(lambda: len(held) == 2, "both wait at a replica")

    gate.set_result(None)
    await client.start_run("manual")
    async with asyncio.timeout(HANG_TIMEOUT):
        assert [(await quiet).records, (await with_progress).records] == [2, 2]


@pytest.mark.usefixtures("_only_events")
async def test_events_start_each_link_of_a_chain(apps: list[NodeApp], client: AsyncClient) -> None:
    def has_steward(name: str) -> bool:
        return any(task.submission.name == name for app in apps for task in app.core.scheduler.tasks.values())

    await client.submit_task(MANUAL)
    names = ["manual", *(f"link-{number}" for number in range(6))]
    for earlier, name in itertools.pairwise(names):
        await wait_until(partial(has_steward, earlier), "a steward can watch the upstream task")
        await client.submit_task({**SPEC, "name": name, "after": [earlier]})

    # The second time, each link has to wait again after a run of its own.
    for count in (1, 2):
        await client.start_run("manual")
        async with asyncio.timeout(HANG_TIMEOUT):
            while [run.state for run in await client.list_runs(names[-1])] != ["succeeded"] * count:
                await asyncio.sleep(0.05)
