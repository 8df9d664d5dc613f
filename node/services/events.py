"""/v1/events: changes of tasks and nodes, as server-sent events. Each node publishes to `node.runtime.events`.

An event id is "<epoch>.<number>"; the epoch names one start of one node, and one of its two streams: what it learns
itself (`scope=node`), and what all nodes learn (`scope=cluster`). A client that comes back with an id of this epoch
gets what it missed. With any other id it gets a `reset` event first: it must fetch the current state again, because
this node cannot know what it missed. A comment at the start, and every 15 s, shows that the connection is alive.

While a client listens to the cluster, and for a minute afterwards, this node polls every live node for new events. The
other node holds each request until something happens there. Member events come only from this node's own view, because
the other nodes would report the same changes.
"""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web

from collect_node.client.sse import HEARTBEAT, encode_event
from gossip.identity import NodeId
from node.api.context import CONTEXT, Caller
from node.api.response import EVENTS
from node.api.route import get
from node.api.signature import Param
from node.base.calls import Call, handles
from node.base.problems import Refused
from node.runtime.calls import NoAnswer, Rpc
from node.runtime.events import EventStream, StreamEvent, expand_task_ids
from node.service import Service, ServiceHost
from plugins.shared.concurrency import cancel_and_wait

LOCAL_EVENT_KINDS = ("member", "settings", "settings-conflict", "reset")
"""Kinds of events that each node generates on its own. They are not passed on."""
LONG_POLL_TIMEOUT = 10.0
"""Seconds for which a node holds a request for events. The asking node waits twice as long."""
RETRY_INTERVAL = 1.0
"""Seconds between two checks of the members, and after an unanswered request."""
LINGER = 60.0
"""Seconds for which the mesh is followed after the last listener has gone."""
MAX_EVENTS = 500
"""Maximum events in one answer."""
STARTUP_TIMEOUT = 1.0
"""Seconds to wait for all nodes to report their position before a stream begins."""
HEARTBEAT_INTERVAL = 15.0
"""Seconds without an event after which a comment is sent; proxies cut idle connections after 30 to 60."""
PUBLIC_EVENT_KINDS = ("member", "reset")
"""Any other event reaches a tenant only if it names the tenant."""
END: Any = object()


class EventPage(msgspec.Struct):
    """One page of a node's events.

    `last`: the number of the last event covered. `events`: (kind, data). `gap`: some earlier events were lost.
    """

    epoch: str
    last: int
    events: list[tuple[str, dict[str, Any]]] = []
    gap: bool = False


class PollEvents(Call[EventPage], name="events"):
    """Any node -> all nodes: wait for the events after `after`. With another `epoch`, the answer has no events."""

    epoch: str
    after: int


