"""Sends entries of the buffer to the main mesh in one session. See `node.execution.remote.deliveries`."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from itertools import pairwise
from typing import Protocol

import msgspec
from msgspec.structs import replace

from collect_node.schema.sites import DELIVERY_PATH
from node.execution.host.buffer_sink import COMMIT_WEIGHT
from node.execution.remote import deliveries as wire
from node.execution.remote.session_calls import MAX_SESSION_BYTES, SessionOutput
from node.execution.remote.streams import FrameReader, encode_frame
from node.features.sites.uplink.buffer import Entry, Log

MIN_REQUEST_BYTES = 16 << 10
FIRST_REQUEST_BYTES = 256 << 10
REQUEST_SECONDS = 4.0
"""The size of requests follows the speed of the link, so that one takes at most about this long."""

ReadChunk = Callable[[str, int], Awaitable[tuple[int, bytes] | None]]
"""See `Buffer.read_chunk`."""


class Link(Protocol):
    """The connection to the main mesh."""

    async def post_bytes(self, path: str, body: bytes, query: dict[str, str]) -> bytes:
        """Return the answer. Raises Refused, or ConnectionError if no node answers."""


def build_begin(log: Log, run: wire.SiteRun) -> wire.Begin:
    """Build the message that continues after the last commit that the sink has confirmed."""
    generations, runs = log.offsets
    run = replace(run, generation=run.generation + generations, number=run.number + runs)
    return wire.Begin(run=run, after=log.head, published=log.published and log.published + runs, accepts=log.accepts)


async def iter_frames(
    log: Log,
    entries: Sequence[Entry],
    excused: Sequence[tuple[int, int, int]],
    read_chunk: ReadChunk,
    faults: Mapping[str, wire.StoppedTable] = {},
) -> AsyncIterator[bytes]:
    """Yield the bytes of a session. Small commits that follow each other may be stored as one."""
    after = log.head
    run = None
    weight = 0
    for entry, following in pairwise([*entries, None]):
        assert entry is not None
        if entry.run != run:
            begin = replace(build_begin(log, entry.run), after=after, excused=list(excused))
            begin = replace(begin, starts_run=entry.starts_run, starts_generation=entry.starts_generation)
            # The refused tables and the acceptance of the sink concern only the point at which the session begins.
            is_first = entry is entries[0]
            yield encode_frame(replace(begin, faults=dict(faults)) if is_first else replace(begin, accepts=False))
        if entry.kind == "publish":
            yield encode_frame(wire.Publish(entry.id, entry.holds_back_deletes))
            run = None
            continue

        number = 0
        while chunk := await read_chunk(entry.id, number):
            number = chunk[0]
            yield chunk[1]

        after = entry.id
        run = entry.run
        weight = weight + entry.weight
        may_wait = following is not None and _can_merge(entry, following) and weight + following.weight <= COMMIT_WEIGHT
        # An entry without weight is only a checkpoint. If another commit follows, it needs none of its own.
        if entry.weight or not may_wait:
            yield encode_frame(wire.Commit(entry.id, entry.state, may_wait))
        if not may_wait:
            weight = 0
    yield encode_frame(wire.End())


def _can_merge(first: Entry, second: Entry) -> bool:
    return second.kind == "commit" and first.run == second.run and not (first.has_action or second.has_action)


class Sender:
    """Sends sessions over a link. `request_bytes`: the size of the next request."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.request_bytes = FIRST_REQUEST_BYTES

    async def send_session(
        self, task: str, frames: AsyncIterator[bytes], on_message: Callable[[wire.ReceiverMessage], Awaitable[None]]
    ) -> SessionOutput:
        """Send the frames, and pass on each answer. Returns the last output, which has any error of the receiver.

        Raises Refused and ConnectionError.
        """
        reader = FrameReader[wire.ReceiverMessage](wire.ReceiverMessage, wire.MAX_FRAME_BYTES)
        query = {"task": task}
        unsent = bytearray()
        has_more = True
        output = SessionOutput()
        while not output.has_ended:
            while has_more and len(unsent) < self.request_bytes:
                frame = await anext(frames, b"")
                unsent += frame
                has_more = bool(frame)
            body = b"" if output.is_full else bytes(unsent[: self.request_bytes])
            del unsent[: len(body)]

            reply = await self.post_body(body, query if has_more or unsent else {**query, "wait": "true"})
            query |= {"session": reply.session, "number": str(int(query.get("number", 0)) + 1)}
            output = reply.output
            for message in reader.feed(output.data):
                await on_message(message)
        return output

    async def post_body(self, body: bytes, query: dict[str, str]) -> wire.DeliveryReply:
        """Send one request, and adapt `request_bytes`. Raises Refused and ConnectionError."""
        began = time.monotonic()
        is_slow = True
        try:
            answer = await self._link.post_bytes(DELIVERY_PATH, body, query)
            is_slow = time.monotonic() - began > REQUEST_SECONDS
        finally:
            if len(body) * 2 > self.request_bytes:
                size = self.request_bytes // 2 if is_slow else self.request_bytes * 2
                self.request_bytes = max(MIN_REQUEST_BYTES, min(MAX_SESSION_BYTES, size))
        try:
            return msgspec.msgpack.decode(answer, type=wire.DeliveryReply)
        except ValueError:
            raise ConnectionError("the answer is not that of a main mesh; a proxy may have replaced it") from None
