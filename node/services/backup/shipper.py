"""Writes this node's series of the backup (`node.backup`), and reads it back for a drill."""

import asyncio
import contextlib
import random
import time
from collections.abc import Iterator
from functools import cached_property

import msgspec
from pyroaring import BitMap

from collect_node.schema.backup import DrillResult
from node.backup import objects
from node.backup.objects import Entry, Object
from node.backup.replay import Replay, days_of
from node.backup.stores import BackupStore
from node.clock import boottime, wall_ms
from node.core.task_view import instant
from node.service import Host
from sharding.slots import shown
from state import facts as model
from state.envelope import Writer
from state.ledger import Change
from state.snapshot import Kept
from state.storage.archive import Rotten

HEARTBEAT = 300.0
"""Seconds after which an idle node writes an empty object. This reveals a broken store before it is needed."""
OBJECT_BYTES = 4 << 20
"""Once an object reaches this size, no more slots are copied into it."""
MOST_WAITING = 32 << 20
"""Maximum bytes of changes queued while the store fails. Beyond that they are dropped and all slots are recopied."""


class Series:
    """`copied`: the slots that the series holds in full. `objects`: slot -> the numbers of the objects with its facts.

    `keys`: each object is also encrypted to these, for drills. They exist only in the memory of this process.
    """

    def __init__(self, mesh: str, node: str, now_ms: int) -> None:
        self.name, self.day = objects.series_name(mesh, node, now_ms), objects.day_of(now_ms)
        self.keys = objects.new_keys()
        self.length = 0
        self.copied: set[int] = set()
        self.objects: dict[int, BitMap] = {}
        self.digests: dict[str, bytes] = {}


