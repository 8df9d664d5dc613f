"""Single submits that arrive together share a submission. Each keeps its own answer, key and refusal."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node.schema.access import TenantPolicy
from node.base.problems import Refused
from node.services.tasks.control.changer import ControlTask
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.create.group_commit import MAX_GROUP_SIZE
from node.services.tasks.create.submit import Submitted
from node.services.tasks.service import TaskService
from node.services.tasks.storage.replicas import TaskRef
from plugins.catalog.registry import Registry
from sharding.ids import parse_task_id
from tests.node.host import archive_submission
from tests.node.services.tasks.serving import make_node_in_mesh, service_of

INSTALLED = Registry.from_entry_points()


@pytest.fixture
async def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TaskService]:
    monkeypatch.setattr("tests.node.host.registry", lambda: INSTALLED)
    async with service_of(make_node_in_mesh("a"), tmp_path) as made:
        yield made


async def submit_task(
    service: TaskService, records: int, key: str | None = None, durability: int | None = None, **more: Any
) -> Submitted:
    task = {"source": {"plugin": "bench", "records": records}, "sink": {"plugin": "discard"}, **more}
    return await service.submits.submit_tasks(
        service.submits.build_checker().check_file(task), key=key, durability=durability
    )


async def submit_concurrently(service: TaskService, count: int, **more: Any) -> list[Any]:
    submits = (submit_task(service, 1 + number, **more) for number in range(count))
    return await asyncio.gather(*submits, return_exceptions=True)


def count_submissions(answers: list[Submitted]) -> int:
    return len({answer.ids[0][:-3] for answer in answers})


@pytest.mark.costly
async def test_each_member_is_answered_with_its_own_task(service: TaskService) -> None:
    answers = await submit_concurrently(service, MAX_GROUP_SIZE + 3)
    assert count_submissions(answers) == 2
    for records, answer in enumerate(answers, 1):
        (task,) = answer.tasks
        assert (answer.created, task.spec["source"]["records"]) == (True, records)
        assert (await service.reads.fetch_task(TaskRef(task.id))).spec == task.spec


@pytest.mark.parametrize(
    "other",
    [{"tenant": "other"}, {"key": "mine"}, {"name": "mine"}, {"schedule": "every 1d"}, {"durability": 1}],
)
async def test_a_submit_with_other_properties_is_not_grouped(service: TaskService, other: dict[str, Any]) -> None:
    first, second, third = await asyncio.gather(
        submit_task(service, 1), submit_task(service, 2, **other), submit_task(service, 3)
    )
    assert (count_submissions([first, third]), count_submissions([first, second])) == (1, 2)


@pytest.mark.parametrize("key", [None, "mine"], ids=["member", "alone"])
async def test_the_key_of_a_deleted_task_is_refused(service: TaskService, key: str | None) -> None:
    _, original = await asyncio.gather(submit_task(service, 1), submit_task(service, 2, key))
    await service.host.rpc.call_local(ControlTask(original.ids[0], "delete", ControlOptions(), "k"))
    with pytest.raises(Refused, match="since been deleted"):
        await submit_task(service, 2, original.key)


@pytest.mark.parametrize("archived", [False, True])
async def test_the_key_of_a_member_finds_its_task(service: TaskService, archived: bool) -> None:
    _, original, _ = await submit_concurrently(service, 3)
    if archived and (task := parse_task_id(original.ids[0])):
        archive_submission(service.host.driver.compactor, task.slot, task.submission)
    again = await submit_task(service, 2, original.key)
    assert (again.ids, again.created) == (original.ids, False)
    with pytest.raises(Refused, match="was used for another request"):
        await submit_task(service, 3, original.key)
    stranger = await submit_task(service, 2, original.key, tenant="other")
    assert (stranger.created, stranger.tasks[0].tenant) == (True, "other")
    assert (await submit_task(service, 2, original.key, tenant="other")).ids == stranger.ids


async def test_a_quota_refuses_only_the_members_beyond_it(service: TaskService) -> None:
    service.host.quotas.set_policies({"default": TenantPolicy(tasks=2)})
    first, second, third = await submit_concurrently(service, 3)
    assert (first.created, second.created, third.problem.status) == (True, True, 429)
    assert (await submit_task(service, 2, second.key)).ids == second.ids


async def test_a_full_disk_refuses_all_members_and_frees_their_quota(
    service: TaskService, monkeypatch: pytest.MonkeyPatch
) -> None:
    service.host.quotas.set_policies({"default": TenantPolicy(tasks=3)})
    with monkeypatch.context() as patch:
        patch.setattr("node.base.data_directory.DataDirectory.measure_free_bytes", lambda _: 0)
        assert [refused.problem.status for refused in await submit_concurrently(service, 3)] == [507] * 3
    assert [answer.created for answer in await submit_concurrently(service, 3)] == [True] * 3


async def test_a_cancelled_submit_does_not_cancel_its_group(service: TaskService) -> None:
    first, second = (asyncio.create_task(submit_task(service, records)) for records in (1, 2))
    await asyncio.sleep(0)
    first.cancel()
    assert (await second).ids[0].endswith("001")