class MeshEvents:
    """Merges the events of all live nodes.

    `own`: the events of this node. `epoch`: names this start of the node. `live`: the live members.
    """

    def __init__(self, own: EventStream, epoch: str, live: Callable[[], frozenset[NodeId]], rpc: Rpc) -> None:
        self.own = own
        self.all = EventStream()
        self._me = rpc.me
        self.epoch = epoch
        self._live = live
        self._rpc = rpc
        self._listeners = 0
        self._last_listener_at = 0.0
        self._supervisor: asyncio.Task[None] | None = None
        self._pollers: dict[NodeId, asyncio.Task[None]] = {}
        self._synced: dict[NodeId, asyncio.Event] = {}

    async def listen(self, *, after: int | None, task: str | None, mesh: bool) -> AsyncIterator[StreamEvent | None]:
        """Yield events as `EventStream.listen` does. `mesh`: include the events of all nodes."""
        if not mesh:
            async for event in self.own.listen(after=after, task=task):
                yield event
            return
        self._listeners += 1
        try:
            await self._start_polling()
            async for event in self.all.listen(after=after, task=task):
                yield event
        finally:
            self._listeners -= 1
            self._last_listener_at = asyncio.get_running_loop().time()

    @handles
    async def poll_events(self, call: PollEvents) -> EventPage:
        if call.epoch != self.epoch:
            return EventPage(self.epoch, self.own.last_number)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LONG_POLL_TIMEOUT):
                await self.own.wait_for_event(call.after)
        events = self.own.list_events_after(call.after)
        page = events[:MAX_EVENTS]
        last = page[-1][0] if page else self.own.last_number
        shared = [(kind, data) for _, kind, data in page if kind not in LOCAL_EVENT_KINDS]
        return EventPage(self.epoch, last, shared, gap=any(kind == "reset" for _, kind, _ in events))

    async def close(self) -> None:
        if self._supervisor is not None:
            await cancel_and_wait(self._supervisor)

    # ---- following the others

    async def _start_polling(self) -> None:
        """Follow all live nodes, and wait until each has sent its position."""
        if self._supervisor is None:
            self._supervisor = asyncio.get_running_loop().create_task(self._supervise_pollers())
            await asyncio.sleep(0)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STARTUP_TIMEOUT):
                for synced in list(self._synced.values()):
                    await synced.wait()

    async def _supervise_pollers(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._listeners or loop.time() < self._last_listener_at + LINGER:
                live = self._live()
                for node in live - self._pollers.keys():
                    self._synced[node] = asyncio.Event()
                    follow = self._relay_own_events() if node == self._me else self._poll_node(node)
                    self._pollers[node] = loop.create_task(follow)
                for node in self._pollers.keys() - live:
                    self._pollers.pop(node).cancel()
                    del self._synced[node]
                    self._publish_gap(node, "it is gone")
                await asyncio.sleep(RETRY_INTERVAL)
        finally:
            self._supervisor = None  # the next listener starts afresh
            following = list(self._pollers.values())
            self._pollers.clear()
            self._synced.clear()
            self.all.publish("reset", {"reason": "nobody has listened for a while"})
            await cancel_and_wait(*following)

    async def _relay_own_events(self) -> None:
        async for event in self.own.listen(after=None, task=None):
            if event is None:
                self._synced[self._me].set()
            else:
                self.all.publish(event[1], event[2])

    async def _poll_node(self, node: NodeId) -> None:
        epoch = ""
        after = 0
        while True:
            try:
                answer = await self._rpc.call_node(node, PollEvents(epoch, after), timeout=2 * LONG_POLL_TIMEOUT)
            except (NoAnswer, Refused):
                await asyncio.sleep(RETRY_INTERVAL)
                continue
            if epoch and (answer.epoch != epoch or answer.gap):
                self._publish_gap(node, "it restarted" if answer.epoch != epoch else "it was too fast")
            epoch = answer.epoch
            after = answer.last
            for kind, data in answer.events:
                self.all.publish(kind, data)
            self._synced[node].set()

    def _publish_gap(self, node: NodeId, why: str) -> None:
        self.all.publish("reset", {"node": node, "reason": f"events of node {node} may be missing: {why}"})


class EventService(Service):
    tag = "mesh"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._events = MeshEvents(host.events, secrets.token_hex(4), host.core.ownership.get_live_nodes, host.rpc)
        self.parts = (self._events,)

    def forget_tenant(self, tenant: str) -> None:
        self._events.own.forget_tenant(tenant)
        self._events.all.forget_tenant(tenant)

    async def run(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await self._events.close()

    @get("/v1/events", role="viewer", scope="tenant", answer_media=(EVENTS,))
    async def read_events(
        self,
        request: web.Request,
        caller: Caller,
        *,
        scope: Annotated[Literal["node", "cluster"] | None, Param(error="is not a scope")] = None,
        task: str | None = None,
        after: str | None = None,
        last_event: Annotated[str | None, Param(name="Last-Event-ID", where="header")] = None,
    ) -> web.StreamResponse:
        """Stream the changes of nodes and tasks as server-sent events.

        By default a node reports the tasks that it schedules (`steward` of a task). The kinds of events are `task` (its
        `state`), `batch` (when 17 to 500 small tasks end together: their `ids` and `state`), `member`, `settings`,
        `settings-conflict` and `reset`.

        Args:
            scope: node: what this node learns (the default); cluster: what all nodes learn (default with `task`).
            task: Send only the events of the task with this id.
            after: The same as Last-Event-ID, for clients that cannot set a header.
            last_event: Resume after the event with this id.

        """
        if request.method == "HEAD":
            return web.Response(content_type=EVENTS)

        whole_mesh = scope == "cluster" if scope else bool(task)
        # The two streams number their events separately, so an id of one must not resume the other.
        epoch = f"{self._events.epoch}c" if whole_mesh else self._events.epoch
        last_id = last_event or after
        last_number = _parse_event_id(epoch, last_id or "")

        response = web.StreamResponse(headers={"Content-Type": EVENTS, "X-Accel-Buffering": "no"})
        await response.prepare(request)
        source = self._events.listen(after=last_number, task=task, mesh=whole_mesh)
        if caller.tenant is not None:
            source = (event async for event in source if event is None or _is_event_visible(event, caller.tenant))
        with contextlib.suppress(ConnectionError):  # the client went away
            if last_id and last_number is None:
                reason = "the id is from another node or start"
                await response.write(_encode_event(epoch, 0, "reset", {"reason": reason}))
            await _forward_events(response, epoch, source, request.app[CONTEXT].closing)
        return response


def _is_event_visible(event: StreamEvent, tenant: str) -> bool:
    return event[1] in PUBLIC_EVENT_KINDS or event[2].get("tenant") == tenant


async def _forward_events(
    response: web.StreamResponse, epoch: str, source: AsyncIterator[StreamEvent | None], closing: asyncio.Event
) -> None:
    """Send events until either side ends."""
    stop = asyncio.ensure_future(closing.wait())
    following: asyncio.Future[Any] = asyncio.ensure_future(anext(source, END))
    try:
        while not stop.done():
            await asyncio.wait({following, stop}, timeout=HEARTBEAT_INTERVAL, return_when=asyncio.FIRST_COMPLETED)
            if following.done():
                if (item := following.result()) is END:
                    return
                await response.write(_encode_event(epoch, *item) if item else HEARTBEAT)
                following = asyncio.ensure_future(anext(source, END))
            elif not stop.done():
                await response.write(HEARTBEAT)
    finally:
        await cancel_and_wait(stop, following)


def _parse_event_id(epoch: str, event_id: str) -> int | None:
    """Return the event's number; None if the id is from another epoch."""
    id_epoch, _, number = event_id.rpartition(".")
    return int(number) if id_epoch == epoch and number.isdigit() and number.isascii() else None


def _encode_event(epoch: str, number: int, kind: str, data: dict[str, Any]) -> bytes:
    return encode_event(f"{epoch}.{number}", kind, expand_task_ids(data))
