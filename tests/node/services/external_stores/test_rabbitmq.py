"""The intake of tasks loses no message, and no message or subscriber stops the others. With RabbitMQ's defaults."""

import asyncio
import json

import aiohttp
import pytest

from node.services.external_stores import intake, service
from tests.node.services.tasks.overload import Overload
from tests.plugins.queues import BINARY_ID, FULL_AT_ONE, QUORUM, ScratchQueue, raise_memory_alarm
from tests.scenarios.mesh import wait_until
from tests.support.external_stores import SMALL_TASK, poll_in_thread, run_node, wait_for_store_warning


@pytest.fixture(autouse=True)
async def _fresh_topology(rabbitmq, monkeypatch):
    monkeypatch.setattr(service, "RECONNECT_DELAY", 0.05)
    monkeypatch.setattr(intake, "RETRY_DELAY", 0.02)
    monkeypatch.setattr(intake, "MAX_RETRY_DELAY", 0.02)

    async def delete_all():
        async with ScratchQueue(rabbitmq).open_channel() as channel:
            for name in ("collect.tasks", "collect.refused", "collect.events"):
                await channel.queue_delete(name)
                await channel.exchange_delete(name)

    await delete_all()
    yield
    await delete_all()


async def wait_for_tasks(client, count):
    async def has_all():
        return len((await client.list_tasks(state=["succeeded"])).items) >= count

    await wait_until(has_all, f"{count} tasks have run")
    assert len((await client.list_tasks()).items) == count


@pytest.mark.core
async def test_throttling_loses_no_task(rabbitmq, tmp_path, monkeypatch):
    monkeypatch.setattr(intake, "HOLD_SECONDS", 0.0)
    tasks = ScratchQueue(rabbitmq, QUORUM, name="collect.tasks")
    async with run_node(tmp_path, "a", rabbitmq=rabbitmq) as (app, client):
        overload = Overload(app, monkeypatch)
        await overload.begin()
        await tasks.put([SMALL_TASK] * 3)
        await overload.end(after_refusals=3 * 50)
        await wait_for_tasks(client, 3)
    assert await tasks.count_messages() == 0


async def test_broken_connections_lose_no_task_that_waits(rabbitmq, tmp_path, monkeypatch):
    tasks = ScratchQueue(rabbitmq, QUORUM, name="collect.tasks")
    connections = []

    async def break_connection(_):
        connections.append(None)
        await asyncio.sleep(0.3)

    async with run_node(tmp_path, "a", rabbitmq=rabbitmq) as (app, client):
        overload = Overload(app, monkeypatch)
        await overload.begin()
        with monkeypatch.context() as patch:
            patch.setattr(intake, "_wait_until_channel_closed", break_connection)
            async with tasks.open_channel() as channel:
                await channel.queue_delete("collect.tasks")  # makes the intake connect again
            await poll_in_thread(lambda: connections)
            async with tasks.open_channel() as channel:
                await channel.queue_delete("collect.tasks")
                await channel.queue_declare("collect.tasks", durable=True, arguments=QUORUM)
            await tasks.put([SMALL_TASK], message_id="1")
            await poll_in_thread(lambda: len(connections) > 26)
        await overload.end()
        await wait_for_tasks(client, 1)


@pytest.mark.core
async def test_odd_properties_stop_nothing(rabbitmq, tmp_path):
    tasks = ScratchQueue(rabbitmq, QUORUM, name="collect.tasks")
    refused = ScratchQueue(rabbitmq, name="collect.refused")
    await tasks.put_odd({"invalid": True})
    for _ in range(2):  # the same id
        await tasks.put_odd(SMALL_TASK)
    await tasks.put([SMALL_TASK])
    async with run_node(tmp_path, "a", rabbitmq=rabbitmq) as (_, client):
        await wait_for_tasks(client, 2)
        await wait_until(refused.count_messages, "the refusal")

    async with refused.open_channel() as channel:
        properties = (await channel.basic_get(refused.name)).header.properties
    assert BINARY_ID in properties.received[1]
    assert json.loads(properties.headers["problem"])["status"] == 422


