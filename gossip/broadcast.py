"""Decides which gossip goes into the next packet.

Messages that were sent least often go first, then the longest that fits (memberlist, queue.go).
"""

import itertools
from bisect import bisect_left, insort
from dataclasses import dataclass
from operator import attrgetter

from gossip.identity import NodeId

MIN_MESSAGE_BYTES = 20
"""A lower bound on the size of a gossip message. A packet with less free space than this is full."""


@dataclass(slots=True)
class Broadcast:
    """A gossip message in the queue.

    Attributes:
        subject: The member that the message is about.
        encoded: The message as it is sent.
        accuses: Whether the message says that the member is suspect or dead.
        rank: The sort key: how often it was sent, its negated length, and its negated position in the order of arrival.
            The message with the smallest rank is sent first.

    """

    subject: NodeId
    encoded: bytes
    accuses: bool
    rank: tuple[int, ...]


_rank = attrgetter("rank")


class BroadcastQueue:
    """The queue of gossip. It holds one message per member: a newer message replaces the older one.

    The queue stays sorted by rank, and no two ranks are equal. Do not sort it for each packet: that was most of
    the work while the halves of a split mesh declared each other dead, or while many members were suspected.
    """

    def __init__(self) -> None:
        self._by_subject: dict[NodeId, Broadcast] = {}
        self._queue: list[Broadcast] = []
        self._order = itertools.count(1)

    def __len__(self) -> int:
        return len(self._by_subject)

    def __contains__(self, subject: NodeId) -> bool:
        return subject in self._by_subject

    def put(self, subject: NodeId, encoded: bytes, *, accuses: bool = False) -> None:
        """Queue a message. `accuses`: the message says that the member is suspect or dead."""
        self.discard(subject)
        self._enqueue(Broadcast(subject, encoded, accuses, (0, -len(encoded), -next(self._order))))

    def discard(self, subject: NodeId) -> None:
        if (broadcast := self._by_subject.pop(subject, None)) is not None:
            del self._queue[bisect_left(self._queue, broadcast.rank, key=_rank)]

    def clear(self) -> None:
        self._by_subject.clear()
        self._queue.clear()

    def take_messages(self, free_bytes: int, max_sends: int, dead: NodeId | None = None) -> list[bytes]:
        """Choose the messages for one packet, and count them as sent.

        Args:
            free_bytes: The space that is left in the packet.
            max_sends: A message leaves the queue when it has been sent this many times.
            dead: The receiver, if this node considers it dead. It then gets no accusations against other members.

        """
        queue = self._queue
        position = 0
        taken = list[Broadcast]()
        while free_bytes >= MIN_MESSAGE_BYTES and position < len(queue):
            broadcast = queue[position]
            if len(broadcast.encoded) > free_bytes:
                # Skip to the first message that fits among those that were sent equally often.
                position = bisect_left(queue, (broadcast.rank[0], -free_bytes), key=_rank)
                continue
            if dead is None or not broadcast.accuses or broadcast.subject == dead:
                free_bytes -= len(broadcast.encoded)
                taken.append(broadcast)
            position += 1

        for broadcast in taken:
            self._mark_broadcast_sent(broadcast, max_sends)
        return [broadcast.encoded for broadcast in taken]

    def _mark_broadcast_sent(self, broadcast: Broadcast, max_sends: int) -> None:
        times, length, age = broadcast.rank
        self.discard(broadcast.subject)
        if times + 1 < max_sends:
            broadcast.rank = times + 1, length, age
            self._enqueue(broadcast)

    def _enqueue(self, broadcast: Broadcast) -> None:
        self._by_subject[broadcast.subject] = broadcast
        insort(self._queue, broadcast, key=_rank)
