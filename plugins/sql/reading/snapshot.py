"""Takes and holds the snapshot of a full run. `plugins.shared.reading.snapshots` decides what happens without it.

A snapshot is an open transaction on a connection of its own, the holder. Table locks are taken for each page only, so a
snapshot never makes an ALTER TABLE of the application wait for longer than a page. MariaDB cannot release them, so its
holder watches for a statement that waits, and then gives the snapshot up.

PostgreSQL exports the snapshot, and each page imports it on the connection of its shard. Each node that reads a large
table adds a holder that exports it once more, so it survives the node that took it. Other databases can read it only
through the holder. So each table is one shard there, and the tables of a run are pinned to the process of the holder.

A run of one shard needs no holder in its plan: the shard takes the snapshot, and only if its rows fill several pages.

A holder asks its node every second whether the run still needs it, and then renews its transaction. If the process
freezes, the server ends the transaction after `STALL_TIMEOUT`.
"""

import asyncio
import contextlib
import functools
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence

from msgspec.structs import replace

from collect_node._plugin.time_zones import UTC
from collect_node.plugin import Batch, CollectContext, CollectError, CollectRequest, PluginContext, Retryable, ShardPlan
from plugins.shared.reading.snapshots import INTERRUPTED, ShardSnapshot, SnapshotLost, assign_snapshot
from plugins.sql.connection import connect_database
from plugins.sql.database import Database, JoinedSnapshot, TableName, close_on_error
from plugins.sql.reading.batches import BatchReader
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.scan import SeveralPages
from plugins.sql.reading.shards import plan_shards
from plugins.sql.reading.sizing import choose_shard_count, has_few_rows
from plugins.sql.server import STALL_TIMEOUT

FIRST_POLL = 0.05
POLL_INTERVAL = 1.0
"""Seconds between two questions of a holder. They begin short, because most runs end within moments."""
LOCK_POLL_INTERVAL = 0.25
"""Seconds between two checks whether a statement waits for the locks of a holder."""
MAX_HOLDERS = 8
MAX_HOLDER_WAIT = 5.0
"""Holders that one worker keeps for the plans on one database, and the seconds that another plan waits for a place.
Many tasks may be planned long before their shards run, and must not use up the connections of the server.
"""