@pytest.mark.core
async def test_a_full_subscriber_costs_the_others_no_event(rabbitmq, tmp_path):
    healthy, full = ScratchQueue(rabbitmq), ScratchQueue(rabbitmq, FULL_AT_ONE)
    for queue in (healthy, full):
        await queue.bind("collect.events", "topic", "task.succeeded")
    async with run_node(tmp_path, "a", rabbitmq=rabbitmq) as (app, client):
        ids = [(await client.submit_task(SMALL_TASK)).id for _ in range(5)]
        await poll_in_thread(lambda: {event["data"]["task"] for event in healthy.peek_messages()} == set(ids))

        headers = {"Authorization": f"Bearer {app.api_token.path.read_text().strip()}"}

        async def has_counted_refusals():
            async with aiohttp.request("GET", f"{app.url}/metrics", headers=headers) as response:
                return "collect_store_refused_events_total 4.0" in await response.text()

        await wait_until(has_counted_refusals, "the metric")
        assert (await client.get_cluster()).warnings == []
    assert await healthy.count_messages() == 5


async def test_a_full_queue_of_refusals_neither_loses_invalid_tasks_nor_stops_valid_ones(rabbitmq, tmp_path):
    tasks = ScratchQueue(rabbitmq, QUORUM, name="collect.tasks")
    refused = ScratchQueue(rabbitmq, FULL_AT_ONE, name="collect.refused")
    await tasks.put([*({"invalid": number} for number in range(40)), SMALL_TASK])
    async with run_node(tmp_path, "a", rabbitmq=rabbitmq) as (_, client), refused.open_channel() as channel:
        await wait_for_tasks(client, 1)
        numbers = set()
        await channel.basic_consume(refused.name, lambda message: numbers.add(message.body), no_ack=True)
        await poll_in_thread(lambda: len(numbers) == 40)
        await wait_for_store_warning(client, wanted=False)


async def test_a_full_subscriber_of_refusals_stops_nothing(rabbitmq, tmp_path):
    tasks = ScratchQueue(rabbitmq, QUORUM, name="collect.tasks")
    refused = ScratchQueue(rabbitmq, name="collect.refused")
    await ScratchQueue(rabbitmq, FULL_AT_ONE).bind("collect.refused", "fanout")
    await tasks.put([*({"invalid": number} for number in range(40)), SMALL_TASK])
    async with run_node(tmp_path, "a", rabbitmq=rabbitmq) as (_, client):
        await wait_for_tasks(client, 1)
        await poll_in_thread(lambda: len({task["invalid"] for task in refused.peek_messages()}) == 40)
        assert (await client.get_cluster()).warnings == []


async def test_an_alarm_stops_no_task_and_doubles_no_event(rabbitmq, rabbitmqctl, tmp_path):
    tasks = ScratchQueue(rabbitmq, QUORUM, name="collect.tasks")
    events = ScratchQueue(rabbitmq)
    await events.bind("collect.events", "topic", "task.succeeded")
    await tasks.put([{"invalid": True}, *[SMALL_TASK] * 5])
    with raise_memory_alarm(rabbitmqctl):
        async with run_node(tmp_path, "a", rabbitmq=rabbitmq) as (_, client):
            await wait_for_tasks(client, 5)
            await wait_for_store_warning(client)
            assert "low on memory or disk space" in str((await client.get_cluster()).warnings)

            await asyncio.to_thread(rabbitmqctl, "set_vm_memory_high_watermark", "absolute", "512MB")
            await wait_for_store_warning(client, wanted=False)
            await poll_in_thread(lambda: len(events.peek_messages()) >= 5)
    assert (await events.count_messages(), await tasks.count_messages()) == (5, 0)
    assert ScratchQueue(rabbitmq, name="collect.refused").peek_messages() == [{"invalid": True}]
