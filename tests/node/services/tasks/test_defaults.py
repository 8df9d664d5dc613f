"""What submitting, applying and running again do to a task whose defaults depend on its source and sink."""

import datetime as dt
import json
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError, Unconfirmed
from collect_node.schema.spec import TaskDefaults
from node.spec import check
from tests.support.external_stores import run_node

pytestmark = pytest.mark.costly

TABLE = {"plugin": "sqlite", "path": "out.db", "table": "t"}
YEARS = {
    "name": "years",
    "schedule": "0 0 1 1 *",
    "source": {"plugin": "bench", "records": 3},
    "transform": [{"plugin": "fields", "where": "{due:%Y} <> ''"}],
    "sink": TABLE | {"mode": "append"},
}


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    async with run_node(tmp_path, "a") as (_, client):
        yield client


@pytest.fixture
def topic() -> Iterator[dict[str, Any]]:
    """A task for a topic. It never runs, so a port that this test holds can stand for the broker."""
    with socket.create_server(("127.0.0.1", 0)) as broker:
        source = {"plugin": "kafka", "url": f"kafka://127.0.0.1:{broker.getsockname()[1]}", "topic": "orders"}
        yield {"name": "topic", "schedule": "manual", "source": source, "sink": TABLE}


async def test_a_stored_task_gets_the_defaults_when_it_is_applied_and_not_when_it_is_submitted(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as previous_version:
        previous_version.setattr(check, "choose_defaults", lambda *_: TaskDefaults())
        stored = await client.submit_task(YEARS)

    for task in (YEARS, YEARS | {"overlap": "skip"}):
        assert (await client.submit_task(task)).spec == stored.spec
    _, applied = await client.apply_task(YEARS)
    assert (applied.spec["defaults"], applied.warnings) == ({"overlap": "queue", "catch_up": "all"}, [])
    with pytest.raises(ProblemError, match="another spec"):
        await client.submit_task(YEARS | {"overlap": "skip"})


async def test_submitting_scheduled_days_again_starts_no_run(client: AsyncClient) -> None:
    await client.submit_task(YEARS)
    assert (await client.submit_task(YEARS)).state == "scheduled"
    await client.control_task("years", "cancel")
    assert (await client.submit_task(YEARS)).state == "scheduled"
    assert await client.list_runs("years") == []

    snapshot = YEARS | {"name": "snapshot", "transform": [{"plugin": "fields", "set": {"year": "{due:%Y}"}}]}
    await client.submit_task(snapshot)
    assert (await client.submit_task(snapshot)).state in ("pending", "running")


async def test_each_request_for_an_appended_day_asks_first(client: AsyncClient) -> None:
    once = {key: value for key, value in YEARS.items() if key != "schedule"}
    await client.run(once)
    with pytest.raises(Unconfirmed, match="would be there twice"):
        await client.run("years")
    with pytest.raises(Unconfirmed, match="would be there twice"):
        await client.submit_task(once)
    with pytest.raises(Unconfirmed, match="would be there twice"):
        await client.apply_task(once | {"schedule": dt.datetime.now(dt.UTC).isoformat()})
    await client.run("years", yes=True)

    upsert = once | {"name": "upsert", "sink": TABLE | {"table": "u", "key": ["c1"]}}
    for _ in range(2):
        await client.run(upsert)


async def test_a_run_by_hand_asks_if_the_schedule_will_append_the_same_day(client: AsyncClient) -> None:
    await client.submit_task(YEARS | {"schedule": "59 23 31 12 *"})
    with pytest.raises(Unconfirmed, match="its scheduled run at"):
        await client.run("years")
    await client.apply_task(YEARS)
    await client.run("years")


@pytest.mark.parametrize(
    ("changes", "mode"),
    [
        ({}, "incremental"),
        ({"source": {"connection": "mq", "topic": "orders"}}, "incremental"),
        ({"mode": "full"}, "full"),
        ({"sink": TABLE | {"replace_by": "day"}}, "full"),
        ({"sink": TABLE | {"mode": "replace"}}, "full"),
        ({"source": {"plugin": "bench"}}, "full"),
    ],
)
async def test_a_new_task_for_a_topic_is_incremental(
    client: AsyncClient, topic: dict[str, Any], changes: dict[str, Any], mode: str
) -> None:
    await client.add_connection("mq", topic["source"]["url"])
    assert (await client.submit_task(topic | changes)).mode == mode
    await client.submit_bulk(json.dumps(topic | changes | {"name": "line"}).encode())
    assert (await client.get_task("line")).mode == mode


@pytest.mark.parametrize("mode", ["full", "incremental"])
async def test_a_stored_task_for_a_topic_keeps_its_mode(client: AsyncClient, topic: dict[str, Any], mode: str) -> None:
    await client.submit_task(topic | {"mode": mode})
    assert (await client.submit_task(topic)).mode == mode
    assert (await client.plan_edit("topic", topic)).changes == {}
    assert (await client.apply_task(topic | {"priority": 1}))[1].mode == mode

    several = {
        "name": "several",
        "schedule": "manual",
        "source": topic["source"],
        "sinks": {"a": TABLE | {"table": "a"}},
    }
    await client.submit(several | {"mode": mode})
    assert [task.mode for task in await client.submit(several)] == [mode]
