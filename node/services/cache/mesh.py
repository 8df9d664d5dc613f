"""The last level of the cache: the disks of the nodes of this region.

An ordinary entry is stored on one node, chosen by the hash of its name. A durable entry is stored on the node that
wrote it and on two others. A look-up can ask all nodes for it, so it is still found after new nodes join.
"""

import asyncio
import contextlib
import shutil
import sqlite3
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from collect_node.platform.files import configure_sqlite
from gossip.identity import NodeId
from node.base.calls import Call
from node.base.problems import Refused
from node.execution.host.plugin_calls import MAX_CACHE_BYTES
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from sharding.placement import rank_nodes

RESERVED_BYTES = 1 << 30
"""Bytes of disk space that ordinary entries leave free for the task log."""
_DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_USED = (
    "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
)
MAX_DISK_BYTES = 1 << 30
"""Bytes on each node for ordinary entries, and as many for durable ones."""
CALL_TIMEOUT = 5.0
"""Seconds to wait for another node to answer."""


class DiskCache:
    """This node's entries, in a SQLite file of up to `size` bytes. The oldest entries go first.

    `durable`: a write survives a loss of power. The file is made on the first write. The methods block, and
    raise OSError.
    """

    def __init__(self, path: Path, size: int, *, durable: bool) -> None:
        self._path = path
        self._size = size
        self._durable = durable
        self._lock = threading.RLock()
        self._db: sqlite3.Connection | None = None

    def read(self, names: Sequence[str]) -> dict[str, bytes]:
        """Return as many of the entries as fit into one message."""
        entries: dict[str, bytes] = {}
        if not self._path.exists():
            return entries
        with self._transaction() as db:
            size = 0
            for name in names:
                for (value,) in db.execute("SELECT value FROM entries WHERE name = ?", (name,)):
                    entries[name] = value
                    size += len(value)
                if size > MAX_CACHE_BYTES:
                    break
        return entries

    def write(self, entries: Mapping[str, bytes]) -> None:
        with self._transaction() as db:
            max_bytes = self._size
            if not self._durable:
                free = shutil.disk_usage(self._path).free - RESERVED_BYTES
                max_bytes = min(max_bytes, self._path.stat().st_size + free)
            db.executemany("REPLACE INTO entries VALUES (?, ?)", entries.items())

            # Delete the oldest entries until the file is within its limit, or empty.
            oldest = "DELETE FROM entries WHERE rowid IN (SELECT rowid FROM entries ORDER BY rowid LIMIT 16)"
            while db.execute(_USED).fetchone()[0] > max_bytes and db.execute(oldest).rowcount:
                pass

    def close(self) -> None:
        with self._lock:
            if self._db is not None:
                self._db.close()
                self._db = None

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Open a transaction. A damaged file is removed, so the next write starts a new one."""
        with self._lock:
            try:
                with self._db or self._open() as db:
                    yield db
            except sqlite3.Error as error:
                self.close()
                if getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGED:
                    self._path.unlink(missing_ok=True)
                raise OSError(f"{self._path}: {error}") from None

    def _open(self) -> sqlite3.Connection:
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        self._path.touch(mode=0o600)
        self._db = db = sqlite3.connect(self._path, check_same_thread=False)
        db.execute("PRAGMA journal_mode = WAL")
        db.execute(f"PRAGMA synchronous = {'FULL' if self._durable else 'OFF'}")
        configure_sqlite(db)
        db.execute("CREATE TABLE IF NOT EXISTS entries (name TEXT UNIQUE, value BLOB)")
        return db


class AccessDisk(Call[dict[str, bytes]], name="cache.ordinary", omit_defaults=True):
    """Any node -> a holder: `read` these names, or `write` these entries. Only the field that is used may be sent."""

    read: Sequence[str] | None = None
    write: dict[str, bytes] | None = None


class AccessDurableDisk(AccessDisk, name="cache.durable"):
    """The same for durable entries."""


class MeshLevel:
    """The level of the cache on the disks of the nodes, for either the ordinary or the durable entries."""

    def __init__(self, host: ServiceHost, *, durable: bool) -> None:
        self._host = host
        self._durable = durable
        self._call_type = AccessDurableDisk if durable else AccessDisk
        name = "durable" if durable else "ordinary"
        self.disk = DiskCache(host.data / "cache" / f"{name}-1.db", MAX_DISK_BYTES, durable=durable)

    async def get(self, names: Sequence[str]) -> dict[str, bytes]:
        if not self._durable:
            return await self._read_from_nodes(self._assign_nodes(names))
        entries = await self._read_from_nodes({self._host.core.me: names})
        if len(entries) < len(names):
            entries |= await self._read_from_nodes(dict.fromkeys(self._host.core.ownership.get_live_nodes(), names))
        return entries

    async def put(self, entries: Mapping[str, bytes]) -> bool:
        """Store the entries, and return whether any node has stored its part."""
        writes = (
            self._call_node(node, self._call_type(write={name: entries[name] for name in names}))
            for node, names in self._assign_nodes(entries).items()
        )
        return any(answer is not None for answer in await asyncio.gather(*writes))

    def _assign_nodes(self, names: Iterable[str]) -> dict[NodeId, list[str]]:
        """Map each node of this region to the names of the entries that it stores."""
        core = self._host.core
        others = core.ownership.get_live_nodes() - core.replicator.sync_schedule.far - {core.me}
        holders = defaultdict(list)
        for name in names:
            chosen = (
                [core.me, *rank_nodes(name, others)[:2]] if self._durable else rank_nodes(name, [core.me, *others])[:1]
            )
            for node in chosen:
                holders[node].append(name)
        return holders

    async def _read_from_nodes(self, wanted: Mapping[NodeId, Sequence[str]]) -> dict[str, bytes]:
        reads = (self._call_node(node, self._call_type(read=names)) for node, names in wanted.items())
        return {name: value for answer in await asyncio.gather(*reads) if answer for name, value in answer.items()}

    async def _call_node(self, node: NodeId, call: AccessDisk) -> dict[str, bytes] | None:
        try:
            return await self._host.rpc.call_node(node, call, timeout=CALL_TIMEOUT)
        except (NoAnswer, Refused):
            return None
