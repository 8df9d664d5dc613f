"""Writes this node's series of the backup (`node.features.backup`), and reads it back for a drill."""

import asyncio
import contextlib
import random
import time
from collections.abc import Iterator
from functools import cached_property

import msgspec
from pyroaring import BitMap

from collect_node.schema.backup import DrillResult
from node.base.clock import read_boottime, read_wall_ms
from node.core.task_view import format_timestamp
from node.features.backup import objects
from node.features.backup.objects import BackupEntry, BackupObject
from node.features.backup.replay import BackupReplay, list_backup_days
from node.features.backup.stores import BackupStore
from node.service import ServiceHost
from sharding.slots import format_slot
from state import facts as model
from state.envelope import Writer
from state.facts import KINDS_WITH_RECORDS
from state.ledger import FactChange
from state.snapshot import StoredFact
from state.storage.archive import CorruptData

HEARTBEAT_INTERVAL = 300.0
"""Seconds after which an idle node writes an empty object. This reveals a broken store before it is needed."""
OBJECT_BYTES = 4 << 20
"""Once an object reaches this size, no more slots are copied into it."""
MAX_QUEUED_BYTES = 32 << 20
"""Maximum bytes of changes queued while the store fails. Beyond that they are dropped and all slots are recopied."""


class BackupSeries:
    """The series of backup objects that this node is writing.

    `copied`: the slots that the series holds in full. `objects`: slot -> the numbers of the objects with its facts.
    `keys`: each object is also encrypted to these, for drills. They exist only in the memory of this process.
    """

    def __init__(self, mesh: str, node: str, now_ms: int) -> None:
        self.name = objects.make_series_name(mesh, node, now_ms)
        self.day = objects.format_day(now_ms)
        self.keys = objects.generate_keys()
        self.length = 0
        self.copied: set[int] = set()
        self.objects: dict[int, BitMap] = {}
        self.digests: dict[str, bytes] = {}


