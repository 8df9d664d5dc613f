"""Keeps connections to database servers open for the next task of the same worker process.

A pool serves one set of connection options: the URL, the password, the encryption, the timeout and the `[network]`
rules under which its connections were opened. A task with another password, or of a tenant with other rules, never
gets these connections. Sources and sinks have separate pools, because their sessions have different settings.

A sink borrows a connection for each transaction, so 500 open sinks need no more than `MAX_CONNECTIONS`. As with
PgBouncer, it must not expect any state of a session to outlive its transaction. A source keeps its connection until it
shuts down, so the node's limit on running shards bounds their number.

A connection returns to the pool only if it is open, outside of a transaction, and was not interrupted.

If the server is full, the connections of this process may be the reason: a task may need one of each of two pools, or
several tasks may run at once. So the pools of one database then close their idle connections, and take turns.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple
from weakref import WeakSet

from collect_node._plugin.errors import ServerFull
from plugins.shared.concurrency import TaskSet
from plugins.shared.network.pools import Pool
from plugins.sql.database import Database, build_lock_wait_error

MAX_CONNECTIONS = 8
"""Connections that the sinks of one worker use at once for one database. Also the most that a pool keeps idle."""
MAX_LIFETIME = 10.0
"""Seconds from its opening after which a connection is closed, as soon as it is not in use.

Other nodes may be waiting for the few connections that a server allows. A changed DNS record or a revoked user also
takes effect then. It must stay well below `STALL_TIMEOUT`, after which MySQL closes the connection of a sink.
"""
LINGER = 0.75
"""Seconds for which the connections stay after the last task. Servers allow few, and opening one takes milliseconds.

If tasks keep arriving at longer intervals, as those of an application do, one connection of the sinks stays for its
`MAX_LIFETIME`. Otherwise each task would pay the round trips of a login.
"""
SCOPE_LINGER = 0.05
"""Both limits for the source of a scope. Hundreds may follow each other, each with a database on one server."""
MAX_WAIT = 120.0
"""Seconds that a sink waits for a connection before its shard is scheduled again."""
FULL_SERVER_WAIT = 3.0
FULL_SERVER_PAUSE = 0.5
"""For how long and how often a pool tries a full server again, before its job gives up its attempt and waits."""

_pools: WeakSet["ConnectionPool"] = WeakSet()


class PooledConnection(NamedTuple):
    """An open connection, and the monotonic time after which it must not be lent again."""

    db: Database
    expires: float


class ConnectionPool(Pool):
    """The open connections to one database.

    `connect` opens a new connection. `bounded`: at most `MAX_CONNECTIONS` are lent at once.
    """

    def __init__(
        self, connect: Callable[[], Awaitable[Database]], label: str, *, bounded: bool, linger: float | None = None
    ) -> None:
        self._linger_seconds = linger
        self._connect = connect
        self.label = label
        self._places = asyncio.Semaphore(MAX_CONNECTIONS) if bounded else None
        self._idle: dict[PooledConnection, asyncio.TimerHandle] = {}
        self._closing = TaskSet()
        self._users = 0
        self._expired_until = 0.0
        self._linger: asyncio.TimerHandle | None = None
        self._unused_since: float | None = None
        """The monotonic time at which `LINGER` has ended, unless there has been a user since."""
        self._is_used_regularly = False
        _pools.add(self)

    def add_user(self) -> None:
        """Count a source or a sink that may need connections until `remove_user`."""
        self._users += 1
        if self._linger is not None:
            self._linger.cancel()
        if self._unused_since is not None:
            self._is_used_regularly = time.monotonic() - self._unused_since < MAX_LIFETIME
            self._unused_since = None

    def remove_user(self) -> None:
        self._users -= 1
        if not self._users:
            self._linger = asyncio.get_running_loop().call_later(self._linger_seconds or LINGER, self._end_linger)

    def _end_linger(self) -> None:
        self._unused_since = time.monotonic()
        unneeded = list(self._idle)
        is_for_sinks = self._places is not None
        if is_for_sinks and self._is_used_regularly:
            unneeded = unneeded[:-1]  # the connection that was used last has its own timer
        for connection in unneeded:
            self._discard_connection(connection)

    async def acquire(self) -> PooledConnection:
        """Lend the connection that was used last, or a new one. Call `release` afterwards, even if it has broken."""
        await self._wait_for_place()
        try:
            return await self._find_connection()
        except BaseException:
            self._free_place()
            raise

    async def _find_connection(self) -> PooledConnection:
        gives_up_at = time.monotonic() + FULL_SERVER_WAIT
        while True:
            try:
                return self._take_idle() or PooledConnection(await self._connect(), time.monotonic() + MAX_LIFETIME)
            except ServerFull:
                if time.monotonic() > gives_up_at:
                    raise
            for pool in _pools:
                if pool is not self and pool.label == self.label:
                    pool.discard_idle()
            await asyncio.sleep(FULL_SERVER_PAUSE)

    def _take_idle(self) -> PooledConnection | None:
        while self._idle:
            connection, timer = self._idle.popitem()
            timer.cancel()
            if connection.db.is_reusable and max(time.monotonic(), self._expired_until) < connection.expires:
                return connection
            self._discard_connection(connection)
        return None

    def discard_idle(self) -> None:
        for connection in list(self._idle):
            self._discard_connection(connection)

    def release(self, connection: PooledConnection) -> None:
        self._free_place()
        seconds_left = connection.expires - time.monotonic()
        if connection.db.is_reusable and seconds_left > 0 and len(self._idle) < MAX_CONNECTIONS:
            loop = asyncio.get_running_loop()
            timeout = min(seconds_left, self._linger_seconds or seconds_left)
            self._idle[connection] = loop.call_later(timeout, self._discard_connection, connection)
        else:
            self._discard_connection(connection)

    def expire_connections(self) -> None:
        """Lend none of the present connections again, including those that are in use."""
        self._expired_until = time.monotonic() + MAX_LIFETIME

    async def close(self) -> None:
        """Close the idle connections."""
        self.discard_idle()
        await asyncio.gather(*self._closing)

    async def _wait_for_place(self) -> None:
        if self._places is not None:
            try:
                async with asyncio.timeout(MAX_WAIT):
                    await self._places.acquire()
            except TimeoutError:
                busy = f"other tasks have used all {MAX_CONNECTIONS} connections of this worker for {MAX_WAIT:g} s"
                raise build_lock_wait_error(f"{self.label}: {busy}") from None

    def _free_place(self) -> None:
        if self._places is not None:
            self._places.release()

    def _discard_connection(self, connection: PooledConnection) -> None:
        if timer := self._idle.pop(connection, None):
            timer.cancel()
        self._closing.start(connection.db.close())
