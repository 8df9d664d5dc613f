"""Takes tasks from a queue of RabbitMQ.

A message is acknowledged when its task is durable in the mesh, or when the server has confirmed its refusal. So none is
lost. Its `message_id` is the idempotency key, so a message that is delivered again does not create a second task.

If the mesh cannot take a task now, this node holds the message and tries again. It gives the message back only after a
while, so that another node can try, because a quorum queue drops a message that is given back too often; see
`plugins.rabbitmq.redelivery`.
"""

import asyncio
import hashlib
import time
import uuid
from collections.abc import Callable
from typing import Any

import msgspec
from aiormq.abc import AbstractChannel, DeliveredMessage
from aiormq.exceptions import ChannelAccessRefused, ChannelInvalidStateError, ChannelNotFoundEntity

from collect_node.plugin import Retryable
from collect_node.schema.tasks import Problem
from node.api.app import MAX_BODY
from node.api.response import TOML
from node.base.calls import SubmitTaskFile
from node.base.problems import Refused, build_refusal
from node.config.stores import StoreConfig
from node.service import ServiceHost
from node.services.external_stores.rabbitmq import build_options, create_publisher, run_until_one_ends
from node.spec.check import parse_json
from node.spec.toml import parse_toml
from plugins.rabbitmq.connection import RESPONSE_TIMEOUT, RabbitConnection, translate_amqp_errors
from plugins.rabbitmq.properties import CopiedProperties
from plugins.rabbitmq.publisher import PERSISTENT, Message, Publisher, is_refusal
from plugins.rabbitmq.redelivery import CAUTIOUS_AT_RETURNS, MOVE_AT_RETURNS, build_copy, count_returns

TASKS = "collect.tasks"
REFUSED = "collect.refused"
PREFETCH = 32
"""Messages that this node works on at once. Their tasks share the writes to the disks."""
MAX_PROBLEM_BYTES = 32_000
"""Bytes. All headers must fit into one frame of 128 kB."""
RETRY_DELAY = 1.0
"""Seconds before a task is submitted again, if the mesh cannot take it now."""
MAX_RETRY_DELAY = 5.0
"""The longest such wait for a refusal's `retry_after`. The messages of other tenants wait behind the task."""
HOLD_SECONDS = 30.0
"""Seconds after which such a task goes back to the queue, where another node may take it."""


class TaskIntake:
    """Turns the messages of the queue into tasks."""

    def __init__(self, host: ServiceHost, config: StoreConfig) -> None:
        self._host = host
        self._config = config

    async def serve(self, on_success: Callable[[], None], on_failure: Callable[[str], None]) -> None:
        """Work until the connection fails. Raises CollectError. `on_failure` gets the reason of a wait."""
        options = build_options(self._config)
        rabbit = RabbitConnection(options)
        publisher = create_publisher(options, on_failure)
        arrived = asyncio.Queue[DeliveredMessage]()

        async def take_messages() -> None:
            while True:
                await self._settle_message(await arrived.get(), publisher, on_failure)
                on_success()

        try:
            with translate_amqp_errors(options):
                async with asyncio.timeout(RESPONSE_TIMEOUT):
                    channel = await _declare_topology(rabbit)
                    await channel.basic_qos(prefetch_count=PREFETCH)
                    await channel.basic_consume(TASKS, arrived.put)
                on_success()
                takers = (take_messages() for _ in range(PREFETCH))
                await run_until_one_ends(_wait_until_channel_closed(channel), *takers)
            raise Retryable(f"the server has closed the connection, or {TASKS} was deleted", code="unreachable")
        finally:
            await asyncio.gather(rabbit.close(), publisher.close(), return_exceptions=True)  # they may be broken

    async def _settle_message(
        self, message: DeliveredMessage, publisher: Publisher, on_failure: Callable[[str], None]
    ) -> None:
        """Create the task of a message, refuse the message, or give it back."""
        assert message.delivery_tag is not None
        key = _derive_idempotency_key(message.header.properties.message_id or "")
        returns = count_returns(message)
        give_back_at = time.monotonic() + HOLD_SECONDS

        while (refused := await self._submit_task(message, key)) is not None:
            if not _is_temporary(refused):
                if await _remove_invalid_task(publisher, message, refused.problem, on_failure):
                    break
            elif returns >= MOVE_AT_RETURNS:  # a few more restarts or broken connections would make the queue drop it
                is_moved = await _try_publish(publisher, build_copy(message, TASKS))
                if is_moved or await _publish_refusal(publisher, message, refused.problem):
                    break
            elif returns < CAUTIOUS_AT_RETURNS and time.monotonic() >= give_back_at:
                await message.channel.basic_nack(message.delivery_tag, requeue=True)
                return
            await asyncio.sleep(min(max(RETRY_DELAY, refused.retry_after or 0), MAX_RETRY_DELAY))

        await message.channel.basic_ack(message.delivery_tag)

    async def _submit_task(self, message: DeliveredMessage, key: str) -> Refused | None:
        """Submit the task of a message. Returns the refusal, or None if the task is durable."""
        try:
            submit = SubmitTaskFile(_parse_task(message), key, message.header.properties.message_id or "")
            await self._host.rpc.call_local(submit)
        except Refused as refused:
            return refused
        except Exception as error:  # noqa: BLE001 -- otherwise the message would come back for ever
            return build_refusal(500, "internal", f"the node failed: {error!r}")
        return None


