"""A node's durable state: its log, the location of every envelope in the log, and its archive.

The log holds what was written since the last compaction of each slot. The archive holds the compacted slots and the
ended submissions. One thread writes both, in order: nothing is removed from the log before the archive has it.
"""

import asyncio
import contextlib
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from collect_node.platform.files import path_exists
from node.base.logs import get_logger
from state.envelope import BadEnvelope, Writer
from state.replay import EnvelopeId, LogGap, LogReplayer
from state.snapshot import StoredFact
from state.storage.archive import REMEDY, Archive, ArchiveRow, CorruptData, Heads, decompress_facts
from state.storage.archive_index import RowSearch
from state.storage.cipher import PLAIN, Cipher
from state.storage.log import Log, LogLocation, UnreadableStorage, rewrite_log
from state.storage.log_files import list_log_files
from state.storage.writer import LogWriter

log = get_logger(__name__)


class Storage:
    """Opened before the core, which gets its content with `replay_log`.

    `on_damage`: called with the number of a log file in which a record cannot be read.
    """

    def __init__(self, data: Path, *, salvage: bool = False, cipher: Cipher = PLAIN) -> None:
        """Open the archive. Raises UnreadableStorage, OSError.

        `salvage`: start without the damaged parts; replicas fill them in.
        """
        self.folder = data / "log"
        self._salvage = salvage
        self._cipher = cipher
        self.folder.mkdir(parents=True, exist_ok=True)

        path = data / "archive.sqlite"
        if not (salvage or path_exists(path)) and list_log_files(self.folder):
            raise UnreadableStorage(f"{path} is missing; the log alone is not all that this node had. {REMEDY}")
        dropped: list[int] | None = []
        if salvage:
            from state.storage.check import salvage_archive  # a copy starts faster without it

            dropped = salvage_archive(path)
        if dropped != []:  # None stands for all slots
            log.error(
                "a damaged part of the archive was put aside; replicas fill it in",
                path=path,
                slots=dropped or "all",
            )

        archive = Archive(path, cipher, lambda rows: log.info("the history of tasks is being indexed", remaining=rows))
        self.submissions = ArchivedSubmissions(archive)
        self.log_index = LogIndex()
        self.on_damage: list[Callable[[int], None]] = []
        self.log: Log
        self._writer: LogWriter
        self._replayer: LogReplayer[LogLocation]
        self._loop: asyncio.AbstractEventLoop

    def reencrypt(self) -> None:
        """Write everything again with the cipher. Call it before `replay_log`. Raises UnreadableStorage, OSError."""
        log.info("the encryption has changed; log and archive are rewritten")
        rewrite_log(self.folder, self._cipher)
        self.submissions.archive.reencrypt()

    def replay_log(
        self, apply: Callable[[bytes], EnvelopeId | None], on_stall: Callable[[OSError | None], None]
    ) -> None:
        """Replay the log through `apply`.

        `on_stall`: called when the disk refuses writes, and with None when it takes them again.
        Raises LogDamaged, UnreadableStorage, OSError.
        """
        self._replayer = LogReplayer(apply, lambda name, location: self.log_index.record_location(*name, location))
        self.log = Log.open(self.folder, self._replay_record, salvage=self._salvage, cipher=self._cipher)
        self._writer = LogWriter(self.log, lambda error: self.post_to_loop(on_stall, error))
        if (torn := self.log.torn) is not None:
            log.warning(
                "an interrupted write was cut off the log",
                file=str(torn.path),
                offset=torn.offset,
                bytes=torn.bytes,
            )
        for damage in self.log.salvaged:
            log.error("a damaged part of the log was skipped; replicas fill it in", damage=str(damage))

    def _replay_record(self, data: bytes, location: LogLocation) -> None:
        try:
            self._replayer.replay_record(data, location)
        except BadEnvelope as error:
            log.warning("an envelope in the log cannot be read", error=str(error), file=location.file)

    def start(self) -> None:
        """Start writing. Callbacks arrive on the running loop."""
        self._loop = asyncio.get_running_loop()
        self._writer.start()

    def post_to_loop(self, call: Callable[..., object], *arguments: object) -> None:
        """Schedule this call on the loop, from any thread. It is dropped once the loop is closed."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(call, *arguments)

    def close(self) -> None:
        """Write what is queued, unless the disk refuses."""
        self._writer.close()
        self.submissions.archive.close()

    def append(self, payloads: Sequence[bytes], done: Callable[[list[LogLocation]], None]) -> None:
        """Append to the log. `done` is called once all payloads are durable."""
        self._writer.submit_records(payloads, lambda locations: self.post_to_loop(done, locations))

    def run_on_log_thread(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        """Do `work` on the log's thread, after everything that was appended before; then call `done` here."""
        self._writer.submit_call(work, lambda: self.post_to_loop(done))

    @property
    def stalled(self) -> OSError | None:
        """Why the log cannot be written now."""
        return self._writer.stalled

    def on_log_appended(self, names: Sequence[EnvelopeId], locations: Sequence[LogLocation]) -> list[bytes]:
        """Record where these envelopes are stored. Returns the envelopes in the log that waited for one of them."""
        for name, location in zip(names, locations, strict=True):
            self.log_index.record_location(*name, location)
        return self._replayer.release_deferred_envelopes(list(names))

    def list_log_gaps(self, head: Callable[[int, str], int]) -> list[LogGap]:
        """Return the envelopes that are durable here but not applied, because an earlier envelope is missing."""
        return self._replayer.list_gaps(head)

    def find_deferred_files(self) -> set[int]:
        """Return the log files with envelopes that wait for an earlier one."""
        return {location.file for location in self._replayer.list_deferred_locations()}

    def trim_log(self) -> None:
        """Remove the log files that nothing needs any more."""
        before = min([*self.log_index.group_by_oldest_file(), *self.find_deferred_files()], default=1 << 62)
        self.run_on_log_thread(lambda: self.log.delete_files(before), lambda: None)


