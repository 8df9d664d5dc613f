"""Encodes and decodes server-sent events (WHATWG HTML, section 9.2), for the API and the client."""

from collections.abc import AsyncIterator
from typing import NamedTuple

import msgspec


class EventFrame(NamedTuple):
    """One server-sent event. `id` is empty if the sender gave none. `data` is JSON text."""

    id: str
    kind: str
    data: bytes


HEARTBEAT = b": heartbeat\n\n"


def encode_event(event_id: str, kind: str, data: object) -> bytes:
    """Encode an event for the wire, with `data` as JSON."""
    return f"id: {event_id}\nevent: {kind}\ndata: ".encode() + msgspec.json.encode(data) + b"\n\n"


async def read_frames(chunks: AsyncIterator[bytes]) -> AsyncIterator[EventFrame | None]:
    """Yield the events of a stream as they arrive. None stands for a heartbeat."""
    rest = b""
    async for chunk in chunks:
        *blocks, rest = (rest + chunk).split(b"\n\n")
        for block in blocks:
            yield _decode_frame(block)


def _decode_frame(block: bytes) -> EventFrame | None:
    fields: dict[bytes, bytes] = {}
    for line in block.split(b"\n"):
        name, _, value = line.partition(b":")
        fields[name] = value.removeprefix(b" ")
    if b"data" not in fields:
        return None
    kind = fields.get(b"event", b"message").decode(errors="replace")
    return EventFrame(fields.get(b"id", b"").decode(errors="replace"), kind, fields[b"data"])
