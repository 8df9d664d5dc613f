"""Sends whole slots no faster than their receiver applies them.

A node that joins asks every replica for all that it lacks, and repeats that until it has everything. Answering each
request at once would fill its memory with copies, and its calls and votes would wait behind them.

So slots go out in windows, and each window begins with a call for the receiver's heads. Messages arrive in order, so
the answer shows that the last window was applied. It also shows which slots another replica has delivered meanwhile.
"""

import asyncio
import random
from collections.abc import Callable

from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.logs import get_logger
from node.base.problems import Refused
from node.core.machine import Core
from node.core.protocol import messages
from node.runtime.calls import NoAnswer, Rpc
from node.runtime.handoff import SlotTransfer
from state.envelope import Writer
from state.replication.antientropy import is_behind_peer
from state.storage.archive import CorruptData

log = get_logger(__name__)

WINDOW_BYTES = 1 << 20
WINDOW_SLOTS = 32
"""A window ends at either limit. Larger: fewer round trips, but other messages wait longer at the receiver."""
RECEIVER_TIMEOUT = 5.0
"""Seconds after which the next window is sent without an answer."""

SlotHeads = dict[int, dict[Writer, int]]


class ReadSlotHeads(Call[SlotHeads], name="slot-heads"):
    """The sender of slots -> their receiver: report the heads of those that you hold."""

    slots: list[int]


class SlotSender:
    """`send(to, message)`: False if the message could not be queued."""

    def __init__(
        self, core: Core, transfer: SlotTransfer, rpc: Rpc, *, send: Callable[[NodeId, messages.ReplicaMessage], bool]
    ) -> None:
        self._core = core
        self._transfer = transfer
        self._rpc = rpc
        self._send = send
        self._wanted: dict[NodeId, SlotHeads] = {}
        self._receivers: asyncio.Queue[NodeId] = asyncio.Queue()
        """The nodes of `_wanted`, which get a window each in turn."""

    def queue_slot(self, to: NodeId, slot: int, heads: dict[Writer, int]) -> None:
        """Send the slot to a node with these heads, unless it gets it elsewhere first."""
        if to not in self._wanted:
            self._wanted[to] = {}
            self._receivers.put_nowait(to)
        self._wanted[to][slot] = heads

    async def run(self) -> None:
        while True:
            to = await self._receivers.get()
            await self._send_window(to, self._wanted[to])
            if self._wanted[to] and self._is_live(to):
                self._receivers.put_nowait(to)
            else:
                del self._wanted[to]

    async def _send_window(self, to: NodeId, wanted: SlotHeads) -> None:
        """Send some of the `wanted` slots, and remove them."""
        # In a fixed order, all replicas would send the same slot at the same time.
        slots = random.sample(list(wanted), min(len(wanted), WINDOW_SLOTS))
        heads = await self._fetch_heads(to, slots)

        sent_bytes = 0
        for slot in slots:
            known = heads.get(slot, wanted.pop(slot))
            floors = self._core.replicator.ensure_ledger(slot).floors
            if slot in heads and not is_behind_peer(known, floors):  # the log has all that it still lacks
                continue
            try:
                sent_bytes += await self._send_slot(to, slot, known)
            except (CorruptData, OSError) as error:  # the slot is asked for again
                log.error("a slot could not be handed over", to=to, slot=slot, error=str(error))
            if sent_bytes >= WINDOW_BYTES:
                return

    async def _send_slot(self, to: NodeId, slot: int, heads: dict[Writer, int]) -> int:
        """Send a slot, which may fill several windows. Returns its bytes."""
        sent_bytes = 0
        applied_bytes = 0
        for message in self._transfer.build_messages(slot, heads):
            if sent_bytes - applied_bytes >= WINDOW_BYTES:
                await self.wait_for_receiver(to)
                applied_bytes = sent_bytes
            for _ in range(50):
                if self._send(to, message) or not self._is_live(to):
                    break
                await asyncio.sleep(0.1)
            sent_bytes += len(messages.encode_message(message))
            await asyncio.sleep(0)
        return sent_bytes

    def _is_live(self, node: NodeId) -> bool:
        return node in self._core.ownership.get_live_nodes()

    async def wait_for_receiver(self, node: NodeId) -> None:
        """Wait until the node has applied all messages that were sent to it so far, or does not answer."""
        await self._fetch_heads(node, [])

    async def _fetch_heads(self, node: NodeId, slots: list[int]) -> SlotHeads:
        if not self._is_live(node):
            return {}
        try:
            return await self._rpc.call_node(node, ReadSlotHeads(slots), timeout=RECEIVER_TIMEOUT)
        except (NoAnswer, Refused):
            return {}

    @handles
    async def read_heads(self, call: ReadSlotHeads) -> SlotHeads:
        ledgers = self._core.replicator.ledgers
        return {slot: dict(ledgers[slot].heads) for slot in call.slots if slot in ledgers}
