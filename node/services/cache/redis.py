"""The second level of the cache: the Redis of `[stores.redis]`. While it fails, the other levels do its work."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from node.config.stores import StoreConfig
from node.services.cache.entry import read_expiry
from plugins.redis.client import create_client, explain_cluster_error

if TYPE_CHECKING:
    from redis.asyncio import Redis

PREFIX = "collect:"
COMMAND_TIMEOUT = 2.0
"""Seconds to wait for an answer."""
CHECK_INTERVAL = 5.0
"""Seconds. After a failure only these checks use Redis, so an outage makes no task wait."""


class RedisLevel:
    """The level of the cache that is kept in Redis. `failure`: why Redis cannot be used; None while it works."""

    def __init__(self, store: StoreConfig) -> None:
        self._store = store
        self._redis: Redis | None = None
        self.failure: str | None = None

    async def get(self, names: Sequence[str]) -> dict[str, bytes]:
        keys = [PREFIX + name for name in names]
        values = None if self.failure else await self._run_command(lambda redis: redis.mget(keys))
        return {name: value for name, value in zip(names, values or (), strict=False) if value is not None}

    async def put(self, entries: Mapping[str, bytes]) -> None:
        async def store_entries(redis: "Redis") -> None:
            async with redis.pipeline(transaction=False) as pipeline:
                for name, sealed in entries.items():
                    pipeline.set(PREFIX + name, sealed, ex=max(1, int(read_expiry(sealed) - time.time())))
                await pipeline.execute()

        if not self.failure:
            await self._run_command(store_entries)

    async def monitor_connection(self) -> None:
        """Check Redis until cancelled."""
        try:
            while True:
                if self.failure:
                    await self._close()  # the password may have changed
                if await self._run_command(lambda redis: redis.set(f"{PREFIX}check", "", ex=60)):
                    self.failure = None
                await asyncio.sleep(CHECK_INTERVAL)
        finally:
            await self._close()

    async def _run_command(self, command: Callable[["Redis"], Awaitable[Any]]) -> Any:
        """Return the response, or None if Redis fails."""
        from redis.exceptions import RedisError

        try:
            if self._redis is None:
                # Do not give the driver a time-out: on Python 3.11 it may then swallow a cancellation.
                self._redis = create_client(
                    self._store.url,
                    password=self._store.read_password(),
                    socket_timeout=None,
                    socket_keepalive=True,
                )
            async with asyncio.timeout(COMMAND_TIMEOUT):
                return await command(self._redis)
        except (RedisError, OSError, ValueError) as error:
            self.failure = explain_cluster_error(error) or str(error) or f"no answer within {COMMAND_TIMEOUT:g} s"
            return None

    async def _close(self) -> None:
        if self._redis is not None:
            await self._run_command(lambda redis: redis.aclose())
            self._redis = None
