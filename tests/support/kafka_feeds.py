"""A new database whose changes `collect copy` sends to Kafka."""

import json
import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from tests.plugins.databases import ScratchDatabase
from tests.plugins.kafka import events
from tests.support.kafka_copies import copy, drop_slots

SERVERS = {"postgresql": "postgresql_logical", "mysql": "mysql8"}
ONCE = ("--follow", "--set=source.idle_timeout=0.1")


class Feed:
    """A new database whose changes go to Kafka. `arguments`: its `collect copy`, without `--follow`."""

    def __init__(self, server: str, broker: str) -> None:
        self.database = ScratchDatabase(server)
        self.broker = broker
        self.is_postgresql = server.startswith("postgresql")
        self.prefix = f"t{uuid.uuid4().hex[:8]}"
        self.arguments = [self.database.url, broker, *["--keep-slot"] * self.is_postgresql]
        self.set_options({"sink.topic_prefix": self.prefix})

    def set_options(self, options: dict[str, Any]) -> None:
        for name, value in options.items():
            self.arguments.append(f"--set={name}={value if isinstance(value, str) else json.dumps(value)}")

    def create_table(self, name: str, columns: str) -> None:
        identity = [f"ALTER TABLE {name} REPLICA IDENTITY FULL"] * self.is_postgresql
        self.database.run(f"CREATE TABLE {name} ({columns})", *identity)

    def send_changes(self, *statements: str) -> str:
        """Run the statements and then the command, and return its output."""
        self.database.run(*statements)
        return copy(*self.arguments, *ONCE)

    def name_topic(self, table: str) -> str:
        return f"{self.prefix}.{'public' if self.is_postgresql else self.database.name}.{table}"

    def read_messages(self, table: str, count: int) -> list[events.Message]:
        return events.wait_for_events(self.broker, self.name_topic(table), count)

    def read_events(self, table: str, count: int) -> list[Any]:
        """Return `op`, `before` and `after` of events without a schema, and None for each tombstone."""
        values = [json.loads(message.value or "null") for message in self.read_messages(table, count)]
        return [value and (value["op"], value["before"], value["after"]) for value in values]


@pytest.fixture(params=SERVERS)
def feed(request: pytest.FixtureRequest, kafka: str) -> Iterator[Feed]:
    yield (own := Feed(request.getfixturevalue(SERVERS[request.param]), kafka))
    if own.is_postgresql:
        drop_slots(own.database.url)
