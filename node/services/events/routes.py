"""/v1/events: what happens, as server-sent events.

An event id is "<epoch>.<number>"; the epoch names one start of one node, and one of its two streams: what it learns
itself (`scope=node`), and what all nodes learn (`scope=cluster`). A client that comes back with an id of this epoch
gets what it missed. With any other id it gets a `reset` event first: it must fetch the current state again, because
this node cannot know what it missed. A comment at the start, and every 15 s, shows that the connection is alive.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, Literal

from aiohttp import web

from collect_node.client.sse import HEARTBEAT, build_frame, encode_frame
from node.api.context import CONTEXT
from node.api.request import check_parameters
from node.api.response import EVENTS
from node.api.route import Parameter, Route, own_tenant, part
from node.problems import bad_parameter
from node.runtime.events import Event
from node.services.events.events import MeshEvents

HEARTBEAT_INTERVAL = 15.0
"""Seconds without an event after which a comment is sent; proxies cut idle connections after 30 to 60."""

SCOPES = ("node", "cluster")
FOR_ALL = ("member", "reset")
"""Any other event reaches a tenant only if it names the tenant."""
END: Any = object()


async def events(request: web.Request) -> web.StreamResponse:
    check_parameters(request, "task", "after", "scope")
    mesh_events, task = part(request, MeshEvents), request.query.get("task")
    mesh = _of_mesh(request.query.get("scope", "cluster" if task else "node"))
    epoch = f"{mesh_events.epoch}c" if mesh else mesh_events.epoch
    given = request.headers.get("Last-Event-ID") or request.query.get("after")
    after = resume_point(epoch, given)
    if request.method == "HEAD":
        return web.Response(content_type=EVENTS)
    response = web.StreamResponse(headers={"Content-Type": EVENTS, "X-Accel-Buffering": "no"})
    await response.prepare(request)
    source = mesh_events.listen(after=after, task=task, mesh=mesh)
    if (tenant := own_tenant(request)) is not None:
        source = _only(tenant, source)
    with contextlib.suppress(ConnectionError):  # the client went away
        if given and after is None:
            await response.write(frame(epoch, 0, "reset", {"reason": "the id is from another node or start"}))
        await _forward(response, epoch, source, request.app[CONTEXT].closing)
    return response


async def _only(tenant: str, source: AsyncIterator[Event | None]) -> AsyncIterator[Event | None]:
    async for event in source:
        if event is None or event[1] in FOR_ALL or event[2].get("tenant") == tenant:
            yield event


def _of_mesh(scope: str) -> bool:
    if scope not in SCOPES:
        raise bad_parameter("scope", "is not a scope", value=scope[:64], allowed=list(SCOPES))
    return scope == "cluster"


async def _forward(
    response: web.StreamResponse,
    epoch: str,
    source: AsyncIterator[tuple[int, str, dict[str, Any]] | None],
    closing: asyncio.Event,
) -> None:
    """Send events until either side ends."""
    stop = asyncio.ensure_future(closing.wait())
    following: asyncio.Future[Any] = asyncio.ensure_future(anext(source, END))
    try:
        while not stop.done():
            await asyncio.wait(
                {following, stop}, timeout=HEARTBEAT_INTERVAL, return_when=asyncio.FIRST_COMPLETED
            )
            if following.done():
                item = following.result()
                if item is END:
                    return
                await response.write(frame(epoch, *item) if item else HEARTBEAT)
                following = asyncio.ensure_future(anext(source, END))
            elif not stop.done():
                await response.write(HEARTBEAT)
    finally:
        stop.cancel()
        following.cancel()
        await asyncio.gather(stop, following, return_exceptions=True)


def resume_point(epoch: str, given: str | None) -> int | None:
    """The event number to resume after; None if the id is from another epoch."""
    its, _, number = (given or "").rpartition(".")
    return int(number) if its == epoch and number.isdigit() and number.isascii() else None


def frame(epoch: str, number: int, kind: str, data: dict[str, Any]) -> bytes:
    """One event as it is sent."""
    return encode_frame(build_frame(f"{epoch}.{number}", kind, data))


ROUTES = (
    Route(
        method="GET",
        path="/v1/events",
        handler=events,
        name="read_events",
        about="Node and task changes, as server-sent events; resumes after Last-Event-ID. By default a node "
        "reports the tasks that it stewards (`steward` of a task). Kinds: `task` (its `state`), `batch` (when "
        "more than 16 small tasks end together: their count and the first), `member`, `settings`, "
        "`settings-conflict`, `reset`.",
        tag="mesh",
        role="viewer",
        scope="tenant",
        parameters=(
            Parameter(
                "scope",
                "node: what this node learns (the default); cluster: what all nodes learn (default with `task`).",
                Literal["node", "cluster"],
            ),
            Parameter("task", "Events of the task with this id only."),
            Parameter("after", "As Last-Event-ID, for clients that cannot set a header."),
            Parameter("Last-Event-ID", "The last event that was seen.", str, "header"),
        ),
        answers={200: str},
        answer_media=(EVENTS,),
    ),
)
