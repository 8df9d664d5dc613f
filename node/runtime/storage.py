"""A node's durable state: its log, the place of every envelope in the log, and its archive.

The log holds what was written since the last compaction of each slot. The archive holds the compacted slots and the
ended batches. One thread writes both, in order: nothing is removed from the log before the archive has it.
"""

import asyncio
import contextlib
from array import array
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from structlog import get_logger

from state.envelope import BadEnvelope, Writer
from state.replay import Behind, Loader, Name
from state.snapshot import Kept
from state.storage.archive import REMEDY, Archive, Rotten, Row, unpacked
from state.storage.check import rescue
from state.storage.cipher import PLAIN, Cipher
from state.storage.log import Location, Log, Unreadable, rewrite_log
from state.storage.log_files import numbered
from state.storage.writer import LogWriter

log = get_logger(__name__)


class Storage:
    """Opened before the core, which gets its content with `load`.

    `on_damage`: called with the number of a log file in which a record cannot be read.
    """

    def __init__(self, data: Path, *, salvage: bool = False, cipher: Cipher = PLAIN) -> None:
        """`salvage`: start without the damaged parts; replicas fill them in. Raises Unreadable, OSError."""
        self.folder, self._salvage, self._cipher = data / "log", salvage, cipher
        self.folder.mkdir(parents=True, exist_ok=True)
        path = data / "archive.sqlite"
        if not (salvage or path.exists()) and numbered(self.folder):
            raise Unreadable(f"{path} is missing; the log alone is not all that this node had. {REMEDY}")
        if salvage and (dropped := rescue(path)) != []:
            log.error(
                "a damaged part of the archive was put aside; replicas fill it in",
                path=path,
                slots=dropped or "all",
            )
        self.batches = ArchivedBatches(Archive(path, cipher))
        self.places = Places()
        self.on_damage: list[Callable[[int], None]] = []
        self.log: Log
        self._writer: LogWriter
        self._loader: Loader[Location]
        self._loop: asyncio.AbstractEventLoop

    def rewrite(self) -> None:
        """Before `load`: write everything again with the cipher. Raises Unreadable, OSError."""
        log.info("the encryption has changed; log and archive are rewritten")
        rewrite_log(self.folder, self._cipher)
        self.batches.archive.rewrite()

    def load(self, apply: Callable[[bytes], Name | None], on_stall: Callable[[OSError | None], None]) -> None:
        """Replay the log through `apply`.

        `on_stall`: called when the disk refuses writes, and with None when it takes them again.
        Raises Damaged, Unreadable, OSError.
        """
        self._loader = Loader(apply, lambda name, at: self.places.note(*name, at))
        self.log = Log.open(self.folder, self._record, salvage=self._salvage, cipher=self._cipher)
        self._writer = LogWriter(self.log, lambda error: self.post(on_stall, error))
        if (torn := self.log.torn) is not None:
            log.warning(
                "an interrupted write was cut off the log",
                file=str(torn.path),
                offset=torn.offset,
                bytes=torn.bytes,
            )
        for damage in self.log.salvaged:
            log.error("a damaged part of the log was skipped; replicas fill it in", damage=str(damage))

    def _record(self, data: bytes, location: Location) -> None:
        try:
            self._loader.record(data, location)
        except BadEnvelope as error:
            log.warning("an envelope in the log cannot be read", error=str(error), file=location.file)

    def start(self) -> None:
        """Start writing. Callbacks arrive on the running loop."""
        self._loop = asyncio.get_running_loop()
        self._writer.start()

    def post(self, call: Callable[..., object], *arguments: object) -> None:
        """Schedule this call on the loop, from any thread. It is dropped once the loop is closed."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(call, *arguments)

    def close(self) -> None:
        """Write what is queued, unless the disk refuses."""
        self._writer.close()
        self.batches.archive.close()

    def append(self, payloads: Sequence[bytes], done: Callable[[list[Location]], None]) -> None:
        """`done` is called once all payloads are durable."""
        self._writer.submit(payloads, lambda places: self.post(done, places))

    def run_on_log_thread(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        """Do `work` on the log's thread, after everything that was appended before; then call `done` here."""
        self._writer.call(work, lambda: self.post(done))

    @property
    def stalled(self) -> OSError | None:
        """Why the log cannot be written now."""
        return self._writer.stalled

    def appended(self, names: Sequence[Name], places: Sequence[Location]) -> list[bytes]:
        """Record where these envelopes are stored. Returns the envelopes in the log that waited for one of them."""
        for name, place in zip(names, places, strict=True):
            self.places.note(*name, place)
        return self._loader.released(list(names))

    def behind(self, head: Callable[[int, str], int]) -> list[Behind]:
        """Envelopes that are durable here but not applied, because an earlier envelope is missing."""
        return self._loader.behind(head)

    def awaited_files(self) -> set[int]:
        """Log files with envelopes that wait for an earlier one."""
        return {place.file for place in self._loader.held()}

    def trim(self) -> None:
        """Remove the log files that nothing needs any more."""
        before = min([*self.places.oldest(), *self.awaited_files()], default=1 << 62)
        self.run_on_log_thread(lambda: self.log.drop(before), lambda: None)


