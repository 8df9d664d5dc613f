"""A node that lacks much gets it no faster than it applies it, and only once."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from gossip.identity import NodeId
from node.base.problems import build_refusal
from node.core.protocol import messages
from node.runtime.slot_sender import ReadSlotHeads
from tests.node.core.harness import make_member
from tests.node.runtime.alone import A, LoneNode
from tests.node.wire import FakeRpcNetwork
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until

B = NodeId("b")


class SlowReceiver(FakeRpcNetwork):
    """Stands for node b, which answers a call only when the test says so. `node` is the sender."""

    def __init__(self, data: Path) -> None:
        super().__init__()
        self.node = LoneNode(data, wire=self)
        self.slots: list[int] = []
        self.envelopes = 0
        self._calls: asyncio.Queue[messages.RpcRequest] = asyncio.Queue()

    def send(self, sender: NodeId, to: NodeId, payload: bytes) -> bool:
        match message := messages.decode_message(payload):
            case messages.RpcRequest():
                self._calls.put_nowait(message)
            case messages.SnapshotChunk():
                self.slots.append(message.slot)
            case messages.Envelopes():
                self.envelopes += len(message.items)
        return True

    async def wait_for_call(self) -> int:
        return (await asyncio.wait_for(self._calls.get(), HANG_TIMEOUT)).id

    def answer(self, call: int, value: object, *, ok: bool = True) -> None:
        self.nodes[A].handle_message(B, messages.RpcResponse(call, ok, value))


@pytest.fixture
async def receiver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SlowReceiver]:
    monkeypatch.setattr("node.runtime.slot_sender.RECEIVER_TIMEOUT", NEVER)
    monkeypatch.setattr("node.runtime.slot_sender.WINDOW_BYTES", 1)
    monkeypatch.setattr("node.runtime.driver.MAX_RESEND_MESSAGE_BYTES", 1)
    receiver = SlowReceiver(tmp_path)
    node = receiver.node
    node.start()
    for key in "abcdefgh":
        await node.submit(key)
    # No node is ready, so nothing more is written.
    node.driver.update_members({name: make_member(name, ready=False) for name in (A, B)})
    yield receiver
    await node.driver.close()


async def test_slots_wait_for_the_receiver_and_are_skipped_once_it_has_them(
    receiver: SlowReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = receiver.node.driver
    ledgers = driver.core.replicator.ledgers
    for slot in ledgers:
        driver.compactor.compact_slot(slot)
        driver.slot_sender.queue_slot(B, slot, {})

    unknown_call = build_refusal(501, "not-known-here", "an older version").to_wire()
    receiver.answer(await receiver.wait_for_call(), unknown_call, ok=False)
    call = await receiver.wait_for_call()
    (first,) = receiver.slots

    lacking, *delivered = ledgers.keys() - {first}
    assert delivered
    monkeypatch.setattr("node.runtime.slot_sender.WINDOW_BYTES", 1 << 20)
    receiver.answer(call, {lacking: {}} | await driver.slot_sender.read_heads(ReadSlotHeads(delivered)))
    await wait_until(lambda: not driver.slot_sender._wanted)
    assert receiver.slots == [first, lacking]


async def test_a_large_resend_is_not_repeated_while_it_is_on_its_way(receiver: SlowReceiver) -> None:
    driver = receiver.node.driver
    ranges = [(slot, str(driver.core.writer), 1, 1) for slot in driver.core.replicator.ledgers]
    for resends in (1, 2):
        resend = asyncio.create_task(driver._resend_envelopes(B, ranges))
        call = await receiver.wait_for_call()
        await driver._resend_envelopes(B, ranges)
        assert receiver.envelopes == resends * len(ranges)
        receiver.answer(call, {})
        await resend
