"""Redis never gives a part as the whole: not from a cluster, not across a restart, and not after a refused write."""

import asyncio
import contextlib
import itertools
import json
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from redis import Redis, RedisCluster
from redis.asyncio.client import Pipeline

from collect_node import AsyncClient
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectError,
    Erasure,
    Permanent,
    Retryable,
    ShardPlan,
    SinkContext,
)
from collect_node.plugin.testing import make_context
from node.config.stores import StoreConfig
from node.services.cache.redis import RedisLevel
from plugins.redis.connection import RedisConnection, RedisOptions
from plugins.redis.keys import RedisSource
from plugins.redis.lists import RedisList
from plugins.redis.scans import scan_keys
from plugins.redis.sink import RedisSink
from plugins.redis.streams import RedisStream
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.sample_data import make_request
from tests.support.ports import reserve_ports
from tests.support.servers import run_redis
from tests.support.waiting import HANG_TIMEOUT, wait_until

pytestmark = pytest.mark.slow

KEYS = sorted(f"user:{number}" for number in range(400))
ROWS = [{"id": str(number)} for number in range(10)]


class Server:
    """A server of its own, whose keys outlast `restart`. `url` logs in as a user whose rights `restrict` changes."""

    def __init__(self, folder: Path, *flags: str) -> None:
        folder.mkdir(exist_ok=True)
        self.port = reserve_ports(2)
        self.url = f"redis://ann@127.0.0.1:{self.port}"
        self.client: Any = Redis(port=self.port, protocol=2, decode_responses=True)
        self._folder = folder
        self._flags = (*flags, "--cluster-port", str(self.port + 1), "--user", "ann", "on", "nopass", "~*", "+@all")
        self._stack = contextlib.ExitStack()
        self._rules: tuple[str, ...] = ()
        self._start()

    def restrict(self, *rules: str) -> None:
        self._rules = rules
        self.client.execute_command("ACL", "SETUSER", "ann", "allkeys", "+@all", *rules)

    def restart(self) -> None:
        self.client.save()
        self.close()
        self._start()

    def close(self) -> None:
        self.client.close()
        self._stack.close()

    def _start(self) -> None:
        self._stack.enter_context(run_redis(self._folder, *self._flags, port=self.port))
        self.restrict(*self._rules)


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with contextlib.closing(Server(tmp_path_factory.mktemp("redis"))) as started:
        yield started


@pytest.fixture
def server(shared_server: Server) -> Server:
    """A server that accepts everything, and has only `KEYS`."""
    accept_writes(shared_server)
    shared_server.client.flushall()
    shared_server.client.mset(dict.fromkeys(KEYS, 1))
    shared_server.client.config_resetstat()
    return shared_server


@contextlib.asynccontextmanager
async def open_plugin(kind: Any, url: str, **options: Any) -> AsyncIterator[Any]:
    plugin = kind()
    await plugin.initialize(make_context(kind.Options(url=url, password="any", **options)))
    try:
        yield plugin
    finally:
        await plugin.shutdown()


async def plan_scan(url: str) -> ShardPlan:
    async with open_plugin(RedisSource, url, keys="user:*") as source:
        (shard,) = await source.plan(make_request())
    return shard


async def scan_pages(
    url: str, shard: ShardPlan, resume: Any = None, after_first: Callable[[], object] = lambda: None
) -> list[Batch]:
    batches = []
    async with open_plugin(RedisSource, url, keys="user:*") as source:
        context = CollectContext(request=make_request(), shard=shard, resume=resume, batch_records=50)
        async for batch in source.collect(context):
            batches.append(batch)
            if len(batches) == 1:
                await asyncio.to_thread(after_first)
    return batches


def list_keys(batches: list[Batch]) -> list[str]:
    return sorted(record["_key"] for batch in batches for record in batch.records)


