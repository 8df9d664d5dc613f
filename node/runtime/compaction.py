"""Keeps memory, log and archive within bounds: compacts ledgers, archives ended batches, loads them again.

Every second a few slots are compacted: quiet slots, the largest slots if total growth is too high, and slots that still
need the oldest file of a long log. Compacting a slot takes about a millisecond of the loop. The log's thread then makes
the result durable, and only then is the older log removed.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from structlog import get_logger

from node.clock import boottime
from node.core.counts import BatchEnd, batch_end
from node.core.machine import Core
from node.problems import Refused, refuse
from node.runtime.storage import Storage
from node.spec.effective import check
from state import snapshot
from state.envelope import Writer
from state.ledger import Change, Ledger
from state.snapshot import Kept
from state.storage.archive import REMEDY, Rotten, Row, packed, unpacked

log = get_logger(__name__)

INTERVAL = 1.0
"""Seconds between two rounds."""
AT_ONCE = 64
"""Slots compacted in one round; other work runs between them."""
LARGE_ROW = 64 << 10
"""An archived batch of at least this many bytes stays decoded for a while."""
LARGEST_ROW = 7 << 20
"""Bytes. A row goes to another replica in one message, so a larger batch stays in the snapshot."""
EXPIRE_EVERY = 600.0
UNKNOWN_SECONDS = 600.0
"""How long facts of an unknown batch are kept. The part that names its tasks may still be on its way."""
MAX_EARLY = 600.0
"""Seconds until a batch is checked again, if another node's clock has put its end in the future."""


class Pace(NamedTuple):
    """`quiet`: seconds without a change until a slot is compacted; a shorter time compacts slots that are still in use.
    `settled`: seconds from the end of a batch until it is archived. `growth`: bytes that all slots have grown since
    they were last compacted; above it, the largest are compacted. `files`: log files of 64 MB; above it, the slots that
    need the oldest file are compacted. `retention`: seconds for which finished tasks without a name are remembered.
    """

    quiet: float = 30.0
    settled: float = 10.0
    growth: int = 64 << 20
    files: int = 4
    retention: float = 30 * 86_400.0


