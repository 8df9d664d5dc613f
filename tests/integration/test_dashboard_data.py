"""What real nodes tell a dashboard: tasks outside batches, the rates of each node, and the nodes' colours."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TypeVar

import pytest

from collect_node import AsyncClient
from collect_node.schema.cluster import NODE_COLOURS, History
from node.base.clock import read_wall_ms
from node.core.task_view import format_timestamp
from node.services.tasks.queries.listing import SORT_ORDERS
from node.startup.app import NodeApp
from tests.integration.batches import SPEC, archive_tasks, encode_lines, finish, make_failing
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.support.node_apps import start_mesh
from tests.support.waiting import HANG_TIMEOUT

pytestmark = pytest.mark.slow

T = TypeVar("T")


async def read_until(read: Callable[[], Awaitable[T]], is_reached: Callable[[T], object]) -> T:
    """Repeat a request until its answer meets the condition, and return that answer."""
    async with asyncio.timeout(HANG_TIMEOUT):
        while True:
            answer = await read()
            if is_reached(answer):
                return answer
            await asyncio.sleep(0.1)


async def test_a_list_selects_the_tasks_inside_or_outside_of_batches(tmp_path: Path) -> None:
    async with start_mesh(tmp_path, 2) as apps, AsyncClient(apps[0].url) as client:
        singles = [await client.submit_task(spec) for spec in (SPEC, SPEC, {**SPEC, "name": "single"})]
        await client.submit_bulk(encode_lines(*[SPEC] * 20), batch="many")
        await finish(client, "many")
        await read_until(lambda: client.list_tasks(state="succeeded"), lambda page: len(page.items) == 23)

        async def check_lists() -> None:
            for sort in (None, *SORT_ORDERS):
                for state in ((), "succeeded"):
                    first = await client.list_tasks(batched=False, state=state, sort=sort, limit=2)
                    rest = await client.list_tasks(batched=False, state=state, sort=sort, limit=2, cursor=first.next)
                    assert sorted(task.id for task in first.items + rest.items) == sorted(task.id for task in singles)
                    assert rest.next is None
                batched = await client.list_tasks(batched=True, sort=sort, limit=20)
                assert ([task.batch for task in batched.items], batched.next) == (["many"] * 20, None)

        await check_lists()
        for app in apps:
            await archive_tasks(app, 23)
        await check_lists()


async def test_the_history_has_the_rows_that_each_node_has_written(tmp_path: Path) -> None:
    async with start_mesh(tmp_path, 2) as apps, AsyncClient(apps[0].url) as client:
        await client.submit_bulk(encode_lines(*[SPEC] * 20), batch="many")
        await finish(client, "many")

        def count_rows(history: History) -> dict[str, int]:
            return {node: round(sum(rates) * history.step) for node, rates in history.nodes.items()}

        written = {app.me: app.core.executor.written for app in apps}
        assert sum(written.values()) == 60
        history = await read_until(lambda: client.get_history(by_node=True), lambda seen: count_rows(seen) == written)
        assert {len(rates) for rates in history.nodes.values()} == {len(history.regions["local"]["records"])}
        assert (await client.get_history()).nodes == {}


async def test_a_node_shows_its_failures_and_when_another_has_died(tmp_path: Path) -> None:
    async with start_mesh(tmp_path, 2) as (first, second), AsyncClient(first.url) as client:
        await client.submit_task(make_failing(0))
        await read_until(client.get_cluster, lambda seen: any(node.load.get("failed_per_s") for node in seen.nodes))

        async with AsyncClient(second.url) as late:
            assert {node.id for node in (await late.get_cluster()).nodes if node.since is None} == {first.me}
        stopped_at = format_timestamp(read_wall_ms() // 1000 * 1000)
        await second.stop(leave=False)
        cluster = await read_until(client.get_cluster, lambda seen: any(node.state == "dead" for node in seen.nodes))
        (since,) = (node.since for node in cluster.nodes if node.state == "dead")
        assert since is not None
        assert since >= stopped_at


async def read_colours(apps: list[NodeApp]) -> dict[str, int | None]:
    """Wait until all these nodes report the same distinct colours, and return them by the name of the node."""

    async def ask_each_node() -> list[dict[str, int | None]]:
        views = []
        for app in apps:
            async with AsyncClient(app.url) as client:
                views.append({node.name: node.colour for node in (await client.get_cluster()).nodes})
        return views

    def is_settled(views: list[dict[str, int | None]]) -> bool:
        return all(view == views[0] and len(set(view.values())) == len(view) for view in views)

    await wait_until_ready(*apps)
    return (await read_until(ask_each_node, is_settled))[0]


async def test_nodes_keep_their_distinct_colours_when_others_come_and_go(tmp_path: Path) -> None:
    async with start_mesh(tmp_path, 3) as (first, second, third), AsyncExitStack() as stack:
        before = await read_colours([first, second, third])
        assert set(before.values()) <= set(range(NODE_COLOURS))

        await second.stop()
        newcomer = NodeApp(make_local_config(tmp_path, "newcomer"), join=get_join_token(first))
        restarted = NodeApp(second.config)
        for app in (newcomer, restarted):
            await app.start()
            stack.push_async_callback(app.stop, leave=False)
        after = await read_colours([first, restarted, third, newcomer])
        assert after == {**before, "newcomer": after["newcomer"]}


async def test_a_batch_names_the_nodes_that_have_just_run_its_tasks(tmp_path: Path) -> None:
    async with start_mesh(tmp_path, 2) as apps, AsyncClient(apps[0].url) as client:
        await client.submit_bulk(encode_lines(*[SPEC] * 20), batch="many")
        assert (await finish(client, "many")).hosts == []

        # This task keeps the batch open. A paused node could still be handed a job, and would then count as a host.
        unplaceable = SPEC | {"placement": {"labels": {"disk": "none"}}}
        await client.submit_bulk(encode_lines(unplaceable), batch="many")
        status = await read_until(lambda: client.get_batch("many"), lambda seen: seen.complete and seen.rate)
        assert status.hosts == [app.config.node.name for app in apps if app.core.executor.written]
        assert status.rate is not None
        assert status.records_per_s == pytest.approx(3 * status.rate, abs=0.02)
