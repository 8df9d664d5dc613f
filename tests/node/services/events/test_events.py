"""The events of all nodes as one stream: complete while a client listens, with a reset where events may be missing."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from gossip.identity import NodeId
from node.calls import CallHandler
from node.runtime.calls import Rpc
from node.runtime.events import MEMORY, Event, EventStream
from node.services import events as module
from node.services.events import MeshEvents, PollEvents
from tests.node.wire import Wire

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


class Mesh:
    """Three nodes. Those in `garbage` send nonsense, those in `dead` are no members."""

    def __init__(self) -> None:
        self.wire = Wire()
        self.nodes: dict[NodeId, MeshEvents] = {}
        self.garbage: set[NodeId] = set()
        self.dead: set[NodeId] = set()
        self.questions = 0
        for node in (A, B, C):
            self.start(node)

    def start(self, node: NodeId, boot: int = 1) -> None:
        async def answer(call: PollEvents) -> Any:
            if node in self.garbage:
                return {"epoch": 7, "events": [["task"]]}
            return await events.poll_events(call)

        rpc = self.wire.nodes[node] = CountingRpc(self, node)
        rpc.serve({"events": CallHandler(PollEvents, answer)})
        events = self.nodes[node] = MeshEvents(EventStream(), f"{node}{boot}", self.live, rpc)

    def live(self) -> frozenset[NodeId]:
        return frozenset(self.nodes) - self.dead

    def publish(self, node: NodeId, number: int, kind: str = "task") -> None:
        self.nodes[node].own.publish(kind, {"task": "t", "number": number})


class CountingRpc(Rpc):
    def __init__(self, mesh: Mesh, me: NodeId) -> None:
        super().__init__(me, mesh.wire.sender(me))
        self._mesh = mesh

    async def call(self, *arguments: Any, **options: Any) -> Any:
        assert options["timeout"] > module.PATIENCE, "the other node may hold the question for so long"
        self._mesh.questions += 1
        return await super().call(*arguments, **options)


@pytest.fixture
async def mesh(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Mesh]:
    monkeypatch.setattr(module, "PAUSE", 0.001)
    monkeypatch.setattr(module, "PATIENCE", 0.05)
    made = Mesh()
    yield made
    for node in made.nodes.values():
        await node.close()
    for rpc in made.wire.nodes.values():
        await rpc.close()


async def begun(mesh: Mesh, after: int | None = None, task: str | None = None) -> AsyncIterator[Event | None]:
    stream = mesh.nodes[A].listen(after=after, task=task, mesh=True)
    assert await anext(stream) is None
    return stream


async def take(stream: AsyncIterator[Event | None], count: int) -> list[Event]:
    async with asyncio.timeout(10):
        found = [await anext(stream) for _ in range(count)]
    return [event for event in found if event is not None]


async def until(true: Callable[[], bool], step: Callable[[], Awaitable[Any]]) -> None:
    async with asyncio.timeout(10):
        while not true():
            await step()


def numbers(events: list[Event]) -> list[int]:
    return sorted(data["number"] for _, _, data in events)


async def test_each_event_of_any_node_arrives_once(mesh: Mesh) -> None:
    stream = await begun(mesh)
    for number in range(30):
        mesh.publish([A, B, C][number % 3], number)
    events = await take(stream, 30)
    assert numbers(events) == list(range(30))
    assert [number for number, _, _ in events] == list(range(1, 31))
    mesh.publish(B, 99, "member")
    mesh.publish(A, 100, "member")
    assert [event[2]["number"] for event in await take(stream, 1)] == [100], "members as this node sees them"


async def test_a_listener_that_reconnects_has_missed_nothing(mesh: Mesh) -> None:
    stream = await begun(mesh)
    mesh.publish(B, 1)
    ((seen, _, _),) = await take(stream, 1)
    await stream.aclose()  # type: ignore[attr-defined]
    mesh.publish(C, 2)
    mesh.publish(B, 3)
    again = await begun(mesh, after=seen)
    assert numbers(await take(again, 2)) == [2, 3]


@pytest.mark.parametrize("fault", ["cut off", "garbage"])
async def test_the_events_of_a_node_arrive_after_its_fault(mesh: Mesh, fault: str) -> None:
    stream = await begun(mesh)
    faulty = mesh.garbage if fault == "garbage" else mesh.wire.cut
    faulty.add(B)
    asked = mesh.questions
    mesh.publish(C, 1)
    mesh.publish(C, 2)
    await until(lambda: mesh.questions > asked + 5, lambda: asyncio.sleep(0.001))
    mesh.publish(B, 3)
    faulty.clear()
    assert numbers(await take(stream, 3)) == [1, 2, 3]


async def test_a_node_that_dies_or_restarts_is_a_reset(mesh: Mesh) -> None:
    stream = await begun(mesh)
    mesh.dead = {C}
    ((_, kind, data),) = await take(stream, 1)
    assert (kind, data["node"]) == ("reset", "c")
    mesh.start(B, boot=2)
    ((_, kind, data),) = await take(stream, 1)
    assert (kind, data["node"]) == ("reset", "b")
    mesh.publish(B, 1)
    assert numbers(await take(stream, 1)) == [1]


async def test_more_events_than_a_node_remembers_are_a_reset(mesh: Mesh) -> None:
    stream = await begun(mesh)
    mesh.wire.cut = {B}
    asked = mesh.questions
    await until(lambda: mesh.questions > asked + 5, lambda: asyncio.sleep(0.001))
    for number in range(MEMORY + 10):
        mesh.publish(B, number)
    mesh.wire.cut = set()
    assert (await take(stream, 1))[0][1] == "reset"


async def test_without_a_listener_no_node_is_asked(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    stream = await begun(mesh)
    mesh.publish(B, 1)
    ((seen, _, _),) = await take(stream, 1)
    monkeypatch.setattr(module, "LINGER", 0.0)
    await stream.aclose()  # type: ignore[attr-defined]
    await until(lambda: mesh.nodes[A].all.last > seen, lambda: asyncio.sleep(0.001))
    asked = mesh.questions
    mesh.publish(B, 2)
    await asyncio.sleep(0)
    assert mesh.questions == asked
    again = await begun(mesh, after=seen)
    assert (await take(again, 1))[0][1] == "reset", "event 2 was missed"
