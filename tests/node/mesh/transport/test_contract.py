"""The promises of a plane, held by every implementation."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

import pytest

from gossip.identity import NodeId
from node.base.problems import MessageTooLarge
from node.mesh.transport.base import Transport
from node.mesh.transport.plane import ZmqPlane
from node.security.keys import NodeKeys
from node.security.roster import Roster
from tests.node.mesh.transport.kit import make_roster, new_keys, open_gated_context
from tests.node.mesh.transport.memory import MemoryPlane, Network
from tests.support.waiting import wait_until

MAX_MESSAGE_BYTES = 1000
HWM = 20


@dataclass
class Endpoint:
    keys: NodeKeys
    roster: Roster
    plane: Transport
    inbox: list[tuple[NodeId, bytes]]

    def receive(self, sender: NodeId, payload: bytes) -> None:
        self.inbox.append((sender, payload))


@pytest.fixture(params=["zmq", "memory"])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[tuple[Endpoint, Endpoint]]:
    own_keys, other = new_keys(), new_keys()
    for sides in (_connect_over_zmq if request.param == "zmq" else _connect_in_memory)(own_keys, other):
        for side in sides:
            side.plane.start(side.receive)
        yield sides
        for side in sides:
            side.plane.close()


def _connect_over_zmq(*everybody: NodeKeys) -> Iterator[tuple[Endpoint, Endpoint]]:
    rosters = [make_roster(*everybody) for _ in everybody]
    with open_gated_context(rosters[0]) as first, open_gated_context(rosters[1]) as second:
        local, other = (
            Endpoint(
                keys,
                roster,
                ZmqPlane(context, bind="127.0.0.1:0", keys=keys, roster=roster, max_message=MAX_MESSAGE_BYTES, hwm=HWM),
                [],
            )
            for keys, roster, context in zip(everybody, rosters, (first, second), strict=True)
        )
        yield local, other


def _connect_in_memory(*everybody: NodeKeys) -> Iterator[tuple[Endpoint, Endpoint]]:
    network = Network()
    first, other = (
        Endpoint(
            keys,
            roster := make_roster(*everybody),
            MemoryPlane(network, bind="host:0", me=keys.id, roster=roster, max_message=MAX_MESSAGE_BYTES, hwm=HWM),
            [],
        )
        for keys in everybody
    )
    yield first, other


async def test_a_message_arrives_whole_with_its_sender(pair: tuple[Endpoint, Endpoint]) -> None:
    first, other = pair
    payloads = [b"", b"x", bytes(range(256)) * 3, b"z" * MAX_MESSAGE_BYTES]
    for payload in payloads:
        assert first.plane.send(other.keys.id, other.plane.bound_address, payload)
    await wait_until(lambda: len(other.inbox) == len(payloads))
    assert other.inbox == [(first.keys.id, payload) for payload in payloads]


async def test_messages_travel_in_both_directions(pair: tuple[Endpoint, Endpoint]) -> None:
    first, other = pair
    assert first.plane.send(other.keys.id, other.plane.bound_address, b"ping")
    await wait_until(lambda: other.inbox)
    assert other.plane.send(first.keys.id, first.plane.bound_address, b"pong")
    await wait_until(lambda: first.inbox)
    assert first.inbox == [(other.keys.id, b"pong")]


async def test_port_zero_is_resolved(pair: tuple[Endpoint, Endpoint]) -> None:
    addresses = {side.plane.bound_address for side in pair}
    assert len(addresses) == 2
    assert not any(address.endswith(":0") for address in addresses)


async def test_an_oversized_message_raises_in_the_sender(pair: tuple[Endpoint, Endpoint]) -> None:
    first, other = pair
    with pytest.raises(MessageTooLarge, match="1001 bytes"):
        first.plane.send(other.keys.id, other.plane.bound_address, b"z" * (MAX_MESSAGE_BYTES + 1))


async def test_a_node_that_is_not_on_the_roster_is_not_dialled(pair: tuple[Endpoint, Endpoint]) -> None:
    first, other = pair
    assert not first.plane.send(new_keys().id, other.plane.bound_address, b"x")


async def test_messages_of_a_revoked_node_are_dropped(pair: tuple[Endpoint, Endpoint]) -> None:
    first, other = pair
    assert first.plane.send(other.keys.id, other.plane.bound_address, b"before")
    await wait_until(lambda: other.inbox)
    other.roster.revoke_node(first.keys.id)
    assert first.plane.send(other.keys.id, other.plane.bound_address, b"after")
    # The next one that is heard was sent later, so the one in between has arrived and was dropped.
    assert other.plane.send(other.keys.id, other.plane.bound_address, b"own")
    await wait_until(lambda: len(other.inbox) > 1)
    await asyncio.sleep(0)
    assert [payload for _, payload in other.inbox] == [b"before", b"own"]
    assert not other.plane.send(first.keys.id, first.plane.bound_address, b"x")


async def test_a_node_with_another_key_at_the_address_gets_nothing(pair: tuple[Endpoint, Endpoint]) -> None:
    first, other = pair
    assert first.plane.send(other.keys.id, first.plane.bound_address, b"for the other")
    assert first.plane.send(other.keys.id, other.plane.bound_address, b"moved")
    await wait_until(lambda: other.inbox)
    assert other.inbox == [(first.keys.id, b"moved")]
    assert first.inbox == []


async def test_a_full_queue_refuses_messages(pair: tuple[Endpoint, Endpoint]) -> None:
    """The receiver cannot read while this loop does not turn."""
    first, other = pair
    address = other.plane.bound_address
    assert first.plane.send(other.keys.id, address, b"first")
    await wait_until(lambda: other.inbox)
    assert any(not first.plane.send(other.keys.id, address, b"x" * MAX_MESSAGE_BYTES) for _ in range(100_000))


async def test_a_failing_callback_loses_no_other_message(pair: tuple[Endpoint, Endpoint]) -> None:
    first, other = pair
    heard: list[bytes] = []
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context["exception"]))

    def receive(_sender: NodeId, payload: bytes) -> None:
        heard.append(payload)
        if payload == b"bad":
            raise RuntimeError("in the callback")

    other.plane.start(receive)
    for payload in (b"bad", b"good"):
        assert first.plane.send(other.keys.id, other.plane.bound_address, payload)
    await wait_until(lambda: heard == [b"bad", b"good"])
    assert [str(failure) for failure in failures] == ["in the callback"]
