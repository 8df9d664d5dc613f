"""The production compactor on the simulated disk, with an in-memory archive that commits in log order."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, cast

from gossip.identity import NodeId
from node.core.machine import Core
from node.runtime.compaction import CompactionPolicy, Compactor
from node.runtime.handoff import SlotTransfer
from node.runtime.storage import ArchivedSubmissions, Storage
from state.envelope import Writer
from state.ledger import Ledger
from state.storage.archive import ArchiveRow, Heads
from tests.support.memory_archive import MemoryArchive

if TYPE_CHECKING:
    from tests.sim.node import SimNode

PACE = CompactionPolicy(quiet=3.0, settled=1.0, growth=1 << 20, files=0)


class SimArchive(MemoryArchive):
    """What is staged is seen at once, and lost at a crash before the simulated disk has it."""

    def __init__(self, node: "SimNode") -> None:
        super().__init__()
        self._content = content = node.disk.content
        for slot, data in content.bases.items():
            self.stage_snapshot(slot, data)
        for (slot, submission), row in content.rows.items():
            self.stage_row(slot, row, content.row_heads[slot, submission])
        self.commit()

    def prepare_commit(self) -> Callable[[], None]:
        """Return a function that puts everything that is staged now on the disk."""
        bases, rows = dict(self._staged_snapshots), dict(self._staged)
        self.commit()

        def write_to_disk() -> None:
            self._content.bases.update(bases)
            for key, (row, heads) in rows.items():
                assert row is not None, "no simulation lasts for the retention"
                self._content.rows[key] = row
                self._content.row_heads[key] = heads

        return write_to_disk


class SimStorage:
    """What the compactor needs of `Storage`. The log lets go of each record as soon as its snapshot is durable."""

    def __init__(self, node: "SimNode") -> None:
        self._node = node
        self.archive = SimArchive(node)
        self.submissions = ArchivedSubmissions(self.archive)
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
        if opened is None or opened[0] != row:
            opened = self._opened[slot, submission] = (row, super().read_archived(slot, submission))
        return opened[1]

    def offer(self, to: NodeId, slot: int, heads: Heads) -> None:
        for message in self._transfer.build_messages(slot, heads):
            self._node.send(to, message)

    def run_once(self) -> None:
        for _ in self.run_round():
            pass

    def received(self, sender: NodeId, message: Any) -> None:
        """What one node makes, another takes: an error here is a finding."""
        self._transfer.apply_message(sender, message)