async def commit_batches(url: str, batches: list[Batch], **target: str) -> None:
    """Commit the batches that are not stored yet, as an attempt at a shard does."""
    async with open_plugin(RedisSink, url, **target) as sink:
        position = (await sink.open(SinkContext(task="t", run="r", shard="0"))).position
        for batch in batches:
            if batch.end > (position or 0):
                await sink.write(batch)
        await sink.commit(position, Checkpoint(batches[-1].end))


def read_rows(client: Any, kind: str, key: str) -> list[Any]:
    if kind == "list":
        return [json.loads(element) for element in client.lrange(key, 0, -1)]
    if kind == "stream":
        return [fields for _, fields in client.xrange(key)]
    return [client.hgetall(name) for name in sorted(client.keys(f"{key}:*"))]


# ---- clusters


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Server]]:
    """Servers of two clusters. `large` has all slots but one, `alone` has all, and `empty` is its neighbour."""
    folder = tmp_path_factory.mktemp("clusters")
    with contextlib.ExitStack() as stack:
        servers = {
            name: stack.enter_context(contextlib.closing(Server(folder / name, "--cluster-enabled", "yes")))
            for name in ("large", "small", "alone", "empty")
        }
        for name, slots in {"large": (1, 16383), "small": (0, 0), "alone": (0, 16383)}.items():
            servers[name].client.execute_command("CLUSTER ADDSLOTSRANGE", *slots)
        for name, other in (("large", "small"), ("alone", "empty")):
            port = servers[other].port
            servers[name].client.execute_command("CLUSTER MEET", "127.0.0.1", port, port + 1)

        def is_ready() -> bool:
            return all(each.client.cluster("INFO")["cluster_state"] == "ok" for each in servers.values())

        asyncio.run(wait_until(is_ready, "the clusters have formed"))
        for name in ("large", "alone"):
            with RedisCluster("127.0.0.1", servers[name].port) as cluster:
                for key in KEYS:
                    cluster.set(key, 1)
        yield servers


RIGHTS = [(), ("-cluster", "-info", "resetkeys", "~user:*")]


@pytest.mark.core
@pytest.mark.parametrize("rules", [*RIGHTS, ("-cluster", "-exists", "-type")])
@pytest.mark.parametrize("name", ["large", "empty"])
async def test_a_scan_of_a_part_of_a_cluster_is_refused(
    clusters: dict[str, Server], name: str, rules: tuple[str, ...]
) -> None:
    server = clusters[name]
    server.restrict(*rules)
    with pytest.raises(Permanent, match="Redis Cluster with several masters"):
        await scan_pages(server.url, ShardPlan(key="0"))
    async with open_plugin(RedisSink, server.url, hash="user:{id}") as sink:
        with pytest.raises(Permanent, match="Redis Cluster with several masters"):
            await sink.erase_records(Erasure(task="t", field="id", values=("1",)))


@pytest.mark.core
@pytest.mark.parametrize("rules", RIGHTS)
async def test_a_cluster_with_one_master_is_scanned(clusters: dict[str, Server], rules: tuple[str, ...]) -> None:
    server = clusters["alone"]
    server.restrict(*rules)
    assert list_keys(await scan_pages(server.url, await plan_scan(server.url))) == KEYS


@pytest.mark.core
async def test_the_refusals_of_a_cluster_are_explained_and_their_remedy_works(clusters: dict[str, Server]) -> None:
    large, small = clusters["large"], clusters["small"]
    large.restrict()
    batches = [Batch("", ROWS, None, 1)]
    with pytest.raises(Permanent, match=f"Cluster, and the key belongs to the master 127.0.0.1:{large.port}"):
        await commit_batches(small.url, batches, list="orders")
    with pytest.raises(Permanent, match=r"Cluster, which refuses to use keys of different hash slots.*hash tag"):
        await commit_batches(large.url, batches, list="orders")
    await commit_batches(large.url, batches, list="{orders}")
    assert read_rows(large.client, "list", "{orders}") == ROWS


# ---- restarts


