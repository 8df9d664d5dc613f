"""Takes tasks from a queue of RabbitMQ, and publishes the events of this node to an exchange.

A message is acknowledged when its task is durable in the mesh, or when the server has confirmed its refusal. So none is
lost. Its `message_id` is the idempotency key, so a message that is delivered again does not create a second task.
"""

import asyncio
import contextlib
import hashlib
import uuid
from collections.abc import Callable
from typing import Any

import msgspec
from aiormq.abc import AbstractChannel, DeliveredMessage
from aiormq.exceptions import ChannelNotFoundEntity
from pamqp.commands import Basic

from collect_node.plugin import Retryable
from collect_node.schema.tasks import Problem
from node.api.app import MAX_BODY
from node.api.response import JSON, TOML
from node.calls import SubmitTaskFile
from node.config.stores import StoreConfig
from node.problems import Refused, refuse
from node.runtime.calls import at_once
from node.runtime.events import Event
from node.service import Host
from node.spec.check import parse_json
from node.spec.toml import parse_toml
from plugins.rabbitmq.connection import PATIENCE, Rabbit, RabbitOptions, explained
from plugins.rabbitmq.sink import AT_ONCE, PERSISTENT

TASKS, REFUSED, EVENTS = "collect.tasks", "collect.refused", "collect.events"
PREFETCH = 32
"""Messages that this node works on at once. Their tasks share the writes to the disks."""
LONGEST_PROBLEM = 32_000
"""Bytes. All headers must fit into one frame of 128 kB."""
PAUSE = 1.0
"""Seconds before a task goes back to the queue because the mesh cannot take it now."""


class _StoreOptions(RabbitOptions):
    """The URL comes from node.toml and not from a task, so it may name files of the host."""

    url_options = RabbitOptions.url_options | {"cafile", "capath"}


class Broker:
    def __init__(self, host: Host, config: StoreConfig) -> None:
        self._host, self._config = host, config
        self._published = 0
        """The number of the last event that the server has confirmed."""

    @property
    def waiting(self) -> int:
        """Events that are not published yet."""
        return self._host.events.last - self._published

    async def serve(self, connected: Callable[[], None]) -> None:
        """Work until the connection fails. Raises CollectError."""
        options = _StoreOptions(url=self._config.url, password=self._config.password())
        rabbit, arrived = Rabbit(options), asyncio.Queue[DeliveredMessage]()
        try:
            with explained(options):
                async with asyncio.timeout(PATIENCE):
                    channel = await _declare(rabbit)
                    await channel.basic_qos(prefetch_count=PREFETCH)
                    await channel.basic_consume(TASKS, arrived.put)
                connected()
                takers = (self._take(channel, arrived) for _ in range(PREFETCH))
                async with at_once(_watch(channel), self._publish(channel), *takers) as ends:
                    done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
                    if not (end := done.pop()).cancelled():  # the driver cancels calls on a closed channel
                        end.result()
            raise Retryable(f"the server has closed the connection, or {TASKS} was deleted", code="unreachable")
        finally:
            with contextlib.suppress(Exception):  # the connection is already broken
                await rabbit.close()

    async def _take(self, channel: AbstractChannel, arrived: asyncio.Queue[DeliveredMessage]) -> None:
        rpc = self._host.rpc
        while True:
            message = await arrived.get()
            assert message.delivery_tag is not None
            try:
                await rpc.call(rpc.me, SubmitTaskFile(_task(message), _key(message)), timeout=PATIENCE)
            except Refused as refused:
                if _passes_soon(refused):
                    await asyncio.sleep(PAUSE)
                    await channel.basic_nack(message.delivery_tag, requeue=True)
                    continue
                await _refuse(channel, message, refused.problem)
            except Exception as error:  # noqa: BLE001 -- otherwise the message would come back for ever
                await _refuse(channel, message, refuse(500, "internal", f"the node failed: {error!r}").problem)
            await channel.basic_ack(message.delivery_tag)

    async def _publish(self, channel: AbstractChannel) -> None:
        while True:
            await self._host.events.beyond(self._published)
            events = self._host.events.since(self._published)[:AT_ONCE]
            await asyncio.gather(*(self._send(channel, event) for event in events))
            self._published = events[-1][0]

    async def _send(self, channel: AbstractChannel, event: Event) -> None:
        (number, kind, data), core = event, self._host.core
        name = f"{core.me}-{core.boot}-{number}"
        await channel.basic_publish(
            msgspec.json.encode({"id": name, "kind": kind, "data": data}),
            exchange=EVENTS,
            routing_key=f"{kind}.{data['state']}" if "state" in data else kind,
            properties=Basic.Properties(content_type=JSON, delivery_mode=PERSISTENT, message_id=name),
            timeout=PATIENCE,
        )


async def _declare(rabbit: Rabbit) -> AbstractChannel:
    """Create what is missing. A queue that exists stays as it is, so it may be a quorum queue."""
    for queue in (TASKS, REFUSED):
        try:
            await (await rabbit.channel()).queue_declare(queue, passive=True)
        except ChannelNotFoundEntity:
            await rabbit.close()  # the server has closed the channel
            await (await rabbit.channel()).queue_declare(queue, durable=True)
    channel = await rabbit.channel()
    await channel.exchange_declare(EVENTS, exchange_type="topic", durable=True)
    await channel.exchange_declare(REFUSED, exchange_type="fanout", durable=True)
    await channel.queue_bind(REFUSED, REFUSED)
    return channel


async def _watch(channel: Any) -> None:
    """Returns when no more messages can come."""
    while channel.consumers and not channel.is_closed:
        await asyncio.sleep(PAUSE)


def _passes_soon(refused: Refused) -> bool:
    """Whether to requeue the message. It blocks those behind it, so it must not wait for a tenant's daily quota."""
    if refused.problem.status == 429 and refused.problem.errors:
        return any(item.value == "submit_rate" for item in refused.problem.errors)
    return refused.problem.status > 500 or refused.retry_after is not None


def _task(message: DeliveredMessage) -> Any:
    if len(message.body) > MAX_BODY:
        raise refuse(413, "too-large", f"the message has more than {MAX_BODY} bytes; send one task at a time")
    try:
        return (parse_toml if message.header.properties.content_type == TOML else parse_json)(message.body)
    except ValueError as error:
        raise refuse(400, "malformed", f"the message is {error}") from None


def _key(message: DeliveredMessage) -> str:
    name = message.header.properties.message_id
    return hashlib.blake2b(name.encode(), digest_size=16).hexdigest() if name else uuid.uuid4().hex


async def _refuse(channel: AbstractChannel, message: DeliveredMessage, problem: Problem) -> None:
    """Republish the message with the problem attached. A plain AMQP reject could not carry the reason."""
    text, given = msgspec.json.encode(problem), message.header.properties
    if len(text) > LONGEST_PROBLEM:
        text = msgspec.json.encode(msgspec.structs.replace(problem, detail=problem.detail[:1000], errors=[]))
    properties = Basic.Properties(
        content_type=given.content_type,
        message_id=given.message_id,
        correlation_id=given.correlation_id,
        delivery_mode=PERSISTENT,
        headers={"problem": text.decode()},
    )
    await channel.basic_publish(message.body, exchange=REFUSED, properties=properties, mandatory=True, timeout=PATIENCE)