async def _declare_topology(rabbit: RabbitConnection) -> AbstractChannel:
    """Create what is missing. A queue that exists stays as it is, so it may be a quorum queue."""
    for queue in (TASKS, REFUSED):
        try:
            await (await rabbit.get_channel()).queue_declare(queue, passive=True)
        except ChannelNotFoundEntity:
            await rabbit.close()  # the server has closed the channel
            await (await rabbit.get_channel()).queue_declare(queue, durable=True)
    channel = await rabbit.get_channel()
    await channel.exchange_declare(REFUSED, exchange_type="fanout", durable=True)
    await channel.queue_bind(REFUSED, REFUSED)
    return channel


async def _wait_until_channel_closed(channel: Any) -> None:
    """Return when no more messages can come."""
    while channel.consumers and not channel.is_closed:
        await asyncio.sleep(RETRY_DELAY)


def _is_temporary(refusal: Refused) -> bool:
    """Decide whether to try a task again. It blocks those behind it, so it must not wait for a daily quota."""
    if refusal.problem.status == 429 and refusal.problem.errors:
        return any(item.value == "submit_rate" for item in refusal.problem.errors)
    return refusal.problem.status > 500 or refusal.retry_after is not None


def _parse_task(message: DeliveredMessage) -> Any:
    if len(message.body) > MAX_BODY:
        raise build_refusal(413, "too-large", f"the message has more than {MAX_BODY} bytes; send one task at a time")
    media_type = (message.header.properties.content_type or "").partition(";")[0].strip().lower()
    try:
        return (parse_toml if media_type == TOML else parse_json)(message.body)
    except ValueError as error:
        raise build_refusal(400, "malformed", f"the message is {error}") from None


def _derive_idempotency_key(message_id: str) -> str:
    return hashlib.blake2b(message_id.encode(), digest_size=16).hexdigest() if message_id else uuid.uuid4().hex


async def _remove_invalid_task(
    publisher: Publisher, message: DeliveredMessage, problem: Problem, on_failure: Callable[[str], None]
) -> bool:
    """Refuse a message, or else move it behind the valid tasks. Returns whether it may be acknowledged."""
    if await _publish_refusal(publisher, message, problem):
        return True
    on_failure(f"an invalid task cannot be sent to {REFUSED}; empty that queue, or let the user write to its exchange")
    await asyncio.sleep(MAX_RETRY_DELAY)
    return await _try_publish(publisher, build_copy(message, TASKS))


async def _publish_refusal(publisher: Publisher, message: DeliveredMessage, problem: Problem) -> bool:
    """Republish the message with the problem attached. Returns whether the queue of refusals has it.

    A plain AMQP reject could not carry the reason.
    """
    text = msgspec.json.encode(problem)
    if len(text) > MAX_PROBLEM_BYTES:
        text = msgspec.json.encode(msgspec.structs.replace(problem, detail=problem.detail[:1000], errors=[]))
    names = ("content_type", "message_id", "correlation_id")
    properties = CopiedProperties(message.header.properties, names=names, headers={"problem": text.decode()})
    properties.delivery_mode = PERSISTENT

    if await _try_publish(publisher, Message(REFUSED, "", message.body, properties)):
        return True
    # The server does not say which queue of the exchange is full. That of another subscriber is no reason to wait.
    return await _try_publish(publisher, Message("", REFUSED, message.body, properties))


async def _try_publish(publisher: Publisher, message: Message) -> bool:
    """Publish a message. Returns False if a queue is full, or if this user lacks the right.

    Any other error is raised. The intake then connects again, and creates a queue or an exchange that was deleted.
    """
    [error] = await publisher.publish([message])
    # A missing right closes the channel, also for the messages that are being published beside this one.
    if is_refusal(error) or isinstance(error, ChannelAccessRefused | ChannelInvalidStateError):
        return False
    if error is not None:
        raise error
    return True
