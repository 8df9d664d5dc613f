"""The cache of real nodes, as plugins use it."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from pathlib import Path

import aiohttp
import pytest
from redis import Redis

from collect_node import AsyncClient
from node.config.stores import StoreConfig
from node.execution.host.plugin_calls import MAX_CACHE_BYTES, TenantCache
from node.services.cache.entry import CacheKey
from node.services.cache.memory import OVERHEAD, MemoryLevel
from node.services.cache.mesh import DiskCache
from node.services.cache.redis import RedisLevel
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.scenarios.mesh import wait_until
from tests.support.ports import reserve_ports
from tests.support.servers import run_redis
from tests.support.waiting import HANG_TIMEOUT

ENTRIES = {f"key {number}": f"value {number}".encode() for number in range(40)}


@pytest.fixture
async def stack(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncExitStack]:
    monkeypatch.setattr("node.services.cache.mesh.RESERVED_BYTES", 0)
    monkeypatch.setattr("node.services.cache.mesh.CALL_TIMEOUT", 60)
    monkeypatch.setattr("node.services.cache.redis.COMMAND_TIMEOUT", 60)
    monkeypatch.setattr("node.services.cache.redis.CHECK_INTERVAL", 0.1)
    async with AsyncExitStack() as exit_stack:
        yield exit_stack


async def start_two_nodes(stack: AsyncExitStack, folder: Path) -> list[NodeApp]:
    apps: list[NodeApp] = []
    for name in ("first", "second"):
        app = NodeApp(make_local_config(folder, name), join=get_join_token(apps[0]) if apps else None)
        await app.start()
        stack.push_async_callback(app.stop, leave=False)
        apps.append(app)
    await wait_until_ready(*apps)
    return apps


def get_cache(app: NodeApp, tenant: str = "shop") -> TenantCache:
    return TenantCache(app.driver.rpc.call_local, tenant)


@pytest.mark.costly
async def test_nodes_share_the_entries_of_a_tenant(stack: AsyncExitStack, tmp_path: Path) -> None:
    first, second = await start_two_nodes(stack, tmp_path)
    await get_cache(first).put("test", {**ENTRIES, "large": bytes(MAX_CACHE_BYTES + 1)}, ttl=600)
    await get_cache(first).put("test", {"expired": b"1"}, ttl=-1)
    await get_cache(first).put("test", {"kept": b"1"}, ttl=600, durable=True)
    assert await get_cache(second).get("test", [*ENTRIES, "large", "expired"]) == ENTRIES
    assert await get_cache(second, "other").get("test", list(ENTRIES)) == {}
    assert await get_cache(second, "other").get("test", ["kept"], durable=True) == {}
    await first.stop(leave=False)
    assert await get_cache(second).get("test", ["kept"], durable=True) == {"kept": b"1"}


async def count_lookups(app: NodeApp) -> dict[str, float]:
    """Level -> look-ups, as the metrics of the node tell them."""
    headers = {"Authorization": f"Bearer {app.api_token.path.read_text().strip()}"}
    async with aiohttp.request("GET", f"{app.url}/metrics", headers=headers) as answer:
        matches = re.findall(r'^collect_cache_lookups_total.*level="(\w+)".* (\S+)$', await answer.text(), re.MULTILINE)
    return {level: float(count) for level, count in matches}


@pytest.mark.slow
async def test_the_cache_works_without_redis_and_fills_it_again(stack: AsyncExitStack, tmp_path: Path) -> None:
    port = reserve_ports(1)
    (tmp_path / "node.toml").write_text(f'[stores.redis]\nurl = "redis://127.0.0.1:{port}"\n')
    with run_redis(tmp_path, port=port):
        first, second = await start_two_nodes(stack, tmp_path)
        await get_cache(first).put("test", {"a": b"1", "b": b"2", "c": b"3"}, ttl=600)
        for _ in range(2):
            assert await get_cache(second).get("test", ["a", "z"]) == {"a": b"1"}
    assert await get_cache(second).get("test", ["b"]) == {"b": b"2"}
    assert await count_lookups(second) == {"memory": 1, "redis": 1, "mesh": 1, "miss": 2}

    async def is_redis_in_use() -> bool:
        async with AsyncClient([second.url]) as client:
            return "without Redis" not in str((await client.get_cluster()).warnings)

    assert not await is_redis_in_use()
    with run_redis(tmp_path, port=port), Redis(port=port) as redis:
        await wait_until(is_redis_in_use, "Redis is used again")
        assert await get_cache(second).get("test", ["c"]) == {"c": b"3"}
        assert len(redis.keys("collect:shop:test:*")) == 1


@pytest.mark.slow
async def test_the_check_of_redis_can_be_cancelled_at_any_moment(tmp_path: Path, stack: AsyncExitStack) -> None:
    level = RedisLevel(StoreConfig(url=stack.enter_context(run_redis(tmp_path))))
    for turns in range(1, 12):
        await level.get(["connect"])
        watch = asyncio.create_task(level.monitor_connection())
        for _ in range(turns):
            await asyncio.sleep(0)
        watch.cancel()
        await asyncio.wait([watch], timeout=HANG_TIMEOUT)
        assert watch.cancelled()


def test_an_entry_cannot_be_read_moved_or_prolonged() -> None:
    entry = CacheKey(b"key of the mesh", "shop", "token", "password")
    sealed, later = (entry.encrypt(b"bearer", until) for until in (100, 200))
    assert "password" not in entry.name
    assert b"bearer" not in sealed
    assert entry.decrypt(sealed, 99) == b"bearer"
    assert entry.decrypt(sealed, 101) is None
    assert entry.decrypt(later[:8] + sealed[8:], 101) is None
    assert CacheKey(b"key of the mesh", "shop", "token", "other").decrypt(sealed, 99) is None
    assert entry.decrypt(b"junk", 99) is None
    assert CacheKey(b"another key", "shop", "token", "password").decrypt(sealed, 99) is None


async def test_the_memory_drops_its_oldest_entries() -> None:
    memory = MemoryLevel(2 * (OVERHEAD + 1))
    for name in "abac":
        await memory.put({name: b"1"})
    assert list(await memory.get("abc")) == ["a", "c"]

    await memory.put({"a": bytes(3 * OVERHEAD)})  # it does not fit, and the earlier value is out of date
    assert list(await memory.get("abc")) == ["c"]


def test_the_disk_drops_its_oldest_entries_and_replaces_a_damaged_file(tmp_path: Path) -> None:
    file = tmp_path / "cache.db"
    file.write_bytes(b"damage" * 1000)
    with closing(DiskCache(file, 500_000, durable=True)) as disk:
        with pytest.raises(OSError, match="not a database"):
            disk.read(["0"])
        disk.write({str(number): bytes(5000) for number in range(200)})
        assert list(disk.read(["0", "99", "150", "199"])) == ["150", "199"]
