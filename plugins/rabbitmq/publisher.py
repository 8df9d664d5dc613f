"""Publishes messages on a connection of its own, and waits until the server has confirmed or refused each of them.

During a memory or disk alarm, RabbitMQ stops reading from every connection that publishes. That would also hold up the
acknowledgements of a consumer, so a publisher shares its connection with none. The server reads the waiting messages
when the alarm ends, even if their connection was closed meanwhile. A publisher that gave up and tried again would so
deliver them once for each attempt. Therefore the time of an alarm does not count towards the timeout.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from collect_node._plugin.context import Network
from plugins.rabbitmq.connection import RESPONSE_TIMEOUT, RabbitConnection, RabbitOptions

if TYPE_CHECKING:
    from aiormq.abc import AbstractChannel
    from pamqp.commands import Basic

MAX_UNCONFIRMED = 500
"""Messages that wait for a confirmation together."""
PERSISTENT = 2
"""The delivery mode of messages that survive a restart of the server."""
ALARM = "RabbitMQ accepts no messages, because it is low on memory or disk space; see `rabbitmq-diagnostics alarms`"
ALARM_CHECK_INTERVAL = 1.0
"""Seconds between two checks for an alarm, while confirmations are missing."""


class Message(NamedTuple):
    """A message to publish. If it is `mandatory`, it is an error that no queue is bound for it."""

    exchange: str
    routing_key: str
    body: bytes
    properties: "Basic.Properties"
    mandatory: bool = True


class Publisher:
    """Publishes messages. Its methods raise the driver's errors; see `translate_amqp_errors`.

    Args:
        options: The server and the login.
        network: The network rules of a task.
        on_alarm: Called every second while an alarm holds up messages. It may raise an error to end the wait.

    """

    def __init__(
        self, options: RabbitOptions, network: Network | None = None, *, on_alarm: Callable[[], Awaitable[None]]
    ) -> None:
        self._rabbit = RabbitConnection(options, network)
        self._on_alarm = on_alarm
        self._connecting = asyncio.Lock()

    async def get_channel(self) -> "AbstractChannel":
        """Return the channel. Connects on first use, and again after an error has closed the channel."""
        async with self._connecting:
            if self._rabbit.is_broken:
                await self._rabbit.close()
            return await self._rabbit.get_channel()

    async def publish(self, messages: Sequence[Message]) -> list[BaseException | None]:
        """Publish messages together, in their order. Returns the error of each, or None if it was confirmed."""
        channel = await self.get_channel()
        calls = (
            channel.basic_publish(body, exchange=exchange, routing_key=key, properties=properties, mandatory=mandatory)
            for exchange, key, body, properties, mandatory in messages
        )
        answers = asyncio.gather(*calls, return_exceptions=True)
        try:
            await self._wait_for_answers(answers)
        except BaseException:
            answers.cancel()
            await asyncio.gather(answers, return_exceptions=True)
            raise
        return [answer if isinstance(answer, BaseException) else None for answer in answers.result()]

    async def close(self) -> None:
        await self._rabbit.close()

    async def _wait_for_answers(self, answers: "asyncio.Future[Any]") -> None:
        deadline = time.monotonic() + RESPONSE_TIMEOUT
        while True:
            await asyncio.wait([answers], timeout=min(ALARM_CHECK_INTERVAL, RESPONSE_TIMEOUT))
            if answers.done():
                return
            if await self._rabbit.is_blocked():
                await self._on_alarm()
                deadline = time.monotonic() + RESPONSE_TIMEOUT
            elif time.monotonic() >= deadline:
                raise TimeoutError


def is_refusal(error: BaseException | None) -> bool:
    """Whether a queue has refused a message, as a full one does with `reject-publish`. Other queues may have it."""
    from aiormq.exceptions import DeliveryError, PublishError

    return isinstance(error, DeliveryError) and not isinstance(error, PublishError)