class Holder:
    """The open transaction of a snapshot."""

    def __init__(self, db: Database, snapshot_id: str) -> None:
        self.db = db
        self.id = snapshot_id
        self._lock = asyncio.Lock()
        self._is_open = True
        self._watcher: asyncio.Task[None] | None = None
        self._locked: set[str] = set()
        """The relations whose locks the transaction has kept."""
        self._reason = INTERRUPTED

    @classmethod
    async def open(cls, context: PluginContext, snapshot_id: str = "", exported: str = "") -> "Holder":
        """Take a snapshot, or share the one that another holder has `exported`. Raises SnapshotLost."""
        try:
            db = await connect_database(context, pooled=False)
            holder = cls(db, snapshot_id or uuid.uuid4().hex[:10])
            async with close_on_error(db):
                await db.begin_snapshot()
                if db.exports_snapshots:
                    await db.reader.export_snapshot(
                        holder.id,
                        exported=exported,
                        connect=functools.partial(connect_database, context, pooled=False),
                    )
        except CollectError as error:
            if error.code == "unreachable":
                raise
            raise SnapshotLost(f"the snapshot could not be taken ({error})") from None

        holder._watcher = asyncio.create_task(holder._watch_run(context))
        get_holders(context)[holder.id] = holder
        return holder

    async def _watch_run(self, context: PluginContext) -> None:
        """Keep the snapshot open for as long as the node confirms that the run is reading. Then close it."""
        assert context.internal.is_run_reading is not None
        delay = FIRST_POLL
        confirmed = time.monotonic()
        try:
            while self._is_open and time.monotonic() - confirmed < STALL_TIMEOUT:
                with contextlib.suppress(Retryable, TimeoutError):  # the steward may be moving to another node
                    async with asyncio.timeout(STALL_TIMEOUT / 3):
                        is_reading = await context.internal.is_run_reading()
                    if not is_reading:
                        break
                    confirmed = time.monotonic()

                delay = min(2 * delay, POLL_INTERVAL)
                await self._watch_locks(context, delay)
                if delay == POLL_INTERVAL and not self._lock.locked():
                    with contextlib.suppress(SnapshotLost):
                        async with self._use_connection():
                            await self.db.renew_snapshot()
        finally:
            self._is_open = False
            get_holders(context).pop(self.id, None)
            async with self._lock:
                await self.db.close()

    async def _watch_locks(self, context: PluginContext, seconds: float) -> None:
        """Wait for this time. Ends the snapshot if a statement of another session waits for its locks."""
        end = time.monotonic() + seconds
        while self._is_open:
            left = end - time.monotonic()
            if left <= 0:
                break
            await asyncio.sleep(min(left, LOCK_POLL_INTERVAL))
            with contextlib.suppress(CollectError):
                if self._locked and await self._is_lock_awaited(context):
                    self._is_open = False
                    self._reason = "it gave way to a statement that changes or locks a table"

    async def _is_lock_awaited(self, context: PluginContext) -> bool:
        async with await connect_database(context, pooled=context.options.query is None) as other:
            return await other.reader.is_lock_awaited(list(self._locked))

    def on_close(self, callback: Callable[[], None]) -> None:
        assert self._watcher is not None
        self._watcher.add_done_callback(lambda _: callback())

    async def close(self) -> None:
        assert self._watcher is not None
        await asyncio.sleep(0)  # a task that is cancelled before it begins does not clean up
        self._watcher.cancel()
        await asyncio.wait([self._watcher])

    @contextlib.asynccontextmanager
    async def _use_connection(self) -> AsyncIterator[None]:
        async with self._lock:
            if not self._is_open:
                raise SnapshotLost(self._reason)
            try:
                yield
            except CollectError as error:
                if error.code != "unreachable":
                    raise
                self._is_open = False
                raise SnapshotLost("the connection that held the snapshot was lost") from None
            except (asyncio.CancelledError, GeneratorExit):  # the connection is in the middle of a statement
                self._is_open = False
                raise

    async def note_table(self, table: TableName | None) -> None:
        """Let the connection note which table has this name now, so that it notices a swap before the first page."""
        async with self._use_connection(), self.db.reader.guard_snapshot_page(table):
            pass

    @contextlib.asynccontextmanager
    async def guard_page(self, table: Relation, time_zone: str) -> AsyncIterator[None]:
        """Let one statement read the table through this connection, in this zone."""
        async with self._use_connection(), self.db.reader.guard_snapshot_page(table.table):
            await self.db.reader.use_time_zone(time_zone)
            yield
            await self.db.reader.use_time_zone(UTC)
            if self.db.reader.keeps_snapshot_locks:
                self._locked.add(table.source)


def get_holders(context: PluginContext) -> dict[str, Holder]:
    """Return the holders of this process, by the id of their snapshot."""
    holders: dict[str, Holder] = {} if context.shared is None else context.shared.setdefault(Holder, {})
    return holders


class SnapshotPlanner:
    """Plans the tables that one run copies in full. They share a snapshot."""

    def __init__(self, context: PluginContext, db: Database) -> None:
        self._context = context
        self._db = db
        self._versions: Mapping[str, str] | None = None
        self._shared: ShardSnapshot | None = None

    async def plan_table(self, table: Relation, request: CollectRequest, tables: int) -> Sequence[ShardPlan]:
        """Return the shards of a table, without their keys. `tables`: how many the run copies in full."""
        db = self._db
        whole = replace(request, hints={**request.hints, "shards": 1})
        if tables == 1 and table.keyless:  # it is read in one statement
            return await plan_shards(db, table, request)

        is_small = tables == 1 and await has_few_rows(db, table) and await choose_shard_count(db, table, request) == 1
        snapshot = await self.choose_snapshot(table.table, is_alone=tables == 1, is_small=is_small)
        is_serial = not (snapshot.missing or db.exports_snapshots)
        plans = await plan_shards(db, table, whole if is_small or is_serial else request)
        return assign_snapshot(self._context, plans, snapshot, pinned=is_serial and bool(snapshot.id))

    async def choose_snapshot(
        self, table: TableName | None, *, is_alone: bool = False, is_small: bool = False
    ) -> ShardSnapshot:
        """Return the snapshot for a table, and take it if it is the first. `is_alone`: the run has no other table."""
        context = self._context
        if self._versions is None:
            self._versions = {} if is_small and not context.options.parsed_url.path else await self._read_versions()

        snapshot = ShardSnapshot(missing="" if is_small else await self._db.reader.explain_missing_snapshot(table))
        # A run of one shard needs no holder yet. A database without exports reads a table in one shard.
        has_one_shard = is_small or (is_alone and not self._db.exports_snapshots)
        if not has_one_shard and not snapshot.missing:  # `missing` is the reason why there can be none
            snapshot = self._shared = self._shared or await self._take_snapshot()

        holder = None if self._db.exports_snapshots else get_holders(context).get(snapshot.id)
        if holder:
            with contextlib.suppress(SnapshotLost):  # the shard meets it again
                await holder.note_table(table)
        return replace(snapshot, version=pick_version(self._versions, table))

    async def _read_versions(self) -> Mapping[str, str]:
        return await self._db.reader.read_data_versions(self._context.options.schema, self._context.options.table)

    async def _take_snapshot(self) -> ShardSnapshot:
        shared = {} if self._context.shared is None else self._context.shared
        places = shared.setdefault((SnapshotPlanner, self._db.label), asyncio.Semaphore(MAX_HOLDERS))
        try:
            async with asyncio.timeout(MAX_HOLDER_WAIT):
                await places.acquire()
        except TimeoutError:
            return ShardSnapshot(missing=f"{MAX_HOLDERS} other runs of the same worker held a snapshot of the database")

        with contextlib.ExitStack() as stack:
            stack.callback(places.release)
            try:
                holder = await Holder.open(self._context)
            except SnapshotLost as lost:
                return ShardSnapshot(missing=str(lost))
            holder.on_close(stack.pop_all().close)
        return ShardSnapshot(holder.id)


