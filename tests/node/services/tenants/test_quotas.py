"""Each quota refuses or delays, says why, and lets go when it is raised."""

import asyncio
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.schema.access import TenantPolicy
from node.base.problems import Refused
from node.runtime.quotas import DAY, Quotas
from node.services.tenants.usage import DailyCounts, divide_quota
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.tenants.conftest import SMALL_TASK, YEARLY_TASK, change_tenant, create_tenant
from tests.scenarios import mesh
from tests.support.waiting import HANG_TIMEOUT, wait_until


@pytest.mark.costly
async def test_too_many_tasks_are_refused_but_a_repeated_request_is_not(node: RunningNode, owner: AsyncClient) -> None:
    async with AsyncClient([node.url], await create_tenant(owner, "few", tasks=2)) as client:
        tasks = [await client.submit_task(YEARLY_TASK, key=key) for key in "aaba"]
        for attempt in (client.submit_task(YEARLY_TASK), client.submit_bulk(encode(YEARLY_TASK))):
            with pytest.raises(
                ProblemError, match="its quota tasks is 2: it must wait until tasks have ended"
            ) as error:
                await attempt
            assert error.value.problem.status == 429
        await client.delete_task(tasks[0].id)
        await mesh.wait_until(partial(client.submit_task, YEARLY_TASK), "room for a task", every=0.3)


@pytest.mark.costly
@pytest.mark.parametrize("quota", ["records_per_day", "bytes_per_day", "storage"])
@pytest.mark.core("records_per_day")
async def test_a_used_up_quota_holds_all_work(
    node: RunningNode, owner: AsyncClient, monkeypatch: pytest.MonkeyPatch, quota: str
) -> None:
    monkeypatch.setattr("node.services.tenants.usage.DAY", 1 << 40)  # no midnight during the test
    name = quota.replace("_", "-")
    async with AsyncClient([node.url], await create_tenant(owner, name, **{quota: 5})) as client:
        waiting = await client.submit_task(YEARLY_TASK)
        await client.submit_task({**SMALL_TASK, "sink": {"plugin": "jsonl", "path": "out"}})
        await wait_until(lambda: node.app.core.scheduler.backlog.limits.get(name) == 0, "the quota is used up")
        with pytest.raises(ProblemError, match=f"has used about .* its quota {quota} is 5: it must wait until"):
            await client.submit_task(SMALL_TASK)
        await client.control_task(waiting.id, "run")
        await wait_for_task(owner, (await owner.submit_task(SMALL_TASK)).id)
        assert not (await client.list_tasks(last_run="succeeded", state=["scheduled"])).items
        assert quota in (await client.explain_task(waiting.id)).reasons[0]
        await change_tenant(owner, name, **{quota: None})
        async with asyncio.timeout(HANG_TIMEOUT):
            while not (await client.list_tasks(last_run="succeeded", state=["scheduled"])).items:
                await asyncio.sleep(0.05)


async def test_a_tenant_cannot_fill_the_mesh_with_tokens_and_secrets(
    node: RunningNode, owner: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.access.tokens.MAX_TOKENS_PER_TENANT", 1)
    async with AsyncClient([node.url], await create_tenant(owner, "greedy", max_secrets=1)) as client:
        for value in ("first value", "second value"):
            await client.store_secret("greedy.A", value)
        with pytest.raises(ProblemError, match="may store 1 secrets"):
            await client.store_secret("greedy.B", "its value")
        with pytest.raises(ProblemError, match="has 1 access tokens"):
            await client.create_access_token("more", role="viewer")


@pytest.mark.slow
async def test_two_nodes_share_the_quotas(tmp_path: Path) -> None:
    endless = {**SMALL_TASK, "source": {"plugin": "bench", "records": 10**6}, "limits": {"rate": 1}, "tenant": "t"}
    with (
        closing(RunningNode(tmp_path)) as first_node,
        closing(RunningNode(tmp_path, "second", join=first_node.token)) as other,
    ):
        await wait_until_ready(first_node.app, other.app)
        async with AsyncClient([first_node.url]) as first, AsyncClient([other.url]) as second:
            await create_tenant(first, "t", running=3, tasks=20)
            await wait_until(lambda: "t" in other.app.core.scheduler.backlog.limits, "both know the tenant")
            for _ in range(20):
                await first.submit_task(endless)
            for most in (3, 5):
                await change_tenant(first, "t", running=most)
                async with asyncio.timeout(HANG_TIMEOUT):
                    while [other.app.quotas.used["t"][quota] for quota in ("running", "tasks")] != [most, 20]:
                        await asyncio.sleep(0.05)
            with pytest.raises(ProblemError, match="has 20 tasks"):
                await second.submit_task(endless)


def test_the_submit_rate_allows_a_burst_and_gives_a_retry_delay() -> None:
    now = 0.0
    quotas = Quotas(lambda: now)
    quotas.set_policies({"t": TenantPolicy(submit_rate=4)})
    for _ in range(4):
        quotas.reserve_tasks("t", 1)
    quotas.charge_submit_rate("t", 8)
    with pytest.raises(Refused, match="12 tasks ahead") as refused:
        quotas.reserve_tasks("t", 1)
    assert refused.value.retry_after == 2.25
    now = 2.25
    quotas.reserve_tasks("t", 1)


@pytest.mark.parametrize("counted", [0, 1, 2])
def test_new_tasks_count_once_however_late_the_mesh_counts_them(counted: int) -> None:
    quotas = Quotas(lambda: 0.0)
    quotas.set_policies({"t": TenantPolicy(tasks=3)})
    quotas.reserve_tasks("t", 2)
    quotas.update_usage("t", Counter(tasks=counted))
    assert quotas.used["t"]["tasks"] == 2


def test_quota_shares_go_to_nodes_with_waiting_work_in_rotation() -> None:
    assert divide_quota(6, [0, 0, 0], [False] * 3, turn=0) == [2, 2, 2]
    assert divide_quota(6, [1, 2, 0], [False, True, False], turn=0) == [1, 5, 0]
    assert [divide_quota(1, [1, 0], [True, True], turn=turn) for turn in (0, 1)] == [[1, 0], [0, 1]]


async def test_daily_counts_outlast_a_restart_and_end_at_midnight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.tenants.usage.DAY", 1 << 40)
    before = DailyCounts(tmp_path / "daily")
    before.raise_count("t", "records_per_day", "a", 7)
    await before.save()
    after = DailyCounts(tmp_path / "daily")
    after.roll_day()
    assert after.get_counts("t", "records_per_day") == {"a": 7}
    monkeypatch.setattr("node.services.tenants.usage.DAY", DAY)
    after.roll_day()
    assert after.get_counts("t", "records_per_day") == {}
