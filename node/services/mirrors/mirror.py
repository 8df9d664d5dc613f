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

from collect_node.schema.tasks import Finding
from node.clock import boottime, wall_ms
from node.core.task_view import TaskReader
from node.problems import Refused
from node.service import Host
from node.services.mirrors.rows import AHEAD, COMPARED, LETTERS, Row, Store, difference, may_change, rows_of
from sharding.ids import TaskId, parse
from sharding.ownership import Token
from state.envelope import Writer
from state.facts import CommandFact, Outcomes, Part
from state.ledger import Change, Ledger
from state.snapshot import batch_of

PAUSE = 1.0
"""Seconds to collect changes before writing them."""
CHECK_EVERY = 5.0
"""Seconds between two checks of the steward of each slot."""
PORTION = 200
"""Rows that are built in one turn of the loop, and written together."""
PATIENCE = 30.0
"""Seconds for the store to answer."""
SLOTS = 16
"""Slots that are swept together."""
PIECE = 2.0
"""Seconds of one piece of a verification."""
TOLD = 1000
"""Maximum findings reported per piece. The rest are only counted."""

Tasks = dict[tuple[int, str], BitMap | None]
"""(slot, batch) -> the places of tasks in it; None: all."""


class Difference(NamedTuple):
    """`row`: None if only the store has it. `how`: empty if the compared columns are equal."""

    id: str
    task: str
    row: Row | None
    how: str


class Mirror:
    """Methods raise CollectError or TimeoutError if the store fails."""

    def __init__(self, host: Host, name: str) -> None:
        self._host, self._core, self._name = host, host.core, name
        self._changed: dict[tuple[int, str], BitMap] = {}
        self._claims: dict[int, Token] = {}
        """The slots that this node stewards, each with the claim under which it was last swept."""
        self._unswept: set[int] = set()
        self._busy = asyncio.Lock()
        host.core.listeners.append(self._note)

    @property
    def waiting(self) -> int:
        """Changed tasks that are not written yet."""
        return sum(map(len, self._changed.values()))

    async def follow(self, store: Store, caught_up: Callable[[], None]) -> None:
        """Keep a newly connected store up to date, until it fails."""
        due = 0.0
        try:
            while True:
                if boottime() >= due and self._host.health.answers:
                    self._follow_claims()
                    due = boottime() + CHECK_EVERY
                more = await self._step(store)
                if not self._unswept:
                    caught_up()
                await asyncio.sleep(0 if more else PAUSE)
        finally:
            self._claims = {}

    async def _step(self, store: Store) -> bool:
        """Write some changes, and sweep some slots. Returns whether there was more to do."""
        async with self._busy:
            tasks, more = self._take_changed(), bool(self._changed)
            await self._write(store, tasks, changed=True)
            slots = [self._unswept.pop() for _ in range(min(SLOTS, len(self._unswept)))]
            await self._write(store, self._all_of(slots), changed=False)
        return more or bool(self._unswept)

    async def verify(self, store: Store, after: int, *, repair: bool) -> tuple[list[Finding], int | None]:
        """The differences in some slots after this one, and the slot after which to continue."""
        found: list[Finding] = []
        async with self._busy:
            self._follow_claims()
            end = boottime() + PIECE
            for slot in sorted(slot for slot in self._claims if slot > after):
                found += await self._verify(store, slot, repair=repair)
                if len(found) > TOLD:
                    rest = f"{self._name}: {len(found) - TOLD} more rows differ"
                    return [*found[:TOLD], Finding(kind="store", what=rest, repaired=repair)], slot
                if boottime() > end:
                    return found, slot
        return found, None

    async def _verify(self, store: Store, slot: int, *, repair: bool) -> list[Finding]:
        """A task that is waiting to be written does not count as a difference; it is written now."""
        found = []
        for rows in self._portions(self._all_of([slot]), store):
            for table in store.tables:
                unequal = [one for one in await _compare(store, table, rows) if one.how]
                late = {one.id: one for one in unequal if one.how != AHEAD and self._waits(one.task)}
                found += [self._finding(table, one, repair=repair) for one in unequal if one.id not in late]
                await _apply(store, table, unequal if repair else [*late.values()], force=repair)
        return found

    def _finding(self, table: str, one: Difference, *, repair: bool) -> Finding:
        what, remedy = (
            f"{self._name}: {one.id} in {table} {one.how}",
            "" if repair else "collect verify --repair",
        )
        return Finding(kind="store", task=one.task, what=what, repaired=repair, remedy=remedy)

    # ---- what has to be written

    def _note(self, slot: int, changes: list[Change], _author: Writer) -> None:
        if slot in self._claims or slot in self._core.table.mine:
            for key, fact in changes:
                if (batch := batch_of(key)) is not None:
                    self._changed.setdefault((slot, batch), BitMap()).update(_places(key, fact))

    def _take_changed(self) -> Tasks:
        """The batches that have waited longest, with about a portion of tasks."""
        taken, count = Tasks(), 0
        while self._changed and count < PORTION:
            at = next(iter(self._changed))
            taken[at] = places = self._changed.pop(at)
            count += len(places)
        return taken

    def _follow_claims(self) -> None:
        core = self._core
        ledgers = core.replicator.ledgers.items()
        claims = {slot: ledger.claim() for slot, ledger in ledgers if core.steward_of(slot) == core.me}
        self._unswept.update(slot for slot, claim in claims.items() if claim != self._claims.get(slot))
        self._claims = claims

    def _waits(self, task: str) -> bool:
        found = parse(task)
        assert found is not None
        return found.slot in self._unswept or found.place in self._changed.get((found.slot, found.batch), ())

    def _all_of(self, slots: Iterable[int]) -> Tasks:
        archive, replicator = self._host.driver.compactor.batches.archive, self._core.replicator
        return {
            (slot, batch): None for slot in slots for batch in (*replicator.ledger(slot).batches, *archive.names(slot))
        }

    # ---- writing

    async def _write(self, store: Store, tasks: Tasks, *, changed: bool) -> None:
        for rows in self._portions(tasks, store):
            for table in store.tables:
                found = await _compare(store, table, rows)
                await _apply(
                    store,
                    table,
                    [one for one in found if one.how or (changed and one.row and may_change(one.row))],
                )

    def _portions(self, tasks: Tasks, store: Store) -> Iterator[list[Row]]:
        """All rows of a task are in one portion."""
        rows: list[Row] = []
        for (slot, batch), places in tasks.items():
            for reader in self._readers(slot, batch, places):
                rows += rows_of(reader, version_of(self._core.replicator.ledger(slot)), store.tables)
                if len(rows) >= PORTION:
                    yield rows
                    rows = []
        if rows:
            yield rows

    def _readers(self, slot: int, batch: str, places: BitMap | None) -> Iterator[TaskReader]:
        if self._core.steward_of(slot) != self._core.me:
            self._claims.pop(slot, None)  # if the slot comes back, it is swept
            return
        if (ledger := self._ledger_with(slot, batch)) is None:
            return
        present = ledger.batches[batch].present
        for place in present & (places or present):
            # the batch may move into the archive while a portion is written
            if batch not in ledger.batches and (ledger := self._ledger_with(slot, batch)) is None:
                return
            yield TaskReader(self._core, TaskId(slot, batch, place), wall_ms(), ledger)

    def _ledger_with(self, slot: int, batch: str) -> Ledger | None:
        try:
            ledger = self._host.driver.compactor.read(slot, batch) or self._core.replicator.ledger(slot)
        except Refused:  # the archive is damaged there, which `collect verify` reports
            return None
        return ledger if batch in ledger.batches else None


