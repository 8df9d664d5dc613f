"""Checks this node's log against its memory, and repairs damaged log files.

The check rereads every record from disk, a little at a time.

Everything that a node has applied is intact in its memory, whatever happened to its log. So a repair folds every slot
that has data in the damaged file and makes their bases durable. The file is then set aside, or dropped along with the
files before it. A crash at any moment leaves either the file or the bases that replace it. If a slot is waiting for an
archived submission, it cannot be folded yet: the file stays, and the next attempt may succeed.

If a node finds damage while reading an envelope to send, it repairs that file automatically.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypedDict

from node.base.calls import Call, handles
from node.base.logs import get_logger
from node.runtime.driver import CoreDriver
from node.services.verify.findings import DamagedEnvelope, DamagedRange
from state import envelope
from state.envelope import BadEnvelope
from state.replay import LogGap
from state.storage.check import scrub_log_file
from state.storage.log import LogDamaged, LogLocation

ENVELOPES_PER_PAGE = 2000
"""Envelopes per answer; about 20 ms of reading."""
YIELD_SECONDS = 0.002
"""Seconds to pause between runs of records, so that the event loop's thread gets the interpreter."""


EnvelopeLocation = tuple[int, str, int, LogLocation]
"""`(slot, author, seq)` of an envelope that this node applied, and where its log has it."""


class EnvelopePage(TypedDict):
    next: tuple[int, str, int] | None
    envelopes: int
    bytes: int
    damaged: list[DamagedEnvelope]


class CheckEnvelopes(Call[EnvelopePage], name="verify-log"):
    """Verifier -> any node: reread some envelopes after `at`, which is (slot, author, seq)."""

    at: tuple[int, str, int]


class LogFileReport(TypedDict):
    next: int | None
    bytes: int
    wounds: list[DamagedRange]


class CheckLogFile(Call[LogFileReport], name="verify-files"):
    """Verifier -> any node: reread the first log file with a number above `after`."""

    after: int


class ListUnapplied(Call[list[LogGap]], name="verify-behind"):
    """Verifier -> any node: list the envelopes that are on disk but not applied, because an earlier one is missing."""


class LogRepair(TypedDict):
    """The result of repairing a log file.

    `folded`: how many slots were compacted. `gone`: the file is out of the log.
    """

    folded: int
    gone: bool


class RepairLogFile(Call[LogRepair], name="mend"):
    """Verifier -> any node: replace the log file with this number from memory."""

    file: int


@dataclass(eq=False, repr=False)
class LogCheck:
    driver: CoreDriver

    @handles
    async def check_envelopes(self, call: CheckEnvelopes) -> EnvelopePage:
        entries = self.driver.storage.log_index.list_envelopes_after(call.at, ENVELOPES_PER_PAGE)
        size, damaged = await asyncio.to_thread(self._check_envelopes, entries)
        following = entries[-1][:3] if len(entries) == ENVELOPES_PER_PAGE else None
        return {"next": following, "envelopes": len(entries), "bytes": size, "damaged": damaged}

    @handles
    async def check_file(self, call: CheckLogFile) -> LogFileReport:
        log = self.driver.storage.log
        number = next((number for number in sorted(log.get_file_sizes()) if number > call.after), None)
        if number is None:
            return {"next": None, "bytes": 0, "wounds": []}
        size, damage = await asyncio.to_thread(scrub_log_file, log, number, lambda: time.sleep(YIELD_SECONDS))
        ranges = [(number, str(part.path), part.offset, part.end) for part in damage]
        return {"next": number, "bytes": size, "wounds": ranges}

    @handles
    async def _list_unapplied(self, _call: ListUnapplied) -> list[LogGap]:
        return self.driver.list_log_gaps()

    def _check_envelopes(self, entries: list[EnvelopeLocation]) -> tuple[int, list[DamagedEnvelope]]:
        size = 0
        damaged = []
        for number, (slot, author, seq, location) in enumerate(entries, 1):
            length, why = self._check_envelope(slot, author, seq, location)
            size += length
            if why:
                damaged.append((slot, author, seq, *location, why))
            if number % 500 == 0:
                time.sleep(YIELD_SECONDS)
        return size, damaged

    def _check_envelope(self, slot: int, author: str, seq: int, location: LogLocation) -> tuple[int, str]:
        """Return the size of the envelope at `location` in bytes, and what is wrong with it."""
        try:
            data = self.driver.storage.log.read(location)
            item = envelope.decode_envelope(data)
        except FileNotFoundError:
            return 0, ""  # folded meanwhile: the file was removed
        except (LogDamaged, BadEnvelope, OSError) as error:
            return 0, str(error)
        other = (item.slot, item.author, item.seq) != (slot, author, seq)
        return len(data), "a different envelope is stored there" if other else ""


log = get_logger(__name__)


MAX_REPAIR_ATTEMPTS = 4
REPAIR_RETRY_DELAY = 1.5
"""Seconds between attempts. Archived submissions that a slot waits for are looked up every second."""


class Mender:
    def __init__(self, driver: CoreDriver) -> None:
        self._driver = driver
        self._busy = asyncio.Lock()
        self._tried: set[int] = set()

    def schedule_repair(self, number: int) -> None:
        """Repair a file that had a read error. This happens automatically once, and after that only on request."""
        if number not in self._tried:
            self._tried.add(number)
            self._driver.spawn_task(self.repair_file(RepairLogFile(number)))

    @handles
    async def repair_file(self, call: RepairLogFile) -> LogRepair:
        number = call.file
        folded = 0
        gone = False
        async with self._busy:
            for attempt in range(MAX_REPAIR_ATTEMPTS):
                await asyncio.sleep(REPAIR_RETRY_DELAY if attempt else 0)
                folded += await self._evacuate_file(number)
                if gone := await self._retire_file(number):
                    break
        event = "a damaged log file was repaired" if gone else "a damaged log file could not be repaired yet"
        log.warning(event, file=number, folded=folded)
        return {"folded": folded, "gone": gone}

    async def _evacuate_file(self, number: int) -> int:
        """Stop appending to the file, and fold the slots that need it. Returns how many were folded."""
        driver = self._driver
        await run_on_log_thread(driver, lambda: driver.storage.log.rotate_file_if_active(number))
        slots = await asyncio.to_thread(driver.storage.log_index.list_slots_in_file, number)
        slots = [slot for slot in slots if not driver.core.replicator.ensure_ledger(slot).unresolved]
        for slot in slots:
            driver.compactor.compact_slot(slot)
            await asyncio.sleep(0)
        driver.compactor.commit_staged_rows()
        return len(slots)

    async def _retire_file(self, number: int) -> bool:
        """Set the file aside if nothing in it is needed. The log may have dropped it already."""
        driver = self._driver
        await run_on_log_thread(driver, lambda: None)  # what was stored is durable now, and the index is trimmed
        if number in driver.storage.find_deferred_files() or driver.storage.log_index.list_slots_in_file(number):
            return False
        await run_on_log_thread(driver, lambda: driver.storage.log.quarantine_file(number))
        return number not in driver.storage.log.get_file_sizes()


async def run_on_log_thread(driver: CoreDriver, action: Callable[[], None]) -> None:
    """Run `action` on the log's thread, after everything queued there before."""
    done = asyncio.Event()
    driver.storage.run_on_log_thread(action, done.set)
    await done.wait()
