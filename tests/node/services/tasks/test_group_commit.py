"""Single submits that arrive together share a batch. Each keeps its own answer, key and refusal."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node.schema.access import TenantPolicy
from node.problems import Refused
from node.services.tasks.group_commit import MOST
from node.services.tasks.replicas import TaskRef
from node.services.tasks.service import Tasks
from node.services.tasks.submit import Submitted
from plugins.registry import Registry
from sharding.ids import parse
from tests.node.host import archive
from tests.node.services.tasks.test_replicas import node_of, service_of

INSTALLED = Registry.installed()


@pytest.fixture
async def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Tasks]:
    monkeypatch.setattr("tests.node.host.registry", lambda: INSTALLED)
    async with service_of(node_of("a"), tmp_path) as made:
        yield made


async def submit(
    service: Tasks, records: int, key: str | None = None, durability: int | None = None, **more: Any
) -> Submitted:
    task = {"source": {"plugin": "bench", "records": records}, "sink": {"plugin": "discard"}, **more}
    return await service.submits.submit(
        service.submits.build_checker().check_file(task), key=key, durability=durability
    )


async def together(service: Tasks, count: int, **more: Any) -> list[Any]:
    submits = (submit(service, 1 + number, **more) for number in range(count))
    return await asyncio.gather(*submits, return_exceptions=True)


def batches(answers: list[Submitted]) -> int:
    return len({answer.ids[0][:-3] for answer in answers})


async def test_each_member_is_answered_with_its_own_task(service: Tasks) -> None:
    answers = await together(service, MOST + 3)
    assert batches(answers) == 2
    for records, answer in enumerate(answers, 1):
        (task,) = answer.tasks
        assert (answer.created, task.spec["source"]["records"]) == (True, records)
        assert (await service.reads.fetch_task(TaskRef(task.id))).spec == task.spec


@pytest.mark.parametrize(
    "other",
    [{"tenant": "other"}, {"key": "mine"}, {"name": "mine"}, {"schedule": "every 1d"}, {"durability": 1}],
)
async def test_submits_that_do_not_join(service: Tasks, other: dict[str, Any]) -> None:
    first, second, third = await asyncio.gather(submit(service, 1), submit(service, 2, **other), submit(service, 3))
    assert (batches([first, third]), batches([first, second])) == (1, 2)


@pytest.mark.parametrize("archived", [False, True])
async def test_the_key_of_a_member_finds_its_task(service: Tasks, archived: bool) -> None:
    _, made, _ = await together(service, 3)
    if archived and (task := parse(made.ids[0])):
        archive(service.host.driver.compactor, task.slot, task.batch)
    again = await submit(service, 2, made.key)
    assert (again.ids, again.created) == (made.ids, False)
    with pytest.raises(Refused, match="was used for another request"):
        await submit(service, 3, made.key)
    stranger = await submit(service, 2, made.key, tenant="other")
    assert (stranger.created, stranger.tasks[0].tenant) == (True, "other")
    assert (await submit(service, 2, made.key, tenant="other")).ids == stranger.ids


async def test_a_quota_refuses_only_the_members_beyond_it(service: Tasks) -> None:
    service.host.quotas.apply({"default": TenantPolicy(tasks=2)})
    first, second, third = await together(service, 3)
    assert (first.created, second.created, third.problem.status) == (True, True, 429)
    assert (await submit(service, 2, second.key)).ids == second.ids


async def test_a_full_disk_refuses_all_members_and_frees_their_quota(
    service: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    service.host.quotas.apply({"default": TenantPolicy(tasks=3)})
    with monkeypatch.context() as patch:
        patch.setattr("node.files.DataDirectory.free", lambda _: 0)
        assert [refused.problem.status for refused in await together(service, 3)] == [507] * 3
    assert [answer.created for answer in await together(service, 3)] == [True] * 3


async def test_a_client_that_goes_away_does_not_take_the_others_along(service: Tasks) -> None:
    first, second = (asyncio.create_task(submit(service, records)) for records in (1, 2))
    await asyncio.sleep(0)
    first.cancel()
    assert (await second).ids[0].endswith("001")
