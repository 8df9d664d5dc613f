"""The events of the whole mesh, as one stream.

While a client listens, and for a minute afterwards, this node polls every live node for new events. The other node
holds each request until something happens there. Member events come only from this node's own view, because the other
nodes would report the same changes.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec

from gossip.identity import NodeId
from node.problems import Refused
from node.runtime.calls import NoAnswer, Rpc
from node.runtime.events import Event, EventStream

OF_EVERY_NODE = ("member", "settings", "settings-conflict", "reset")
"""Kinds of events that each node generates on its own. They are not passed on."""
PATIENCE = 10.0
"""Seconds for which a node holds a request for events. The asking node waits twice as long."""
PAUSE = 1.0
"""Seconds between two checks of the members, and after an unanswered request."""
LINGER = 60.0
"""Seconds for which the mesh is followed after the last listener has gone."""
MOST = 500
"""Maximum events in one answer."""
FIRST = 1.0
"""Seconds to wait for all nodes to report their position before a stream begins."""


class Recent(msgspec.Struct):
    """`last`: the number of the last event covered. `events`: (kind, data). `gap`: some earlier events were lost."""

    epoch: str
    last: int
    events: list[tuple[str, dict[str, Any]]] = []
    gap: bool = False


class MeshEvents:
    """`own`: the events of this node. `epoch`: names this start of the node. `live`: the live members."""

    def __init__(self, own: EventStream, epoch: str, live: Callable[[], frozenset[NodeId]], rpc: Rpc) -> None:
        self.own, self.all = own, EventStream()
        self._me, self.epoch, self._live, self._rpc = rpc.me, epoch, live, rpc
        self._listeners = 0
        self._left = 0.0
        self._attending: asyncio.Task[None] | None = None
        self._following: dict[NodeId, asyncio.Task[None]] = {}
        self._begun: dict[NodeId, asyncio.Event] = {}

    async def listen(self, *, after: int | None, task: str | None, mesh: bool) -> AsyncIterator[Event | None]:
        """Like `EventStream.listen`. `mesh`: include the events of all nodes."""
        if not mesh:
            async for event in self.own.listen(after=after, task=task):
                yield event
            return
        self._listeners += 1
        try:
            await self._begin()
            async for event in self.all.listen(after=after, task=task):
                yield event
        finally:
            self._listeners -= 1
            self._left = asyncio.get_running_loop().time()

    async def recent(self, arguments: dict[str, Any]) -> Any:
        """For another node: a `Recent`. It holds the events after `after` only if `epoch` matches this start."""
        if arguments["epoch"] != self.epoch:
            return msgspec.to_builtins(Recent(self.epoch, self.own.last))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.own.beyond(arguments["after"]), PATIENCE)
        events = self.own.since(arguments["after"])
        some = events[:MOST]
        return msgspec.to_builtins(
            Recent(
                self.epoch,
                some[-1][0] if some else self.own.last,
                [(kind, data) for _, kind, data in some if kind not in OF_EVERY_NODE],
                gap=any(kind == "reset" for _, kind, _ in events),
            )
        )

    async def close(self) -> None:
        if self._attending is not None:
            self._attending.cancel()
            await asyncio.gather(self._attending, return_exceptions=True)

    # ---- following the others

    async def _begin(self) -> None:
        """Follow all live nodes, and wait until each has sent its position."""
        if self._attending is None:
            self._attending = asyncio.get_running_loop().create_task(self._attend())
            await asyncio.sleep(0)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST):
                for begun in list(self._begun.values()):
                    await begun.wait()

    async def _attend(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._listeners or loop.time() < self._left + LINGER:
                live = self._live()
                for node in live - self._following.keys():
                    self._begun[node] = asyncio.Event()
                    follow = self._relay() if node == self._me else self._follow(node)
                    self._following[node] = loop.create_task(follow)
                for node in self._following.keys() - live:
                    self._following.pop(node).cancel()
                    del self._begun[node]
                    self._lost(node, "it is gone")
                await asyncio.sleep(PAUSE)
        finally:
            self._attending = None  # the next listener starts afresh
            following = list(self._following.values())
            self._following.clear()
            self._begun.clear()
            self.all.publish("reset", {"reason": "nobody has listened for a while"})
            for one in following:
                one.cancel()
            await asyncio.gather(*following, return_exceptions=True)

    async def _relay(self) -> None:
        async for event in self.own.listen(after=None, task=None):
            if event is None:
                self._begun[self._me].set()
            else:
                self.all.publish(event[1], event[2])

    async def _follow(self, node: NodeId) -> None:
        epoch, after = "", 0
        while True:
            arguments = {"epoch": epoch, "after": after}
            try:
                told = await self._rpc.call(node, "events", arguments, timeout=2 * PATIENCE)
                answer = msgspec.convert(told, Recent)
            except (NoAnswer, Refused, msgspec.ValidationError):  # the node is gone or outdated
                await asyncio.sleep(PAUSE)
                continue
            if epoch and (answer.epoch != epoch or answer.gap):
                self._lost(node, "it restarted" if answer.epoch != epoch else "it was too fast")
            epoch, after = answer.epoch, answer.last
            for kind, data in answer.events:
                self.all.publish(kind, data)
            self._begun[node].set()

    def _lost(self, node: NodeId, why: str) -> None:
        self.all.publish("reset", {"node": node, "reason": f"events of node {node} may be missing: {why}"})
