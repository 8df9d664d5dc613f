"""Rereads this node's archive, and restores damaged or missing rows from replicas that have them intact.

A base is also in memory, so it is rewritten from there. A row is not, so it is requested from all other replicas of its
slot. If none has it, the loss is reported. A row counts as missing if another replica has archived it and this node
does not know it, unless its retention may have ended here. If a node finds a damaged row while serving a request, it
repairs the row automatically.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TypedDict

import msgspec

from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.clock import read_wall_ms
from node.base.logs import get_logger
from node.base.problems import Refused
from node.core.machine import Core
from node.runtime.calls import NoAnswer
from node.runtime.driver import CoreDriver
from node.runtime.handoff import decode_row, encode_row
from node.services.verify.findings import SlotSubmissions
from node.services.verify.logs import run_on_log_thread
from state.snapshot import parse_submission_id
from state.storage.archive import ArchiveRow, CorruptData, compress_facts, merge_rows
from state.storage.check import SNAPSHOT_NAME, audit_archive

log = get_logger(__name__)

ROWS_PER_PAGE = 200
"""Rows per answer. At 500 tasks each, that is about 20 ms of reading."""
RETENTION_MARGIN = 3600.0
"""Seconds before its retention ends in which a row may already be gone, due to clock skew or delays."""
REPAIR_RETRY_DELAY = 60.0
"""Seconds before a failed automatic repair of a row may be retried."""


class ArchivePage(TypedDict):
    """The result of checking one page of the archive. `damaged`: (slot, submission, reason)."""

    next: tuple[int, str] | None
    rows: int
    bytes: int
    file: str
    damaged: Sequence[tuple[int, str, str]]


class CheckArchive(Call[ArchivePage], name="verify-archive"):
    """Verifier -> any node: reread some rows of the archive after `at`, which is (slot, submission)."""

    at: tuple[int, str]


class ListSubmissions(Call[dict[int, SlotSubmissions]], name="verify-batches"):
    """Verifier -> any node: list the live and the archived submissions of the slots in `[first, last)`."""

    first: int
    last: int


class ReadArchivedRow(Call[bytes | None], name="archived-row"):
    """Replica -> replica: send the row of a submission, with the facts that came later. None: the row is not intact."""

    slot: int
    submission: str = msgspec.field(name="batch")


class RowRepair(TypedDict):
    mended: bool


class RepairRow(Call[RowRepair], name="mend-archive"):
    """Verifier -> any node: restore a damaged or missing row, or the base of a slot."""

    slot: int
    submission: str = msgspec.field(name="batch")


class ArchiveCheck:
    """Checks and repairs this node's archive. `ask`: sends a call to another node. Raises NoAnswer, Refused."""

    def __init__(
        self, core: Core, driver: CoreDriver, ask: Callable[[NodeId, ReadArchivedRow], Awaitable[bytes | None]]
    ) -> None:
        self._core = core
        self._driver = driver
        self._ask = ask
        self._repairing: set[tuple[int, str]] = set()

    @handles
    async def _check_rows(self, call: CheckArchive) -> ArchivePage:
        path = self._driver.storage.submissions.archive.path
        page = await asyncio.to_thread(audit_archive, path, call.at, ROWS_PER_PAGE)
        return {"next": page.next, "rows": page.rows, "bytes": page.size, "file": str(path), "damaged": page.damaged}

    @handles
    async def list_submissions(self, call: ListSubmissions) -> dict[int, SlotSubmissions]:
        compactor = self._driver.compactor
        submissions = dict[int, SlotSubmissions]()
        since = read_wall_ms() - int((compactor.policy.retention - RETENTION_MARGIN) * 1000)
        for slot in range(call.first, call.last):
            ledger = self._core.replicator.ledgers.get(slot)
            if ledger is None:
                continue
            known = [name for name, entry in ledger.submissions.items() if entry.parts]
            rows = [
                (row.submission, None if row.lasting else row.ended_ms)
                for row in compactor.submissions.archive.list_row_headers(slot, known.append)  # damaged is not missing
            ]
            submissions[slot] = since, rows, known
            await asyncio.sleep(0)
        return submissions

    @handles
    async def read_row(self, call: ReadArchivedRow) -> bytes | None:
        slot = call.slot
        submission = call.submission
        ledger = self._core.replicator.ledgers.get(slot)
        folded = ledger is not None and submission in ledger.submissions and self._try_compact_slot(slot)
        try:
            row = self._driver.storage.submissions.archive.get(slot, submission)
        except CorruptData:
            return None

        # Facts that are still only in memory go with the row.
        if row is not None and ledger is not None and folded and submission in ledger.submissions:
            facts = [fact for fact in ledger.build_snapshot().facts if parse_submission_id(fact.key) == submission]
            row = merge_rows(row, msgspec.structs.replace(row, data=compress_facts(facts)))
        return None if row is None else encode_row(row)

    @handles
    async def repair_row(self, call: RepairRow) -> RowRepair:
        slot = call.slot
        submission = call.submission
        mended = slot >= 0 and (
            self._try_compact_slot(slot)
            if submission == SNAPSHOT_NAME
            else await self._restore_row_from_replicas(slot, submission)
        )
        if mended:
            self._driver.compactor.commit_staged_rows()
            await run_on_log_thread(self._driver, lambda: None)  # it is durable then
        log.warning("a damaged part of the archive was looked for", slot=slot, batch=submission, mended=mended)
        return {"mended": mended}

    def schedule_repair(self, slot: int, submission: str) -> None:
        """Repair a row automatically, in the background."""
        if (slot, submission) not in self._repairing:
            self._repairing.add((slot, submission))
            self._driver.spawn_task(self._repair_row_in_background(slot, submission))

    async def _repair_row_in_background(self, slot: int, submission: str) -> None:
        try:
            if not (await self.repair_row(RepairRow(slot, submission)))["mended"]:
                await asyncio.sleep(REPAIR_RETRY_DELAY)
        finally:
            self._repairing.discard((slot, submission))

    def _try_compact_slot(self, slot: int) -> bool:
        ledger = self._core.replicator.ledgers.get(slot)
        if ledger is None or ledger.unresolved:
            return False
        self._driver.compactor.compact_slot(slot)
        return True

    async def _restore_row_from_replicas(self, slot: int, submission: str) -> bool:
        """Merge the copies of all other replicas, as any one may be stale. Add ours, which may have been refolded."""
        copies = list[ArchiveRow]()
        for node in self._core.ownership.placement.get_replicas(slot):
            if node != self._core.me and node in self._core.ownership.get_live_nodes():
                with contextlib.suppress(NoAnswer, Refused, ValueError):
                    data = await self._ask(node, ReadArchivedRow(slot, submission))
                    if data is not None and (row := decode_row(data)).submission == submission:
                        copies.append(row)

        with contextlib.suppress(CorruptData):
            local = self._driver.storage.submissions.archive.get(slot, submission)
            if local is not None:
                copies.append(local)
        if copies:
            self._driver.compactor.import_row(slot, copies)
        return bool(copies)
