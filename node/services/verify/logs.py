"""Checks this node's log against its memory, and repairs damaged log files.

The check rereads every record from disk, a little at a time.

Everything that a node has applied is intact in its memory, whatever happened to its log. So a repair folds every slot
that has data in the damaged file and makes their bases durable. The file is then set aside, or dropped along with the
files before it. A crash at any moment leaves either the file or the bases that replace it. If a slot is waiting for an
archived batch, it cannot be folded yet: the file stays, and the next attempt may succeed.

If a node finds damage while reading an envelope to send, it repairs that file automatically.
"""

import asyncio
import time
from typing import Any, TypedDict

from structlog import get_logger

from node.calls import Call, handles
from node.runtime.driver import CoreDriver
from node.services.verify.findings import DamagedEnvelope, DamagedRange
from state import envelope
from state.envelope import BadEnvelope
from state.replay import Behind
from state.storage.check import numbers, scrub
from state.storage.log import Damaged, Location

SLICE = 2000
"""Envelopes per answer; about 20 ms of reading."""
BREATH = 0.002
"""Seconds to pause between runs of records, so that the event loop's thread gets the interpreter."""


Entry = tuple[int, str, int, Location]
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


class ListUnapplied(Call[list[Behind]], name="verify-behind"):
    """Verifier -> any node: list the envelopes that are on disk but not applied, because an earlier one is missing."""


class LogRepair(TypedDict):
    """`folded`: how many slots were compacted. `gone`: the file is out of the log."""

    folded: int
    gone: bool


class RepairLogFile(Call[LogRepair], name="mend"):
    """Verifier -> any node: replace the log file with this number from memory."""

    file: int


class DiskCheck:
    def __init__(self, driver: CoreDriver) -> None:
        self._driver = driver

    @handles
    async def check_envelopes(self, call: CheckEnvelopes) -> EnvelopePage:
        entries = self._driver.storage.places.after(call.at, SLICE)
        size, damaged = await asyncio.to_thread(self._read, entries)
        following = entries[-1][:3] if len(entries) == SLICE else None
        return {"next": following, "envelopes": len(entries), "bytes": size, "damaged": damaged}

    @handles
    async def check_file(self, call: CheckLogFile) -> LogFileReport:
        log = self._driver.storage.log
        number = next((found for found in numbers(log) if found > call.after), None)
        if number is None:
            return {"next": None, "bytes": 0, "wounds": []}
        size, wounds = await asyncio.to_thread(scrub, log, number, lambda: time.sleep(BREATH))
        return {
            "next": number,
            "bytes": size,
            "wounds": [(number, str(wound.path), wound.offset, wound.end) for wound in wounds],
        }

    @handles
    async def _list_unapplied(self, _call: ListUnapplied) -> list[Behind]:
        return self._driver.behind()

    def _read(self, entries: list[Entry]) -> tuple[int, list[DamagedEnvelope]]:
        size, damaged = 0, []
        for number, (slot, author, seq, place) in enumerate(entries, 1):
            found, why = self._check_envelope(slot, author, seq, place)
            size += found
            if why:
                damaged.append((slot, author, seq, *place, why))
            if number % 500 == 0:
                time.sleep(BREATH)
        return size, damaged

    def _check_envelope(self, slot: int, author: str, seq: int, place: Location) -> tuple[int, str]:
        """The size of the envelope at `place` in bytes, and what is wrong with it."""
        try:
            data = self._driver.storage.log.read(place)
            item = envelope.decode(data)
        except FileNotFoundError:
            return 0, ""  # folded meanwhile: the file was removed
        except (Damaged, BadEnvelope, OSError) as error:
            return 0, str(error)
        other = (item.slot, item.author, item.seq) != (slot, author, seq)
        return len(data), "a different envelope is stored there" if other else ""


log = get_logger(__name__)


ATTEMPTS = 4
PAUSE = 1.5
"""Seconds between attempts. Archived batches that a slot waits for are looked up every second."""


class Mender:
    def __init__(self, driver: CoreDriver) -> None:
        self._driver = driver
        self._busy = asyncio.Lock()
        self._tried: set[int] = set()

    def heal(self, number: int) -> None:
        """Repair a file that had a read error. This happens automatically once, and after that only on request."""
        if number not in self._tried:
            self._tried.add(number)
            self._driver.spawn(self._heal(number))

    async def _heal(self, number: int) -> None:
        await self.repair_file(RepairLogFile(number))

    @handles
    async def repair_file(self, call: RepairLogFile) -> LogRepair:
        number = call.file
        folded, gone = 0, False
        async with self._busy:
            for attempt in range(ATTEMPTS):
                await asyncio.sleep(PAUSE if attempt else 0)
                folded += await self._leave(number)
                gone = await self._retire(number)
                if gone:
                    break
        event = "a damaged log file was repaired" if gone else "a damaged log file could not be repaired yet"
        log.warning(event, file=number, folded=folded)
        return {"folded": folded, "gone": gone}

    async def _leave(self, number: int) -> int:
        """Stop appending to the file, and fold the slots that need it. Returns how many were folded."""
        driver = self._driver
        await self._on_log_thread(lambda: driver.storage.log.leave(number))
        slots = await asyncio.to_thread(driver.storage.places.slots_in, number)
        slots = [slot for slot in slots if not driver.core.replicator.ledger(slot).unresolved]
        for slot in slots:
            driver.compactor.compact(slot)
            await asyncio.sleep(0)
        driver.compactor.store()
        return len(slots)

    async def _retire(self, number: int) -> bool:
        """Set the file aside if nothing in it is needed. The log may have dropped it already."""
        driver = self._driver
        await self._on_log_thread(lambda: None)  # what was stored is durable now, and the places are trimmed
        if number in driver.storage.awaited_files() or driver.storage.places.slots_in(number):
            return False
        await self._on_log_thread(lambda: driver.storage.log.retire(number))
        return number not in driver.storage.log.files()

    async def _on_log_thread(self, work: Any) -> None:
        """Run `work` on the log's thread, after everything queued there before."""
        done = asyncio.Event()
        self._driver.storage.run_on_log_thread(work, done.set)
        await done.wait()
