"""Sends whole slots to other replicas, and receives them.

A replica may lack envelopes that were compacted here. It gets the slot instead: the archived submissions that it has
missed, then the snapshot. The receiver adopts them together once all have arrived. If a piece is lost, the sender
offers the slot again.

The snapshot still names every archived submission. By that, the receiver knows which of those in its memory have
expired.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec

from gossip.identity import NodeId
from node.base.logs import get_logger
from node.core.protocol import messages
from node.runtime.compaction import Compactor
from sharding.slots import is_valid_slot
from state.envelope import Writer, chunk_by_size
from state.snapshot import BadSnapshot, Snapshot, decode_snapshot
from state.storage.archive import ArchiveRow, CorruptData, Heads, decompress_facts, has_reached_heads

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
    """A transfer in progress. `rows`: the submissions that have arrived."""

    serial: int
    data: bytearray
    rows: dict[str, ArchiveRow]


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

    def build_messages(self, slot: int, heads: Heads) -> Iterable[messages.ReplicaMessage]:
        """Compact the slot, then yield the rows that a node with these heads lacks, and the snapshot in chunks.

        Raises CorruptData, OSError.
        """
        ledger = self._core.replicator.ledgers.get(slot)
        if ledger is None or ledger.unresolved:
            return

        self._compactor.compact_slot(slot)
        archive = self._submissions.archive
        archived = [name for name in archive.list_submission_ids(slot) if name not in ledger.submissions]
        data = ledger.encode_snapshot(archived)
        self._compactor.commit_staged_rows()

        # The rows are read before the first yield, so that none has facts beyond the heads of the snapshot.
        missed = archive.list_missed_rows(slot, heads) if heads else archive.list_submission_ids(slot)
        rows = [(name, encode_row(row)) for name in missed if (row := self._submissions.get(slot, name))]
        omitted = len(set(archived).difference(missed))

        serial = next(self._serials)
        for chunk in chunk_by_size(rows, lambda row: len(row[1]), MAX_CHUNK_BYTES):
            yield messages.ArchivedRows(slot, serial, chunk)
        for offset in range(0, len(data), MAX_CHUNK_BYTES):
            piece = data[offset : offset + MAX_CHUNK_BYTES]
            yield messages.SnapshotChunk(slot, serial, offset, len(data), piece, dict(heads), omitted)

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
            transfer = self._incoming[sender, message.slot] = _IncomingTransfer(message.serial, bytearray(), {})
        return transfer

    def _apply_rows(self, message: messages.ArchivedRows, transfer: _IncomingTransfer) -> None:
        for name, data in message.rows:
            row = decode_row(data)
            if row.submission != name or not is_valid_slot(message.slot, self._core.config.slots):
                raise ValueError(f"row of {row.submission!r} under the name {name!r}")
            transfer.rows[name] = row
        self._compactor.received_rows += len(message.rows)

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
            if snapshot.slot != chunk.slot or not is_valid_slot(chunk.slot, self._core.config.slots):
                raise BadSnapshot(f"base of slot {snapshot.slot} under {chunk.slot}")

            # This node may have restarted with less than it had reported.
            heads = self._core.replicator.ensure_ledger(chunk.slot).heads
            has_omitted_rows = has_reached_heads(heads, chunk.known_heads)
            if has_omitted_rows and len(set(snapshot.archived) - transfer.rows.keys()) == chunk.omitted:
                self._import_rows(snapshot, transfer.rows.values())
                self._merge_snapshot(snapshot)

    def _import_rows(self, snapshot: Snapshot, rows: Iterable[ArchiveRow]) -> None:
        own = self._core.replicator.ensure_ledger(snapshot.slot).heads
        ahead = {Writer(author): head for author, head in snapshot.heads.items() if head > own.get(Writer(author), 0)}
        if not ahead:  # another replica was faster
            return

        heads = own | ahead
        for row in rows:
            local_row = None
            with contextlib.suppress(CorruptData):  # then only the other replica's row counts
                local_row = self._submissions.archive.get(snapshot.slot, row.submission)
            self._compactor.import_row(snapshot.slot, [row] if local_row is None else [local_row, row], heads)

    def _merge_snapshot(self, snapshot: Snapshot) -> None:
        """Take the snapshot. It is durable before anything that builds on it is acknowledged."""
        slot = snapshot.slot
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
