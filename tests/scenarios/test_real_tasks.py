"""A backlog of tasks as users write them: a tenant's token, connections, a transform, a rate key and priorities.

`REAL_TASKS=20000 REAL_RATE=150 pytest -s` runs the test with faults at full size, and prints how the rate was used.
"""

import time
from collections import Counter
from pathlib import Path

import pytest

from collect_node import ProblemError
from tests.plugins.databases import ScratchDatabase, postgres
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_for_end, wait_until
from tests.scenarios.shop_api import RATE, TASKS, ShopApi, make_task, open_shop, submit_tasks, wait_for_ends

__all__ = ["postgres"]


pytestmark = [pytest.mark.processes, pytest.mark.core]


@pytest.fixture(autouse=True)
def host_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Shanghai")


async def test_each_row_is_stored_once_through_faults_and_a_kill(postgres: ScratchDatabase, tmp_path: Path) -> None:
    api = ShopApi()
    api.has_faults = True
    mesh = Mesh(tmp_path, place=lambda _: LAN_SETUP)
    async with open_shop(mesh, api, postgres, f"{RATE}/s") as client:
        await wait_until_voting(*mesh.nodes)  # or the rate key could have no majority after a fault
        ids = []
        for start in range(0, TASKS, size := min(500, TASKS // 12)):  # so that each node stewards some
            ids += await submit_tasks(client, map(make_task, range(start, min(start + size, TASKS))))

        async def is_under_way() -> bool:
            return len(api.arrivals) > TASKS // 2

        await wait_until(is_under_way, "half of the tasks have run", 300 + TASKS / RATE)
        killed_at = time.monotonic()
        await mesh.nodes[2].kill()

        missing = set(filter(api.is_missing, range(TASKS)))
        assert await wait_for_ends(client, TASKS) == {"succeeded": TASKS - len(missing), "failed": len(missing)}
        assert {task.id async for task in client.iter_tasks(state=["failed"])} == {ids[number] for number in missing}

    expected = [{"id": number, "text": f"item {number}"} for number in range(TASKS) if number not in missing]
    assert postgres.fetch_rows("SELECT * FROM items ORDER BY id") == expected
    assert len(api.arrivals) <= RATE * (api.arrivals[-1] - api.arrivals[0] + 1)
    print(api.describe_use(killed_at), f"; {len(api.arrivals)} requests for {TASKS} tasks")


async def test_a_task_of_a_bundle_is_fetched_once_and_keeps_its_columns(
    postgres: ScratchDatabase, tmp_path: Path
) -> None:
    api = ShopApi()
    mesh = Mesh(tmp_path, ["a"])
    async with open_shop(mesh, api, postgres, "1000/s") as client:
        ids = await submit_tasks(client, (make_task(number, mode="upsert", key=["id"]) for number in range(100)))
        assert await wait_for_ends(client, 100) == {"succeeded": 100}
        assert api.requests == Counter(range(100))

        # The second run of a task holds back a new column, which may be a copy of the dropped one.
        api.more_fields = {"contact": "a@b.example"}
        for task in ids[:30]:
            await client.control_task(task, "run")
        for task in ids[:30]:
            run = (await wait_for_end(mesh.nodes[0], task)).run
            assert run is not None
            assert (run.state, run.held_back) == ("succeeded", ["contact"])
    expected = [{"id": number, "text": f"item {number}"} for number in range(100)]
    assert postgres.fetch_rows("SELECT * FROM items ORDER BY id") == expected


async def test_a_connection_of_waiting_tasks_is_in_use(postgres: ScratchDatabase, tmp_path: Path) -> None:
    async with open_shop(Mesh(tmp_path, ["a"]), ShopApi(), postgres, "1/h") as client:
        await submit_tasks(client, map(make_task, range(200)))
        with pytest.raises(ProblemError, match=r"these tasks use the connection 'db': .* and more"):
            await client.remove_connection("db")
