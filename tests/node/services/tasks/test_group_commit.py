"""Single submits that arrive together share a batch. Each keeps its own answer, key and refusal."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.schema.access import TenantPolicy
from node.problems import Refused
from node.services.tasks.group_commit import MOST, SINCE
from node.services.tasks.router import Submitted, TaskRouter
from plugins.registry import Registry
from sharding.ids import parse
from tests.node.host import archive
from tests.node.services.tasks.test_router import node_of, router_of

INSTALLED = Registry.installed()


@pytest.fixture
async def router(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TaskRouter]:
    monkeypatch.setattr("tests.node.host.registry", lambda: INSTALLED)
    async with router_of(node_of("a"), tmp_path) as made:
        yield made


async def submit(
    router: TaskRouter, records: int, key: str | None = None, durability: int | None = None, **more: Any
) -> Submitted:
    task = {"source": {"plugin": "bench", "records": records}, "sink": {"plugin": "discard"}, **more}
    return await router.submit(router.checker().check_file(task), key=key, durability=durability)


async def together(router: TaskRouter, count: int, **more: Any) -> list[Any]:
    submits = (submit(router, 1 + number, **more) for number in range(count))
    return await asyncio.gather(*submits, return_exceptions=True)


def batches(answers: list[Submitted]) -> int:
    return len({answer.ids[0][:-3] for answer in answers})


async def test_each_member_is_answered_with_its_own_task(router: TaskRouter) -> None:
    answers = await together(router, MOST + 3)
    assert batches(answers) == 2
    for records, answer in enumerate(answers, 1):
        (task,) = answer.tasks
        assert (answer.created, task.spec["source"]["records"]) == (True, records)
        assert (await router.get(task.id, tenant=None)).spec == task.spec


@pytest.mark.parametrize(
    "other",
    [{"tenant": "other"}, {"key": "mine"}, {"name": "mine"}, {"schedule": "every 1d"}, {"durability": 1}],
)
async def test_submits_that_do_not_join(router: TaskRouter, other: dict[str, Any]) -> None:
    first, second, third = await asyncio.gather(
        submit(router, 1), submit(router, 2, **other), submit(router, 3)
    )
    assert (batches([first, third]), batches([first, second])) == (1, 2)


@pytest.mark.parametrize("archived", [False, True])
async def test_the_key_of_a_member_finds_its_task(router: TaskRouter, archived: bool) -> None:
    _, made, _ = await together(router, 3)
    if archived and (task := parse(made.ids[0])):
        archive(router._host.driver.compactor, task.slot, task.batch)
    again = await submit(router, 2, made.key)
    assert (again.ids, again.created) == (made.ids, False)
    with pytest.raises(Refused, match="was used for another request"):
        await submit(router, 3, made.key)
    stranger = await submit(router, 2, made.key, tenant="other")
    assert (stranger.created, stranger.tasks[0].tenant) == (True, "other")
    assert (await submit(router, 2, made.key, tenant="other")).ids == stranger.ids


async def test_a_quota_refuses_only_the_members_beyond_it(router: TaskRouter) -> None:
    router._host.quotas.apply({"default": TenantPolicy(tasks=2)})
    first, second, third = await together(router, 3)
    assert (first.created, second.created, third.problem.status) == (True, True, 429)
    assert (await submit(router, 2, second.key)).ids == second.ids


async def test_a_full_disk_refuses_all_members_and_frees_their_quota(
    router: TaskRouter, monkeypatch: pytest.MonkeyPatch
) -> None:
    router._host.quotas.apply({"default": TenantPolicy(tasks=3)})
    with monkeypatch.context() as patch:
        patch.setattr("node.files.DataDirectory.free", lambda _: 0)
        assert [refused.problem.status for refused in await together(router, 3)] == [507] * 3
    assert [answer.created for answer in await together(router, 3)] == [True] * 3


async def test_a_client_that_goes_away_does_not_take_the_others_along(router: TaskRouter) -> None:
    first, second = (asyncio.create_task(submit(router, records)) for records in (1, 2))
    await asyncio.sleep(0)
    first.cancel()
    assert (await second).ids[0].endswith("001")


async def test_no_groups_in_a_mesh_that_speaks_an_earlier_protocol(router: TaskRouter) -> None:
    router.core.config = msgspec.structs.replace(router.core.config, protocol=SINCE - 1)
    assert batches(await together(router, 3)) == 3
