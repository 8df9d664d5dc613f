"""Rereads this node's archive, and restores damaged or missing rows from replicas that have them intact.

A base is also in memory, so it is rewritten from there. A row is not, so it is requested from all other replicas of its
slot. If none has it, the loss is reported. A row counts as missing if another replica has archived it and this node
does not know it, unless its retention may have ended here. If a node finds a damaged row while serving a request, it
repairs the row automatically.
"""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Sequence
from typing import TypedDict

import msgspec
from structlog import get_logger

from gossip.identity import NodeId
from node.calls import Call, handles
from node.clock import wall_ms
from node.core.machine import Core
from node.problems import Refused
from node.runtime.calls import NoAnswer
from node.runtime.driver import CoreDriver
from node.runtime.handoff import decoded, encoded
from node.services.verify.findings import Batches
from state.snapshot import batch_of
from state.storage.archive import Rotten, Row, merged, packed
from state.storage.check import BASE, audit

log = get_logger(__name__)

SLICE = 200
"""Rows per answer. At 500 tasks each, that is about 20 ms of reading."""
MARGIN = 3600.0
"""Seconds before its retention ends in which a row may already be gone, due to clock skew or delays."""
PAUSE = 60.0
"""Seconds before a failed automatic repair of a row may be retried."""


class ArchivePage(TypedDict):
    """`damaged`: (slot, batch, reason)."""

    next: tuple[int, str] | None
    rows: int
    bytes: int
    file: str
    damaged: Sequence[tuple[int, str, str]]


class CheckArchive(Call[ArchivePage], name="verify-archive"):
    """Verifier -> any node: reread some rows of the archive after `at`, which is (slot, batch)."""

    at: tuple[int, str]


class ListBatches(Call[dict[int, Batches]], name="verify-batches"):
    """Verifier -> any node: list the live and the archived batches of the slots in `[first, last)`."""

    first: int
    last: int


class ReadArchivedRow(Call[bytes | None], name="archived-row"):
    """Replica -> replica: send the row of a batch, with the facts that came later. None: the row is not intact."""

    slot: int
    batch: str


class RowRepair(TypedDict):
    mended: bool


class RepairRow(Call[RowRepair], name="mend-archive"):
    """Verifier -> any node: restore a damaged or missing row, or the base of a slot."""

    slot: int
    batch: str


class ArchiveCheck:
    """`ask`: sends a call to another node. Raises NoAnswer, Refused."""

    def __init__(
        self,
        core: Core,
        driver: CoreDriver,
        ask: Callable[[NodeId, ReadArchivedRow], Awaitable[bytes | None]],
    ) -> None:
        self._core, self._driver, self._ask = core, driver, ask
        self._healing: set[tuple[int, str]] = set()

    @handles
    async def _check_rows(self, call: CheckArchive) -> ArchivePage:
        path = self._driver.storage.batches.archive.path
        found = await asyncio.to_thread(audit, path, call.at, SLICE)
        return {
            "next": found.next, "rows": found.rows, "bytes": found.size, "file": str(path),
            "damaged": found.damaged,
        }  # fmt: skip

    @handles
    async def list_batches(self, call: ListBatches) -> dict[int, Batches]:
        compactor, found = self._driver.compactor, dict[int, Batches]()
        since = wall_ms() - int((compactor.pace.retention - MARGIN) * 1000)
        for slot in range(call.first, call.last):
            ledger = self._core.replicator.ledgers.get(slot)
            if ledger is None:
                continue
            known = [name for name, entry in ledger.batches.items() if entry.parts]
            rows = [
                (row.batch, None if row.lasting else row.ended_ms)
                for row in compactor.batches.archive.outlines(slot, known.append)  # damaged is not missing
            ]
            found[slot] = since, rows, known
            await asyncio.sleep(0)
        return found

    @handles
    async def read_row(self, call: ReadArchivedRow) -> bytes | None:
        slot, batch = call.slot, call.batch
        ledger = self._core.replicator.ledgers.get(slot)
        folded = ledger is not None and batch in ledger.batches and self._compact(slot)
        try:
            row = self._driver.storage.batches.archive.get(slot, batch)
        except Rotten:
            return None
        if row is not None and ledger is not None and folded and batch in ledger.batches:
            facts = [fact for fact in ledger.base().facts if batch_of(fact.key) == batch]
            row = merged(row, msgspec.structs.replace(row, data=packed(facts)))
        return None if row is None else encoded(row)

    @handles
    async def repair_row(self, call: RepairRow) -> RowRepair:
        slot, batch = call.slot, call.batch
        mended = slot >= 0 and (self._compact(slot) if batch == BASE else await self._fetch(slot, batch))
        if mended:
            await self._durable()
        log.warning("a damaged part of the archive was looked for", slot=slot, batch=batch, mended=mended)
        return {"mended": mended}

    def heal(self, slot: int, batch: str) -> None:
        """Repair a row automatically, in the background."""
        if (slot, batch) not in self._healing:
            self._healing.add((slot, batch))
            self._driver.spawn(self._heal(slot, batch))

    async def _heal(self, slot: int, batch: str) -> None:
        try:
            if not (await self.repair_row(RepairRow(slot, batch)))["mended"]:
                await asyncio.sleep(PAUSE)
        finally:
            self._healing.discard((slot, batch))

    def _compact(self, slot: int) -> bool:
        compactor, ledger = self._driver.compactor, self._core.replicator.ledgers.get(slot)
        if ledger is None or ledger.unresolved:
            return False
        compactor.compact(slot)
        return True

    async def _fetch(self, slot: int, batch: str) -> bool:
        """Merge the copies of all other replicas, as any one may be stale. Add ours, which may have been refolded."""
        found = list[Row]()
        for node in self._core.ownership.placement.owners(slot):
            if node == self._core.me or node not in self._core.ownership.live():
                continue
            row = await self._row_of(node, slot, batch)
            if row is not None and row.batch == batch:
                found.append(row)
        with contextlib.suppress(Rotten):
            mine = self._driver.storage.batches.archive.get(slot, batch)
            found += [] if mine is None else [mine]
        if found:
            self._driver.compactor.restore(slot, functools.reduce(merged, found))
        return bool(found)

    async def _row_of(self, node: NodeId, slot: int, batch: str) -> Row | None:
        try:
            data = await self._ask(node, ReadArchivedRow(slot, batch))
            return None if data is None else decoded(data)
        except (NoAnswer, Refused, ValueError):
            return None

    async def _durable(self) -> None:
        done = asyncio.Event()
        self._driver.compactor.store()
        self._driver.storage.run_on_log_thread(lambda: None, done.set)
        await done.wait()
