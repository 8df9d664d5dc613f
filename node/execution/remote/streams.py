"""Messages on the byte stream of a session. A frame is its length (4 bytes, big-endian) and one MessagePack value."""

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

import msgspec

from collect_node._data.nesting import check_packed_depth
from collect_node.plugin import Permanent
from node.base.calls import Ask
from node.execution.remote.session_calls import ReadSession
from plugins.shared.encoding.limits import MAX_VALUES, count_packed_values

M = TypeVar("M")
InterruptibleWait = Callable[[Callable[[], Awaitable[bytes]]], Awaitable[bytes | None]]
"""See `JobControl.wait_interruptibly`."""


def encode_frame(message: object) -> bytes:
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(4) + body


class FrameReader(Generic[M]):
    """Splits a byte stream into messages of a type. `max_bytes`: the limit of one frame.

    `is_trusted`: a message may have any number of values and levels.
    """

    def __init__(self, message_type: Any, max_bytes: int, *, is_trusted: bool = True) -> None:
        self._decode = msgspec.msgpack.Decoder(message_type).decode
        self._max_bytes = max_bytes
        self._pending = bytearray()
        self._is_trusted = is_trusted

    def feed(self, data: bytes) -> list[M]:
        """Return the messages that `data` completes. Raises Permanent (code "malformed")."""
        self._pending += data
        messages = []
        while len(self._pending) >= 4:
            if (length := int.from_bytes(self._pending[:4])) > self._max_bytes:
                raise Permanent(f"a message has {length:,} bytes; the limit is {self._max_bytes:,}", code="malformed")
            if len(self._pending) < 4 + length:
                break
            frame = self._pending[4 : 4 + length]
            try:
                if not self._is_trusted:
                    if length > MAX_VALUES:
                        count_packed_values(frame)
                    check_packed_depth(frame)
                messages.append(self._decode(frame))
            except (ValueError, RecursionError) as error:
                raise Permanent(f"a message is malformed: {error}", code="malformed") from None
            del self._pending[: 4 + length]
        return messages


class SessionEnd(Generic[M]):
    """The end of a session at the job that serves it. `session`: the `run` in the key of that job."""

    def __init__(self, ask: Ask, wait: InterruptibleWait, session: str, reader: FrameReader[M]) -> None:
        self._ask = ask
        self._wait = wait
        self._session = session
        self._reader = reader
        self._messages = deque[M]()
        self._output = bytearray()

    def send(self, message: object) -> None:
        """Queue a message. It leaves when `receive` has to wait, or with `flush`."""
        self._output += encode_frame(message)

    async def receive(self) -> M | None:
        """Return the next message. None: the caller is gone, or the job must stop."""
        while not self._messages:
            data = await self._wait(lambda: self._exchange(wait=True))
            if not data:
                return None
            self._messages += self._reader.feed(data)
        return self._messages.popleft()

    async def flush(self) -> None:
        if self._output:
            await self._exchange(wait=False)

    async def _exchange(self, *, wait: bool) -> bytes:
        output = bytes(self._output)
        self._output = bytearray()
        return await self._ask(ReadSession(self._session, output, wait))
