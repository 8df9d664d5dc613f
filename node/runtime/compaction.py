"""Keeps memory, log and archive within bounds: compacts ledgers, archives ended submissions, loads them again.

Every second a few slots are compacted: quiet slots, busy slots that have outgrown their snapshot, the largest slots if
total growth is too high, and slots that still need the oldest file of a long log. Compacting a slot takes about a
millisecond of the loop. The log's thread then makes the result durable, and only then is the older log removed.

The slot of a frequent task is never quiet. Until it is compacted, its new runs stay decoded, and its pruned runs and
overwritten values stay in memory. They take several times the bytes of their updates (`make bench ONLY=site-growth`).

A replica that lacks a single compacted envelope needs the snapshot. So slots are compacted later while a region is
out of reach, and only what has changed crosses the wide area when it returns. The limits on size still apply.
"""

import asyncio
import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.core.counts import SubmissionEnd, find_submission_end
from node.core.machine import Core
from node.runtime.storage import Storage
from node.spec.effective import validate_fact
from state import snapshot
from state.entries import SubmissionFacts
from state.envelope import Writer
from state.ledger import Ledger
from state.storage.archive import (
    REMEDY,
    ArchiveRow,
    CorruptData,
    Heads,
    compress_facts,
    decompress_facts,
    merge_rows,
    select_heads,
)

log = get_logger(__name__)

ROUND_INTERVAL = 1.0
"""Seconds between two rounds."""
MAX_SLOTS_PER_ROUND = 64
"""Slots compacted in one round; other work runs between them."""
MIN_PACKABLE_RUNS = 8
"""A busy slot is compacted early if that packs so many runs."""
LARGE_ROW_BYTES = 64 << 10
MAX_ROW_BYTES = 7 << 20
"""Bytes. A row goes to another replica in one message, so a larger submission stays in the snapshot."""
MAX_EXPIRY_INTERVAL = 600.0
MAX_EXPIRED_PER_ROUND = 1000
"""Rows. Deleting more in one transaction would keep the log's thread from its appends."""
ORPHAN_RETENTION = 600.0
"""How long facts of an unknown submission are kept. The part that names its tasks may still be on its way."""
PARTITION_RETENTION = 600.0
"""Seconds that replace `CompactionPolicy.quiet` while a region is out of reach, and for `quiet` seconds afterwards."""
MAX_RECHECK_DELAY = 600.0
"""Seconds until a submission is checked again, if another node's clock has put its end in the future."""


class CompactionPolicy(NamedTuple):
    """Decides when slots are compacted and submissions are archived.

    `quiet`: seconds without a change until a slot is compacted; a shorter time compacts slots that are still in use.
    `settled`: seconds from the end of a submission until it is archived. `growth`: bytes that all slots have grown
    since they were last compacted; above it, the largest are compacted. `files`: log files of 64 MB; above it, the
    slots that need the oldest file are compacted. `retention`: seconds for which finished tasks without a name are
    remembered.
    `slot_growth`: bytes that a busy slot must have grown before it is compacted for its own sake; a smaller value sends
    more snapshots to replicas that lag.
    """

    quiet: float = 30.0
    settled: float = 10.0
    growth: int = 64 << 20
    files: int = 4
    retention: float = 30 * 86_400.0
    slot_growth: int = 256 << 10


class TaskBatchExpiry(NamedTuple):
    """Tasks of batches may expire if they have ended `before_ms`, except those of the `active` (tenant, batch)."""

    before_ms: int = 0
    active: frozenset[tuple[str, str]] = frozenset()


