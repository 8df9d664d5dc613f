"""Publishes records to a RabbitMQ exchange.

Records are published as they come, and `write` waits until the server has confirmed them. The server keeps no position
for the sink. So after a crash the records since the last commit are published again, with the same `message_id`.
"""

import asyncio
import hashlib
from typing import Annotated

from collect_node._plugin.exact_json import to_json
from collect_node._plugin.options import about
from collect_node._plugin.runs import encode_position
from collect_node.plugin import AppendSink, Batch, Checkpoint, PluginContext, Record, RecordError, SinkContext
from plugins.rabbitmq.connection import RESPONSE_TIMEOUT, RabbitConnection, RabbitOptions, translate_amqp_errors
from plugins.shared.options.kinds import LOGIN
from plugins.shared.records.messages import fill_key_template

MAX_UNCONFIRMED = 500
"""Messages that wait for a confirmation together."""
PERSISTENT = 2
"""The delivery mode of messages that survive a restart of the server."""
MAX_ROUTING_KEY_BYTES = 255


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
        self._rabbit = RabbitConnection(context.options, context.network)

    async def open(self, context: SinkContext) -> Checkpoint:
        with translate_amqp_errors(self.options):
            await self._rabbit.get_channel()
        return await super().open(context)

    async def write(self, batch: Batch) -> None:
        from pamqp.commands import Basic

        keys = [self._build_routing_key(record) for record in batch.records]
        id_parts = (self.shard.task, self.shard.run, self.shard.shard, batch.end)
        id_prefix = hashlib.blake2b(encode_position(id_parts).encode(), digest_size=12).hexdigest()
        with translate_amqp_errors(self.options):
            channel = await self._rabbit.get_channel()
            for start in range(0, len(keys), MAX_UNCONFIRMED):
                await asyncio.gather(
                    *(
                        channel.basic_publish(
                            to_json(batch.records[index]),
                            exchange=self.options.exchange,
                            routing_key=keys[index],
                            properties=Basic.Properties(
                                content_type="application/json",
                                delivery_mode=PERSISTENT,
                                message_id=f"{id_prefix}-{index}",
                            ),
                            mandatory=True,
                            timeout=RESPONSE_TIMEOUT,
                        )
                        for index in range(start, min(start + MAX_UNCONFIRMED, len(keys)))
                    )
                )

    async def check_batch(self, batch: Batch) -> None:
        for record in batch.records:
            self._build_routing_key(record)

    async def shutdown(self) -> None:
        await self._rabbit.close()

    def _build_routing_key(self, record: Record) -> str:
        """Raise RecordError if the record lacks a field of the routing key."""
        key = fill_key_template(self.options.routing_key, record, "routing key")
        if len(key.encode()) > MAX_ROUTING_KEY_BYTES:
            raise RecordError(record, f"the routing key has more than {MAX_ROUTING_KEY_BYTES} bytes", code="key")
        return key
