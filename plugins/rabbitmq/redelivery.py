"""Saves a message that a quorum queue is about to drop, because it was given back too often.

A quorum queue counts how often a message comes back unacknowledged, and by default drops it after 20 times. A closed
connection gives back all prefetched messages, and before RabbitMQ 4.3 a nack counts too. A client can neither read the
limit nor look at a message without a delivery. So the only way to reset the count is to publish a copy, which goes to
the end of the queue, and then to acknowledge the original.
"""

from typing import TYPE_CHECKING, Any

from plugins.rabbitmq.publisher import Message

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage

DEFAULT_DELIVERY_LIMIT = 20
"""The default of `delivery-limit` since RabbitMQ 4.0."""
MOVE_AT_RETURNS = DEFAULT_DELIVERY_LIMIT - 2
"""The count at which a message is moved. The last two deliveries are a reserve for a move that is interrupted."""
CAUTIOUS_AT_RETURNS = DEFAULT_DELIVERY_LIMIT // 2
"""The count from which a consumer gives a message back only if it cannot avoid that."""

MOVED = "collect-moved-from"
"""The header of a copy. It has the `exchange` and the `routing_key` with which the original was published."""
_DELIVERY_COUNT = "x-delivery-count"


def count_returns(message: "DeliveredMessage") -> int:
    """How often a message was given back to a quorum queue. It is 0 for other queues, which drop no message."""
    if not message.redelivered:  # the header may come from a queue that the message has passed before
        return 0
    count = (message.header.properties.headers or {}).get(_DELIVERY_COUNT)
    return count if isinstance(count, int) else 0


def get_origin(message: "DeliveredMessage") -> dict[str, Any] | None:
    """Return the `exchange` and the `routing_key` that a moved message had. None if it was not moved."""
    origin = (message.header.properties.headers or {}).get(MOVED)
    return origin if isinstance(origin, dict) else None


def build_copy(message: "DeliveredMessage", queue: str) -> Message:
    """Build the message that takes the place of a received one, at the end of its queue."""
    from plugins.rabbitmq.properties import CopiedProperties

    headers: dict[str, Any] = {
        MOVED: get_origin(message) or {"exchange": message.exchange, "routing_key": message.routing_key},
        _DELIVERY_COUNT: None,
        "CC": None,  # the server would route the copy to the queues that it names
    }
    original = message.header.properties
    names = original.flags.keys() - {"user_id"}  # the server refuses any user but the one who publishes
    return Message("", queue, message.body, CopiedProperties(original, names=names, headers=headers))
