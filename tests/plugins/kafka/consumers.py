"""Reads what the sink has written, with the driver alone."""

import contextlib
import json
import time
from collections.abc import Iterator
from typing import Any

from confluent_kafka import Consumer, KafkaException, Message, TopicPartition

from tests.plugins.kafka.topics import TIMEOUT, build_config


def read_messages(broker: str, topic: str) -> list[Message]:
    """Return the committed messages up to the first open transaction, by partition; none if the topic is missing."""
    config = build_config(broker) | {"group.id": "test", "enable.partition.eof": True, "fetch.wait.max.ms": 10}
    with contextlib.closing(Consumer(config | {"enable.auto.commit": False})) as consumer:
        partitions = {*consumer.list_topics(topic, TIMEOUT).topics[topic].partitions}
        consumer.assign([TopicPartition(topic, partition, 0) for partition in partitions])
        return sorted(_poll_to_ends(consumer, partitions), key=lambda message: message.partition() or 0)


def _poll_to_ends(consumer: Consumer, partitions: set[int]) -> Iterator[Message]:
    while partitions:
        message = consumer.poll(TIMEOUT)
        assert message is not None
        if (error := message.error()) is None:
            yield message
        elif error.name() == "_PARTITION_EOF":
            partitions.discard(message.partition())
        else:
            raise KafkaException(error)


def wait_for_messages(broker: str, topic: str, count: int) -> list[Message]:
    """Return all messages as soon as there are `count`. A commit returns a moment before consumers see it."""
    deadline = time.monotonic() + TIMEOUT
    while len(messages := read_messages(broker, topic)) < count:
        assert time.monotonic() < deadline, f"{topic} has {len(messages)} of {count} messages"
        time.sleep(0.05)
    return messages


def decode_values(messages: list[Message]) -> list[Any]:
    return [json.loads(message.value() or b"null") for message in messages]