@pytest.mark.core
@pytest.mark.parametrize("rules", [(), ("-@dangerous", "-cluster")])
async def test_a_cursor_is_not_used_after_a_restart(server: Server, rules: tuple[str, ...]) -> None:
    server.restrict(*rules)
    shard = await plan_scan(server.url)
    pages = await scan_pages(server.url, shard)
    assert list_keys(pages) == KEYS

    with pytest.raises(Permanent) as in_run:
        await scan_pages(server.url, shard, after_first=server.restart)
    with pytest.raises(Permanent) as resumed:
        await scan_pages(server.url, shard, pages[0].end)
    assert in_run.value.code == resumed.value.code == "snapshot-lost"


async def test_a_scan_continues_while_the_process_is_the_same(server: Server) -> None:
    shard = await plan_scan(server.url)
    first, *_ = await scan_pages(server.url, shard)
    assert int(first.end), "the previous version reads a position in this way"

    server.restart()  # nothing is stored yet
    pages = await scan_pages(server.url, shard, after_first=lambda: server.client.client_kill_filter(user="ann"))
    assert list_keys(pages) == KEYS
    assert list_keys([pages[0], *await scan_pages(server.url, shard, pages[0].end)]) == KEYS


@pytest.mark.core
async def test_a_scan_stops_at_a_position_that_names_no_process(server: Server) -> None:
    cursor, _ = server.client.scan(0, count=50)
    with pytest.raises(Permanent, match="start a new run"):
        await scan_pages(server.url, ShardPlan(key="0"), str(cursor))
    with pytest.raises(Permanent) as caught:
        await scan_pages(server.url, await plan_scan(server.url), str(cursor))
    assert caught.value.code == "snapshot-lost", "a run that can be discarded starts again"


@pytest.mark.core
async def test_a_scan_of_the_sink_fails_after_a_restart(server: Server) -> None:
    server.client.mset({f"other:{number}": 1 for number in range(3000)})
    connection = RedisConnection(make_context(RedisOptions(url=server.url, password="any")))
    keys = scan_keys(connection, "*")
    await anext(keys)
    await asyncio.to_thread(server.restart)
    with pytest.raises(Retryable, match="may have restarted"):
        _ = [key async for key in keys]
    await connection.close()


@pytest.mark.core("append")
@pytest.mark.parametrize("sink", ["append", "replace", "redis"])
async def test_a_run_starts_again_unless_a_sink_would_get_rows_twice(
    server: Server, tmp_path: Path, redis: str, sink: str
) -> None:
    table = {"plugin": "sqlite", "path": "out.db", "table": "users", "mode": sink}
    if sink == "redis":
        table = {"plugin": "redis", "url": redis, "list": "scanned-once"}
    spec = {
        "name": "scan",
        "source": {"plugin": "redis", "url": f"redis://127.0.0.1:{server.port}"},
        "sink": table,
        "limits": {"batch_records": 20, "rate": 200},
    }

    def has_read_pages() -> bool:
        return bool(server.client.info("commandstats").get("cmdstat_scan", {}).get("calls", 0) > 3)

    (tmp_path / "node.toml").write_text('[network]\nallow = ["127.0.0.0/8"]\n')
    with contextlib.closing(RunningNode(tmp_path, file=tmp_path / "node.toml")) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client:
            submitted = await client.submit(spec)
            await wait_until(has_read_pages, "the scan has begun")
            await asyncio.to_thread(server.restart)
            await client.wait(submitted, check=False, timeout=HANG_TIMEOUT)
            task = await client.get_task("scan")

    if sink == "redis":
        assert task.state == "failed"
        assert "a sink may get rows twice" in str(task)
        with Redis.from_url(redis) as target:
            stored = [row["_key"] for row in read_rows(target, "list", "scanned-once")]
        assert len(stored) == len(set(stored))
    else:
        assert task.state == "succeeded"
        with contextlib.closing(sqlite3.connect(tmp_path / "out.db")) as db:
            assert sorted(key for (key,) in db.execute("SELECT _key FROM users")) == KEYS


# ---- refused writes


