"""Creates and fills topics with the driver alone, so that tests do not depend on the plugins."""

import time
import uuid
from collections.abc import Iterable
from typing import Any

import msgspec
from confluent_kafka import KafkaException, Producer, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec  # type: ignore[attr-defined]  # it is public, but not in __all__
from confluent_kafka.cimpl import NewPartitions, NewTopic

TIMEOUT = 120.0


def build_config(url: str) -> dict[str, Any]:
    return {"bootstrap.servers": url.removeprefix("kafka://"), "log_level": 0}


class ScratchTopic:
    """A new topic on the broker of `run_kafka`. `url`: that of the broker, with the topic."""

    def __init__(self, broker: str, partitions: int = 1, *, name: str = "") -> None:
        self.name = name or f"t{uuid.uuid4().hex[:12]}"
        self.url = f"{broker}/{self.name}"
        self.config = build_config(broker)
        self.partitions = partitions
        self.create()

    def create(self) -> None:
        with AdminClient(self.config) as admin:
            admin.create_topics([NewTopic(self.name, self.partitions, 1)])[self.name].result(TIMEOUT)
        self._wait_for_partitions()

    def delete(self) -> None:
        with AdminClient(self.config) as admin:
            admin.delete_topics([self.name])[self.name].result(TIMEOUT)
            while self.name in admin.list_topics(timeout=TIMEOUT).topics:
                time.sleep(0.05)

    def add_partition(self) -> None:
        self.partitions += 1
        with AdminClient(self.config) as admin:
            admin.create_partitions([NewPartitions(self.name, self.partitions)])[self.name].result(TIMEOUT)
        self._wait_for_partitions()

    def send(self, values: Iterable[Any], partition: int | None = None) -> None:
        """Send bytes and None as they are, and other values as JSON. By default the partitions take turns."""
        with Producer(self.config | {"enable.idempotence": True}) as producer:
            self.send_with(producer, values, partition)

    def send_with(self, producer: Producer, values: Iterable[Any], partition: int | None = None) -> None:
        failures: list[object] = []
        for index, value in enumerate(values):
            producer.produce(
                self.name,
                value if value is None or isinstance(value, bytes) else msgspec.json.encode(value),
                partition=index % self.partitions if partition is None else partition,
                on_delivery=lambda error, _: failures.extend(filter(None, [error])),
            )
        assert (producer.flush(TIMEOUT), failures) == (0, [])

    def expire(self, partition: int, below: int) -> None:
        """Remove the records below an offset, as the retention does."""
        with AdminClient(self.config) as admin:
            for future in admin.delete_records([TopicPartition(self.name, partition, below)]).values():
                future.result(TIMEOUT)

    def _wait_for_partitions(self) -> None:
        """The controller answers before the broker leads the partitions."""
        deadline = time.monotonic() + TIMEOUT
        while not self._has_partitions():
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def _has_partitions(self) -> bool:
        with AdminClient(self.config) as admin:
            try:
                topic = admin.describe_topics(TopicCollection([self.name]))[self.name].result(TIMEOUT)
                latest = OffsetSpec.latest()  # type: ignore[no-untyped-call]
                request = {TopicPartition(self.name, partition.id): latest for partition in topic.partitions}
                offsets = [future.result(TIMEOUT) for future in admin.list_offsets(request).values()]
            except KafkaException:
                return False
        return len(offsets) == self.partitions


def make_rows(first: int, end: int) -> list[dict[str, int]]:
    return [{"id": number} for number in range(first, end)]