def pick_version(versions: Mapping[str, str], table: TableName | None) -> str:
    """Return the data version of a table, from the result of `DatabaseReader.read_data_versions`."""
    return versions.get(table[1] if table else "") or versions.get("", "")


async def read_data_version(db: Database, table: Relation) -> str:
    """Read the data version of a table; "" if the database has none."""
    return pick_version(await db.reader.read_data_versions(*table.table or (None, None)), table.table)


async def read_snapshot_batches(
    plugin: PluginContext, reader: BatchReader, context: CollectContext, snapshot: ShardSnapshot | None
) -> AsyncGenerator[Batch, None]:
    """Yield the batches of a shard from its snapshot, if it has one. Raises SnapshotLost."""
    async with contextlib.AsyncExitStack() as stack:
        if snapshot is not None:
            # The plan saw the keys at another instant than the snapshot, so the outermost shards lose their bounds.
            start = None if snapshot.first else context.shard.start
            end = None if snapshot.last else context.shard.end
            context = replace(context, shard=replace(context.shard, start=start, end=end))

        if snapshot is not None and not snapshot.id:
            # The shard takes the snapshot itself, and only if its rows do not fit into one statement.
            if context.interrupted or context.resume is not None:  # an earlier attempt's snapshot has ended with it
                raise SnapshotLost(INTERRUPTED)
            with contextlib.suppress(SeveralPages):
                async with contextlib.aclosing(reader.read_batches(context, single_page=True)) as batches:
                    async for batch in batches:
                        yield batch
                return

            if missing := await reader.db.reader.explain_missing_snapshot(reader.relation.table):
                raise SnapshotLost(missing)
            holder = await Holder.open(plugin)
            stack.push_async_callback(holder.close)
            reader = await attach_snapshot(plugin, reader, replace(snapshot, id=holder.id), holder)
        elif snapshot is not None:
            reader = await attach_snapshot(plugin, reader, snapshot, get_holders(plugin).get(snapshot.id))

        async for batch in await stack.enter_async_context(contextlib.aclosing(reader.read_batches(context))):
            yield batch


async def attach_snapshot(
    plugin: PluginContext, reader: BatchReader, snapshot: ShardSnapshot, holder: Holder | None
) -> BatchReader:
    """Return a reader whose pages come from the snapshot.

    `holder`: the snapshot holder of this process, if it has one.
    """
    if not reader.db.exports_snapshots:
        if holder is None:
            raise SnapshotLost(INTERRUPTED)
        guard_page = functools.partial(holder.guard_page, reader.relation, reader.db.time_zone)
        return replace(reader, db=holder.db, guard_page=guard_page)

    imported = await reader.db.reader.join_snapshot(snapshot.id, reader.relation.source)
    is_whole_table = snapshot.first and snapshot.last
    if holder is None and imported.wants_holder and not is_whole_table:
        joining = {} if plugin.shared is None else plugin.shared.setdefault(JoinedSnapshot, {})
        if joining.setdefault(snapshot.id, imported) is imported:  # no other shard of this process is adding one
            try:
                with contextlib.suppress(SnapshotLost):  # the other holders may be enough
                    await Holder.open(plugin, snapshot.id, imported.exported[0])
            finally:
                del joining[snapshot.id]
    return replace(reader, guard_page=imported.guard_page)