class Shipper:
    """`last`: the newest object in the store. `written`: bytes since the start. `peers`: see `Object`."""

    def __init__(self, host: Host) -> None:
        self._host, self._core, self._config = host, host.core, host.config.backup
        self.last: str | None = None
        self.written = 0
        self.peers: dict[str, str | None] = {}
        self._busy = asyncio.Lock()
        self._waiting: list[Entry] = []
        self._bytes = self._uncopied = 0
        self._unsent: Object | None = None
        self._complete_at = self._sent_at = boottime()
        self._begin(safe=set())
        self._core.listeners.append(self._changed)
        host.driver.compactor.on_restore.append(lambda slot, row: self._note(slot, row.data))

    def _begin(self, safe: set[int]) -> None:
        """Start a series. `safe`: the slots that the last series holds in full."""
        self._series, self._safe = Series(self._host.mesh_id, self._host.config.node.name, wall_ms()), safe

    @cached_property
    def _store(self) -> BackupStore:
        return BackupStore(self._config.url)

    @property
    def lag(self) -> float:
        """Seconds. The backup has every change older than this."""
        return boottime() - self._complete_at

    @property
    def has_tasks(self) -> bool:
        return bool(self._series.objects)

    def _changed(self, slot: int, changes: list[Change], author: Writer) -> None:
        if changes and self._follows(slot):
            seq = self._core.replicator.ledgers[slot].heads.get(author, 0)
            self._note(slot, [Kept(key, msgspec.msgpack.encode(fact), seq=seq) for key, fact in changes])

    def _follows(self, slot: int) -> bool:
        return slot in self._series.copied or self._core.steward_of(slot) == self._core.me

    def _note(self, slot: int, content: list[Kept] | bytes) -> None:
        if self._bytes > MOST_WAITING:
            self._waiting, self._bytes, self._series.copied, self._safe = [], 0, set(), set()
        if self._follows(slot):
            self._add(Entry(wall_ms(), slot, content))

    def _add(self, entry: Entry) -> None:
        self._waiting.append(entry)
        self._bytes += entry.size()

    def _whole(self, slot: int) -> Iterator[Entry]:
        batches = self._host.driver.storage.batches
        yield Entry(wall_ms(), slot, list(self._core.replicator.ledgers[slot].facts()))
        for name in batches.archive.names(slot):
            with contextlib.suppress(Rotten):  # the node repairs the row, and `on_restore` brings it
                if (row := batches.get(slot, name)) is not None:
                    yield Entry(wall_ms(), slot, row.data)

    async def ship(self) -> None:
        """Write everything that the store lacks. Raises OSError, Rotten; the next call then continues."""
        async with self._busy:
            await self._ship()

    async def _ship(self) -> None:
        await self._send()
        if self._series.day != objects.day_of(wall_ms()):
            self._cut()
            await self._send()
            self._begin(safe=self._series.copied)
        new, left = not self._series.length, None
        while left is None or left:
            began = boottime()
            left = await self._copy_some()
            self._uncopied = len(left - self._safe)
            self._cut()
            await self._send()
            if not self._uncopied:
                self._complete_at = began
        self._safe = set()
        if new:
            await asyncio.to_thread(self._expire)

    async def _copy_some(self) -> set[int]:
        """Copy slots that are new to this node or to the series. Returns the slots that are left."""
        core, series = self._core, self._series
        ledgers = core.replicator.ledgers
        mine = {slot for slot, ledger in ledgers.items() if ledger.heads and core.steward_of(slot) == core.me}
        series.copied &= mine
        for slot in mine - series.copied:
            for entry in self._whole(slot):
                self._add(entry)
            series.copied.add(slot)
            if self._bytes >= OBJECT_BYTES:
                break
            await asyncio.sleep(0)
        return mine - series.copied

    def _cut(self) -> None:
        """Build the next object from the waiting entries."""
        series, shared = self._series, self._changed_commons()
        if not (self._waiting or shared) and series.length and boottime() < self._sent_at + HEARTBEAT:
            return
        series.length += 1
        for entry in self._waiting:
            series.objects.setdefault(entry.slot, BitMap()).add(series.length)
        self._unsent = Object(
            name=objects.object_name(series.name, series.length),
            node=self._host.config.node.name,
            until_ms=wall_ms(),
            entries=self._waiting,
            uncopied=self._uncopied,
            peers=self.peers,
            shared=shared,
        )
        self._waiting, self._bytes = [], 0

    def _changed_commons(self) -> dict[str, bytes]:
        now, changed = time.time(), {}
        for commons in self._host.membership.commons:
            if commons.backed_up and (digest := commons.digest(now)) != self._series.digests.get(commons.name):
                self._series.digests[commons.name] = digest
                changed[commons.name] = msgspec.msgpack.encode(commons.all(now))
        return changed

    async def _send(self) -> None:
        if (content := self._unsent) is not None:
            self.written += await asyncio.to_thread(self._create, content)
            self._unsent, self.last, self._sent_at = None, content.name, boottime()

    def _create(self, content: Object) -> int:
        data = objects.encrypted(content, [*self._config.recipients, self._series.keys.recipient])
        self._store.create(content.name, data)
        return len(data)

    def _expire(self) -> None:
        """Delete old days. The latest days are always kept, so a clock that jumps ahead cannot wipe the backup."""
        mesh, days = self._host.mesh_id, int(self._config.keep // 86_400) + 1
        for day in days_of(self._store, mesh)[:-days]:
            self._store.expire(f"{mesh}/{day}")

    # ---- drills

    async def drill(self) -> DrillResult:
        """Read a random slot back, and compare it. If it differs, a new series begins. Raises OSError, Rotten."""
        async with self._busy:
            await self._ship()
            series = self._series
            slot = random.choice([*series.copied] or [None])
            expected = [] if slot is None else list(self._whole(slot))
            self._cut()
            await self._send()
            numbers = [series.length] if slot is None else list(series.objects[slot])
            length = series.length
        facts, problems = await asyncio.to_thread(self._compare, series, length, numbers, expected)
        if problems:
            async with self._busy:
                await self._send()
                self._begin(safe=set())
        return DrillResult(
            at=instant(wall_ms()),
            slot=None if slot is None else shown(slot),
            facts=facts,
            problems=problems[:20],
        )

    def _compare(self, series: Series, length: int, numbers: list[int], expected: list[Entry]) -> tuple[int, list[str]]:
        """How many facts were compared, and the problems."""
        found, wanted = (Replay(self._store, [series.keys.identity], 1 << 62) for _ in range(2))
        wanted.add(Object(name="", node="", until_ms=0, entries=expected))
        listed = set(self._store.names(series.name))
        names = {objects.object_name(series.name, number) for number in range(1, length + 1)} - listed
        names.update(objects.object_name(series.name, number) for number in numbers)
        for content in found.fetch(sorted(names), listed):
            found.add(content, only_slot=expected[0].slot if expected else None)
        equal = [
            _equal(fact, found.batches.get(batch, {}).get(key))
            for batch, facts in wanted.batches.items()
            for key, fact in facts.items()
        ]
        if not all(equal):
            found.problems.append(f"{equal.count(False)} of {len(equal)} facts are missing or differ")
        return len(equal), found.problems


def _equal(mine: Kept, restored: Kept | None) -> bool:
    """Two versions of the program may encode one fact differently. The backup still has erased dead letters."""
    return restored is not None and (
        mine.value == restored.value
        or (mine.key[0] in "lw" and len(mine.value) < len(restored.value))
        or model.decode(mine.key, mine.value) == model.decode(mine.key, restored.value)
    )
