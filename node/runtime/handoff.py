"""Sends whole slots to other replicas, and receives them.

A replica may lack envelopes that were compacted here. It gets the slot instead: the archived submissions, then the
snapshot. The receiver adopts the snapshot once all submissions that it names have arrived. If a piece is lost, the
sender offers the slot again.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec

from gossip.identity import NodeId
from node.core.protocol import messages
from node.logs import get_logger
from node.runtime.compaction import Compactor
from sharding.slots import is_valid_slot
from state.envelope import chunk_by_size
from state.snapshot import BadSnapshot, Snapshot, decode_snapshot
from state.storage.archive import ArchiveRow, CorruptData, decompress_facts, merge_rows

log = get_logger(__name__)

MAX_CHUNK_BYTES = 1 << 20
"""Bytes of one message of rows or of a snapshot."""
MAX_SNAPSHOT_BYTES = 256 << 20

encode_row = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(ArchiveRow)


def decode_row(data: bytes) -> ArchiveRow:
    """Decode and check an archived row that another replica has sent. Raises ValueError."""
    try:
        row = _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    decompress_facts(row.data)
    return row


class _IncomingTransfer(NamedTuple):
    """A transfer in progress. `names`: the submissions that have arrived."""

    serial: int
    data: bytearray
    names: set[str]


class SlotTransfer:
    """Builds and applies the messages of whole slots; `SlotSender` sends them. `flush_soon`: see `Compactor`."""

    def __init__(
        self,
        compactor: Compactor,
        *,
        flush_soon: Callable[[], None],
    ) -> None:
        self._compactor = compactor
        self._core = compactor.core
        self._submissions = compactor.submissions
        self._flush_soon = flush_soon
        self._incoming: dict[tuple[NodeId, int], _IncomingTransfer] = {}
        self._serials = itertools.count(1)

    def build_messages(self, slot: int) -> Iterable[messages.ReplicaMessage]:
        """Compact the slot, then yield its archived submissions and its snapshot in chunks.

        Raises CorruptData, OSError.
        """
        ledger = self._core.replicator.ledgers.get(slot)
        if ledger is None or ledger.unresolved:
            return

        self._compactor.compact_slot(slot)
        names = self._submissions.archive.list_submission_ids(slot)
        data = ledger.encode_snapshot([name for name in names if name not in ledger.submissions])
        self._compactor.commit_staged_rows()

        serial = next(self._serials)
        rows = ((name, self._submissions.get(slot, name)) for name in names)
        intact = ((name, encode_row(row)) for name, row in rows if row is not None)  # a damaged row is being repaired
        for chunk in chunk_by_size(intact, lambda row: len(row[1]), MAX_CHUNK_BYTES):
            yield messages.ArchivedRows(slot, serial, chunk)
        for offset in range(0, len(data), MAX_CHUNK_BYTES):
            yield messages.SnapshotChunk(slot, serial, offset, len(data), data[offset : offset + MAX_CHUNK_BYTES])

    def handle_message(self, sender: NodeId, message: messages.ArchivedRows | messages.SnapshotChunk) -> None:
        try:
            self.apply_message(sender, message)
        except (ValueError, msgspec.DecodeError) as error:
            log.warning("a piece of a slot was dropped", sender=sender, error=str(error))

    def apply_message(self, sender: NodeId, message: messages.ArchivedRows | messages.SnapshotChunk) -> None:
        """Apply a piece of a slot. Raises ValueError or DecodeError for a message that no replica would send."""
        if isinstance(message, messages.ArchivedRows):
            self._apply_rows(message, self._ensure_transfer(sender, message))
        else:
            self._apply_chunk(sender, message)

    def _ensure_transfer(
        self, sender: NodeId, message: messages.ArchivedRows | messages.SnapshotChunk
    ) -> _IncomingTransfer:
        """Return the transfer that the message belongs to. A later transfer replaces an earlier one."""
        transfer = self._incoming.get((sender, message.slot))
        if transfer is None or transfer.serial != message.serial:
            transfer = self._incoming[sender, message.slot] = _IncomingTransfer(message.serial, bytearray(), set())
        return transfer

    def _apply_rows(self, message: messages.ArchivedRows, transfer: _IncomingTransfer) -> None:
        for name, data in message.rows:
            row = decode_row(data)
            if row.submission != name or not is_valid_slot(message.slot, self._core.config.slots):
                raise ValueError(f"row of {row.submission!r} under the name {name!r}")

            transfer.names.add(name)
            with contextlib.suppress(CorruptData):  # then only the other replica's row counts
                local_row = self._submissions.archive.get(message.slot, name)
                if local_row is not None:
                    row = merge_rows(local_row, row)
            self._compactor.import_row(message.slot, row)

    def _apply_chunk(self, sender: NodeId, chunk: messages.SnapshotChunk) -> None:
        transfer = self._ensure_transfer(sender, chunk)
        if len(transfer.data) != chunk.offset:
            return  # a piece was lost; the sender offers the slot again
        if len(transfer.data) + len(chunk.data) > min(chunk.size, MAX_SNAPSHOT_BYTES):
            raise ValueError("base larger than announced")
        transfer.data.extend(chunk.data)
        if len(transfer.data) == chunk.size:
            del self._incoming[sender, chunk.slot]
            snapshot = decode_snapshot(bytes(transfer.data))
            if transfer.names.issuperset(snapshot.archived):
                self._merge_snapshot(snapshot, chunk.slot)

    def _merge_snapshot(self, snapshot: Snapshot, slot: int) -> None:
        """Take the snapshot. It is durable before anything that builds on it is acknowledged."""
        if snapshot.slot != slot or not is_valid_slot(slot, self._core.config.slots):
            raise BadSnapshot(f"base of slot {snapshot.slot} under {slot}")
        ledger = self._core.replicator.ensure_ledger(slot)
        alive = [name for name in snapshot.archived if name in ledger.submissions]
        rows = {
            name: decompress_facts(row.data) for name in alive if (row := self._submissions.get(slot, name)) is not None
        }
        self._core.replicator.merge_snapshot(snapshot, rows)
        self._compactor.stage_snapshot(slot, ledger)
        self._compactor.mark_slot_changed(slot)
        self._compactor.commit_staged_rows()
        self._flush_soon()
