"""Carries the calls of `node.calls` between nodes, and decides which node to ask.

A write goes to the home region of its slot. It goes to the copy in another region only while no node of the home region
is alive. A read is answered in the caller's region if that has a copy, which may be some seconds old.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any, TypeVar, cast

import msgspec
from structlog import get_logger

from gossip.identity import NodeId
from gossip.member import State
from node.calls import Call, CallHandler, decode_call
from node.core.machine import Core
from node.core.protocol import messages
from node.core.protocol.messages import Answer
from node.problems import Refused, refuse
from sharding.slots import region_of, slot_in

log = get_logger(__name__)

T = TypeVar("T")


class NoAnswer(Exception):
    """The node did not answer in time. Whether it did what it was asked is unknown."""


class Rpc:
    """Sends calls to other nodes, and answers their calls. `send(to, message)`: False if it was not queued."""

    def __init__(self, me: NodeId, send: Callable[[NodeId, messages.Call | Answer], bool]) -> None:
        self.me = me
        self._send = send
        self._handlers: Mapping[str, CallHandler] = {}
        self._serving = asyncio.Event()
        self._waiting: dict[int, tuple[NodeId, asyncio.Future[Any]]] = {}
        self._next = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def serve(self, handlers: Mapping[str, CallHandler]) -> None:
        """Answer these calls from now on. Calls that arrived before are answered now."""
        self._handlers = handlers
        self._serving.set()

    async def call(self, to: NodeId, call: Call[T], *, timeout: float) -> T:
        """Return the node's answer. This node answers itself directly. Raises NoAnswer, or the node's Refused."""
        answer: T
        if to == self.me:
            answer = await self._find_handler(call.wire_name).answer(call)
            return answer
        plain = await self._exchange(to, call, timeout)
        try:
            answer = msgspec.convert(plain, call.answer_type)
        except msgspec.ValidationError as error:
            raise NoAnswer(f"the answer of node {to} to {call.wire_name} is malformed: {error}") from None
        return answer

    async def call_here(self, call: Call[T]) -> T:
        """Return the answer of this node. While the node starts, wait for the services. Raises Refused."""
        await self._serving.wait()
        return await self.call(self.me, call, timeout=0)

    async def call_all(self, nodes: Iterable[NodeId], call: Call[T]) -> dict[NodeId, T | None]:
        """Return the answer of each node; None for a node that refuses, or does not answer within a second."""

        async def ask(node: NodeId) -> T | None:
            with contextlib.suppress(NoAnswer, Refused):
                return await self.call(node, call, timeout=1.0)
            return None

        asked = sorted(nodes)
        return dict(zip(asked, await asyncio.gather(*map(ask, asked)), strict=True))

    async def _exchange(self, to: NodeId, call: Call[Any], timeout: float) -> Any:
        """Send a call to another node, and return its answer as plain values."""
        self._next += 1
        number = self._next
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._waiting[number] = (to, future)
        fields = cast("dict[str, Any]", call)  # a struct is encoded as the map of its fields
        try:
            if not self._send(to, messages.Call(number, call.wire_name, fields)):
                raise NoAnswer(f"node {to} cannot be reached")
            return await asyncio.wait_for(future, timeout)
        except TimeoutError:
            raise NoAnswer(f"node {to} did not answer within {timeout:g} s") from None
        finally:
            self._waiting.pop(number, None)

    def received(self, sender: NodeId, message: messages.Call | Answer) -> None:
        """Start to answer a call, or pass an answer to the caller that waits for it."""
        if isinstance(message, messages.Call):
            task = asyncio.get_running_loop().create_task(self._carry_out(sender, message))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return
        waiting = self._waiting.get(message.id)
        if waiting is None or waiting[0] != sender or waiting[1].done():
            return
        if message.ok:
            waiting[1].set_result(message.value)
        else:
            waiting[1].set_exception(Refused.from_wire(message.value))

    def _find_handler(self, name: str) -> CallHandler:
        handler = self._handlers.get(name)
        if handler is None:
            raise refuse(501, "not-known-here", f"this node does not know the operation {name}")
        return handler

    async def _carry_out(self, sender: NodeId, message: messages.Call) -> None:
        await self._serving.wait()
        try:
            handler = self._find_handler(message.operation)
            answer = Answer(message.id, True, await handler.answer(decode_call(handler.call_type, message.arguments)))
        except Refused as refused:
            answer = Answer(message.id, False, refused.to_wire())
        except Exception as error:
            log.exception("a call failed", operation=message.operation, sender=sender)
            failure = refuse(500, "internal", f"node failed: {type(error).__name__}")
            answer = Answer(message.id, False, failure.to_wire())
        self._send(sender, answer)

    async def close(self) -> None:
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


@asynccontextmanager
async def at_once(*questions: Coroutine[Any, Any, T]) -> AsyncIterator[list[asyncio.Task[T]]]:
    """Start all requests now. Await the tasks in any order; leaving the block cancels the rest."""
    tasks = [asyncio.ensure_future(question) for question in questions]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


REMEMBER = 0.5
"""Seconds for which the list of regions is cached. Building it visits every slot."""


class Routes:
    """Which nodes to ask about a slot, in which order, as this node sees the mesh."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self._found: tuple[float, list[str]] = (float("-inf"), [])

    def replicas(self, slot: int, *, near: bool = False) -> list[NodeId]:
        """The live nodes that hold the slot, the steward first. `near`: a copy in this region comes before it."""
        placement, live = self.core.ownership.placement, self.core.ownership.live()
        steward, copy = self.core.steward_of(slot), self.near_copy(slot) if near else None
        found = [node for node in placement.holders(slot) if node in live]
        return sorted(found, key=lambda node: (node != copy, node != steward))

    def near_copy(self, slot: int) -> NodeId | None:
        """The live node of this region that holds a copy of another region's slot."""
        copy, live = self.core.ownership.placement.copy(slot), self.core.ownership.live()
        return copy if copy is not None and copy in live - self.core.replicator.sync_schedule.far else None

    def region_is_dead(self, slot: int) -> bool:
        """Whether no replica in the slot's home region is alive. The copy may then lack the latest writes."""
        placement = self.core.ownership.placement
        live = self.core.ownership.live()
        return not placement.region_has_no_members(slot) and live.isdisjoint(placement.owners(slot))

    def regions(self) -> list[str]:
        """The regions that have members or tasks, as far as this node knows."""
        if self.core.now - self._found[0] > REMEMBER:
            self._found = (self.core.now, self._regions())
        return self._found[1]

    def _regions(self) -> list[str]:
        members = self.core.ownership.members.values()
        found = {self.core.config.region, *(m.meta.region for m in members if m.state is not State.LEFT)}
        ledgers, first = self.core.replicator.ledgers, slot_in(self.core.config.region, 0)
        foreign = ledgers.keys() - range(first, first + self.core.config.slots)
        found.update(region_of(slot) for slot in foreign if ledgers[slot].heads)
        for facts in self.core.steward.leasing.facts.values():
            found.update(facts.holds)
        return sorted(found)

    def elsewhere(self) -> list[str]:
        """The other regions."""
        return [region for region in self.regions() if region != self.core.config.region]

    def by_node(self) -> tuple[dict[NodeId, list[int]], list[int]]:
        """Which node to ask for which slots, and the slots that no live node holds."""
        found: dict[NodeId, list[int]] = {}
        missing: list[int] = []
        placement, live = self.core.ownership.placement, self.core.ownership.live()
        for region in self.regions():
            home = region == self.core.config.region
            for slot, steward in enumerate(self.core.stewards_in(region), slot_in(region, 0)):
                node = steward if home else self.near_copy(slot) or steward
                if node is None:
                    node = next((one for one in placement.holders(slot) if one in live), None)
                if node is None:
                    missing.append(slot)
                else:
                    found.setdefault(node, []).append(slot)
        return found, missing
