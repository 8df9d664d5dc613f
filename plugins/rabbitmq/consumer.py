"""Receives the messages of a queue, with a prefetch that can change and a limit that the server never exceeds.

The server numbers the deliveries of a channel with the tags 1, 2, 3 and so on. It sends a subscription up to its
*prefetch* of unacknowledged messages, and one more for each that is acknowledged. The prefetch of a subscription is
fixed, so changing it means subscribing again. The messages of the earlier subscription stay with the channel.
But a quorum queue takes back those that are still under way. So the prefetch changes only when it is used up.

Invariant: the server is never allowed to send more messages than the limit. Any further message would be given back
when the run ends, and a quorum queue drops a message that is given back too often.
"""

import asyncio
import itertools
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from collect_node.plugin import Permanent, Retryable
from plugins.rabbitmq.connection import RESPONSE_TIMEOUT, RabbitConnection

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage


@dataclass(slots=True)
class _Subscription:
    """One `basic.consume`. `held`: the tags of the messages that it has received, and that are not acknowledged."""

    name: str
    prefetch: int
    held: set[int] = field(default_factory=set)

    @property
    def credit(self) -> int:
        """The number of further messages that the server may send."""
        return self.prefetch - len(self.held)


class Consumer:
    """Receives the messages of one queue. Its methods raise the driver's errors; see `translate_amqp_errors`.

    Args:
        rabbit: A connection that is used for no other deliveries.
        queue: The name of the queue.
        limit: The most messages to receive, or None.

    Attributes:
        prefetch: The number of unacknowledged messages that the server may send. The limit may allow fewer.

    """

    def __init__(self, rabbit: RabbitConnection, queue: str, limit: int | None) -> None:
        self._rabbit = rabbit
        self._queue = queue
        self.prefetch = 1
        self._wanted_prefetch = 1
        self._arrived: asyncio.Queue[DeliveredMessage | None] = asyncio.Queue()
        """None in it says that the server has stopped delivering."""
        self._subscription: _Subscription | None = None
        self._subscriptions = itertools.count()
        self._changing = asyncio.Lock()
        """A commit in the background may acknowledge messages while the prefetch is being changed."""

        self._acknowledged_tag = 0
        self._taken_tag = 0
        self._arrived_tag = 0
        self._last_tag = math.inf if limit is None else limit

    @property
    def waiting(self) -> int:
        """The number of messages that have arrived, and that `take` returns at once."""
        return self._arrived.qsize()

    @property
    def unacknowledged(self) -> int:
        """The number of messages that were taken, and are not acknowledged yet."""
        return self._taken_tag - self._acknowledged_tag

    @property
    def has_reached_limit(self) -> bool:
        return self._taken_tag >= self._last_tag

    async def start(self) -> None:
        """Subscribe to the queue, with a prefetch of one message."""
        channel = await self._rabbit.get_channel()
        channel.on_consumer_cancel_callbacks.add(lambda _: self._arrived.put_nowait(None))
        channel.closing.add_done_callback(lambda _: self._arrived.put_nowait(None))
        await self._subscribe()

    async def set_prefetch(self, prefetch: int) -> None:
        """Let the server send about this many unacknowledged messages, once the current prefetch is used up."""
        is_worth_round_trips = not self.prefetch / 2 < prefetch < self.prefetch * 2
        self._wanted_prefetch = prefetch if is_worth_round_trips else self.prefetch
        if is_worth_round_trips:
            await self._renew_subscription(prefetch)

    async def extend(self, count: int) -> None:
        """Let the server send this many messages more, once the prefetch is used up. The limit rises if it must."""
        if self._subscription is not None and not self._subscription.credit:
            self._last_tag = max(self._last_tag, self._arrived_tag + count)
        await self._renew_subscription(count)

    async def _renew_subscription(self, prefetch: int) -> None:
        """Subscribe again with this prefetch, if the present one is used up."""
        async with self._changing:
            if self._subscription is not None and not self._subscription.credit:
                self._wanted_prefetch = prefetch
                await self._unsubscribe()
                await self._subscribe()

    async def take(self) -> "DeliveredMessage":
        """Wait for the next message."""
        message = await self._arrived.get()
        await self._rabbit.get_channel()  # raises if it is closed: the server has then taken its messages back
        if message is None:
            raise Retryable(f"the server no longer delivers from the queue {self._queue!r}: was it deleted?")
        self._taken_tag += 1
        return message

    async def acknowledge_up_to(self, tag: int) -> None:
        """Let the server forget the message with this tag, and all earlier ones."""
        if tag > self._acknowledged_tag:
            await self._send_ack(tag, range(self._acknowledged_tag + 1, tag + 1), multiple=True)
            self._acknowledged_tag = tag

    async def skip(self, tag: int) -> None:
        """Let the server forget only the message with this tag. It does not count towards the limit."""
        self._last_tag += 1
        await self._send_ack(tag, [tag], multiple=False)

    async def _send_ack(self, tag: int, freed: Iterable[int], *, multiple: bool) -> None:
        async with self._changing:
            if (subscription := self._subscription) is not None:
                can_resize = self._wanted_prefetch != self.prefetch and not subscription.credit
                subscription.held.difference_update(freed)
                if can_resize or self._arrived_tag + subscription.credit > self._last_tag:
                    await self._unsubscribe()

            channel = await self._rabbit.get_channel()
            async with asyncio.timeout(RESPONSE_TIMEOUT):
                await channel.basic_ack(tag, multiple=multiple)
            if self._subscription is None:
                await self._subscribe()

    async def _subscribe(self) -> None:
        from aiormq.exceptions import ChannelPreconditionFailed

        self.prefetch = self._wanted_prefetch
        prefetch = int(min(self.prefetch, self._last_tag - self._arrived_tag))
        if prefetch <= 0:  # all messages up to the limit have arrived. To the server, 0 means no limit
            return
        # When a connection ends, a quorum queue takes back the messages of its subscriptions in the order of the names.
        self._subscription = _Subscription(f"collect-{next(self._subscriptions):09}", prefetch)

        channel = await self._rabbit.get_channel()
        await channel.basic_qos(prefetch_count=prefetch, timeout=RESPONSE_TIMEOUT)
        try:
            # AMQP cannot ask for the type of a queue. But only a stream refuses a priority, even this default one.
            await channel.basic_consume(
                self._queue,
                self._on_delivery,
                consumer_tag=self._subscription.name,
                arguments={"x-priority": 0},
                timeout=RESPONSE_TIMEOUT,
            )
        except ChannelPreconditionFailed as error:
            if "rabbit_stream_queue" not in str(error):
                raise
            raise Permanent(
                f"{self._queue!r} is a RabbitMQ stream, which would give this source only the messages that arrive "
                "during a run; bind a classic or quorum queue to its exchange, and read that queue",
                code="source-missing",
            ) from error

    async def _unsubscribe(self) -> None:
        assert self._subscription is not None
        channel = await self._rabbit.get_channel()
        await channel.basic_cancel(self._subscription.name, timeout=RESPONSE_TIMEOUT)
        self._subscription = None

    async def _on_delivery(self, message: "DeliveredMessage") -> None:
        self._arrived_tag += 1
        if self._subscription is not None and self._subscription.name == message.consumer_tag:
            self._subscription.held.add(self._arrived_tag)
        self._arrived.put_nowait(message)