def version_of(ledger: Ledger) -> int:
    """Grows with each new steward, and then with each envelope."""
    return min(ledger.claim()[0] << 36 | sum(ledger.heads.values()), 2**63 - 1)


def _places(key: str, fact: object) -> Iterable[int]:
    """The tasks of its batch that a fact is about."""
    match fact:
        case Part():
            return range(fact.start, fact.start + len(fact.specs))
        case Outcomes():
            return BitMap().union(*(BitMap.deserialize(group.bits) for group in fact.groups))
        case CommandFact():
            return fact.indices
    return [int(key.split("|")[2])]


async def _compare(store: Store, table: str, rows: Sequence[Row]) -> list[Difference]:
    """Runs stay in the store as history. A dead letter is removed once it has been delivered."""
    versions = {row.values["task"]: row.values["version"] for row in rows}
    async with asyncio.timeout(PATIENCE):
        read = await store.read(table, [*versions], ("id", "task", "version", *COMPARED[table]))
    stored = {values["id"]: values for values in read}
    found = [
        Difference(row.values["id"], row.values["task"], row, difference(row, stored.pop(row.values["id"], None)))
        for row in rows
        if row.table == table
    ]
    return found + [
        Difference(name, values["task"], None, "is not in the mesh")
        for name, values in stored.items()
        if table == LETTERS and (values["version"] or 0) <= versions[values["task"]]
    ]


async def _apply(store: Store, table: str, differences: Sequence[Difference], *, force: bool = False) -> None:
    """`force`: also replace rows that have a higher version."""
    for start in range(0, len(differences), PORTION):
        some = differences[start : start + PORTION]
        async with asyncio.timeout(PATIENCE):
            if gone := [one.id for one in some if force or one.row is None]:
                await store.delete(table, gone)
            if rows := [one.row for one in some if one.row is not None]:
                await store.write(table, rows)
