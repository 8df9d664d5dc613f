"""The production compactor on the simulated disk, with an in-memory archive that commits in log order."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from gossip.identity import NodeId
from node.core.machine import Core
from node.runtime.compaction import CompactionPolicy, Compactor
from node.runtime.handoff import SlotTransfer
from node.runtime.storage import ArchivedSubmissions, Storage
from state.envelope import Writer
from state.ledger import Ledger
from state.storage.archive import Archive, ArchiveRow

if TYPE_CHECKING:
    from tests.sim.node import SimNode

PACE = CompactionPolicy(quiet=3.0, settled=1.0, growth=1 << 20, files=0)


class SimArchive:
    """As `state.storage.archive`: what is staged is seen at once, and lost at a crash before its commit."""

    path = Path("archive.sqlite")

    def __init__(self, node: "SimNode") -> None:
        self._content = node.disk.content
        self._rows: dict[tuple[int, str], ArchiveRow] = dict(self._content.rows)
        self._bases: dict[int, bytes] = {}
        self._staged: set[tuple[int, str]] = set()
        self.counts: dict[int, Counter[tuple[str, str]]] = {slot: Counter() for slot, _ in self._rows}
        """Lists look here for the slots that have rows."""

    @property
    def has_staged_writes(self) -> bool:
        return bool(self._bases or self._staged)

    def stage_row(self, slot: int, row: ArchiveRow) -> None:
        self._rows[slot, row.submission] = row
        self.counts.setdefault(slot, Counter())
        self._staged.add((slot, row.submission))

    def stage_snapshot(self, slot: int, data: bytes) -> None:
        self._bases[slot] = data

    def commit(self) -> None:
        """Given to `SimStorage.run_on_log_thread`, which commits what was staged when it got this."""
        raise AssertionError("the log's thread calls what `prepare_commit` returned")

    def prepare_commit(self) -> Callable[[], None]:
        """Return a function that commits everything that is staged now."""
        bases, rows = self._bases, {at: self._rows[at] for at in self._staged}
        self._bases, self._staged = {}, set()

        def commit() -> None:
            self._content.bases.update(bases)
            self._content.rows.update(rows)

        return commit

    def list_expired(self, before_ms: int) -> list[tuple[int, ArchiveRow]]:
        return [(slot, row) for (slot, _), row in self._rows.items() if not row.lasting and row.ended_ms < before_ms]

    def adjust_counts(self, slot: int, row: ArchiveRow, sign: int) -> None:
        """Nobody counts here."""

    def iter_snapshots(self) -> Iterator[bytes]:
        yield from (data for _, data in sorted(self._content.bases.items()))

    def get(self, slot: int, submission: str) -> ArchiveRow | None:
        return self._rows.get((slot, submission))

    def list_row_headers(self, slot: int, _rotten: object = None) -> list[ArchiveRow]:
        return [row for (at, _), row in sorted(self._rows.items()) if at == slot]

    def list_submission_ids(self, slot: int) -> list[str]:
        return sorted(submission for at, submission in self._rows if at == slot)


class SimStorage:
    """What the compactor needs of `Storage`. The log lets go of each record as soon as its snapshot is durable."""

    def __init__(self, node: "SimNode") -> None:
        self._node = node
        self.archive = SimArchive(node)
        self.submissions = ArchivedSubmissions(cast("Archive", self.archive))
        self.log_index = self.log = self

    def run_on_log_thread(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        self._node.run_on_log_thread(self.archive.prepare_commit() if work == self.archive.commit else work, done)

    def drop_compacted(self, slot: int, floors: Mapping[Writer, int]) -> None:
        self._node.disk.drop_folded(slot, floors)

    def trim_log(self) -> None:
        """Removing log files takes a turn of the log's thread."""
        self._node.run_on_log_thread(lambda: None, lambda: None)

    def get_file_sizes(self) -> dict[int, int]:
        return {}

    def group_by_oldest_file(self) -> dict[int, list[int]]:
        return {}


class SimCompactor(Compactor):
    def __init__(self, node: "SimNode", core: Core, storage: SimStorage) -> None:
        self._node = node
        super().__init__(core, cast("Storage", storage), PACE, flush_soon=node.flush, clock=lambda: node.now)
        self._transfer = SlotTransfer(self, flush_soon=node.flush)
        self._opened: dict[tuple[int, str], tuple[ArchiveRow, Ledger | None]] = {}

    def read_archived(self, slot: int, submission: str) -> Ledger | None:
        """As it ships, but each row is opened once: checkers read often."""
        row = self.find_archived_row(slot, submission)
        if row is None:
            return None
        opened = self._opened.get((slot, submission))
        if opened is None or opened[0] is not row:
            opened = self._opened[slot, submission] = (row, super().read_archived(slot, submission))
        return opened[1]

    def offer(self, to: NodeId, slot: int) -> None:
        for message in self._transfer.build_messages(slot):
            self._node.send(to, message)

    def run_once(self) -> None:
        for _ in self.run_round():
            pass

    def received(self, sender: NodeId, message: Any) -> None:
        """What one node makes, another takes: an error here is a finding."""
        self._transfer.apply_message(sender, message)