class BackupShipper:
    """Writes this node's changes to the backup.

    `last`: the newest object in the store. `written`: bytes since the start. `peers`: see `BackupObject`.
    """

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core
        self._config = host.config.backup
        self.last: str | None = None
        self.written = 0
        self.peers: dict[str, str | None] = {}
        self._busy = asyncio.Lock()
        self._waiting: list[BackupEntry] = []
        self._bytes = self._uncopied = 0
        self._unsent: BackupObject | None = None
        self._complete_at = self._sent_at = read_boottime()
        self._begin_series(safe=set())
        self._core.listeners.append(self._on_changes)
        host.driver.compactor.on_restore.append(lambda slot, row: self._record_facts(slot, row.data))

    def _begin_series(self, safe: set[int]) -> None:
        """Start a series. `safe`: the slots that the last series holds in full."""
        self._series = BackupSeries(self._host.mesh_id, self._host.config.node.name, read_wall_ms())
        self._safe = safe

    @cached_property
    def _store(self) -> BackupStore:
        return BackupStore(self._config.url)

    @property
    def lag(self) -> float:
        """Seconds. The backup has every change older than this."""
        return read_boottime() - self._complete_at

    @property
    def has_tasks(self) -> bool:
        return bool(self._series.objects)

    def _on_changes(self, slot: int, changes: list[FactChange], author: Writer) -> None:
        if changes and self._should_back_up_slot(slot):
            seq = self._core.replicator.ledgers[slot].heads.get(author, 0)
            self._record_facts(slot, [StoredFact(key, msgspec.msgpack.encode(fact), seq=seq) for key, fact in changes])

    def _should_back_up_slot(self, slot: int) -> bool:
        return slot in self._series.copied or self._core.find_steward(slot) == self._core.me

    def _record_facts(self, slot: int, content: list[StoredFact] | bytes) -> None:
        if self._bytes > MAX_QUEUED_BYTES:
            self._waiting = []
            self._bytes = 0
            self._series.copied = set()
            self._safe = set()
        if self._should_back_up_slot(slot):
            self._queue_entry(BackupEntry(read_wall_ms(), slot, content))

    def _queue_entry(self, entry: BackupEntry) -> None:
        self._waiting.append(entry)
        self._bytes += entry.count_bytes()

    def _snapshot_slot(self, slot: int) -> Iterator[BackupEntry]:
        submissions = self._host.driver.storage.submissions
        yield BackupEntry(read_wall_ms(), slot, list(self._core.replicator.ledgers[slot].iter_facts()))
        for name in submissions.archive.list_submission_ids(slot):
            with contextlib.suppress(CorruptData):  # the node repairs the row, and `on_restore` brings it
                if (row := submissions.get(slot, name)) is not None:
                    yield BackupEntry(read_wall_ms(), slot, row.data)

    async def ship_changes(self) -> None:
        """Write everything that the store lacks. Raises OSError, ValueError; the next call then continues."""
        async with self._busy:
            await self._ship_changes_under_lock()

    async def _ship_changes_under_lock(self) -> None:
        await self._upload_pending_object()
        if self._series.day != objects.format_day(read_wall_ms()):
            await self._ship_next_object()
            self._begin_series(safe=self._series.copied)
        new = not self._series.length
        left = None
        while left is None or left:
            began = read_boottime()
            left = await self._copy_new_slots()
            self._uncopied = len(left - self._safe)
            await self._ship_next_object()
            if not self._uncopied:
                self._complete_at = began
        self._safe = set()
        if new:
            await asyncio.to_thread(self._expire_old_days)

    async def _copy_new_slots(self) -> set[int]:
        """Copy slots that are new to this node or to the series. Returns the slots that are left."""
        core = self._core
        series = self._series
        ledgers = core.replicator.ledgers
        stewarded = {slot for slot, ledger in ledgers.items() if ledger.heads and core.find_steward(slot) == core.me}
        series.copied &= stewarded
        for slot in stewarded - series.copied:
            for entry in self._snapshot_slot(slot):
                self._queue_entry(entry)
            series.copied.add(slot)
            if self._bytes >= OBJECT_BYTES:
                break
            await asyncio.sleep(0)
        return stewarded - series.copied

    async def _ship_next_object(self) -> None:
        """Build the next object from the waiting entries, and upload it. The one before must be in the store."""
        series = self._series
        shared = self._encode_changed_records()
        if not (self._waiting or shared) and series.length and read_boottime() < self._sent_at + HEARTBEAT_INTERVAL:
            return
        series.length += 1
        for entry in self._waiting:
            series.objects.setdefault(entry.slot, BitMap()).add(series.length)
        self._unsent = BackupObject(
            name=objects.make_object_name(series.name, series.length),
            node=self._host.config.node.name,
            until_ms=read_wall_ms(),
            entries=self._waiting,
            uncopied=self._uncopied,
            peers=self.peers,
            shared=shared,
        )
        self._waiting = []
        self._bytes = 0
        await self._upload_pending_object()

    def _encode_changed_records(self) -> dict[str, bytes]:
        now = time.time()
        changed = {}
        for kind in self._host.membership.shared_records:
            if kind.backed_up and (digest := kind.compute_digest(now)) != self._series.digests.get(kind.name):
                self._series.digests[kind.name] = digest
                changed[kind.name] = msgspec.msgpack.encode(kind.restore_fields(kind.list_records(now)))
        return changed

    async def _upload_pending_object(self) -> None:
        if (content := self._unsent) is not None:
            self.written += await asyncio.to_thread(self._store_object, content)
            self._unsent = None
            self.last = content.name
            self._sent_at = read_boottime()

    def _store_object(self, content: BackupObject) -> int:
        data = objects.encrypt_object(content, [*self._config.recipients, self._series.keys.recipient])
        self._store.create_object(content.name, data)
        return len(data)

    def _expire_old_days(self) -> None:
        """Delete old days. The latest days are always kept, so a clock that jumps ahead cannot wipe the backup."""
        mesh = self._host.mesh_id
        days = int(self._config.keep // 86_400) + 1
        for day in list_backup_days(self._store, mesh)[:-days]:
            self._store.expire_folder(f"{mesh}/{day}")

    # ---- drills

    async def run_drill(self) -> DrillResult:
        """Read a random slot back, and compare it. If it differs, a new series begins. Raises OSError, ValueError."""
        async with self._busy:
            await self._ship_changes_under_lock()
            series = self._series
            slot = random.choice(list(series.copied) or [None])
            expected = [] if slot is None else list(self._snapshot_slot(slot))
            await self._ship_next_object()
            numbers = [series.length] if slot is None else list(series.objects[slot])
            length = series.length
        facts, problems = await asyncio.to_thread(self._compare_with_store, series, length, numbers, expected)
        if problems:
            async with self._busy:
                await self._upload_pending_object()
                self._begin_series(safe=set())
        return DrillResult(
            at=format_timestamp(read_wall_ms()),
            slot=None if slot is None else format_slot(slot),
            facts=facts,
            problems=problems[:20],
        )

    def _compare_with_store(
        self, series: BackupSeries, length: int, numbers: list[int], expected: list[BackupEntry]
    ) -> tuple[int, list[str]]:
        """Return how many facts were compared, and the problems."""
        restored, original = (BackupReplay(self._store, [series.keys.identity], 1 << 62) for _ in range(2))
        original.add(BackupObject(name="", node="", until_ms=0, entries=expected))
        listed = set(self._store.list_objects(series.name))
        names = {objects.make_object_name(series.name, number) for number in range(1, length + 1)} - listed
        names.update(objects.make_object_name(series.name, number) for number in numbers)
        for content in restored.fetch_objects(sorted(names), listed):
            restored.add(content, only_slot=expected[0].slot if expected else None)
        equal = [
            _is_same_fact(fact, restored.submissions.get(submission, {}).get(key))
            for submission, facts in original.submissions.items()
            for key, fact in facts.items()
        ]
        if not all(equal):
            restored.problems.append(f"facts are missing or differ: {equal.count(False):,} of {len(equal):,}")
        return len(equal), restored.problems


def _is_same_fact(local: StoredFact, restored: StoredFact | None) -> bool:
    """Compare facts. Two versions of the program may encode one differently, and the backup keeps erased letters."""
    if restored is None:
        return False
    if local.value == restored.value:
        return True
    if local.key[0] in KINDS_WITH_RECORDS and len(local.value) < len(restored.value):  # dead letters were erased since
        return True
    return bool(model.decode_fact(local.key, local.value) == model.decode_fact(local.key, restored.value))