def refuse_writes(server: Server, refusal: str) -> None:
    if refusal == "full":
        server.client.config_set("maxmemory", 1)
    elif refusal == "replica":
        server.client.replicaof("127.0.0.1", server.port + 1)  # a reserved port, on which nothing listens
    elif refusal == "forbidden key":
        server.restrict("resetkeys", "~_collect:*")
    elif refusal == "forbidden command":
        server.restrict("-rpush", "-xadd", "-del")
    else:
        server.client.set("orders", "left over")
        if refusal == "unseen type":
            server.restrict("-type")


def accept_writes(server: Server) -> None:
    server.client.config_set("maxmemory", 0)
    server.client.replicaof("NO", "ONE")
    server.restrict()
    if server.client.type("orders") == "string":
        server.client.delete("orders")


@pytest.mark.core
@pytest.mark.parametrize("kind", ["list", "stream", "hash"])
async def test_a_refused_write_leaves_no_checkpoint(server: Server, kind: str) -> None:
    refusals = ["full", "replica", "forbidden key", "forbidden command"]
    if kind != "hash":
        refusals += ["type", "unseen type"]
    target = {kind: "orders:{id}" if kind == "hash" else "orders"}
    for refusal in refusals:
        server.client.flushall()
        refuse_writes(server, refusal)
        with pytest.raises(CollectError) as caught:
            await commit_batches(server.url, [Batch("", ROWS, None, 1)], **target)
        assert "Command #" not in str(caught.value), "the driver quotes the values of the failed command"
        accept_writes(server)
        await commit_batches(server.url, [Batch("", ROWS, None, 1)], **target)
        assert read_rows(server.client, kind, "orders") == ROWS, refusal


@pytest.mark.core
@pytest.mark.parametrize("rules", [(), ("-type",)])
@pytest.mark.parametrize("kind", ["list", "stream"])
async def test_a_retry_does_not_repeat_the_rows_that_got_through(
    server: Server, kind: str, rules: tuple[str, ...]
) -> None:
    server.restrict(*rules)
    target = {kind: "shop:{stream}"}
    batches = [Batch(name, ROWS, end - 1 or None, end) for end, name in enumerate("aabca", start=1)]
    await commit_batches(server.url, batches[:1], **target)
    server.client.mset({"shop:b": 1, "shop:c": 1})
    for key in ("shop:b", "shop:c"):
        with pytest.raises(Permanent, match="WRONGTYPE"):
            await commit_batches(server.url, batches, **target)
        server.client.delete(key)

    await commit_batches(server.url, batches[:3], **target)  # a retry may cut its commits elsewhere
    await commit_batches(server.url, batches, **target)
    assert [read_rows(server.client, kind, f"shop:{name}") for name in "abc"] == [ROWS * 3, ROWS, ROWS]


class Crash(BaseException):
    pass


def crash_after_transaction(monkeypatch, number):
    """Let the server run this transaction, but end the writer before it sees the replies."""
    execute = Pipeline.execute
    numbers = itertools.count(1)

    async def execute_and_crash(pipeline, **options):
        replies = await execute(pipeline, **options)
        if next(numbers) == number:
            raise Crash
        return replies

    monkeypatch.setattr(Pipeline, "execute", execute_and_crash)


@pytest.mark.core
@pytest.mark.parametrize("kind", ["list", "stream"])
async def test_a_crash_does_not_hide_a_key_of_another_type(server, kind, monkeypatch):
    refuse_writes(server, "unseen type")
    crash_after_transaction(monkeypatch, 1)
    batches = [Batch("", ROWS, None, 1)]
    with pytest.raises(Crash):
        await commit_batches(server.url, batches, **{kind: "orders"})

    accept_writes(server)
    with pytest.raises(Permanent, match=r"may not run TYPE; allow TYPE"):
        await commit_batches(server.url, batches, **{kind: "orders"})


