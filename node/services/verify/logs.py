"""This node's log against its memory: every record is read from the disk again, a little at a time.

Doing without a damaged log file.

What a node applied is in its memory, sound, whatever became of the bytes in its log. So the slots of which anything
lies in the damaged file are folded: their bases are made durable, and the file is put aside, or
let go with those before it.
A crash at any moment leaves the file, or the bases that stand for it. Where a slot cannot be folded now (an archived
batch is awaited), the file stays and the next attempt may do it.

A node mends by itself the file in which it finds damage when it wants to send an envelope from it.
"""

import asyncio
import time
from typing import Any

from structlog import get_logger

from node.runtime.driver import CoreDriver
from state import envelope
from state.envelope import BadEnvelope
from state.storage.check import numbers, scrub
from state.storage.log import Damaged, Location

SLICE = 2000
"""Envelopes of one answer; about 20 ms of reading."""
BREATH = 0.002
"""Seconds between two runs of records: the loop's thread has the interpreter meanwhile."""


Entry = tuple[int, str, int, Location]
"""`(slot, author, seq)` of an envelope that this node applied, and where its log has it."""


class DiskCheck:
    def __init__(self, driver: CoreDriver) -> None:
        self._driver = driver

    async def log(self, arguments: dict[str, Any]) -> Any:
        """The envelopes after `at`: `{next, envelopes, bytes, damaged: [[slot, author, seq, file, offset, why]]}`."""
        slot, author, seq = arguments["at"]
        entries = self._driver.storage.places.after((slot, author, seq), SLICE)
        size, damaged = await asyncio.to_thread(self._read, entries)
        following = list(entries[-1][:3]) if len(entries) == SLICE else None
        return {"next": following, "envelopes": len(entries), "bytes": size, "damaged": damaged}

    async def files(self, arguments: dict[str, Any]) -> Any:
        """The first log file after `after`: `{next, bytes, wounds: [[number, path, offset, end]]}`."""
        log = self._driver.storage.log
        number = next((found for found in numbers(log) if found > arguments["after"]), None)
        if number is None:
            return {"next": None, "bytes": 0, "wounds": []}
        size, wounds = await asyncio.to_thread(scrub, log, number, lambda: time.sleep(BREATH))
        return {
            "next": number,
            "bytes": size,
            "wounds": [[number, str(w.path), w.offset, w.end] for w in wounds],
        }

    async def behind(self, _: dict[str, Any]) -> Any:
        """Envelopes that are on disk but not applied, because an earlier envelope is missing."""
        return [list(found) for found in self._driver.behind()]

    def _read(self, entries: list[Entry]) -> tuple[int, list[list[Any]]]:
        size, damaged = 0, []
        for number, (slot, author, seq, place) in enumerate(entries, 1):
            found, why = self._check_envelope(slot, author, seq, place)
            size += found
            if why:
                damaged.append([slot, author, seq, *place, why])
            if number % 500 == 0:
                time.sleep(BREATH)
        return size, damaged

    def _check_envelope(self, slot: int, author: str, seq: int, place: Location) -> tuple[int, str]:
        """How many bytes lie there, and what is wrong with them."""
        try:
            data = self._driver.storage.log.read(place)
            item = envelope.decode(data)
        except FileNotFoundError:
            return 0, ""  # folded meanwhile: the file was let go
        except (Damaged, BadEnvelope, OSError) as error:
            return 0, str(error)
        other = (item.slot, item.author, item.seq) != (slot, author, seq)
        return len(data), "another envelope lies there" if other else ""


log = get_logger(__name__)


ATTEMPTS = 4
PAUSE = 1.5
"""Seconds between two: archived batches that a slot waits for are looked up every second."""


class Mender:
    def __init__(self, driver: CoreDriver) -> None:
        self._driver = driver
        self._busy = asyncio.Lock()
        self._tried: set[int] = set()

    def heal(self, number: int) -> None:
        """Mend a file in which something could not be read; once by itself, then when asked to."""
        if number not in self._tried:
            self._tried.add(number)
            self._driver.spawn(self._heal(number))

    async def _heal(self, number: int) -> None:
        await self.mend({"file": number})

    async def mend(self, arguments: dict[str, Any]) -> Any:
        """`{folded, gone}`: how many slots were folded, and whether the file is out of the log."""
        number = int(arguments["file"])
        folded, gone = 0, False
        async with self._busy:
            for attempt in range(ATTEMPTS):
                await asyncio.sleep(PAUSE if attempt else 0)
                folded += await self._leave(number)
                gone = await self._retire(number)
                if gone:
                    break
        log.warning("a damaged log file was repaired", file=number, folded=folded, gone=gone)
        return {"folded": folded, "gone": gone}

    async def _leave(self, number: int) -> int:
        """Nothing is added to the file any more, and nothing in it needed; how many slots were folded."""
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
        """Put the file aside, if nothing in it is needed; the log may have let go of it already."""
        driver = self._driver
        await self._on_log_thread(lambda: None)  # what was stored is durable now, and the places are trimmed
        if number in driver.storage.awaited_files() or driver.storage.places.slots_in(number):
            return False
        await self._on_log_thread(lambda: driver.storage.log.retire(number))
        return number not in driver.storage.log.files()

    async def _on_log_thread(self, work: Any) -> None:
        """On the log's thread, after all that was given to it before."""
        done = asyncio.Event()
        self._driver.storage.run_on_log_thread(work, done.set)
        await done.wait()
