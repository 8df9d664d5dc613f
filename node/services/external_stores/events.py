"""Publishes the events of this node to an exchange of RabbitMQ.

A subscriber whose queue is full may refuse an event. The server does not say which subscriber that is, and the others
have got the event. So a refused event is counted, and not published again.
"""

import asyncio
import contextlib
from collections.abc import Callable

import msgspec
from pamqp.commands import Basic

from collect_node.plugin import Retryable
from node.api.response import JSON
from node.base.logs import get_logger
from node.config.stores import StoreConfig
from node.runtime.events import StreamEvent, expand_task_ids
from node.service import ServiceHost
from node.services.external_stores.rabbitmq import build_options, create_publisher, run_until_one_ends
from plugins.rabbitmq.connection import RESPONSE_TIMEOUT, translate_amqp_errors
from plugins.rabbitmq.publisher import MAX_UNCONFIRMED, PERSISTENT, Message, Publisher, is_refusal

EVENTS = "collect.events"

log = get_logger(__name__)


class EventPublisher:
    """Publishes events in their order, and continues after the last confirmed one when it connects again.

    Attributes:
        refused: The number of events that a subscriber has refused since this node started.

    """

    def __init__(self, host: ServiceHost, config: StoreConfig) -> None:
        self._host = host
        self._config = config
        self._published = 0
        """The number of the last event that the server has answered."""
        self.refused = 0

    @property
    def waiting(self) -> int:
        """Events that are not published yet."""
        return self._host.events.last_number - self._published

    async def serve(self, on_success: Callable[[], None], on_failure: Callable[[str], None]) -> None:
        """Work until the connection fails. Raises CollectError. `on_failure` gets the reason of a wait."""
        options = build_options(self._config)
        publisher = create_publisher(options, on_failure)
        try:
            with translate_amqp_errors(options):
                channel = await publisher.get_channel()
                await channel.exchange_declare(EVENTS, exchange_type="topic", durable=True, timeout=RESPONSE_TIMEOUT)
                on_success()
                await run_until_one_ends(asyncio.wait([channel.closing]), self._publish_events(publisher, on_success))
            raise Retryable("the server has closed the connection", code="unreachable")
        finally:
            with contextlib.suppress(Exception):  # the connection is already broken
                await publisher.close()

    async def _publish_events(self, publisher: Publisher, on_success: Callable[[], None]) -> None:
        while True:
            await self._host.events.wait_for_event(self._published)
            events = self._host.events.list_events_after(self._published)[:MAX_UNCONFIRMED]
            errors = await publisher.publish([self._build_message(event) for event in events])
            for (number, _, _), error in zip(events, errors, strict=True):
                if is_refusal(error):
                    self._count_refusal()
                elif error is not None:
                    raise error
                self._published = number
            on_success()

    def _count_refusal(self) -> None:
        if not self.refused:
            log.warning("a subscriber has refused an event, and will not get it; is its queue full?", exchange=EVENTS)
        self.refused += 1

    def _build_message(self, event: StreamEvent) -> Message:
        (number, kind, data) = event
        core = self._host.core
        name = f"{core.me}-{core.boot}-{number}"
        return Message(
            exchange=EVENTS,
            routing_key=f"{kind}.{data['state']}" if "state" in data else kind,
            body=msgspec.json.encode({"id": name, "kind": kind, "data": expand_task_ids(data)}),
            properties=Basic.Properties(content_type=JSON, delivery_mode=PERSISTENT, message_id=name),
            mandatory=False,
        )
