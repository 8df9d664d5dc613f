"""Lets the sinks of a worker process share the driver's clients, each of which has its own connections.

A client serves one `ClientKey`. A task with another password, or under other `[network]` rules, never gets it. The
rules of a named connection include its tunnel and its TLS files, and each version of a connection has its own rules.

A client that has expired is not lent again. The plugins that have it keep it, and it is closed after the last of them.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeAlias

from collect_node._plugin.context import Network
from plugins.shared.concurrency import TaskSet
from plugins.shared.network.pools import Pool

if TYPE_CHECKING:
    from pymongo import AsyncMongoClient

Client: TypeAlias = "AsyncMongoClient[dict[str, Any]]"

MAX_IDLE_CLIENTS = 8
"""Clients that stay open although no plugin uses them."""
LINGER = 0.75
"""Seconds for which a client stays open after its last plugin."""
MAX_LIFETIME = 10.0
"""Seconds after which a client expires. A server checks the password only when a connection opens."""


@dataclass(frozen=True)
class ClientKey:
    """All that a client depends on. Rules are compared by identity."""

    network: Network | None
    url: str
    password: str | None = field(repr=False)
    timeout: float
    writes: bool


class PooledClient:
    """A client, and the number of plugins that use it."""

    def __init__(self, key: ClientKey, client: Client) -> None:
        self.key = key
        self.client = client
        self.users = 0
        self._expires = time.monotonic() + MAX_LIFETIME
        self._starting = asyncio.Lock()

    @property
    def is_lendable(self) -> bool:
        # A plugin must not wait for a connection: those that have one may be waiting for its transaction.
        limit = self.client.options.pool_options.max_pool_size
        is_full = bool(limit) and self.users >= limit
        return not is_full and time.monotonic() < self._expires

    async def start(self) -> None:
        """Let the client look for its servers. If two plugins did that at once for an SRV record, it would leak."""
        async with self._starting:
            await self.client.aconnect()


class ClientPool(Pool):
    """The clients of one process."""

    def __init__(self) -> None:
        self._current: dict[ClientKey, PooledClient] = {}
        self._idle: dict[PooledClient, asyncio.TimerHandle] = {}
        self._closing = TaskSet()

    def has_answering_server(self, key: ClientKey) -> bool:
        """Check whether `acquire` would lend a client that is in contact with a server."""
        pooled = self._current.get(key)
        return pooled is not None and pooled.is_lendable and pooled.client.topology_description.has_known_servers

    def acquire(self, key: ClientKey, create: Callable[[], Client]) -> PooledClient:
        """Lend the client for this key, or a new one from `create`. Call `release` afterwards."""
        pooled = self._current.get(key)
        if pooled is not None and not pooled.is_lendable:
            self.expire(pooled)
        if key not in self._current:
            self._current[key] = PooledClient(key, create())

        pooled = self._current[key]
        pooled.users += 1
        self._cancel_linger(pooled)
        return pooled

    def release(self, pooled: PooledClient) -> None:
        pooled.users -= 1
        if pooled.users:
            return
        if self._current.get(pooled.key) is not pooled:  # it has expired
            self._closing.start(pooled.client.close())
            return

        self._idle[pooled] = asyncio.get_running_loop().call_later(LINGER, self.expire, pooled)
        if len(self._idle) > MAX_IDLE_CLIENTS:
            longest_idle = next(iter(self._idle))
            self.expire(longest_idle)

    def expire(self, pooled: PooledClient) -> None:
        """Do not lend this client again, and close it as soon as no plugin uses it."""
        if self._current.get(pooled.key) is not pooled:
            return
        del self._current[pooled.key]
        if not pooled.users:
            self._cancel_linger(pooled)
            self._closing.start(pooled.client.close())

    async def close(self) -> None:
        """Close the idle clients. The others are closed when they are released."""
        for pooled in list(self._current.values()):
            self.expire(pooled)
        await asyncio.gather(*self._closing)

    def _cancel_linger(self, pooled: PooledClient) -> None:
        if timer := self._idle.pop(pooled, None):
            timer.cancel()
