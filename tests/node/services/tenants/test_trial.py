"""POST /v1/tasks/try shows records, reaches no more than a run would, and changes nothing."""

import asyncio
from typing import Any

import pytest
from aiohttp import ClientSession
from msgspec.json import encode
from redis import Redis

from collect_node import AsyncClient, ProblemError
from node.execution.jobs.trial import MAX_FIELDS, MAX_RECORDS, MAX_VALUE_LENGTH, QUEUE_NOTE, Sample
from node.services.tasks.previews.submits import MAX_CONCURRENT_TRIALS
from tests.node.running import RunningNode
from tests.node.services.alerts.inbox import serve_inbox
from tests.node.services.tenants.conftest import SMALL_TASK, create_tenant, make_copy_spec
from tests.support.servers import redis

pytestmark = pytest.mark.costly

__all__ = ["redis"]


async def try_task(client: AsyncClient, task: dict[str, Any]) -> Sample:
    return await client.request("POST", "/v1/tasks/try", Sample, body=encode(task))


def make_spec(plugin: str, **options: Any) -> dict[str, Any]:
    return {**SMALL_TASK, "source": {"plugin": plugin, **options}}


async def test_records_are_transformed_and_cut_and_hold_no_secret(node: RunningNode, owner: AsyncClient) -> None:
    record = {"id": 2**70, "iban": "DE123456789", "echo": ["hidden-4711"], "long": "x" * 999}
    line = encode(record | {f"f{n}": n for n in range(MAX_FIELDS)}) + b"\n"
    mask = {"plugin": "fields", "mask": {"iban": "hash"}, "mask_key": {"secret": "taster.KEY"}}
    async with AsyncClient([node.url], await create_tenant(owner, "taster")) as client:
        (node.root / "tenants/taster/in.jsonl").write_bytes(line + b"broken\n" + line * 50)
        await client.store_secret("taster.KEY", "hidden-4711")
        sample = await try_task(client, make_copy_spec("in.jsonl", transform=[mask]))
        assert (await client.list_tasks()).items == []
    first = sample.records[0]
    assert (len(sample.records), len(first), len(first["long"])) == (MAX_RECORDS, MAX_FIELDS, MAX_VALUE_LENGTH)
    assert (first["id"], first["echo"], sum(sample.left_out.values())) == (str(2**70), '["***"]', 1)
    assert first["iban"] != record["iban"]
    assert sample.sinks == ["jsonl out"]
    assert not (node.root / "tenants/taster/out").exists()


async def test_a_tenant_reaches_nothing_of_others(node: RunningNode, owner: AsyncClient) -> None:
    (node.root / "theirs.jsonl").write_text('{"a":1}\n')
    await owner.store_secret("THEIRS", "hidden-4711")
    local = make_spec("http", url=f"{node.url}/healthz")
    assert (await try_task(owner, local)).records
    async with AsyncClient([node.url], await create_tenant(owner, "prober")) as client:
        (node.root / "tenants/prober/link.jsonl").symlink_to(node.root / "theirs.jsonl")
        for task, reason in (
            (make_copy_spec("../../theirs.jsonl"), "path"),
            (make_copy_spec("link.jsonl"), "path"),
            (make_copy_spec("missing.jsonl"), "no such file"),
            (local, "networks"),
            (make_spec("http", url="https://example.org", headers={"a": {"secret": "THEIRS"}}), "THEIRS"),
            ({**SMALL_TASK, "tenant": "taster"}, "your token is for"),
            ({**SMALL_TASK, "placement": {"labels": {"gpu": "yes"}}}, "has label gpu"),
        ):
            with pytest.raises(ProblemError) as refused:
                await try_task(client, task)
            assert reason in str(refused.value.problem)
            assert str(node.root) not in str(refused.value.problem)


async def test_a_queue_is_not_read(owner: AsyncClient, redis: str) -> None:
    with Redis.from_url(redis) as server:
        server.rpush("tried", "{}")
        sample = await try_task(owner, {**make_spec("redis-list", url=redis, key="tried"), "mode": "incremental"})
        assert (sample.records, sample.note, server.llen("tried")) == ([], QUEUE_NOTE, 1)


async def test_a_tenant_has_few_trials_at_once(node: RunningNode, owner: AsyncClient) -> None:
    async with serve_inbox() as source, ClientSession(node.url, headers=node.headers) as http:
        source.answering.clear()
        task = make_spec("http", url=source.url)
        waiting = asyncio.gather(*(try_task(owner, task) for _ in range(MAX_CONCURRENT_TRIALS)), return_exceptions=True)
        await source.wait_for_message(count=MAX_CONCURRENT_TRIALS)
        async with http.post("/v1/tasks/try", json=SMALL_TASK) as response:
            assert response.status == 429
        source.answering.set()
        await waiting
    assert (await try_task(owner, SMALL_TASK)).records
