"""Publishes records to a RabbitMQ exchange.

Records are published as they come, and `write` waits until the server has confirmed them. The server keeps no position
for the sink. So after a crash the records since the last commit are published again, with the same `message_id`.

A new attempt would repeat many rows, so the sink itself waits for a full queue, and goes on after a row that is too
large for the server.
"""

import asyncio
import hashlib
import math
import re
import time
from collections.abc import Sequence
from typing import Annotated

from collect_node._data.exact_json import to_json
from collect_node._plugin.faults import WAITING, Fault
from collect_node._plugin.options import about
from collect_node._plugin.runs import encode_position
from collect_node.plugin import AppendSink, Batch, Checkpoint, PluginContext, Record, RecordError, SinkContext
from plugins.rabbitmq.connection import RabbitOptions, translate_amqp_errors
from plugins.rabbitmq.publisher import ALARM, MAX_UNCONFIRMED, PERSISTENT, Message, Publisher, is_refusal
from plugins.shared.options.kinds import LOGIN
from plugins.shared.records.messages import fill_key_template

MAX_ROUTING_KEY_BYTES = 255
LARGE_BYTES = 1 << 20
"""Bytes from which a message may exceed the server's `max_message_size`, whose default is 16 MiB."""
FULL_QUEUE_TIMEOUT = 30.0
"""Seconds for which a queue may refuse one message, before the attempt fails."""
MIN_FULL_QUEUE_DELAY = 0.1
"""Seconds before a refused message is sent again. The delay doubles, because other queues get it each time."""
FULL_QUEUE_ALERT_DELAY = 3.0
"""The delay from which the user is told. Shorter waits are usual while a consumer keeps up."""

_TOO_LARGE = re.compile(r"message size \d+ is larger than (?:configured )?max size (\d+)")


class RabbitSinkOptions(RabbitOptions, kw_only=True):
    """Where to publish."""

    exchange: Annotated[
        str, about("The exchange. It must exist. The default exchange routes by queue name.", "shop")
    ] = ""
    routing_key: Annotated[
        str,
        about(
            "The routing key. `{field}` stands for a value of the row. Without an exchange: the queue.",
            "orders.{region}",
        ),
    ]


class RabbitSink(AppendSink[RabbitSinkOptions]):
    """Messages to a RabbitMQ exchange, each confirmed by the server. After a crash the last ones may come twice."""

    operational_options = LOGIN
    defining_options = frozenset({"url", "exchange", "routing_key"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._publisher = Publisher(context.options, context.network, on_alarm=lambda: self._report_wait(ALARM))
        self._open_alerts: set[str] = set()
        self._window = MAX_UNCONFIRMED
        """How many messages are published together. It is 1 after a refusal, and doubles with each success."""
        self._max_bytes = math.inf
        """The server's `max_message_size`, which it names only when a message has exceeded it."""
        self._interrupted = ("", 0)
        """The id of the batch in which a row was too large, and the number of rows that were published before it."""

    async def open(self, context: SinkContext) -> Checkpoint:
        with translate_amqp_errors(self.options):
            await self._publisher.get_channel()
        return await super().open(context)

    async def write(self, batch: Batch) -> None:
        id_parts = (self.shard.task, self.shard.run, self.shard.shard, batch.end)
        batch_id = hashlib.blake2b(encode_position(id_parts).encode(), digest_size=12).hexdigest()
        messages = [self._build_message(record, f"{batch_id}-{index}") for index, record in enumerate(batch.records)]

        # After a RecordError, the batch comes again without that row. The rows before it must not be repeated.
        interrupted_id, published = self._interrupted
        self._interrupted = ("", 0)
        done = published if interrupted_id == batch_id else 0
        while done < len(messages):
            size = len(messages[done].body)
            if size > self._max_bytes:
                self._interrupted = (batch_id, done)
                reason = f"the message has {size:,} bytes, but the server's max_message_size is {self._max_bytes:,}"
                raise RecordError(batch.records[done], reason, code="too-large")
            with translate_amqp_errors(self.options):
                done += await self._publish_next(messages, done)

        while self._open_alerts:
            await self.context.alert(self._open_alerts.pop(), resolved=True)

    async def check_batch(self, batch: Batch) -> None:
        for record in batch.records:
            self._build_routing_key(record)

    async def shutdown(self) -> None:
        await self._publisher.close()

    async def _publish_next(self, messages: Sequence[Message], start: int) -> int:
        """Publish some messages from `start` on. Returns how many of them were confirmed, up to the first failure."""
        errors = await self._publisher.publish(self._choose_messages(messages, start))
        failures = [(index, error) for index, error in enumerate(errors) if error is not None]
        if not failures:
            self._window = min(2 * self._window, MAX_UNCONFIRMED)
            return len(errors)

        confirmed, error = failures[0]
        if too_large := _TOO_LARGE.search(str(error)):
            self._max_bytes = int(too_large[1])
            return confirmed
        if not is_refusal(error):
            raise error

        # Go on from the refused message, even if later ones were accepted, so that the later row of a key comes last.
        self._window = 1
        await self._publish_to_full_queue(messages[start + confirmed])
        return confirmed + 1

    async def _publish_to_full_queue(self, message: Message) -> None:
        """Send a refused message again until the queue has room for it. Raises the refusal after a timeout."""
        deadline = time.monotonic() + FULL_QUEUE_TIMEOUT
        delay = MIN_FULL_QUEUE_DELAY
        while True:
            await asyncio.sleep(delay)
            [error] = await self._publisher.publish([message])
            if error is None:
                return
            delay *= 2
            if not is_refusal(error) or time.monotonic() + delay > deadline:
                raise error
            if delay > FULL_QUEUE_ALERT_DELAY:
                await self._report_wait("a queue is full, and refuses its messages")

    def _choose_messages(self, messages: Sequence[Message], start: int) -> Sequence[Message]:
        """Choose the messages to publish together. Only the first may be large.

        The server closes the channel for a message that is too large. The confirmations of earlier ones would be lost.
        """
        large = min(self._max_bytes, LARGE_BYTES)
        end = min(start + self._window, len(messages))
        first_large = next((index for index in range(start + 1, end) if len(messages[index].body) > large), end)
        return messages[start:first_large]

    def _build_message(self, record: Record, message_id: str) -> Message:
        from pamqp.commands import Basic

        properties = Basic.Properties(content_type="application/json", delivery_mode=PERSISTENT, message_id=message_id)
        return Message(self.options.exchange, self._build_routing_key(record), to_json(record), properties)

    async def _report_wait(self, cause: str) -> None:
        """Open an alert, which lasts until the batch is written. A command prints it at once."""
        text = f"the sink waits: {cause}"
        self._open_alerts.add(text)
        await self.context.alert(text, recurring=True, fault=Fault(cause=WAITING))

    def _build_routing_key(self, record: Record) -> str:
        """Raise RecordError if the record lacks a field of the routing key."""
        key = fill_key_template(self.options.routing_key, record, "routing key")
        if len(key.encode()) > MAX_ROUTING_KEY_BYTES:
            raise RecordError(record, f"the routing key has more than {MAX_ROUTING_KEY_BYTES} bytes", code="key")
        return key
