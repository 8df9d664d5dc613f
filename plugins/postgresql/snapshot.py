"""Shares a snapshot between sessions of PostgreSQL.

An exported snapshot can be imported only while the exporting transaction is open. Each holder therefore announces its
export in its `application_name`, where shards look for it: `collect-node snapshot ID NODE EXPORT`.

TRUNCATE and the forms of ALTER TABLE that rewrite a table are not MVCC-safe: to an older snapshot the table then
appears empty. So each page first locks its tables, and compares the catalog of the snapshot with the present one.
"""
# ruff: noqa: S608 -- identifiers are quoted, and ids are checked

import asyncio
import contextlib
import os
import re
import socket
import zlib
from collections.abc import AsyncIterator

from collect_node.plugin import Permanent
from plugins.shared.reading.snapshots import SnapshotLost
from plugins.sql.database import PLACEHOLDER, Connect, Database, JoinedSnapshot

POOLER_WAIT = 3.0
"""Seconds in which a pooler must offer a second server connection. Otherwise the holder would starve the shards."""
POOLED = "pool"
"""Stands for the node in the name of a holder behind a pooler. It gets no company, because the pool may be small."""
_PREFIX = "collect-node snapshot"
_HOLDERS = f"""
SELECT application_name FROM pg_stat_activity WHERE application_name LIKE {PLACEHOLDER} AND usename = session_user"""
_ANNOUNCEMENT = re.compile(rf"{_PREFIX} \w+ (\w+) ([0-9A-F-]+)")
_CHANGED_TABLES = """
WITH locked AS (SELECT relation AS oid FROM pg_locks WHERE pid = pg_backend_pid() AND relation >= 16384)
SELECT coalesce(relname::text, oid::regclass::text), relkind = 'f'
FROM (SELECT oid FROM locked UNION SELECT inhrelid FROM pg_inherits JOIN locked ON inhparent = oid) AS used
LEFT JOIN LATERAL (SELECT relname, relkind, relfilenode, relispartition FROM pg_class WHERE oid = used.oid LIMIT 1)
  AS old ON true
WHERE CASE
  WHEN relkind IS NULL THEN (pg_identify_object('pg_class'::regclass, oid, 0)).type IN ('table', 'materialized view')
                            AND coalesce(pg_partition_root(oid), oid) = oid
  WHEN relkind NOT IN ('r', 'm', 'p') THEN relkind = 'f'
  WHEN relfilenode <> coalesce(pg_relation_filenode(oid), 0) THEN true
  WHEN relispartition <> (coalesce(pg_partition_root(oid), oid) <> oid) THEN true
  ELSE quote_ident(relname) IS DISTINCT FROM (pg_identify_object('pg_class'::regclass, oid, 0)).name END
LIMIT 1"""
"""The tables of this transaction that the snapshot does not cover. A query sees the catalog of the snapshot, whereas
the functions see the present one. A new partition is harmless, because the snapshot sees none of its rows."""


def _name_node() -> str:
    """Return a short text that the workers of one node have in common."""
    return f"{zlib.crc32(f'{socket.gethostname()} {os.getppid()}'.encode()) % 0x10000:04x}"


async def export_snapshot(
    db: Database, snapshot_id: str, *, connect: Connect, exported: str, announced_pid: int
) -> None:
    """See `DatabaseReader.export_snapshot`. `announced_pid`: the server process that was named when `db` connected."""
    if exported:
        await db.execute(f"SET TRANSACTION SNAPSHOT '{exported}'")
    [[export, pid]] = await db.fetch_rows("SELECT pg_export_snapshot(), pg_backend_pid()")
    is_pooled = pid != announced_pid
    name = f"{_PREFIX} {snapshot_id} {POOLED if is_pooled else _name_node()} {export}"
    await db.fetch_rows(f"SELECT set_config('application_name', {PLACEHOLDER}, true)", name)
    if is_pooled:
        await _require_spare_connection(db, connect)


async def _require_spare_connection(db: Database, connect: Connect) -> None:
    """Raise SnapshotLost, and close the holder `db`, unless the pooler serves a second connection beside it."""
    async with contextlib.AsyncExitStack() as stack:
        other = await connect()
        stack.push_async_callback(other.close)
        probe = asyncio.create_task(other.fetch_rows("SELECT 1"))
        stack.push_async_callback(asyncio.wait, [probe])
        stack.callback(probe.cancel)

        done, _ = await asyncio.wait([probe], timeout=POOLER_WAIT)
        if not done or probe.exception():
            await db.close()  # first, or the probe would go on waiting
            raise SnapshotLost("the connection pooler had no server connection to spare; raise its pool size")


class ImportedSnapshot(JoinedSnapshot):
    """A snapshot as one shard reads it. `source`: the SQL after FROM."""

    def __init__(self, db: Database, snapshot_id: str, source: str) -> None:
        self._db = db
        self._id = snapshot_id
        self._source = source
        self._gone: set[str] = set()
        self.exported = []
        self.wants_holder = False

    async def find_holders(self) -> None:
        """Raise SnapshotLost if none is left."""
        rows = await self._db.fetch_rows(_HOLDERS, f"{_PREFIX} {self._id} %")
        holders = [match.groups() for (name,) in rows if (match := _ANNOUNCEMENT.fullmatch(name))]
        self.exported = [export for _, export in holders if export not in self._gone]
        self.wants_holder = not any(node in (POOLED, _name_node()) for node, _ in holders)
        if not self.exported:
            raise SnapshotLost("the snapshot ended when the run was interrupted, or the server ended its transaction")

    @contextlib.asynccontextmanager
    async def guard_page(self) -> AsyncIterator[None]:
        while True:
            async with self._db.transaction(read_only=True, snapshot=True):
                if await self._import_snapshot():
                    await self._check_tables()
                    yield
                    return
            self._gone.add(self.exported[0])
            await self.find_holders()

    async def _import_snapshot(self) -> bool:
        try:
            await self._db.execute(f"SET TRANSACTION SNAPSHOT '{self.exported[0]}'")
        except Permanent:
            return False
        return True

    async def _check_tables(self) -> None:
        await self._db.execute(f"SELECT 1 FROM {self._source} LIMIT 0")
        try:
            changed = await self._db.fetch_rows(_CHANGED_TABLES)
        except Permanent as error:
            raise SnapshotLost(f"its tables cannot be checked ({error})") from None
        for name, is_foreign in changed:
            how = "is a foreign table" if is_foreign else "was truncated, rewritten or replaced during the run"
            raise SnapshotLost(f"{name} {how}")