class Compactor:
    """`flush_soon`: schedules the core's effects. `clock`: seconds."""

    def __init__(
        self,
        core: Core,
        storage: Storage,
        pace: Pace,
        *,
        flush_soon: Callable[[], None],
        clock: Callable[[], float] = boottime,
    ) -> None:
        self.core, self.storage, self.batches, self.pace = core, storage, storage.batches, pace
        self._flush_soon, self._clock = flush_soon, clock
        self.compactions = 0
        self.on_restore: list[Callable[[int, Row], None]] = []
        """Called with each row that comes from another replica."""
        self._changed: dict[int, float] = {}
        self._staged: dict[int, dict[Writer, int]] = {}
        """Slot -> what its staged snapshot covers"""
        self._early: dict[int, float] = {}
        """Slots that were compacted before all their batches had settled, and when to compact them again"""
        self._unknown: dict[tuple[int, str], float] = {}
        self._next_expiry = 0.0
        self._large: tuple[tuple[int, bytes], Ledger] | None = None
        """The large row that was read last. A client reads its shards page by page."""

    # ---- lifecycle

    def load(self) -> None:
        """Give the core the compacted slots. Raises BadBase, Rotten."""
        for data in self.batches.archive.bases():
            base = snapshot.decode(data)
            self.core.replicator.restore(base)
            self.storage.places.trim(base.slot, self.core.replicator.ledger(base.slot).floors)

    def begin(self) -> None:
        """Call after reading the log. A batch found in both archive and log is made live again. Raises Rotten."""
        for slot, ledger in self.core.replicator.ledgers.items():
            for row in self.batches.outlines(slot):
                if row.batch in ledger.batches:
                    self.core.replicator.unarchive(slot, self.batches.take_out(slot, row.batch))
        now = self._clock()
        self._changed = dict.fromkeys(self.core.replicator.ledgers, now)
        self._next_expiry = now
        self.core.listeners.append(self._note)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL)
            try:
                for _ in self.round():
                    await asyncio.sleep(0)
            except Rotten as error:  # the rest is due again in a second
                log.error("the archive is damaged", path=self.batches.archive.path, error=str(error), remedy=REMEDY)
            except OSError as error:
                log.error("the archive cannot be read now", error=str(error))

    def round(self) -> Iterator[None]:
        """Do what is due now. Yields wherever other work may run."""
        now = self._clock()
        self._find_unknown(now)
        for slot in self._due(now):
            self.compact(slot)
            yield
        self.store()
        if now >= self._next_expiry:
            self._next_expiry = now + EXPIRE_EVERY
            self._large = None
            self._expire()

    def _note(self, slot: int, _changes: list[Change], _author: Writer) -> None:
        self.changed(slot)

    def changed(self, slot: int) -> None:
        """Record a change to the slot, so that it does not count as quiet."""
        self._changed[slot] = self._clock()

    # ---- compacting

    def _due(self, now: float) -> list[int]:
        ledgers = self.core.replicator.ledgers
        grown = {slot: ledger.growth for slot, ledger in ledgers.items() if ledger.growth}
        chosen = [slot for slot, at in self._early.items() if now >= at]
        chosen += [slot for slot in grown if now - self._changed.get(slot, now) >= self.pace.quiet]
        if sum(grown.values()) > self.pace.growth:
            chosen += sorted(grown, key=lambda slot: (-grown[slot], slot))
        chosen += self._holding_the_log()
        return [slot for slot in dict.fromkeys(chosen) if not ledgers[slot].unresolved][:AT_ONCE]

    def _holding_the_log(self) -> list[int]:
        try:
            files = len(self.storage.log.files())
        except OSError:  # too many open files, for example; the next round is in a second
            return []
        if files <= self.pace.files:
            return []
        oldest = self.storage.places.oldest()
        return [] if not oldest else oldest[min(oldest)]

    def compact(self, slot: int) -> None:
        """Compact the slot in memory, and stage its ended batches for the archive."""
        ledger = self.core.replicator.ledgers[slot]
        now_ms = self.core.table.wall_ms
        horizon = now_ms - int(self.pace.settled * 1000)
        ended = {name: end for name in list(ledger.batches) if (end := batch_end(self.core, slot, name)) is not None}
        early = [end.ended_ms - horizon for end in ended.values() if end.ended_ms > horizon]
        self._early.pop(slot, None)
        if early:
            self._early[slot] = self._clock() + min(max(early) / 1000, MAX_EARLY)
        ended = {name: end for name, end in ended.items() if end.ended_ms <= horizon}
        expired_ms = now_ms - int(self.pace.retention * 1000)
        gone = [name for name, end in ended.items() if not end.lasting and end.ended_ms < expired_ms]
        owners = {name: (ledger.batches[name].tenant, ledger.batches[name].name) for name in ended}
        kept = [name for name in ended if name not in gone]
        facts_of = self.core.replicator.compact(slot, kept, [*gone, *self._forgotten(slot)])
        for name, facts in facts_of.items():
            row = _row(name, ended[name], *owners[name], facts)
            if len(row.data) <= LARGEST_ROW:
                self.batches.put(slot, row)
            else:
                ledger.unarchive(facts)
        self.stage(slot, ledger)
        self.compactions += 1

    def stage(self, slot: int, ledger: Ledger) -> None:
        """Stage the slot's snapshot for the next `store`."""
        self.batches.archive.stage_base(slot, snapshot.encode(ledger.base()))
        self._staged[slot] = dict(ledger.floors)

    def store(self) -> None:
        """Make the staged rows durable, then remove the log that they replace."""
        if not (self.batches.archive.staged or self._staged):
            return
        staged, self._staged = self._staged, {}

        def done() -> None:
            for slot, authors in staged.items():
                self.storage.places.trim(slot, authors)
            self.storage.trim()

        self.storage.run_on_log_thread(self.batches.archive.commit, done)

    def renew_log(self) -> None:
        """Begin a new log file, and compact all slots soon. Then deleted data leaves the disk. Raises OSError."""
        storage, last = self.storage, max(self.storage.log.files())

        def work() -> None:
            with contextlib.suppress(OSError):  # on a full disk, the work that frees space must not wait
                storage.log.leave(last)
            self.batches.archive.empty_journal()

        def done() -> None:
            self._early.update((slot, 0.0) for slots in storage.places.oldest().values() for slot in slots)
            storage.trim()

        storage.run_on_log_thread(work, done)

    def _expire(self) -> None:
        """Delete batches whose retention is over."""
        before = int(self.core.table.wall_ms - self.pace.retention * 1000)
        if expired := self.batches.expire(before):
            self.storage.run_on_log_thread(lambda: self.batches.archive.delete(before), lambda: None)
            log.info("finished tasks were deleted after their retention", batches=expired)

    # ---- archived batches

    def find(self, slot: int, batch: str) -> Row | None:
        """The row of an archived batch; None if the batch is alive or unknown. Raises Rotten."""
        ledger = self.core.replicator.ledgers.get(slot)
        entry = ledger.batches.get(batch) if ledger is not None else None
        return None if entry is not None and entry.parts else self.batches.get(slot, batch)

    def read(self, slot: int, batch: str) -> Ledger | None:
        """An archived batch as a separate ledger, for reading. Raises Refused if it is damaged."""
        try:
            row = self.find(slot, batch)
            if row is None or len(row.data) < LARGE_ROW:
                return None if row is None else opened(slot, row)
            if self._large is None or self._large[0] != (slot, row.data):
                self._large = (slot, row.data), opened(slot, row)
            return self._large[1]
        except Rotten:
            raise damaged(self.batches.archive.path, batch) from None

    def unarchive(self, slot: int, batch: str) -> None:
        """Put an archived batch back into its ledger, before something is written about it. Raises Refused if it is
        damaged.
        """
        try:
            if self.find(slot, batch) is None:
                return
            self.core.replicator.unarchive(slot, self.batches.take_out(slot, batch))
        except Rotten:
            raise damaged(self.batches.archive.path, batch) from None
        self.changed(slot)
        self._flush_soon()

    def restore(self, slot: int, row: Row) -> None:
        """Store a row from another replica. If part of its batch is live here, all of it becomes live again."""
        self.batches.put(slot, row)
        for told in self.on_restore:
            told(slot, row)
        ledger = self.core.replicator.ledgers.get(slot)
        if ledger is not None and row.batch in ledger.batches:
            self.batches.revive(slot, row)
            self.core.replicator.unarchive(slot, unpacked(row.data))

    def _find_unknown(self, now: float) -> None:
        """Record when each unknown batch was first seen, and find the batches whose facts changed after archiving."""
        unknown, self.core.strangers = self.core.strangers, set()
        for slot, batch in sorted(unknown):
            self._unknown.setdefault((slot, batch), now)
        for slot, ledger in self.core.replicator.ledgers.items():
            if ledger.unresolved:
                self._resolve(slot, ledger)

    def _resolve(self, slot: int, ledger: Ledger) -> None:
        """Load the archived batches whose facts have new values. If no batch has them, it was deleted."""
        for name in self.batches.archive.names(slot):
            with contextlib.suppress(Rotten):
                row = self.find(slot, name)
                if row is not None and any(
                    (fact.client, fact.clock) in ledger.unresolved for fact in unpacked(row.data)
                ):
                    self.unarchive(slot, name)
        ledger.unresolved.clear()

    def _forgotten(self, slot: int) -> list[str]:
        """Batches of the slot that have been unknown for too long."""
        now, batches = self._clock(), self.core.replicator.ledgers[slot].batches
        old = [at for at, since in self._unknown.items() if at[0] == slot and now - since > UNKNOWN_SECONDS]
        for at in old:
            del self._unknown[at]
        return [name for _, name in old if name in batches and not batches[name].parts]


def _row(batch: str, end: BatchEnd, tenant: str, name: str | None, facts: list[Kept]) -> Row:
    return Row(batch, end.ended_ms, end.lasting, tenant, name, end.states, packed(facts))


def opened(slot: int, row: Row) -> Ledger:
    """An archived batch as a separate ledger. Raises Rotten."""
    ledger = Ledger(slot, lambda: 1, check)
    ledger.unarchive(unpacked(row.data))
    return ledger


def damaged(path: Path, batch: str) -> Refused:
    """The answer to a request for a batch whose row is damaged."""
    return refuse(
        500,
        "damaged",
        f"{path} is damaged at {batch}; `collect verify --repair` takes the batch from another node, or {REMEDY}",
    )