class ArchivedSubmissions:
    """The archive, and which of its submissions are alive again. A live submission is counted in its ledger, not here.

    `on_damage`: called with the slot and the name of a submission whose row is damaged.
    `on_change`: called with the slot and each row that is added or removed.
    """

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.on_damage: list[Callable[[int, str], None]] = []
        self.on_change: list[Callable[[int, ArchiveRow], None]] = []
        self._live_rows: dict[tuple[int, str], ArchiveRow] = {}

    def get(self, slot: int, submission: str) -> ArchiveRow | None:
        """Return the row of a submission, alive or not. Raises CorruptData."""
        try:
            return self.archive.get(slot, submission)
        except CorruptData:
            self._report_damage(slot, submission)
            raise

    def list_row_headers(self, slot: int) -> list[ArchiveRow]:
        """Return the slot's rows by name, without their data. Damaged rows are left out."""
        return self.archive.list_row_headers(slot, lambda submission: self._report_damage(slot, submission))

    def search_rows(self, search: RowSearch) -> Iterator[tuple[int, ArchiveRow]]:
        """See `Archive.search_rows`. It also finds the rows that are alive again."""
        return self.archive.search_rows(search, self._report_damage)

    def search_slot(self, slot: int, search: RowSearch) -> list[ArchiveRow]:
        """Return the headers of the matching rows of one slot."""
        # Each state costs a query, and most slots have only one or two.
        states = {state for _, state in self.archive.counts.get(slot, ())}.intersection(search.states)
        if not states:
            return []
        return [row for _, row in self.search_rows(search._replace(slots=range(slot, slot + 1), states=states))]

    def _report_damage(self, slot: int, submission: str) -> None:
        for listener in self.on_damage:
            listener(slot, submission)

    def put(self, slot: int, row: ArchiveRow, heads: Heads | None = None) -> None:
        """Add or replace a row. `heads`: see `Archive.stage_row`."""
        self._forget_live_row(slot, row.submission)
        self.archive.stage_row(slot, row, heads)
        self._report_change(slot, row)

    def delete_row(self, slot: int, row: ArchiveRow) -> None:
        self._forget_live_row(slot, row.submission)
        self.archive.stage_deletion(slot, row)
        self._report_change(slot, row)

    def _forget_live_row(self, slot: int, submission: str) -> None:
        if (before := self._live_rows.pop((slot, submission), None)) is not None:
            self.archive.adjust_counts(slot, before, 1)
            self._report_change(slot, before)  # the next row may have another batch

    def _report_change(self, slot: int, row: ArchiveRow) -> None:
        for listener in self.on_change:
            listener(slot, row)

    def mark_submission_live(self, slot: int, row: ArchiveRow) -> None:
        """Mark the row's submission as live: its ledger counts it from now on."""
        if (slot, row.submission) not in self._live_rows:
            self._live_rows[slot, row.submission] = row
            self.archive.adjust_counts(slot, row, -1)

    def take_facts(self, slot: int, submission: str) -> list[StoredFact]:
        """Mark an archived submission as live and return its facts; none if it was live before. Raises CorruptData."""
        row = None if (slot, submission) in self._live_rows else self.get(slot, submission)
        if row is None:
            return []
        facts = decompress_facts(row.data)
        self.mark_submission_live(slot, row)
        return facts

    def take_intact_facts(self, slot: int, submission: str) -> list[StoredFact]:
        """Take a submission's facts as `take_facts` does, but a damaged row has none until it is repaired."""
        try:
            return self.take_facts(slot, submission)
        except CorruptData:
            return []