class ArchivedBatches:
    """The archive, and which of its batches are alive again. A live batch is counted in its ledger, not here.

    `on_damage`: called with the slot and the name of a batch whose row is damaged.
    """

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.on_damage: list[Callable[[int, str], None]] = []
        self._alive: dict[tuple[int, str], Row] = {}

    def get(self, slot: int, batch: str) -> Row | None:
        """The row of a batch, alive or not. Raises Rotten."""
        try:
            return self.archive.get(slot, batch)
        except Rotten:
            self._damaged(slot, batch)
            raise

    def outlines(self, slot: int) -> list[Row]:
        """The slot's rows by name, without their data. Damaged rows are left out."""
        return self.archive.outlines(slot, lambda batch: self._damaged(slot, batch))

    def _damaged(self, slot: int, batch: str) -> None:
        for told in self.on_damage:
            told(slot, batch)

    def put(self, slot: int, row: Row) -> None:
        before = self._alive.pop((slot, row.batch), None)
        if before is not None:
            self.archive.discount(slot, before, 1)
        self.archive.stage(slot, row)

    def revive(self, slot: int, row: Row) -> None:
        """Mark the row's batch as live: its ledger counts it from now on."""
        if (slot, row.batch) not in self._alive:
            self._alive[slot, row.batch] = row
            self.archive.discount(slot, row, -1)

    def take_out(self, slot: int, batch: str) -> list[Kept]:
        """The facts of an archived batch, which is alive from now on; none if it was alive before. Raises Rotten."""
        row = None if (slot, batch) in self._alive else self.get(slot, batch)
        if row is None:
            return []
        facts = unpacked(row.data)
        self.revive(slot, row)
        return facts

    def load(self, slot: int, batch: str) -> list[Kept]:
        """Like `take_out`, but a damaged row has no facts until it is repaired."""
        try:
            return self.take_out(slot, batch)
        except Rotten:
            return []

    def expire(self, before_ms: int) -> int:
        """Forget the batches that ended before this. Returns how many; their rows are still to be deleted."""
        gone = self.archive.expired(before_ms)
        for slot, row in gone:
            alive = self._alive.pop((slot, row.batch), None)
            self.archive.discount(slot, row, 0 if alive else -1)
        return len(gone)


class Places:
    """Where each envelope is in the log: a file and an offset in 64 bits. The places of one author ascend, except
    after a repair of the log.
    """

    def __init__(self) -> None:
        self._floors: dict[tuple[int, str], int] = {}
        self._found: dict[tuple[int, str], array[int]] = {}
        self._unordered: set[tuple[int, str]] = set()

    def note(self, slot: int, author: str, seq: int, location: Location) -> None:
        """Record the place of the author's next envelope. Repeated and compacted envelopes are ignored."""
        places = self._found.get((slot, author))
        if places is None:
            places = self._found[slot, author] = array("Q")
        if seq == self._floors.get((slot, author), 0) + len(places) + 1:
            place = location.file << 40 | location.offset
            if places and place < places[-1]:
                self._unordered.add((slot, author))
            places.append(place)

    def between(self, slot: int, author: str, first: int, last: int) -> list[Location]:
        floor = self._floors.get((slot, author), 0)
        places = self._found.get((slot, author), array("Q"))
        return [_location(place) for place in places[max(0, first - floor - 1) : max(0, last - floor)]]

    def after(self, at: tuple[int, str, int], count: int) -> list[tuple[int, str, int, Location]]:
        """The next envelopes, ordered by slot, author and sequence."""
        found: list[tuple[int, str, int, Location]] = []
        for slot, author in sorted(name for name in list(self._found) if name >= at[:2]):
            floor = self._floors.get((slot, author), 0)
            first = max(floor, at[2]) if (slot, author) == at[:2] else floor
            places = self.between(slot, author, first + 1, first + count - len(found))
            found += [(slot, author, first + number, place) for number, place in enumerate(places, 1)]
            if len(found) == count:
                break
        return found

    def slots_in(self, file: int) -> list[int]:
        """The slots that have an envelope in this file."""
        return sorted({slot for (slot, _), places in list(self._found.items()) if any(p >> 40 == file for p in places)})

    def trim(self, slot: int, floors: Mapping[Writer, int]) -> None:
        """Forget the places up to the floors, which are now compacted."""
        for author, floor in floors.items():
            before = self._floors.get((slot, author), 0)
            if floor > before:
                self._floors[slot, author] = floor
                rest = self._found.get((slot, author), array("Q"))[floor - before :]
                if rest:
                    self._found[slot, author] = rest
                else:
                    self._found.pop((slot, author), None)
                    self._unordered.discard((slot, author))

    def oldest(self) -> dict[int, list[int]]:
        """File number -> the slots whose first envelope is in that file."""
        found: dict[int, list[int]] = {}
        for (slot, author), places in self._found.items():
            if places:
                first = min(places) if (slot, author) in self._unordered else places[0]
                found.setdefault(first >> 40, []).append(slot)
        return found


def _location(place: int) -> Location:
    return Location(place >> 40, place & ((1 << 40) - 1))
