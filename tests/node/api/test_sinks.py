"""A task with `sinks` over real HTTP: all its tasks are created or none, and its name finds them."""

from typing import Any

import pytest
from aiohttp import ClientSession

from collect_node import AsyncClient, ProblemError

SOURCE = {"plugin": "bench", "records": 10}
SINK = {"plugin": "discard"}
YEARLY = {"schedule": "0 0 1 1 *"}


def make_spec(name: str, *sinks: str, **more: Any) -> dict[str, Any]:
    return {"name": name, "source": SOURCE, "sinks": dict.fromkeys(sinks, SINK), **YEARLY, **more}


async def list_task_names(client: AsyncClient, name: str) -> list[str]:
    return sorted(task.name or "" for task in (await client.list_tasks(name=name)).items)


async def test_the_answer_is_a_task_for_each_sink(client: AsyncClient, http: ClientSession) -> None:
    body, key = make_spec("apart", "lake", "shop"), {"Idempotency-Key": "apart"}
    answers = []
    for status in (201, 200):
        async with http.post("/v1/tasks", json=body, headers=key) as response:
            assert response.status == status
            answers.append([(task["name"], task["id"]) for task in await response.json()])
    assert [name for name, _ in answers[0]] == ["apart.lake", "apart.shop"]
    assert answers[1] == answers[0], "the same request again is the same tasks"
    assert (await client.get_task("apart.shop")).spec["sink"] == [SINK]


async def test_a_name_finds_all_its_sinks(client: AsyncClient) -> None:
    await client.submit_with_sinks(make_spec("found", "lake", "shop"))
    assert await list_task_names(client, "found") == ["found.lake", "found.shop"]
    assert [task.name for task in await client.find_tasks("found")] == ["found.lake", "found.shop"]
    assert await client.control_tasks("pause", name="found", tenant="default") == 2
    await client.control_task("found.lake", "resume")
    assert [task.state for task in await client.find_tasks("found")] == ["scheduled", "paused"]
    with pytest.raises(ProblemError, match="has several sinks") as caught:
        await client.get_task("found")
    assert caught.value.problem.errors[0].allowed == ["found.lake", "found.shop"]
    with pytest.raises(ProblemError, match="there is no task"):
        await client.get_task("found", tenant="other")


async def test_all_are_created_or_none(client: AsyncClient) -> None:
    await client.submit_with_sinks(make_spec("whole", "shop"))
    with pytest.raises(ProblemError, match="another spec"):
        await client.submit_with_sinks(make_spec("whole", "lake", "shop", priority=7))
    assert await list_task_names(client, "whole") == ["whole.shop"]
    await client.submit_with_sinks(make_spec("whole", "lake", "shop"))
    assert await list_task_names(client, "whole") == ["whole.lake", "whole.shop"], "a sink can be added"


async def test_one_key_is_for_one_request(client: AsyncClient) -> None:
    await client.submit_with_sinks(make_spec("keyed", "lake", "shop"), key="keyed")
    with pytest.raises(ProblemError, match="another spec"):
        await client.submit_with_sinks(make_spec("keyed", "lake", "shop", priority=7), key="keyed")
    await client.delete_task("keyed.lake")
    with pytest.raises(ProblemError, match="since been deleted"):
        await client.submit_with_sinks(make_spec("keyed", "lake", "shop"), key="keyed")
    await client.submit_with_sinks(make_spec("keyed", "lake", "shop"), key="other")
    assert await list_task_names(client, "keyed") == ["keyed.lake", "keyed.shop"]


async def test_a_name_cannot_have_both_sink_and_sinks(client: AsyncClient) -> None:
    """Otherwise both would go on after a file is changed from one to the other, and store the rows twice."""
    single_sink = {"name": "taken", "source": SOURCE, "sink": SINK, **YEARLY}
    await client.submit_task(single_sink)
    with pytest.raises(ProblemError, match="task taken exists, with one sink"):
        await client.submit_with_sinks(make_spec("taken", "lake"))
    await client.delete_task("taken")
    await client.submit_with_sinks(make_spec("taken", "lake"))
    with pytest.raises(ProblemError, match="task taken exists, with several sinks"):
        await client.submit_task(single_sink)
    await client.submit_task({**single_sink, "tenant": "other"})
    await client.delete_task("taken.lake")
    await client.submit_task(single_sink)


async def test_a_line_of_a_batch_is_one_task(client: AsyncClient) -> None:
    answer = await client.submit_bulk(b'{"name": "line", "sinks": {}}')
    assert answer.rejected[0].problem.errors[0].pointer == "/sinks"
