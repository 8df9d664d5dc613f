"""Carries the calls of `node.base.calls` between nodes, and decides which node to ask.

A write goes to the home region of its slot. It goes to the copy in another region only while no node of the home region
is alive. A read is answered in the caller's region if that has a copy, which may be some seconds old.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from typing import Any, TypeVar, cast
from weakref import WeakValueDictionary

import msgspec

from gossip.identity import NodeId
from node.base.calls import Call, CallHandler, decode_call
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.core.machine import Core
from node.core.protocol import messages
from node.core.protocol.messages import RpcResponse
from plugins.shared.concurrency import cancel_and_wait
from sharding.slots import get_region, make_slot

log = get_logger(__name__)

T = TypeVar("T")

CANCEL = "cancel-call"
"""The operation that cancels the earlier request with the same id."""


class NoAnswer(Exception):
    """The node did not answer in time. Whether it did what it was asked is unknown."""


class Rpc:
    """Sends calls to other nodes, and answers their calls. `send(to, message)`: False if it was not queued."""

    def __init__(self, me: NodeId, send: Callable[[NodeId, messages.RpcRequest | RpcResponse], bool]) -> None:
        self.me = me
        self._send = send
        self._handlers: Mapping[str, CallHandler] = {}
        self.on_unknown_call: Callable[[], None] = lambda: None
        """Called before a call without a handler is refused. It may register further operations."""
        self._serving = asyncio.Event()
        self._waiting: dict[int, tuple[NodeId, asyncio.Future[Any]]] = {}
        self._call_ids = itertools.count(1)
        self._tasks: set[asyncio.Task[None]] = set()
        self._cancellable = WeakValueDictionary[tuple[NodeId, int], asyncio.Task[None]]()

    def register_operations(self, handlers: Mapping[str, CallHandler]) -> None:
        """Answer these calls from now on. Calls that arrived before are answered now."""
        self._handlers = handlers
        self._serving.set()

    async def call_node(self, to: NodeId, call: Call[T], *, timeout: float) -> T:
        """Return the node's answer. This node answers itself directly. Raises NoAnswer, or the node's Refused."""
        answer: T
        if to == self.me:
            answer = await self._find_handler(call.wire_name).answer(call)
            return answer
        plain = await self._send_call(to, call, timeout)
        try:
            return cast("T", msgspec.convert(plain, call.answer_type))
        except msgspec.ValidationError as error:
            raise NoAnswer(f"the answer of node {to} to {call.wire_name} is malformed: {error}") from None

    async def call_local(self, call: Call[T]) -> T:
        """Return the answer of this node. While the node starts, wait for the services. Raises Refused."""
        await self._serving.wait()
        return await self.call_node(self.me, call, timeout=0)

    async def call_all(self, nodes: Iterable[NodeId], call: Call[T]) -> dict[NodeId, T | None]:
        """Return the answer of each node; None for a node that refuses, or does not answer within a second."""

        async def call_or_none(node: NodeId) -> T | None:
            with contextlib.suppress(NoAnswer, Refused):
                return await self.call_node(node, call, timeout=1.0)
            return None

        callees = sorted(nodes)
        return dict(zip(callees, await asyncio.gather(*map(call_or_none, callees)), strict=True))

    async def _send_call(self, to: NodeId, call: Call[Any], timeout: float) -> Any:
        """Send a call to another node, and return its answer as plain values."""
        number = next(self._call_ids)
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._waiting[number] = (to, future)
        fields = cast("dict[str, Any]", call)  # a struct is encoded as the map of its fields
        try:
            if not self._send(to, messages.RpcRequest(number, call.wire_name, fields)):
                raise NoAnswer(f"node {to} cannot be reached")

            # In Python 3.11, `wait_for` loses a cancellation that comes together with the answer.
            async with asyncio.timeout(timeout):
                return await future
        except TimeoutError:
            raise NoAnswer(f"node {to} did not answer within {timeout:g} s") from None
        finally:
            self._waiting.pop(number, None)
            if future.cancelled() and call.is_cancellable:
                self._send(to, messages.RpcRequest(number, CANCEL, {}))

    def handle_message(self, sender: NodeId, message: messages.RpcRequest | RpcResponse) -> None:
        """Start to answer a call, or pass an answer to the caller that waits for it."""
        if isinstance(message, messages.RpcRequest):
            self._handle_request(sender, message)
            return
        waiting = self._waiting.get(message.id)
        if waiting is None:
            return
        asked, future = waiting
        if asked != sender or future.done():
            return
        if message.ok:
            future.set_result(message.value)
        else:
            future.set_exception(Refused.from_wire(message.value))

    def _handle_request(self, sender: NodeId, request: messages.RpcRequest) -> None:
        if request.operation == CANCEL:
            if task := self._cancellable.get((sender, request.id)):
                task.cancel()
            return
        task = asyncio.get_running_loop().create_task(self._serve_request(sender, request))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        handler = self._handlers.get(request.operation)
        if handler is not None and handler.call_type.is_cancellable:
            self._cancellable[sender, request.id] = task

    def _find_handler(self, name: str) -> CallHandler:
        if name not in self._handlers:
            self.on_unknown_call()
        if (handler := self._handlers.get(name)) is None:
            raise build_refusal(501, "not-known-here", f"this node does not know the operation {name}")
        return handler

    async def _serve_request(self, sender: NodeId, message: messages.RpcRequest) -> None:
        await self._serving.wait()
        try:
            handler = self._find_handler(message.operation)
            response = RpcResponse(
                message.id, True, await handler.answer(decode_call(handler.call_type, message.arguments))
            )
        except Refused as refused:
            response = RpcResponse(message.id, False, refused.to_wire())
        except Exception as error:
            log.exception("a call failed", operation=message.operation, sender=sender)
            failure = build_refusal(500, "internal", f"node failed: {type(error).__name__}")
            response = RpcResponse(message.id, False, failure.to_wire())
        self._send(sender, response)

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)


@contextlib.asynccontextmanager
async def run_concurrently(*requests: Coroutine[Any, Any, T]) -> AsyncIterator[list[asyncio.Task[T]]]:
    """Start all requests now. Await the tasks in any order; leaving the block cancels the rest."""
    tasks = [asyncio.ensure_future(request) for request in requests]
    try:
        yield tasks
    finally:
        await cancel_and_wait(*tasks)


REGION_CACHE_TTL = 0.5
"""Seconds for which the list of regions is cached. Building it visits every slot."""


class SlotRouter:
    """Which nodes to ask about a slot, in which order, as this node sees the mesh."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self._region_cache: tuple[float, list[str]] = (float("-inf"), [])

    def list_replicas(self, slot: int, *, near: bool = False) -> list[NodeId]:
        """Return the slot's live holders, the steward first. `near`: a copy in this region comes before it."""
        placement = self.core.ownership.placement
        live = self.core.ownership.get_live_nodes()
        steward = self.core.find_steward(slot)
        copy = self.find_near_copy(slot) if near else None
        holders = [node for node in placement.get_holders(slot) if node in live]
        return sorted(holders, key=lambda node: (node != copy, node != steward))

    def find_near_copy(self, slot: int) -> NodeId | None:
        """Return the live node of this region that holds a copy of another region's slot."""
        copy = self.core.ownership.placement.get_remote_copy(slot)
        live = self.core.ownership.get_live_nodes()
        return copy if copy is not None and copy in live - self.core.replicator.sync_schedule.far else None

    def is_region_dead(self, slot: int) -> bool:
        """Check whether all replicas in the slot's home region are dead. The copy may then lack the latest writes."""
        placement = self.core.ownership.placement
        live = self.core.ownership.get_live_nodes()
        return not placement.is_region_empty(slot) and live.isdisjoint(placement.get_replicas(slot))

    def is_outside_home(self, slot: int, node: NodeId) -> bool:
        """Check whether a write on this node misses the slot's home region, which may go on without knowing of it."""
        ownership = self.core.ownership
        home = get_region(slot)
        member = ownership.members.get(node)
        if member is None or member.meta.region == home:
            return False

        if ownership.placement.is_region_empty(slot):
            # A region that was drained or forgotten runs no tasks. One that has been away for long still has voters.
            # If its nodes have just moved to other regions, its voters are still listed, but it has no nodes.
            has_voters = not self.core.leases.electorates.is_region_empty(slot)
            has_nodes = home in self.core.map_node_regions().values()
            return has_voters and has_nodes and home not in ownership.regions.alive
        # After a partition, the steward that has taken over keeps the slot for a while, and passes the write on.
        return not (home in ownership.regions.answering and node == self.core.find_steward(slot))

    def list_regions(self) -> list[str]:
        """Return the regions that have members or tasks, as far as this node knows."""
        if self.core.now - self._region_cache[0] > REGION_CACHE_TTL:
            self._region_cache = (self.core.now, self._collect_regions())
        return self._region_cache[1]

    def _collect_regions(self) -> list[str]:
        regions = set(self.core.ownership.regions.known)
        ledgers = self.core.replicator.ledgers
        first = make_slot(self.core.config.region, 0)
        foreign = ledgers.keys() - range(first, first + self.core.config.slots)
        regions.update(get_region(slot) for slot in foreign if ledgers[slot].heads)
        for info in self.core.scheduler.node_info.values():
            regions.update(info.holds)
        return sorted(regions)

    def list_other_regions(self) -> list[str]:
        return [region for region in self.list_regions() if region != self.core.config.region]

    def group_slots_by_node(self) -> tuple[dict[NodeId, list[int]], list[int]]:
        """Return which node to ask for which slots, and the slots that no live node holds."""
        slots_by_node: dict[NodeId, list[int]] = {}
        missing: list[int] = []
        placement = self.core.ownership.placement
        live = self.core.ownership.get_live_nodes()
        for region in self.list_regions():
            home = region == self.core.config.region
            for slot, steward in enumerate(self.core.list_region_stewards(region), make_slot(region, 0)):
                node = steward if home else self.find_near_copy(slot) or steward
                if node is None:
                    node = next((holder for holder in placement.get_holders(slot) if holder in live), None)
                if node is None:
                    missing.append(slot)
                else:
                    slots_by_node.setdefault(node, []).append(slot)
        return slots_by_node, missing
