"""The events of all nodes as one stream: complete while a client listens, with a reset where events may be missing."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from gossip.identity import NodeId
from node.base.calls import CallHandler
from node.runtime.calls import Rpc
from node.runtime.events import MAX_BUFFERED_EVENTS, EventStream, StreamEvent
from node.services import events as module
from node.services.events import MeshEvents, PollEvents
from tests.node.wire import FakeRpcNetwork
from tests.support.waiting import HANG_TIMEOUT

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


class EventMesh:
    """Three nodes. Those in `garbage` send nonsense, those in `dead` are no members."""

    def __init__(self) -> None:
        self.wire = FakeRpcNetwork()
        self.nodes: dict[NodeId, MeshEvents] = {}
        self.garbage: set[NodeId] = set()
        self.dead: set[NodeId] = set()
        self.call_count = 0
        for node in (A, B, C):
            self.start(node)

    def start(self, node: NodeId, boot: int = 1) -> None:
        async def answer(call: PollEvents) -> Any:
            if node in self.garbage:
                return {"epoch": 7, "events": [["task"]]}
            return await events.poll_events(call)

        rpc = self.wire.nodes[node] = CountingRpc(self, node)
        rpc.register_operations({"events": CallHandler(PollEvents, answer)})
        events = self.nodes[node] = MeshEvents(EventStream(), f"{node}{boot}", self.get_live_nodes, rpc)

    def get_live_nodes(self) -> frozenset[NodeId]:
        return frozenset(self.nodes) - self.dead

    def publish(self, node: NodeId, number: int, kind: str = "task") -> None:
        self.nodes[node].own.publish(kind, {"task": "t", "number": number})


class CountingRpc(Rpc):
    def __init__(self, mesh: EventMesh, me: NodeId) -> None:
        super().__init__(me, mesh.wire.make_sender(me))
        self._mesh = mesh

    async def call_node(self, *arguments: Any, **options: Any) -> Any:
        assert options["timeout"] > module.LONG_POLL_TIMEOUT, "the other node may hold the question for so long"
        self._mesh.call_count += 1
        return await super().call_node(*arguments, **options)


@pytest.fixture
async def mesh(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EventMesh]:
    monkeypatch.setattr(module, "RETRY_INTERVAL", 0.001)
    monkeypatch.setattr(module, "LONG_POLL_TIMEOUT", 0.05)
    new_mesh = EventMesh()
    yield new_mesh
    for node in new_mesh.nodes.values():
        await node.close()
    for rpc in new_mesh.wire.nodes.values():
        await rpc.close()


async def start_listening(
    mesh: EventMesh, after: int | None = None, task: str | None = None
) -> AsyncIterator[StreamEvent | None]:
    stream = mesh.nodes[A].listen(after=after, task=task, mesh=True)
    assert await anext(stream) is None
    return stream


async def take_events(stream: AsyncIterator[StreamEvent | None], count: int) -> list[StreamEvent]:
    async with asyncio.timeout(HANG_TIMEOUT):
        events = [await anext(stream) for _ in range(count)]
    return [event for event in events if event is not None]


async def step_until(condition: Callable[[], bool], step: Callable[[], Awaitable[Any]]) -> None:
    async with asyncio.timeout(HANG_TIMEOUT):
        while not condition():
            await step()


def get_event_numbers(events: list[StreamEvent]) -> list[int]:
    return sorted(data["number"] for _, _, data in events)


async def test_each_event_of_any_node_arrives_once(mesh: EventMesh) -> None:
    stream = await start_listening(mesh)
    for number in range(30):
        mesh.publish([A, B, C][number % 3], number)
    events = await take_events(stream, 30)
    assert get_event_numbers(events) == list(range(30))
    assert [number for number, _, _ in events] == list(range(1, 31))
    mesh.publish(B, 99, "member")
    mesh.publish(A, 100, "member")
    assert [event[2]["number"] for event in await take_events(stream, 1)] == [100], "members as this node sees them"


async def test_a_listener_that_reconnects_has_missed_nothing(mesh: EventMesh) -> None:
    stream = await start_listening(mesh)
    mesh.publish(B, 1)
    ((seen, _, _),) = await take_events(stream, 1)
    await stream.aclose()  # type: ignore[attr-defined]
    mesh.publish(C, 2)
    mesh.publish(B, 3)
    again = await start_listening(mesh, after=seen)
    assert get_event_numbers(await take_events(again, 2)) == [2, 3]


@pytest.mark.parametrize("fault", ["cut off", "garbage"])
async def test_the_events_of_a_node_arrive_after_its_fault(mesh: EventMesh, fault: str) -> None:
    stream = await start_listening(mesh)
    faulty = mesh.garbage if fault == "garbage" else mesh.wire.cut
    faulty.add(B)
    calls_before = mesh.call_count
    mesh.publish(C, 1)
    mesh.publish(C, 2)
    await step_until(lambda: mesh.call_count > calls_before + 5, lambda: asyncio.sleep(0.001))
    mesh.publish(B, 3)
    faulty.clear()
    assert get_event_numbers(await take_events(stream, 3)) == [1, 2, 3]


async def test_a_node_that_dies_or_restarts_is_a_reset(mesh: EventMesh) -> None:
    stream = await start_listening(mesh)
    mesh.dead = {C}
    ((_, kind, data),) = await take_events(stream, 1)
    assert (kind, data["node"]) == ("reset", "c")
    mesh.start(B, boot=2)
    ((_, kind, data),) = await take_events(stream, 1)
    assert (kind, data["node"]) == ("reset", "b")
    mesh.publish(B, 1)
    assert get_event_numbers(await take_events(stream, 1)) == [1]


async def test_more_events_than_a_node_remembers_are_a_reset(mesh: EventMesh) -> None:
    stream = await start_listening(mesh)
    mesh.wire.cut = {B}
    calls_before = mesh.call_count
    await step_until(lambda: mesh.call_count > calls_before + 5, lambda: asyncio.sleep(0.001))
    for number in range(MAX_BUFFERED_EVENTS + 10):
        mesh.publish(B, number)
    mesh.wire.cut = set()
    assert (await take_events(stream, 1))[0][1] == "reset"


async def test_without_a_listener_no_node_is_asked(mesh: EventMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    stream = await start_listening(mesh)
    mesh.publish(B, 1)
    ((seen, _, _),) = await take_events(stream, 1)
    monkeypatch.setattr(module, "LINGER", 0.0)
    await stream.aclose()  # type: ignore[attr-defined]
    await step_until(lambda: mesh.nodes[A].all.last_number > seen, lambda: asyncio.sleep(0.001))
    calls_before = mesh.call_count
    mesh.publish(B, 2)
    await asyncio.sleep(0)
    assert mesh.call_count == calls_before
    again = await start_listening(mesh, after=seen)
    assert (await take_events(again, 1))[0][1] == "reset", "event 2 was missed"
