"""Sends whole slots to other replicas, and receives them.

A replica may lack envelopes that were compacted here. It gets the slot instead: the archived batches, then the
snapshot. The receiver adopts the snapshot once all batches that it names have arrived. If a piece is lost, the sender
offers the slot again.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec
from structlog import get_logger

from gossip.identity import NodeId
from node.core.protocol import messages
from node.runtime.compaction import Compactor
from sharding.slots import valid
from state import snapshot as bases
from state.envelope import chunk_by_size
from state.snapshot import Base
from state.storage.archive import Rotten, Row, merged, unpacked

log = get_logger(__name__)

PIECE = 1 << 20
"""Bytes of one message of rows or of a base."""
MAX_BASE = 256 << 20

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Row)


def encoded(row: Row) -> bytes:
    return _encoder.encode(row)


def decoded(data: bytes) -> Row:
    """Raises ValueError for an invalid row."""
    try:
        row = _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    unpacked(row.data)
    return row


class _Incoming(NamedTuple):
    """A transfer in progress. `names`: the batches that have arrived."""

    serial: int
    data: bytearray
    names: set[str]


class SlotTransfer:
    """`send(to, message)`: False if the message could not be queued. `flush_soon`: see `Compactor`."""

    def __init__(
        self,
        compactor: Compactor,
        *,
        send: Callable[[NodeId, messages.Message], bool],
        flush_soon: Callable[[], None],
    ) -> None:
        self._compactor, self._core, self._batches = compactor, compactor.core, compactor.batches
        self._send_message, self._flush_soon = send, flush_soon
        self._incoming: dict[tuple[NodeId, int], _Incoming] = {}
        self._offers: asyncio.Queue[tuple[NodeId, int]] = asyncio.Queue()
        self._offered: set[tuple[NodeId, int]] = set()
        self._serial = 0

    def offer(self, to: NodeId, slot: int) -> None:
        """Send the slot to this node, after the slots already queued."""
        if (to, slot) not in self._offered:
            self._offered.add((to, slot))
            self._offers.put_nowait((to, slot))

    async def run(self) -> None:
        while True:
            to, slot = await self._offers.get()
            self._offered.discard((to, slot))
            try:
                await self._send(to, slot)
            except (Rotten, OSError) as error:  # the slot is asked for again
                log.error("a slot could not be handed over", to=to, slot=slot, error=str(error))

    async def _send(self, to: NodeId, slot: int) -> None:
        for message in self.transfer(slot):
            for _ in range(50):
                if self._send_message(to, message) or to not in self._core.ownership.live():
                    break
                await asyncio.sleep(0.1)
            await asyncio.sleep(0)

    def transfer(self, slot: int) -> Iterable[messages.Message]:
        """The archived batches in pieces, then the snapshot, as they are after compacting the slot now.

        Raises Rotten, OSError.
        """
        ledger = self._core.replicator.ledgers.get(slot)
        if ledger is None or ledger.unresolved:
            return
        self._compactor.compact(slot)
        names = self._batches.archive.names(slot)
        data = bases.encode(ledger.base([name for name in names if name not in ledger.batches]))
        self._compactor.store()
        self._serial += 1
        serial = self._serial
        rows = ((name, self._batches.get(slot, name)) for name in names)
        intact = ((name, encoded(row)) for name, row in rows if row is not None)  # a damaged row is being repaired
        for portion in chunk_by_size(intact, lambda row: len(row[1]), PIECE):
            yield messages.Archived(slot, serial, portion)
        for at in range(0, len(data), PIECE):
            yield messages.BasePiece(slot, serial, at, len(data), data[at : at + PIECE])

    def received(self, sender: NodeId, message: messages.Archived | messages.BasePiece) -> None:
        try:
            self.take(sender, message)
        except (ValueError, msgspec.DecodeError) as error:
            log.warning("a piece of a slot was dropped", sender=sender, error=str(error))

    def take(self, sender: NodeId, message: messages.Archived | messages.BasePiece) -> None:
        """Raises ValueError or DecodeError for a message that no replica would send."""
        if isinstance(message, messages.Archived):
            self._take_rows(message, self._transfer_of(sender, message))
        else:
            self._take_piece(sender, message)

    def _transfer_of(self, sender: NodeId, message: messages.Archived | messages.BasePiece) -> _Incoming:
        """The transfer that the message belongs to. A later transfer replaces an earlier one."""
        transfer = self._incoming.get((sender, message.slot))
        if transfer is None or transfer.serial != message.serial:
            transfer = self._incoming[sender, message.slot] = _Incoming(message.serial, bytearray(), set())
        return transfer

    def _take_rows(self, message: messages.Archived, transfer: _Incoming) -> None:
        for name, data in message.rows:
            row = decoded(data)
            if row.batch != name or not valid(message.slot, self._core.config.slots):
                raise ValueError(f"row of {row.batch!r} under the name {name!r}")
            transfer.names.add(name)
            with contextlib.suppress(Rotten):  # then only the other replica's row counts
                mine = self._batches.archive.get(message.slot, name)
                row = row if mine is None else merged(mine, row)
            self._compactor.restore(message.slot, row)

    def _take_piece(self, sender: NodeId, piece: messages.BasePiece) -> None:
        transfer = self._transfer_of(sender, piece)
        if len(transfer.data) != piece.offset:
            return  # a piece was lost; the sender offers the slot again
        if len(transfer.data) + len(piece.data) > min(piece.size, MAX_BASE):
            raise ValueError("base larger than announced")
        transfer.data.extend(piece.data)
        if len(transfer.data) == piece.size:
            del self._incoming[sender, piece.slot]
            base = bases.decode(bytes(transfer.data))
            if transfer.names.issuperset(base.archived):
                self._adopt(base, piece.slot)

    def _adopt(self, base: Base, slot: int) -> None:
        """Take the snapshot. It is durable before anything that builds on it is acknowledged."""
        if base.slot != slot or not valid(slot, self._core.config.slots):
            raise bases.BadBase(f"base of slot {base.slot} under {slot}")
        ledger = self._core.replicator.ledger(slot)
        alive = [name for name in base.archived if name in ledger.batches]
        rows = {name: unpacked(row.data) for name in alive if (row := self._batches.get(slot, name)) is not None}
        self._core.replicator.adopt(base, rows)
        self._compactor.stage(slot, ledger)
        self._compactor.changed(slot)
        self._compactor.store()
        self._flush_soon()
