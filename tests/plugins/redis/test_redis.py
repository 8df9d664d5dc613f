"""What the Redis plugins say when something is wrong, and how Redis values become records."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from redis import Redis
from redis.asyncio import Connection
from redis.asyncio.client import Pipeline

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectError,
    Permanent,
    PluginContext,
    RecordError,
    ShardPlan,
    Since,
    SinkContext,
)
from collect_node.plugin.testing import make_context
from plugins.redis.connection import RedisBaseSource
from plugins.redis.keys import RedisSource
from plugins.redis.lists import RedisList
from plugins.redis.sink import RedisSink
from plugins.redis.streams import RedisStream
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.plugins.sample_data import make_request
from tests.support.servers import run_redis

pytestmark = pytest.mark.core


@pytest.fixture
def client(redis: str) -> Iterator[Any]:
    """An empty database of its own."""
    with Redis.from_url(f"{redis}/5", decode_responses=True) as connection:
        connection.flushdb()
        yield connection


async def collect_batches(
    kind: type[RedisBaseSource[Any]], url: str, since: Since | None = None, **options: Any
) -> list[Batch]:
    source: Any = kind()
    idle = {} if kind is RedisSource else {"idle_timeout": 0.1}
    given = source.Options(**{"url": f"{url}/5", **idle, **options})
    await source.initialize(make_context(given))
    context = CollectContext(request=make_request(since=since), shard=ShardPlan(key="0"))
    try:
        return [batch async for batch in source.collect(context)]
    finally:
        await source.shutdown()


async def check_until_error(url: str, **options: Any) -> str:
    """The error that a check of a stream ends with, as `code: text`."""
    source = RedisStream()
    await source.initialize(make_context(RedisStream.Options(**{"url": url, "key": "orders", **options})))
    with pytest.raises(CollectError) as caught:
        await source.check_connection()
    await source.shutdown()
    return f"{caught.value.code}: {caught.value}"


async def test_a_key_of_another_type_is_refused(redis: str, client: Any) -> None:
    server = redis.partition("://")[2]
    client.set("orders", 1)
    assert (await check_until_error(f"{redis}/5")).startswith(f"refused: {server}: WRONGTYPE")


@pytest.mark.slow
async def test_a_refused_login_is_explained(tmp_path: Path) -> None:
    with run_redis(tmp_path, "--requirepass", "right") as url:
        server = url.partition("://")[2]
        assert (await check_until_error(url, password="right")).startswith("source-missing: ")
        for options in ({}, {"password": "wrong"}):
            assert await check_until_error(url, **options) == (
                f"credentials: {server} refused the login of the default user: check the user and the password"
            )


async def test_the_network_rules_apply(redis: str) -> None:
    source = RedisStream()
    context = make_context(RedisStream.Options(url=redis, key="orders"))
    await source.initialize(msgspec.structs.replace(context, network=NetworkRules()))
    with pytest.raises(Permanent, match="which is loopback"):
        await source.check_connection()


async def test_values_of_all_types_become_records(redis: str, client: Any) -> None:
    client.hset("hash", mapping={"a": 1, "b": b"\xff\x00"})
    client.mset({"string": "ü", "empty": ""})
    client.rpush("list", "b", "a")
    client.sadd("set", "b", "a")
    client.zadd("zset", {"b": 2, "a": 1.5})
    client.xadd("stream", {"a": 1})
    batches = await collect_batches(RedisSource, redis)
    by_key = {record.pop("_key"): record for batch in batches for record in batch.records}
    assert by_key == {
        "hash": {"a": "1", "b": "base64:/wA="},
        "string": {"value": "ü"},
        "empty": {"value": ""},
        "list": {"value": ["b", "a"]},
        "set": {"value": ["a", "b"]},
        "zset": {"value": {"a": 1.5, "b": 2}},
    }
    assert [drop.reason for batch in batches for drop in batch.dropped] == ["the type stream is not read"]


async def test_strings_may_be_parsed_as_json(redis: str, client: Any) -> None:
    client.mset({"good": '{"id": 1}', "bad": "{", "empty": "", "twice": '{"id": 1, "id": 2}'})
    batches = await collect_batches(RedisSource, redis, json=True)
    assert [record for batch in batches for record in batch.records] == [{"_key": "good", "id": 1}]
    assert sorted(str(letter.raw) for batch in batches for letter in batch.rejected) == ["", "{", '{"id": 1, "id": 2}']


async def test_entries_that_were_removed_unread_are_counted(redis: str, client: Any) -> None:
    ids = [client.xadd("orders", {"id": number}) for number in range(10)]
    client.xtrim("orders", maxlen=4, approximate=False)
    first, batch = await collect_batches(RedisStream, redis, Since("", [ids[2], 3]), key="orders")
    assert [(drop.count, drop.reason) for drop in first.dropped] == [(3, "removed from the stream before it was read")]
    assert [record["_id"] for record in batch.records] == ids[6:]
    (only,) = await collect_batches(RedisStream, redis, key="orders", initial_snapshot=False)
    assert (only.records, only.end) == ([], [ids[-1], 10])


async def test_an_old_server_reports_a_trimmed_stream_once(
    redis: str, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before version 7, Redis does not count the entries that were added."""
    execute = Pipeline.execute

    async def hide_count(pipeline: Any, **options: Any) -> Any:
        info, reply = await execute(pipeline, **options)
        del info["entries-added"]
        return info, reply

    reports: list[Any] = []
    monkeypatch.setattr(Pipeline, "execute", hide_count)
    monkeypatch.setattr(PluginContext, "report", lambda _, text: reports.append(text.notice.kind))
    ids = [client.xadd("orders", {"id": number}) for number in range(3)]
    client.xtrim("orders", maxlen=0, approximate=False)
    (batch,) = await collect_batches(RedisStream, redis, Since("", [ids[0], 3]), key="orders")
    assert await collect_batches(RedisStream, redis, Since("", batch.end), key="orders") == []
    assert reports == ["lost-messages"]


