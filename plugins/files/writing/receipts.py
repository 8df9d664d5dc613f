"""Remembers the small guests of a folder outside its publish log, which would otherwise grow with each of them.

    <folder>/_commits/@receipts/<submission>/<sequence>   the `Receipts` of a submission, as of that version of the log

A version of the log adds such a file as it adds a part: it is written under a hidden name, and listed in `renames`. So
rows and receipts are committed together, and after a crash the next writer completes both. No name is used twice, so a
node that was frozen cannot overwrite newer receipts.
"""

import zlib
from collections.abc import Iterator, Mapping

import msgspec

from collect_node._plugin.tables import MAX_LISTED_WRITERS
from collect_node.plugin import Permanent, Retryable, SinkHistory
from plugins.files.stores.store import FileStore
from plugins.files.writing.commits import COMMITS_FOLDER
from plugins.files.writing.log import PublishLog, ShardEnd
from plugins.shared.tables.receipts import Receipts, parse_task_place

RECEIPTS_FOLDER = f"{COMMITS_FOLDER}/@receipts"


class Receipt(msgspec.Struct, frozen=True):
    """The identity of a guest, and the first run that it has published."""

    identity: str
    generation: int
    run: str
    shards: dict[str, ShardEnd]

    @property
    def history(self) -> SinkHistory:
        return SinkHistory(generation=self.generation, run=self.run)


class FolderReceipts:
    """The receipts as of one version of the log, or a later one. Each submission's receipts are read once."""

    def __init__(self, store: FileStore, log: PublishLog) -> None:
        self._store = store
        self._log = log
        self._submissions: dict[str, Receipts] = {}
        self._files: dict[str, list[str]] = {}

    def find_receipt(self, task: str) -> Receipt | None:
        place = parse_task_place(task)
        if place is None or not self._log.guests:
            return None
        state = self._load_submission(place.submission).find_state(place.number)
        return None if state is None else msgspec.json.decode(state, type=Receipt)

    def list_receipts(self) -> Iterator[Receipt]:
        """Yield the distinct receipts of each submission."""
        for submission in self._store.list_folders(RECEIPTS_FOLDER):
            for state in self._load_submission(submission).list_states():
                yield msgspec.json.decode(state, type=Receipt)

    def add_receipts(self, by_task: Mapping[str, Receipt]) -> None:
        """Add the receipts of new guests to the log, which must be the next version."""
        log = self._log
        changed = set()
        for task, receipt in by_task.items():
            place = parse_task_place(task)
            assert place is not None
            self._load_submission(place.submission).add_state(place.number, msgspec.json.encode(receipt).decode())
            changed.add(place.submission)
            log.has_receipts = True
            # The first few mark the folder as shared, and are the writers that a new task is compared with.
            if len(log.guests) < MAX_LISTED_WRITERS:
                log.guests = log.guests | {task: receipt.history}

        for submission in sorted(changed):
            name = f"{RECEIPTS_FOLDER}/{submission}/{log.sequence:012d}"
            content = self._submissions[submission].encode().encode()
            log.renames[name] = self._store.write_new_file(log.make_temp_name(), content)
            log.obsolete_files += self._files[submission]

    def _load_submission(self, submission: str) -> Receipts:
        if submission not in self._submissions:
            folder = f"{RECEIPTS_FOLDER}/{submission}"
            self._files[submission], content = self._read_newest_file(folder)
            try:
                self._submissions[submission] = Receipts.decode(content.decode()) if content else Receipts()
            except (ValueError, zlib.error, msgspec.DecodeError) as error:
                raise Permanent(f"{folder}: the record is damaged ({error}); restore it", code="sink-damaged") from None
        return self._submissions[submission]

    def _read_newest_file(self, folder: str) -> tuple[list[str], bytes]:
        """Return the files of a submission, and the content of the newest. That may still have its hidden name."""
        store = self._store
        for name, temp in self._log.renames.items():
            content = store.read_file(temp) if name.startswith(f"{folder}/") else None
            if content:
                return [name], content

        for _ in range(100):  # a newer file may replace the listed one
            names = [f"{folder}/{name}" for name in store.list_files(folder) if name.isdigit()]
            if not names:
                return [], b""
            if content := store.read_file(names[-1]):
                return names, content
        raise Retryable(f"{folder} lists a file that cannot be read; check the file system", code="sink-io")
