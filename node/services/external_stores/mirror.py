"""Decides which tasks this node writes to a mirror, and compares the mirror with the ledgers.

The steward of a slot writes its tasks. It notes which tasks get new facts, and writes them soon after. It also sweeps
a slot: it compares all its tasks with the store, and writes what differs. A sweep follows each new connection and each
change of the steward, so it repairs any gaps left by an outage or a dead node.

Each row carries the version of its ledger, and the store keeps the higher one. So a steward that was frozen or cut off
does not overwrite what its successor wrote.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from pyroaring import BitMap

from collect_node.grouping import chunk_by_count
from collect_node.plurals import format_count
from collect_node.schema.tasks import Finding
from node.base.clock import read_boottime, read_wall_ms
from node.base.problems import Refused
from node.core.task_view import TaskReader
from node.service import ServiceHost
from node.services.external_stores.rows import (
    AHEAD,
    COMPARED_COLUMNS,
    LETTERS,
    MirrorRow,
    MirrorStore,
    build_rows,
    describe_row_difference,
    may_row_change,
)
from sharding.ids import TaskId, parse_task_id
from sharding.ownership import Token
from state.envelope import Writer
from state.index import list_affected_indexes
from state.ledger import FactChange, Ledger
from state.snapshot import parse_submission_id

FLUSH_DELAY = 1.0
"""Seconds to collect changes before writing them."""
CLAIM_CHECK_INTERVAL = 5.0
"""Seconds between two checks of the steward of each slot."""
ROWS_PER_CHUNK = 200
"""Rows that are built in one turn of the loop, and written together."""
STORE_TIMEOUT = 30.0
"""Seconds for the store to answer."""
SLOTS_PER_SWEEP = 16
"""Slots that are swept together."""
VERIFY_STEP_SECONDS = 2.0
"""Seconds of one step of a verification."""
MAX_FINDINGS = 1000
"""Maximum findings reported per step. The rest are only counted."""

TaskSelection = dict[tuple[int, str], BitMap | None]
"""(slot, submission) -> the indexes of tasks in it; None: all."""


class MirrorDifference(NamedTuple):
    """A row of a mirror, compared with the ledger.

    `row`: None if only the store has it. `how`: empty if the compared columns are equal.
    """

    id: str
    task: str
    row: MirrorRow | None
    how: str


class Mirror:
    """Methods raise CollectError or TimeoutError if the store fails."""

    def __init__(self, host: ServiceHost, name: str) -> None:
        self._host = host
        self._core = host.core
        self._name = name
        self._changed: dict[tuple[int, str], BitMap] = {}
        self._claims: dict[int, Token] = {}
        """The slots that this node stewards, each with the claim under which it was last swept."""
        self._unswept: set[int] = set()
        self._busy = asyncio.Lock()
        host.core.listeners.append(self._on_changes)

    @property
    def waiting(self) -> int:
        """Changed tasks that are not written yet."""
        return sum(map(len, self._changed.values()))

    async def sync_forever(self, store: MirrorStore, caught_up: Callable[[], None]) -> None:
        """Keep a newly connected store up to date, until it fails."""
        due = 0.0
        try:
            while True:
                if read_boottime() >= due and self._host.health.is_authoritative:
                    self._update_claims()
                    due = read_boottime() + CLAIM_CHECK_INTERVAL
                more = await self._sync_step(store)
                if not self._unswept:
                    caught_up()
                await asyncio.sleep(0 if more else FLUSH_DELAY)
        finally:
            self._claims = {}

    async def _sync_step(self, store: MirrorStore) -> bool:
        """Write some changes, and sweep some slots. Returns whether there was more to do."""
        async with self._busy:
            tasks = self._take_changed_submissions()
            more = bool(self._changed)
            await self._write_tasks(store, tasks, changed=True)
            slots = [self._unswept.pop() for _ in range(min(SLOTS_PER_SWEEP, len(self._unswept)))]
            await self._write_tasks(store, self._select_all_tasks(slots), changed=False)
        return more or bool(self._unswept)

    async def verify_slots(self, store: MirrorStore, after: int, *, repair: bool) -> tuple[list[Finding], int | None]:
        """Return the differences in some slots after this one, and the slot after which to continue."""
        findings: list[Finding] = []
        async with self._busy:
            self._update_claims()
            deadline = read_boottime() + VERIFY_STEP_SECONDS
            for slot in sorted(slot for slot in self._claims if slot > after):
                findings += await self._verify_slot(store, slot, repair=repair)
                if len(findings) > MAX_FINDINGS:
                    rest = (
                        f"{self._name}: "
                        f"{format_count(len(findings) - MAX_FINDINGS, 'more row differs', 'more rows differ')}"
                    )
                    return [*findings[:MAX_FINDINGS], Finding(kind="store", what=rest, repaired=repair)], slot
                if read_boottime() > deadline:
                    return findings, slot
        return findings, None

    async def _verify_slot(self, store: MirrorStore, slot: int, *, repair: bool) -> list[Finding]:
        """Compare one slot. A task that is waiting to be written is no difference; it is written now."""
        findings = []
        for rows in self._chunk_rows(self._select_all_tasks([slot]), store):
            for table in store.tables:
                unequal = [mismatch for mismatch in await _compare_rows(store, table, rows) if mismatch.how]
                # A pending write cannot explain a row that has a higher version in the store than in the ledger.
                late = [row for row in unequal if row.how != AHEAD and self._is_task_pending(row.task)]
                late_ids = {row.id for row in late}
                findings += [
                    self._build_finding(table, row, repair=repair) for row in unequal if row.id not in late_ids
                ]
                await _apply_differences(store, table, unequal if repair else late, force=repair)
        return findings

    def _build_finding(self, table: str, mismatch: MirrorDifference, *, repair: bool) -> Finding:
        return Finding(
            kind="store",
            task=mismatch.task,
            what=f"{self._name}: {mismatch.id} in {table} {mismatch.how}",
            repaired=repair,
            remedy="" if repair else "collect cluster verify --repair",
        )

    # ---- what has to be written

    def _on_changes(self, slot: int, changes: list[FactChange], _author: Writer) -> None:
        if slot in self._claims or slot in self._core.scheduler.owned_slots:
            for key, fact in changes:
                if (submission := parse_submission_id(key)) is not None:
                    self._changed.setdefault((slot, submission), BitMap()).update(list_affected_indexes(key, fact))

    def _take_changed_submissions(self) -> TaskSelection:
        """Take the submissions that have waited longest, with about `ROWS_PER_CHUNK` tasks."""
        taken = TaskSelection()
        count = 0
        while self._changed and count < ROWS_PER_CHUNK:
            key = next(iter(self._changed))
            taken[key] = indexes = self._changed.pop(key)
            count += len(indexes)
        return taken

    def _update_claims(self) -> None:
        core = self._core
        ledgers = core.replicator.ledgers.items()
        claims = {slot: ledger.get_claim() for slot, ledger in ledgers if core.find_steward(slot) == core.me}
        self._unswept.update(slot for slot, claim in claims.items() if claim != self._claims.get(slot))
        self._claims = claims

    def _is_task_pending(self, task: str) -> bool:
        task_id = parse_task_id(task)
        assert task_id is not None
        slot, submission, index = task_id
        return slot in self._unswept or index in self._changed.get((slot, submission), ())

    def _select_all_tasks(self, slots: Iterable[int]) -> TaskSelection:
        archive = self._host.driver.compactor.submissions.archive
        replicator = self._core.replicator
        return {
            (slot, submission): None
            for slot in slots
            for submission in (*replicator.ensure_ledger(slot).submissions, *archive.list_submission_ids(slot))
        }

    # ---- writing

    async def _write_tasks(self, store: MirrorStore, tasks: TaskSelection, *, changed: bool) -> None:
        for rows in self._chunk_rows(tasks, store):
            for table in store.tables:
                compared = await _compare_rows(store, table, rows)
                stale = []
                for entry in compared:
                    may_differ_elsewhere = changed and entry.row and may_row_change(entry.row)
                    if entry.how or may_differ_elsewhere:
                        stale.append(entry)
                await _apply_differences(store, table, stale)

    def _chunk_rows(self, tasks: TaskSelection, store: MirrorStore) -> Iterator[list[MirrorRow]]:
        """Yield the rows in chunks. All rows of a task are in the same chunk."""
        rows: list[MirrorRow] = []
        for (slot, submission), indexes in tasks.items():
            for reader in self._open_task_readers(slot, submission, indexes):
                rows += build_rows(reader, compute_row_version(self._core.replicator.ensure_ledger(slot)), store.tables)
                if len(rows) >= ROWS_PER_CHUNK:
                    yield rows
                    rows = []
        if rows:
            yield rows

    def _open_task_readers(self, slot: int, submission: str, indexes: BitMap | None) -> Iterator[TaskReader]:
        if self._core.find_steward(slot) != self._core.me:
            self._claims.pop(slot, None)  # if the slot comes back, it is swept
            return
        if (ledger := self._find_ledger(slot, submission)) is None:
            return
        present = ledger.submissions[submission].present
        for index in present & (indexes or present):
            # the submission may move into the archive while a chunk is written
            if submission not in ledger.submissions and (ledger := self._find_ledger(slot, submission)) is None:
                return
            yield TaskReader(self._core, TaskId(slot, submission, index), read_wall_ms(), ledger)

    def _find_ledger(self, slot: int, submission: str) -> Ledger | None:
        try:
            ledger = self._host.driver.compactor.read_archived(slot, submission) or self._core.replicator.ensure_ledger(
                slot
            )
        except Refused:  # the archive is damaged there, which `collect cluster verify` reports
            return None
        return ledger if submission in ledger.submissions else None


def compute_row_version(ledger: Ledger) -> int:
    """Return a version that grows with each new steward, and then with each envelope."""
    return min(ledger.get_claim()[0] << 36 | sum(ledger.heads.values()), 2**63 - 1)


async def _compare_rows(store: MirrorStore, table: str, rows: Sequence[MirrorRow]) -> list[MirrorDifference]:
    """Compare rows with the store. Old runs stay there as history; a delivered dead letter is removed."""
    versions = {row.values["task"]: row.values["version"] for row in rows}
    async with asyncio.timeout(STORE_TIMEOUT):
        read = await store.read(table, list(versions), ("id", "task", "version", *COMPARED_COLUMNS[table]))
    stored = {values["id"]: values for values in read}
    compared = []
    for row in rows:
        if row.table == table:
            how = describe_row_difference(row, stored.pop(row.values["id"], None))
            compared.append(MirrorDifference(row.values["id"], row.values["task"], row, how))

    if table == LETTERS:
        for name, values in stored.items():
            if (values["version"] or 0) <= versions[values["task"]]:  # otherwise a later steward has written it
                compared.append(MirrorDifference(name, values["task"], None, "is not in the mesh"))
    return compared


async def _apply_differences(
    store: MirrorStore, table: str, differences: Sequence[MirrorDifference], *, force: bool = False
) -> None:
    """Write and delete rows. `force`: also replace rows that have a higher version."""
    for chunk in chunk_by_count(differences, ROWS_PER_CHUNK):
        async with asyncio.timeout(STORE_TIMEOUT):
            if deleted_ids := [entry.id for entry in chunk if force or entry.row is None]:
                await store.delete(table, deleted_ids)
            if rows := [entry.row for entry in chunk if entry.row is not None]:
                await store.write(table, rows)
