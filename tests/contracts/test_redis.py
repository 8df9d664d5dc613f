"""The contract of the Redis plugins, on a server."""

import itertools
import json
from collections.abc import Iterator
from typing import Any, Literal

import pytest
from redis import Redis

from collect_node.plugin import Record, Since
from collect_node.plugin.testing import SinkTarget, check_sink, check_source
from plugins.redis.keys import RedisSource
from plugins.redis.lists import RedisList
from plugins.redis.sink import RedisSink
from plugins.redis.streams import RedisStream
from tests.plugins.sample_data import make_request, restore_types

pytestmark = pytest.mark.core

_names = itertools.count()


@pytest.fixture
def client(redis: str) -> Iterator[Any]:
    with Redis.from_url(redis, decode_responses=True) as connection:
        yield connection


async def test_the_key_source_meets_the_contract(redis: str, client: Any) -> None:
    expected: list[Record] = []
    for number in range(300):
        client.hset(f"row:{number}", mapping={"id": number, "text": f"ü {number}"})
        expected.append({"_key": f"row:{number}", "id": str(number), "text": f"ü {number}"})
    client.set("other", 1)
    for _ in range(600):  # each moves a part of the table that the server is enlarging, which changes the order
        client.get("other")
    options = RedisSource.Options(url=redis, keys="row:*")
    await check_source(RedisSource, options, expected=expected, sizes=(20, 1000))


async def test_the_stream_source_meets_the_contract(redis: str, client: Any) -> None:
    expected: list[Record] = [
        {"_id": client.xadd("contract", {"id": number}), "id": str(number)} for number in range(60)
    ]
    options = RedisStream.Options(url=redis, key="contract", idle_timeout=0.1)
    await check_source(RedisStream, options, request=make_request(mode="incremental"), expected=expected, sizes=(20,))
    since = Since("", [expected[49]["_id"], 50])
    request = make_request(mode="incremental", since=since)
    await check_source(RedisStream, options, request=request, expected=expected[50:], sizes=(4,))


@pytest.mark.parametrize("side", ["left", "right"])
async def test_the_list_source_meets_the_contract(redis: str, client: Any, side: Literal["left", "right"]) -> None:
    rows = [{"id": number} for number in range(60)]
    name = f"list-{side}"
    client.rpush(name, *map(json.dumps, rows if side == "left" else reversed(rows)))
    options = RedisList.Options(url=redis, key=name, side=side, idle_timeout=0.1)
    records = await check_source(
        RedisList, options, request=make_request(mode="incremental"), expected=rows, sizes=(7,)
    )
    assert records == rows
    assert client.keys(f"{name}*") == []


@pytest.mark.parametrize("kind", ["hash", "list", "stream"])
async def test_the_sink_meets_the_contract(redis: str, client: Any, kind: str) -> None:
    def stored(name: str) -> list[Any]:
        if kind == "list":
            return [json.loads(str(row)) for row in client.lrange(name, 0, -1)]
        if kind == "stream":
            return restore_types([fields for _, fields in client.xrange(name)])
        return restore_types([client.hgetall(key) for key in client.keys(f"{name}:*")])

    def target(_: str) -> SinkTarget:
        name = f"sink-{next(_names)}"
        options: dict[str, Any] = {kind: f"{name}:{{id}}" if kind == "hash" else name}
        return SinkTarget(
            options=RedisSink.Options(url=redis, **options),
            stored=lambda: stored(name),
            mode="upsert" if kind == "hash" else "append",
            key=("id",) if kind == "hash" else (),
        )

    await check_sink(RedisSink, target, seeds=10)