class LogIndex:
    """Where each envelope is in the log: a file and an offset in 64 bits. The locations of one author ascend,
    except after a repair of the log.
    """

    def __init__(self) -> None:
        self._floors: dict[tuple[int, str], int] = {}
        self._positions: dict[tuple[int, str], array[int]] = {}
        self._unordered: set[tuple[int, str]] = set()

    def record_location(self, slot: int, author: str, seq: int, location: LogLocation) -> None:
        """Record the location of the author's next envelope. Repeated and compacted envelopes are ignored."""
        positions = self._positions.get((slot, author))
        if positions is None:
            positions = self._positions[slot, author] = array("Q")
        if seq == self._floors.get((slot, author), 0) + len(positions) + 1:
            position = location.file << 40 | location.offset
            if positions and position < positions[-1]:
                self._unordered.add((slot, author))
            positions.append(position)

    def locate_range(self, slot: int, author: str, first: int, last: int) -> list[LogLocation]:
        floor = self._floors.get((slot, author), 0)
        positions = self._positions.get((slot, author), array("Q"))[max(0, first - floor - 1) : max(0, last - floor)]
        return [LogLocation(*divmod(position, 1 << 40)) for position in positions]

    def list_envelopes_after(self, start: tuple[int, str, int], count: int) -> list[tuple[int, str, int, LogLocation]]:
        """Return the next envelopes, ordered by slot, author and sequence."""
        envelopes: list[tuple[int, str, int, LogLocation]] = []
        for slot, author in sorted(name for name in list(self._positions) if name >= start[:2]):
            floor = self._floors.get((slot, author), 0)
            first = max(floor, start[2]) if (slot, author) == start[:2] else floor
            locations = self.locate_range(slot, author, first + 1, first + count - len(envelopes))
            envelopes += [(slot, author, first + number, location) for number, location in enumerate(locations, 1)]
            if len(envelopes) == count:
                break
        return envelopes

    def list_slots_in_file(self, file: int) -> list[int]:
        """Return the slots that have an envelope in this file."""
        return sorted(
            {slot for (slot, _), positions in list(self._positions.items()) if any(p >> 40 == file for p in positions)}
        )

    def drop_compacted(self, slot: int, floors: Mapping[Writer, int]) -> None:
        """Forget the locations up to the floors, which are now compacted."""
        for author, floor in floors.items():
            before = self._floors.get((slot, author), 0)
            if floor > before:
                self._floors[slot, author] = floor
                rest = self._positions.get((slot, author), array("Q"))[floor - before :]
                if rest:
                    self._positions[slot, author] = rest
                else:
                    self._positions.pop((slot, author), None)
                    self._unordered.discard((slot, author))

    def group_by_oldest_file(self) -> dict[int, list[int]]:
        """Return, by file number, the slots whose first envelope is in that file."""
        slots_by_file: dict[int, list[int]] = {}
        for (slot, author), positions in self._positions.items():
            if positions:
                first = min(positions) if (slot, author) in self._unordered else positions[0]
                slots_by_file.setdefault(first >> 40, []).append(slot)
        return slots_by_file