@pytest.mark.core
@pytest.mark.parametrize(("rules", "transaction"), [((), 1), (("-type",), 2)])
async def test_a_crash_stops_nothing_once_the_type_is_known(server, rules, transaction, monkeypatch):
    server.restrict(*rules)
    crash_after_transaction(monkeypatch, transaction)
    batches = [Batch("", ROWS, end - 1 or None, end) for end in (1, 2, 3)]
    monkeypatch.setattr("plugins.redis.sink.MAX_MERGED_RECORDS", 1)
    with pytest.raises(Crash):
        await commit_batches(server.url, batches, list="orders")

    await commit_batches(server.url, batches, list="orders")
    assert read_rows(server.client, "list", "orders") == ROWS * 3


@pytest.mark.core
async def test_a_stream_that_runs_out_of_ids_gets_each_row_once(server: Server) -> None:
    server.client.xadd("orders", {"id": "first"}, id=f"{2**64 - 1}-{2**64 - 4}")
    with pytest.raises(Permanent, match="exhausted"):
        await commit_batches(server.url, [Batch("", ROWS, None, 1)], stream="orders")
    server.client.rename("orders", "earlier")
    await commit_batches(server.url, [Batch("", ROWS, None, 1)], stream="orders")
    assert read_rows(server.client, "stream", "earlier")[1:] + read_rows(server.client, "stream", "orders") == ROWS


# ---- lists


async def drain_list(url: str, *, acknowledges: bool = True) -> list[Any]:
    rows = []
    async with open_plugin(RedisList, url, key="orders", idle_timeout=0.1) as source:
        async for batch in source.collect(CollectContext(request=make_request(), shard=ShardPlan(key="0"))):
            rows += batch.records
            if not acknowledges:
                break
            await source.acknowledge(batch.end)
    return rows


@pytest.mark.core
async def test_a_full_server_is_drained(server: Server) -> None:
    server.client.rpush("orders", *map(json.dumps, ROWS))
    server.client.config_set("maxmemory", 1)
    assert await drain_list(server.url, acknowledges=False) == ROWS
    assert read_rows(server.client, "list", "orders") == ROWS
    assert await drain_list(server.url) == ROWS
    assert server.client.keys("orders*") == []


@pytest.mark.core
async def test_a_refused_move_loses_no_element(server: Server) -> None:
    server.client.rpush("orders", *map(json.dumps, ROWS))
    server.restrict("-rpush", "-lmove")
    with pytest.raises(Permanent):
        await drain_list(server.url)
    assert read_rows(server.client, "list", "orders") == ROWS


# ---- hosted servers


@pytest.mark.parametrize("query", ["", "?protocol=3&client_name=shop&max_connections=1"])
async def test_a_server_without_client_info_and_cluster_is_used(
    tmp_path: Path, query: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.cache.redis.COMMAND_TIMEOUT", HANG_TIMEOUT)
    flags = [flag for name in ("CLIENT", "INFO", "CLUSTER") for flag in ("--rename-command", name, f"OWN{name}")]
    with contextlib.closing(Server(tmp_path, *flags)) as server:
        server.client.mset(dict.fromkeys(KEYS, 1))
        url = server.url + query
        assert list_keys(await scan_pages(url, await plan_scan(url))) == KEYS

        server.client.config_resetstat()
        await commit_batches(url, [Batch("", ROWS, None, 1)], stream="orders")
        async with open_plugin(RedisStream, url, key="orders", idle_timeout=0.1) as source:
            batches = source.collect(CollectContext(request=make_request(), shard=ShardPlan(key="0")))
            assert sum([len(batch.records) async for batch in batches]) == len(ROWS)
            await asyncio.gather(*(source.discover() for _ in range(150)))

        level = RedisLevel(StoreConfig(url=f"redis://127.0.0.1:{server.port}{query}"))
        server.client.set("collect:name", "value")
        found = await asyncio.gather(*(level.get(["name"]) for _ in range(150)))
        await level._close()
        assert found == [{"name": b"value"}] * 150
        statistics = str(server.client.execute_command("OWNINFO", "commandstats", "errorstats"))
        assert "cmdstat_hello" not in statistics
        assert "errorstat_" not in statistics, "no command was refused"
