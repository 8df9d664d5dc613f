"""`Transport`: the contract of every plane. `SocketReader`: reads a receiving ROUTER socket on an asyncio loop.

Messages are whole, bounded in size and delivered at most once. Between two nodes they keep their order while a
connection lasts. The receiver sees an authenticated sender. `send` returns whether the message was queued,
never whether it arrived.

ZMQ_FD is edge-triggered: after a wake-up, `SocketReader` must read until EAGAIN, or the rest stays unread until the
next message. If it stops earlier, at its budget or after an exception, it schedules the next read itself.
"""

import asyncio
import random
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Generic, Protocol, TypeAlias, TypeVar

import zmq
from cachetools import FIFOCache

from gossip.identity import NodeId

SyncSocket: TypeAlias = "zmq.Socket[bytes]"
SyncContext: TypeAlias = "zmq.Context[zmq.Socket[bytes]]"

OnMessage = Callable[[NodeId, bytes], None]
"""(sender, payload), called on the plane's loop; it must not block."""

MAX_CONTROL_BYTES = 64 * 1024
CONTROL_HWM = 100
MAX_BULK_BYTES = 8 * 1024 * 1024
BULK_HWM = 256

MAX_READS_PER_TURN = 500
"""Messages read in one turn of the loop."""
MAX_READ_SECONDS = 0.004
"""Seconds of reading in one turn of the loop. A message takes 5 us, or milliseconds if it has envelopes."""
Deliver = Callable[[bytes, zmq.Frame], None]
"""(routing id, payload frame)"""
Key = TypeVar("Key", bound=Hashable)


class CannotBind(Exception):
    """A socket cannot listen on an address. The message names the address, the reason and the remedy."""


class Transport(Protocol):
    """One plane of one node. Used on one thread; any thread may read `bound_address`."""

    @property
    def bound_address(self) -> str:
        """`host:port`, with the port that was picked if 0 was requested."""

    def start(self, on_message: OnMessage) -> None:
        """Deliver messages from now on, on the running loop."""

    def send(self, to: NodeId, address: str, payload: bytes) -> bool:
        """Queue a message for a node at `address`. Connects first, or reconnects if the address has changed.

        Returns False if nothing was queued: the queue is full, the node is not on the roster, or it refused a
        connection too recently to dial it again. Raises MessageTooLarge.
        """

    def drain(self) -> None:
        """Deliver everything that has arrived, now."""

    def disconnect(self, node: NodeId) -> None:
        """Drop the connection to a node, with all messages queued for it."""

    def close(self) -> None: ...


class SocketReader:
    """Reads messages of one payload frame. Drops all others."""

    def __init__(self, socket: SyncSocket, deliver: Deliver) -> None:
        self._socket = socket
        self._deliver = deliver
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pending: asyncio.Handle | None = None

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket.fileno(), self._on_readable)
        self._schedule_read()  # no event comes for messages that arrived before

    def stop(self) -> None:
        if self._loop is None:
            return
        self._loop.remove_reader(self._socket.fileno())
        self._loop = None
        if self._pending is not None:
            self._pending.cancel()
            self._pending = None

    def drain(self) -> None:
        """Deliver everything that has arrived."""
        while self._read_messages():
            pass

    def _on_readable(self) -> None:
        more = True
        try:
            more = self._read_messages()
        finally:
            if more:
                self._schedule_read()

    def _schedule_read(self) -> None:
        if self._loop is not None and self._pending is None:
            self._pending = self._loop.call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        self._pending = None
        self._on_readable()

    def _read_messages(self) -> bool:
        """Deliver as many messages as one turn allows. Returns whether there may be more."""
        receive = self._socket.recv
        end = time.monotonic() + MAX_READ_SECONDS
        for _ in range(MAX_READS_PER_TURN):
            if self._socket.closed:
                return False
            try:
                route = receive(zmq.NOBLOCK)
            except zmq.Again:
                return False
            frame = receive(zmq.NOBLOCK, copy=False)
            if frame.more:
                while self._socket.getsockopt(zmq.RCVMORE):
                    receive(zmq.NOBLOCK)
            else:
                self._deliver(route, frame)
            if time.monotonic() > end:
                break
        return True


@dataclass(kw_only=True, eq=False)
class Backoff(Generic[Key]):
    """Delays double from `first` to `limit` seconds. Each is shortened by up to a half at random.

    Remembers at most `cap` keys. It forgets the key whose last failure is oldest.
    """

    first: float
    limit: float
    rng: random.Random
    cap: int = 4096

    def __post_init__(self) -> None:
        self._waits = FIFOCache[Key, tuple[float, float]](self.cap)  # delay, until

    def is_ready(self, key: Key, now: float) -> bool:
        """Check whether to try now. True for a key that has not failed."""
        return now >= self._waits.get(key, (0.0, now))[1]

    def record_failure(self, key: Key, now: float) -> float:
        """Record a failure. Returns the seconds until the next attempt."""
        delay = min(self.limit, self._waits.get(key, (self.first / 2, 0.0))[0] * 2)
        pause = delay * self.rng.uniform(0.5, 1.0)
        self._waits[key] = (delay, now + pause)
        return pause

    def record_success(self, key: Key) -> None:
        self._waits.pop(key, None)
