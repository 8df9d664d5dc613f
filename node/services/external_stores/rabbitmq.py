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
from node.problems import Refused, build_problem, build_refusal
from node.runtime.calls import run_concurrently
from node.runtime.events import StreamEvent, expand_task_ids
from node.service import ServiceHost
from node.spec.check import parse_json
from node.spec.toml import parse_toml
from plugins.rabbitmq.connection import RESPONSE_TIMEOUT, RabbitConnection, RabbitOptions, translate_amqp_errors
from plugins.rabbitmq.sink import MAX_UNCONFIRMED, PERSISTENT

TASKS = "collect.tasks"
REFUSED = "collect.refused"
EVENTS = "collect.events"
PREFETCH = 32
"""Messages that this node works on at once. Their tasks share the writes to the disks."""
MAX_PROBLEM_BYTES = 32_000
"""Bytes. All headers must fit into one frame of 128 kB."""
REQUEUE_DELAY = 1.0
"""Seconds before a task goes back to the queue because the mesh cannot take it now."""
MAX_REQUEUE_DELAY = 5.0
"""The longest such wait for a refusal's `retry_after`. The messages of other tenants wait behind the task."""


class _BrokerOptions(RabbitOptions):
    """The URL comes from node.toml and not from a task, so it may name files of the host."""

    url_options = RabbitOptions.url_options | {"cafile", "capath"}


class Broker:
    def __init__(self, host: ServiceHost, config: StoreConfig) -> None:
        self._host = host
        self._config = config
        self._published = 0
        """The number of the last event that the server has confirmed."""

    @property
    def waiting(self) -> int:
        """Events that are not published yet."""
        return self._host.events.last_number - self._published

    async def serve(self, connected: Callable[[], None]) -> None:
        """Work until the connection fails. Raises CollectError."""
        options = _BrokerOptions(url=self._config.url, password=self._config.read_password())
        rabbit = RabbitConnection(options)
        arrived = asyncio.Queue[DeliveredMessage]()
        try:
            with translate_amqp_errors(options):
                async with asyncio.timeout(RESPONSE_TIMEOUT):
                    channel = await _declare_topology(rabbit)
                    await channel.basic_qos(prefetch_count=PREFETCH)
                    await channel.basic_consume(TASKS, arrived.put)
                connected()
                takers = (self._consume_tasks(channel, arrived) for _ in range(PREFETCH))
                async with run_concurrently(
                    _wait_until_channel_closed(channel), self._publish_events(channel), *takers
                ) as ends:
                    done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
                    if not (end := done.pop()).cancelled():  # the driver cancels calls on a closed channel
                        end.result()
            raise Retryable(f"the server has closed the connection, or {TASKS} was deleted", code="unreachable")
        finally:
            with contextlib.suppress(Exception):  # the connection is already broken
                await rabbit.close()

    async def _consume_tasks(self, channel: AbstractChannel, arrived: asyncio.Queue[DeliveredMessage]) -> None:
        while True:
            message = await arrived.get()
            assert message.delivery_tag is not None
            message_id = message.header.properties.message_id or ""
            try:
                submit = SubmitTaskFile(_parse_task(message), _derive_idempotency_key(message_id), message_id)
                await self._host.rpc.call_local(submit)
            except Refused as refused:
                if _should_requeue_message(refused):
                    await asyncio.sleep(min(max(REQUEUE_DELAY, refused.retry_after or 0), MAX_REQUEUE_DELAY))
                    await channel.basic_nack(message.delivery_tag, requeue=True)
                    continue
                await _publish_refusal(channel, message, refused.problem)
            except Exception as error:  # noqa: BLE001 -- otherwise the message would come back for ever
                await _publish_refusal(channel, message, build_problem(500, "internal", f"the node failed: {error!r}"))
            await channel.basic_ack(message.delivery_tag)

    async def _publish_events(self, channel: AbstractChannel) -> None:
        while True:
            await self._host.events.wait_for_event(self._published)
            events = self._host.events.list_events_after(self._published)[:MAX_UNCONFIRMED]
            await asyncio.gather(*(self._publish_event(channel, event) for event in events))
            self._published = events[-1][0]

    async def _publish_event(self, channel: AbstractChannel, event: StreamEvent) -> None:
        (number, kind, data) = event
        core = self._host.core
        name = f"{core.me}-{core.boot}-{number}"
        await channel.basic_publish(
            msgspec.json.encode({"id": name, "kind": kind, "data": expand_task_ids(data)}),
            exchange=EVENTS,
            routing_key=f"{kind}.{data['state']}" if "state" in data else kind,
            properties=Basic.Properties(content_type=JSON, delivery_mode=PERSISTENT, message_id=name),
            timeout=RESPONSE_TIMEOUT,
        )


async def _declare_topology(rabbit: RabbitConnection) -> AbstractChannel:
    """Create what is missing. A queue that exists stays as it is, so it may be a quorum queue."""
    for queue in (TASKS, REFUSED):
        try:
            await (await rabbit.get_channel()).queue_declare(queue, passive=True)
        except ChannelNotFoundEntity:
            await rabbit.close()  # the server has closed the channel
            await (await rabbit.get_channel()).queue_declare(queue, durable=True)
    channel = await rabbit.get_channel()
    await channel.exchange_declare(EVENTS, exchange_type="topic", durable=True)
    await channel.exchange_declare(REFUSED, exchange_type="fanout", durable=True)
    await channel.queue_bind(REFUSED, REFUSED)
    return channel


async def _wait_until_channel_closed(channel: Any) -> None:
    """Return when no more messages can come."""
    while channel.consumers and not channel.is_closed:
        await asyncio.sleep(REQUEUE_DELAY)


def _should_requeue_message(refusal: Refused) -> bool:
    """Decide whether to requeue a message. It blocks those behind it, so it must not wait for a daily quota."""
    if refusal.problem.status == 429 and refusal.problem.errors:
        return any(item.value == "submit_rate" for item in refusal.problem.errors)
    return refusal.problem.status > 500 or refusal.retry_after is not None


def _parse_task(message: DeliveredMessage) -> Any:
    if len(message.body) > MAX_BODY:
        raise build_refusal(413, "too-large", f"the message has more than {MAX_BODY} bytes; send one task at a time")
    try:
        return (parse_toml if message.header.properties.content_type == TOML else parse_json)(message.body)
    except ValueError as error:
        raise build_refusal(400, "malformed", f"the message is {error}") from None


def _derive_idempotency_key(message_id: str) -> str:
    return hashlib.blake2b(message_id.encode(), digest_size=16).hexdigest() if message_id else uuid.uuid4().hex


async def _publish_refusal(channel: AbstractChannel, message: DeliveredMessage, problem: Problem) -> None:
    """Republish the message with the problem attached. A plain AMQP reject could not carry the reason."""
    text = msgspec.json.encode(problem)
    given = message.header.properties
    if len(text) > MAX_PROBLEM_BYTES:
        text = msgspec.json.encode(msgspec.structs.replace(problem, detail=problem.detail[:1000], errors=[]))
    properties = Basic.Properties(
        content_type=given.content_type,
        message_id=given.message_id,
        correlation_id=given.correlation_id,
        delivery_mode=PERSISTENT,
        headers={"problem": text.decode()},
    )
    await channel.basic_publish(
        message.body, exchange=REFUSED, properties=properties, mandatory=True, timeout=RESPONSE_TIMEOUT
    )