async def test_what_a_dead_reader_took_comes_again(redis: str, client: Any) -> None:
    client.rpush("orders", *(f'{{"id": {number}}}' for number in range(5)))
    source = RedisList()
    await source.initialize(make_context(RedisList.Options(url=f"{redis}/5", key="orders")))
    context = CollectContext(request=make_request(), shard=ShardPlan(key="0"), batch_records=3)
    batches = source.collect(context)
    await source.acknowledge((await anext(batches)).end)
    await anext(batches)
    await source._connection.close()  # it dies here
    assert client.llen("orders") == 0
    redelivered = await collect_batches(RedisList, redis, key="orders")
    assert [record["id"] for batch in redelivered for record in batch.records] == [3, 4]


@pytest.mark.parametrize(
    ("options", "record", "reason"),
    [
        ({"hash": "order:{id}"}, {"a": 1}, "the field 'id' of the key is missing or null"),
        ({"stream": "orders"}, {"a": None}, "the row has no fields with values"),
    ],
)
async def test_a_record_that_redis_cannot_hold_is_refused(
    options: dict[str, Any], record: dict[str, Any], reason: str
) -> None:
    sink = RedisSink()
    await sink.initialize(make_context(RedisSink.Options(url="redis://127.0.0.1:9", **options)))
    with pytest.raises(RecordError, match=reason):
        await sink.write(Batch(stream="", records=[{"id": 1}, record], start=None, end=1))


async def test_a_hash_is_replaced_and_null_is_no_field(redis: str, client: Any) -> None:
    client.hset("order:1", mapping={"old": 1})
    sink = RedisSink()
    await sink.initialize(make_context(RedisSink.Options(url=f"{redis}/5", hash="order:{id}")))
    await sink.open(SinkContext(task="t", run="r", shard="0"))
    await sink.write(Batch("", [{"id": 1, "a": [1, "ü"], "b": True, "c": None}], None, 1))
    await sink.commit(None, Checkpoint(1))
    await sink.shutdown()
    assert client.hgetall("order:1") == {"id": "1", "a": '[1,"ü"]', "b": "true"}


@pytest.mark.parametrize("options", [{}, {"list": "a", "stream": "b"}])
def test_a_sink_has_one_target(options: dict[str, str]) -> None:
    with pytest.raises(OptionErrors, match="needs exactly one of hash, list and stream"):
        decode_options(RedisSink.Options, {"url": "redis://host", **options})


async def test_a_commit_is_due_before_the_memory_is_full() -> None:
    """The records of a packed source may take a hundred times as much memory as bytes there."""
    sink = RedisSink()
    await sink.initialize(make_context(RedisSink.Options(url="redis://127.0.0.1:9", list="orders")))
    batches = 0
    while not sink.needs_commit:
        await sink.write(Batch(stream="", records=[{"id": 1}] * 500, start=None, end=1, bytes=500))
        batches += 1
    assert batches == 20


@pytest.mark.parametrize(("kind", "command"), [(RedisStream, b"XREAD"), (RedisList, b"BLMOVE")])
async def test_an_idle_source_ends_if_it_is_cancelled_while_it_sends(
    redis: str, client: Any, monkeypatch: pytest.MonkeyPatch, kind: type[RedisBaseSource[Any]], command: bytes
) -> None:
    send = Connection._send_packed_command

    async def send_and_cancel(connection: Connection, parts: list[bytes]) -> None:
        await send(connection, parts)
        if command in b"".join(parts) and not reading.cancelling():
            reading.cancel()

    monkeypatch.setattr(Connection, "_send_packed_command", send_and_cancel)
    if kind is RedisStream:
        client.xgroup_create("orders", "group", mkstream=True)
    reading = asyncio.create_task(collect_batches(kind, redis, key="orders", idle_timeout=10))
    with pytest.raises(asyncio.CancelledError):
        await reading


@pytest.mark.parametrize("batch_records", [2, 100])
async def test_entries_that_are_removed_during_a_run_are_counted(redis: str, client: Any, batch_records: int) -> None:
    client.xadd("orders", {"id": "first"})
    source = RedisStream()
    await source.initialize(make_context(RedisStream.Options(url=f"{redis}/5", key="orders", idle_timeout=0.5)))
    context = CollectContext(request=make_request(), shard=ShardPlan(key="0"), batch_records=batch_records)
    read = 0
    dropped = 0
    async for batch in source.collect(context):
        if batch.records and not read:
            ids = [client.xadd("orders", {"id": number}) for number in range(10)]
            client.xtrim("orders", maxlen=7, approximate=False)
            client.xdel("orders", ids[5], ids[9])
        read += len(batch.records)
        dropped += sum(drop.count for drop in batch.dropped)
    await source.shutdown()
    assert (read, dropped) == (6, 5)