class Compactor:
    """Compacts ledgers and archives ended submissions. `flush_soon`: schedules the core's effects. `clock`: seconds."""

    def __init__(
        self,
        core: Core,
        storage: Storage,
        policy: CompactionPolicy,
        *,
        flush_soon: Callable[[], None],
        clock: Callable[[], float] = read_boottime,
    ) -> None:
        self.core = core
        self.storage = storage
        self.submissions = storage.submissions
        self.policy = policy
        self._flush_soon = flush_soon
        self._clock = clock

        self.compactions = 0
        self.received_rows = 0
        self.on_restore: list[Callable[[int, ArchiveRow], None]] = []
        """Called with each row that comes from another replica."""
        self.on_expire: list[Callable[[int, ArchiveRow], None]] = []
        """Called with each row that is about to be deleted. It can still be read."""
        self.batch_expiry = TaskBatchExpiry()
        """Only the whole mesh knows whether a batch has ended, so a service sets this."""

        self._changed_at: dict[int, float] = {}
        """The slots that have changed since their last compaction"""
        self._outgrown_since: dict[int, float] = {}
        self._snapshot_bytes: dict[int, int] = {}
        self._staged: dict[int, dict[Writer, int]] = {}
        """Slot -> what its staged snapshot covers"""
        self._recompact_at: dict[int, float] = {}
        """Slots that were compacted before all their submissions had settled, and when to compact them again"""
        self._orphaned_since: dict[tuple[int, str], float] = {}
        self._next_expiry = 0.0
        self._old_rows: Iterator[tuple[int, str]] = iter(())
        """The archived rows that the current pass of the expiry has yet to look at."""
        self._partition_seen_at = -math.inf
        self._opened_rows: dict[bool, tuple[tuple[int, bytes], Ledger]] = {}
        """The last small and the last large row. A list reads a row twice, and a client reads shards page by page."""

    # ---- lifecycle

    def load_snapshots(self) -> None:
        """Give the core the compacted slots. Raises BadSnapshot, CorruptData."""
        for data in self.submissions.archive.iter_snapshots():
            slot_snapshot = snapshot.decode_snapshot(data)
            self.core.replicator.load_snapshot(slot_snapshot)
            self._snapshot_bytes[slot_snapshot.slot] = len(data)
            self.storage.log_index.drop_compacted(
                slot_snapshot.slot, self.core.replicator.ensure_ledger(slot_snapshot.slot).floors
            )

    def start(self) -> None:
        """Call after reading the log.

        A submission found in both archive and log is made live again. Raises CorruptData.
        """
        for slot, ledger in self.core.replicator.ledgers.items():
            for submission in list(ledger.submissions):
                if facts := self.submissions.take_facts(slot, submission):
                    self.core.replicator.restore_submission(slot, facts)
        self._next_expiry = now = self._clock()
        self._changed_at = {slot: now for slot, ledger in self.core.replicator.ledgers.items() if ledger.submissions}
        self.core.listeners.append(lambda slot, _changes, _author: self.mark_slot_changed(slot))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(ROUND_INTERVAL)
            try:
                for _ in self.run_round():
                    await asyncio.sleep(0)
            except CorruptData as error:  # the rest is due again in a second
                log.error("the archive is damaged", path=self.submissions.archive.path, error=str(error), remedy=REMEDY)
            except OSError as error:
                log.error("the archive cannot be read now", error=str(error))

    def run_round(self) -> Iterator[None]:
        """Do what is due now. Yields wherever other work may run."""
        now = self._clock()
        self._track_orphan_submissions(now)
        for slot in self._pick_due_slots(now):
            self.compact_slot(slot)
            yield
        self.commit_staged_rows()
        yield from self._delete_expired_rows(now)

    def mark_slot_changed(self, slot: int) -> None:
        """Record a change to the slot, so that it does not count as quiet."""
        self._changed_at[slot] = self._clock()

    # ---- compacting

    def _pick_due_slots(self, now: float) -> list[int]:
        """Return the slots to compact in this round. The module's docstring lists the reasons."""
        ledgers = self.core.replicator.ledgers
        grown = {slot: ledger.uncompacted_bytes for slot, ledger in ledgers.items() if ledger.uncompacted_bytes}

        chosen = [slot for slot, due_at in self._recompact_at.items() if now >= due_at]
        delay = self._choose_delay(now)
        self._changed_at |= dict.fromkeys(grown.keys() - self._changed_at.keys(), now)  # not every write is reported
        chosen += self._find_quiet_slots(now - delay)
        chosen += self._find_outgrown_slots(grown, now, delay)
        if sum(grown.values()) > self.policy.growth:
            chosen += sorted(grown, key=lambda slot: (-grown[slot], slot))
        chosen += self._find_log_pinning_slots()

        return [slot for slot in dict.fromkeys(chosen) if not ledgers[slot].unresolved][:MAX_SLOTS_PER_ROUND]

    def _find_quiet_slots(self, since: float) -> Iterator[int]:
        """Yield the slots that have not changed since then, and that a compaction would make smaller."""
        quiet = (slot for slot, changed_at in self._changed_at.items() if changed_at <= since)
        for slot in list(itertools.islice(quiet, MAX_SLOTS_PER_ROUND)):
            ledger = self.core.replicator.ensure_ledger(slot)
            # A snapshot can bring ended submissions into memory, although the slot has not grown.
            ends = (find_submission_end(self.core, slot, name) for name in ledger.submissions)
            if ledger.uncompacted_bytes or any(ends):
                yield slot
            else:
                del self._changed_at[slot]

    def _choose_delay(self, now: float) -> float:
        """Return the seconds after which a quiet or outgrown slot is compacted."""
        regions = self.core.ownership.regions
        if regions.known != regions.answering:
            self._partition_seen_at = now
        quiet = self.policy.quiet
        return max(quiet, PARTITION_RETENTION) if now - self._partition_seen_at < quiet else quiet

    def _find_outgrown_slots(self, grown: Mapping[int, int], now: float, delay: float) -> list[int]:
        """Return the slots that stay busy, and have grown enough to be compacted. `grown`: slot -> bytes.

        Compacting writes the whole snapshot, so its cost stays in proportion to the growth. A burst gets time to end.
        """
        self._outgrown_since = {
            slot: self._outgrown_since.get(slot, now) for slot, size in grown.items() if self._is_outgrown(slot, size)
        }
        return [slot for slot, since in self._outgrown_since.items() if now - since >= delay]

    def _is_outgrown(self, slot: int, growth: int) -> bool:
        snapshot_bytes = self._snapshot_bytes.get(slot, 0)
        # Decoded runs take about ten times the memory of packed ones, so they are worth an earlier compaction.
        if self.core.replicator.ledgers[slot].packable_runs >= MIN_PACKABLE_RUNS and growth >= snapshot_bytes // 32:
            return True
        return growth >= max(self.policy.slot_growth, snapshot_bytes // 2)

    def _find_log_pinning_slots(self) -> list[int]:
        try:
            files = len(self.storage.log.get_file_sizes())
        except OSError:  # too many open files, for example; the next round is in a second
            return []
        oldest = self.storage.log_index.group_by_oldest_file() if files > self.policy.files else {}
        return oldest[min(oldest)] if oldest else []

    def compact_slot(self, slot: int) -> None:
        """Compact the slot in memory, and stage its ended submissions for the archive."""
        ledger = self.core.replicator.ledgers[slot]
        now_ms = self.core.scheduler.wall_ms
        horizon = now_ms - int(self.policy.settled * 1000)
        ended = {
            name: end
            for name in list(ledger.submissions)
            if (end := find_submission_end(self.core, slot, name)) is not None
        }

        # Submissions that ended only recently stay in memory, and the slot is compacted again when they have settled.
        early = [end.ended_ms - horizon for end in ended.values() if end.ended_ms > horizon]
        self._recompact_at.pop(slot, None)
        if early:
            self._recompact_at[slot] = self._clock() + min(max(early) / 1000, MAX_RECHECK_DELAY)
        ended = {name: end for name, end in ended.items() if end.ended_ms <= horizon}

        submissions = {name: ledger.submissions[name] for name in ended}
        facts_by_submission = self.core.replicator.compact_slot(slot, list(ended), self._pop_expired_orphans(slot))
        for name, facts in facts_by_submission.items():
            row = _build_row(name, submissions[name], ended[name], compress_facts(facts))
            if len(row.data) <= MAX_ROW_BYTES:
                self.submissions.put(slot, row, select_heads(ledger.heads, facts))
            elif not self._has_expired(row):
                ledger.restore_submission(facts)  # too large for one message, so it stays in the snapshot

        self.stage_snapshot(slot, ledger)
        self._changed_at.pop(slot, None)
        self.compactions += 1

    def stage_snapshot(self, slot: int, ledger: Ledger) -> None:
        """Stage the slot's snapshot for the next `commit_staged_rows`."""
        data = ledger.encode_snapshot()
        self.submissions.archive.stage_snapshot(slot, data)
        self._snapshot_bytes[slot] = len(data)
        self._outgrown_since.pop(slot, None)
        self._staged[slot] = dict(ledger.floors)

    def commit_staged_rows(self) -> None:
        """Make the staged rows durable, then remove the log that they replace."""
        if not (self.submissions.archive.has_staged_writes or self._staged):
            return
        staged = self._staged
        self._staged = {}

        def on_committed() -> None:
            for slot, authors in staged.items():
                self.storage.log_index.drop_compacted(slot, authors)
            self.storage.trim_log()

        self.storage.run_on_log_thread(self.submissions.archive.commit, on_committed)

    def rotate_log(self) -> None:
        """Begin a new log file, and compact all slots soon. Then deleted data leaves the disk. Raises OSError."""
        storage = self.storage
        last = max(self.storage.log.get_file_sizes())

        def rotate_files() -> None:
            with contextlib.suppress(OSError):  # on a full disk, the work that frees space must not wait
                storage.log.rotate_file_if_active(last)
            self.submissions.archive.truncate_wal()

        def on_rotated() -> None:
            self._recompact_at.update(
                (slot, 0.0) for slots in storage.log_index.group_by_oldest_file().values() for slot in slots
            )
            storage.trim_log()

        storage.run_on_log_thread(rotate_files, on_rotated)

    # ---- expiry

    @property
    def retention_ms(self) -> int:
        return int(self.policy.retention * 1000)

    @property
    def expiry_interval(self) -> float:
        """Seconds between two passes over the old rows."""
        return max(ROUND_INTERVAL, min(MAX_EXPIRY_INTERVAL, self.policy.retention / 4))

    def _has_expired(self, row: ArchiveRow) -> bool:
        if row.lasting or row.ended_ms >= self.core.scheduler.wall_ms - self.retention_ms:
            return False
        if not row.batch:
            return True
        return row.ended_ms < self.batch_expiry.before_ms and (row.tenant, row.batch) not in self.batch_expiry.active

    def _delete_expired_rows(self, now: float) -> Iterator[None]:
        """Go on with the pass over the old rows, or begin the next one if it is due."""
        if now >= self._next_expiry:
            self._opened_rows.clear()
            self._old_rows = self.submissions.archive.iter_old_rows(self.core.scheduler.wall_ms - self.retention_ms)
            self._next_expiry = now + self.expiry_interval

        deleted = 0
        for slot, submission in itertools.islice(self._old_rows, MAX_EXPIRED_PER_ROUND):
            self._next_expiry = now + self.expiry_interval  # a long pass must come to its end
            with contextlib.suppress(CorruptData):  # the row is repaired first
                deleted += self._delete_if_expired(slot, submission)
            yield
        if deleted:
            self.commit_staged_rows()
            log.info("finished tasks were deleted after their retention", submissions=deleted)

    def _delete_if_expired(self, slot: int, submission: str) -> bool:
        row = self.find_archived_row(slot, submission)
        if row is None or not self._has_expired(row):
            return False
        for listener in self.on_expire:
            listener(slot, row)
        self.submissions.delete_row(slot, row)
        return True

    # ---- archived submissions

    def find_archived_row(self, slot: int, submission_id: str) -> ArchiveRow | None:
        """Return the row of an archived submission; None if the submission is alive or unknown. Raises CorruptData."""
        ledger = self.core.replicator.ledgers.get(slot)
        submission = ledger.submissions.get(submission_id) if ledger is not None else None
        return None if submission is not None and submission.parts else self.submissions.get(slot, submission_id)

    def read_archived(self, slot: int, submission: str) -> Ledger | None:
        """Open an archived submission as a separate ledger, for reading. Raises Refused if it is damaged."""
        try:
            row = self.find_archived_row(slot, submission)
            if row is None:
                return None
            is_large = len(row.data) >= LARGE_ROW_BYTES
            content, ledger = self._opened_rows.get(is_large, (None, None))
            if ledger is None or content != (slot, row.data):
                ledger = row_to_ledger(slot, row)
                self._opened_rows[is_large] = (slot, row.data), ledger
        except CorruptData:
            raise build_damage_error(self.submissions.archive.path, submission) from None
        return ledger

    def restore_submission(self, slot: int, submission: str) -> None:
        """Put an archived submission back into its ledger, before a write about it. Raises Refused if it is damaged."""
        try:
            if self.find_archived_row(slot, submission) is None:
                return
            self.core.replicator.restore_submission(slot, self.submissions.take_facts(slot, submission))
        except CorruptData:
            raise build_damage_error(self.submissions.archive.path, submission) from None
        self.mark_slot_changed(slot)
        self._flush_soon()

    def import_row(self, slot: int, copies: Sequence[ArchiveRow], heads: Heads | None = None) -> None:
        """Merge and store the copies that replicas have of one row.

        The submission becomes live again if part of it is live here, or if the copies differ. In that case the counts
        in their headers may all be wrong for the merged facts, and the next compaction counts again.

        `heads`: the heads that the slot has with this row, if they are known.
        """
        row = functools.reduce(merge_rows, copies)
        facts = decompress_facts(row.data)
        self.submissions.put(slot, row, None if heads is None else select_heads(heads, facts))
        for listener in self.on_restore:
            listener(slot, row)

        ledger = self.core.replicator.ledgers.get(slot)
        is_live = ledger is not None and row.submission in ledger.submissions
        copies_differ = len(copies) > 1 and any(set(decompress_facts(copy.data)) != set(facts) for copy in copies)
        if is_live or copies_differ:
            self.submissions.mark_submission_live(slot, row)
            self.core.replicator.restore_submission(slot, facts)
            self.mark_slot_changed(slot)

    def _track_orphan_submissions(self, now: float) -> None:
        """Record when each unknown submission was first seen, and find the submissions whose facts changed after
        archiving.
        """
        orphans = self.core.orphan_submissions
        self.core.orphan_submissions = set()
        for slot, submission in sorted(orphans):
            self._orphaned_since.setdefault((slot, submission), now)
        for slot, ledger in self.core.replicator.ledgers.items():
            if ledger.unresolved:
                self._resolve_overwrites(slot, ledger)

    def _resolve_overwrites(self, slot: int, ledger: Ledger) -> None:
        """Load the archived submissions whose facts have new values. If no submission has them, it was deleted."""
        for name in self.submissions.archive.list_submission_ids(slot):
            with contextlib.suppress(CorruptData):
                row = self.find_archived_row(slot, name)
                if row is not None and any(
                    (fact.client, fact.clock) in ledger.unresolved for fact in decompress_facts(row.data)
                ):
                    self.restore_submission(slot, name)
        ledger.unresolved.clear()

    def _pop_expired_orphans(self, slot: int) -> list[str]:
        """Return the submissions of the slot that have been unknown for too long."""
        now = self._clock()
        submissions = self.core.replicator.ledgers[slot].submissions
        old = [
            submission_key
            for submission_key, since in self._orphaned_since.items()
            if submission_key[0] == slot and now - since > ORPHAN_RETENTION
        ]
        for submission_key in old:
            del self._orphaned_since[submission_key]
        return [name for _, name in old if name in submissions and not submissions[name].parts]


def _build_row(name: str, submission: SubmissionFacts, end: SubmissionEnd, data: bytes) -> ArchiveRow:
    created_ms = submission.created_ms if submission.batch else 0
    return ArchiveRow(
        name, end.ended_ms, end.lasting, submission.tenant, submission.name, end.states, data,
        submission.batch, created_ms, end.records, submission.batch_cancelled_ms,
    )  # fmt: skip


def row_to_ledger(slot: int, row: ArchiveRow) -> Ledger:
    """Load an archived submission into a separate ledger. Raises CorruptData."""
    ledger = Ledger(slot, lambda: 1, validate_fact)
    ledger.restore_submission(decompress_facts(row.data))
    return ledger


def build_damage_error(path: Path, submission: str) -> Refused:
    """Build the error for a request for a submission whose row is damaged."""
    return build_refusal(
        500,
        "damaged",
        f"{path} is damaged at {submission}; "
        f"`collect cluster verify --repair` takes the batch from another node, or {REMEDY}",
    )


@contextlib.contextmanager
def refuse_unreadable_archive() -> Iterator[None]:
    """Turn the errors of a query into a Refused."""
    try:
        yield
    except (OSError, CorruptData) as error:
        raise build_refusal(503, "archive", f"the archive cannot be read: {error}") from None
