"""Creates the topics of a sink, and finds out which messages they accept."""

import asyncio
import time
from collections.abc import Mapping
from typing import NamedTuple

from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.kafka.connection import POLL_INTERVAL, RESPONSE_TIMEOUT, KafkaConnection

DEFAULT_MAX_BYTES = 1_048_588
"""Kafka's default of `max.message.bytes`."""
BROKER_DEFAULT = -1
"""As a number of partitions or replicas."""


class TopicRules(NamedTuple):
    """The settings that decide which messages a topic accepts.

    `max.message.bytes` and `cleanup.policy` of a topic. `policy` is "" if the user may not read its settings.
    """

    max_bytes: int = DEFAULT_MAX_BYTES
    policy: str = ""


def get_error_name(error: CollectError) -> str:
    """Return Kafka's name for the cause of an error, such as "TOPIC_ALREADY_EXISTS"; "" if it has another cause."""
    from confluent_kafka import KafkaException

    cause = error.__cause__
    return str(cause.args[0].name()) if isinstance(cause, KafkaException) else ""


async def count_partitions(connection: KafkaConnection, topic: str) -> int:
    """Count the partitions of a topic; 0 if it does not exist."""
    from confluent_kafka import TopicCollection

    names = TopicCollection([topic])
    try:
        (description,) = await connection.ask(
            lambda admin: admin.describe_topics(names, request_timeout=RESPONSE_TIMEOUT).values()
        )
    except Permanent as error:
        if error.code != "source-missing":
            raise
        return 0
    return len(description.partitions)


async def create_topic(connection: KafkaConnection, topic: str, partitions: int, config: Mapping[str, str]) -> None:
    """Create a topic with the broker's number of replicas, and wait until it is known. It may exist already."""
    from confluent_kafka.admin import NewTopic  # type: ignore[attr-defined]

    request = NewTopic(topic, partitions, BROKER_DEFAULT, config=dict(config))
    try:
        await connection.ask(lambda admin: admin.create_topics([request], request_timeout=RESPONSE_TIMEOUT).values())
    except CollectError as error:
        name = get_error_name(error)
        if name.startswith(("INVALID_", "POLICY_")) or name in ("TOPIC_EXCEPTION", "TOPIC_AUTHORIZATION_FAILED"):
            raise Permanent(
                f"the topic {topic} does not exist, and cannot be created: {error.message}",
                code="topic",
                remedy="create it yourself, or choose another name",
            ) from None
        if name != "TOPIC_ALREADY_EXISTS":
            raise
    deadline = time.monotonic() + RESPONSE_TIMEOUT
    while not await count_partitions(connection, topic):
        if time.monotonic() > deadline:
            raise Retryable(f"{connection.server} does not know the new topic {topic} yet", code="busy")
        await asyncio.sleep(POLL_INTERVAL)


async def read_topic_rules(connection: KafkaConnection, topic: str) -> TopicRules:
    """Read the settings of a topic. Without the right to do so, assume Kafka's defaults."""
    from confluent_kafka.admin import ConfigResource, ResourceType  # type: ignore[attr-defined]

    resource = ConfigResource(ResourceType.TOPIC, topic)
    try:
        (config,) = await connection.ask(
            lambda admin: admin.describe_configs([resource], request_timeout=RESPONSE_TIMEOUT).values()
        )
    except Permanent as error:
        if error.code == "source-missing":  # each broker learns of a new topic at its own pace
            raise Retryable(f"{connection.server} does not know the new topic {topic} yet", code="busy") from None
        if error.code != "permission":
            raise
        return TopicRules()
    return TopicRules(int(config["max.message.bytes"].value), config["cleanup.policy"].value)
