"""POST /v1/tasks/try shows records, reaches no more than a run would, and changes nothing."""

import asyncio
from typing import Any

import pytest
from aiohttp import ClientSession
from msgspec.json import encode
from redis import Redis

from collect_node import Client, ProblemError
from node.execution.trial import FIELDS, LONGEST, QUEUE, RECORDS, Sample
from node.services.tasks.preview import AT_ONCE
from tests.node.running import RunningNode
from tests.node.services.alerts.inbox import listening
from tests.node.services.tenants.conftest import SMALL, copying, create
from tests.servers import redis

__all__ = ["redis"]


async def tried(client: Client, task: dict[str, Any]) -> Sample:
    return await client.request("POST", "/v1/tasks/try", Sample, body=encode(task))


def reading(plugin: str, **options: Any) -> dict[str, Any]:
    return {**SMALL, "source": {"plugin": plugin, **options}}


async def test_records_are_transformed_and_cut_and_hold_no_secret(node: RunningNode, owner: Client) -> None:
    record = {"id": 2**70, "iban": "DE123456789", "echo": ["hidden-4711"], "long": "x" * 999}
    line = encode(record | {f"f{n}": n for n in range(FIELDS)}) + b"\n"
    mask = {"plugin": "fields", "mask": {"iban": "hash"}, "mask_key": {"secret": "taster.KEY"}}
    async with Client([node.url], await create(owner, "taster")) as client:
        (node.root / "tenants/taster/in.jsonl").write_bytes(line + b"broken\n" + line * 50)
        await client.store_secret("taster.KEY", "hidden-4711")
        found = await tried(client, copying("in.jsonl", transform=[mask]))
        assert (await client.list_tasks()).items == []
    first = found.records[0]
    assert (len(found.records), len(first), len(first["long"])) == (RECORDS, FIELDS, LONGEST)
    assert (first["id"], first["echo"], sum(found.left_out.values())) == (str(2**70), '["***"]', 1)
    assert first["iban"] != record["iban"]
    assert found.sinks == ["jsonl out"]
    assert not (node.root / "tenants/taster/out").exists()


async def test_a_tenant_reaches_nothing_of_others(node: RunningNode, owner: Client) -> None:
    (node.root / "theirs.jsonl").write_text('{"a":1}\n')
    await owner.store_secret("THEIRS", "hidden-4711")
    local = reading("http", url=f"{node.url}/healthz")
    assert (await tried(owner, local)).records
    async with Client([node.url], await create(owner, "prober")) as client:
        (node.root / "tenants/prober/link.jsonl").symlink_to(node.root / "theirs.jsonl")
        for task, reason in (
            (copying("../../theirs.jsonl"), "path"),
            (copying("link.jsonl"), "path"),
            (copying("missing.jsonl"), "no such file"),
            (local, "networks"),
            (reading("http", url="https://example.org", headers={"a": {"secret": "THEIRS"}}), "THEIRS"),
            ({**SMALL, "tenant": "taster"}, "your token is for"),
            ({**SMALL, "placement": {"labels": {"gpu": "yes"}}}, "has label gpu"),
        ):
            with pytest.raises(ProblemError) as refused:
                await tried(client, task)
            assert reason in str(refused.value.problem)
            assert str(node.root) not in str(refused.value.problem)


async def test_a_queue_is_not_read(owner: Client, redis: str) -> None:
    with Redis.from_url(redis) as server:
        server.rpush("tried", "{}")
        found = await tried(owner, {**reading("redis-list", url=redis, key="tried"), "mode": "incremental"})
        assert (found.records, found.note, server.llen("tried")) == ([], QUEUE, 1)


async def test_a_tenant_has_few_trials_at_once(node: RunningNode, owner: Client) -> None:
    async with listening() as source, ClientSession(node.url, headers=node.headers) as http:
        source.answering.clear()
        task = reading("http", url=source.url)
        waiting = asyncio.gather(*(tried(owner, task) for _ in range(AT_ONCE)), return_exceptions=True)
        await source.gets(count=AT_ONCE)
        async with http.post("/v1/tasks/try", json=SMALL) as response:
            assert response.status == 429
        source.answering.set()
        await waiting
    assert (await tried(owner, SMALL)).records
