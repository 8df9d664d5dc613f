"""A change stream goes into a topic as Debezium's events, and the topic into a mirror. SQLite is the model.

Each command takes seconds to start, so CI plays one case for each source, and `make fuzz` plays all.
"""

import contextlib
import itertools
import json
import random
import sqlite3
import uuid
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.combinations.plan import ROUNDS, SEED
from tests.combinations.source_changes import change_source, generate_changes
from tests.combinations.sources import COLUMNS, SOURCES, TABLE, Setup
from tests.support.kafka_copies import ONCE, _home, copy, drop_slots

__all__ = ["_home"]

pytestmark = pytest.mark.core

MAX_READS = 10
"""The broker shows a transaction a moment after its commit, so the first read may be too early."""
_TRANSFORMS: dict[str, tuple[dict[str, Any], str]] = {
    "none": ({}, f"SELECT * FROM {TABLE}"),
    "filter": ({"where": ["qty < 5"]}, f"SELECT * FROM {TABLE} WHERE qty < 5"),
    "computed": ({"compute": {"twice": "qty * 2"}}, f"SELECT *, qty * 2 AS twice FROM {TABLE}"),
    "mask": ({"mask": {"code": "redact"}}, f"SELECT id, qty, city, '***' AS code FROM {TABLE}"),
}
"""The options of the transform `fields`, and the columns that the mirror must then have."""
_EVENTS = {
    "rows": [],
    "truncate": [f"TRUNCATE TABLE {TABLE}"],
    "add_column": [f"ALTER TABLE {TABLE} ADD COLUMN extra integer DEFAULT 7"],
    "rename_column": [f"ALTER TABLE {TABLE} RENAME COLUMN price TO cost"],
}
_PARTS = (("postgresql-changes", "mysql-changes"), ("no-key", "primary-key"), _TRANSFORMS, _EVENTS)
_FIXED_CASES = (
    ("postgresql-changes", "primary-key", "filter", "add_column"),
    ("mysql-changes", "no-key", "computed", "rename_column"),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "key", "transform", "event"), [*itertools.product(*_PARTS)] if ROUNDS else _FIXED_CASES
)
def test_the_mirror_of_a_topic_equals_the_model(
    name: str, key: str, transform: str, event: str, request: pytest.FixtureRequest, kafka: str
) -> None:
    kind = SOURCES[name]
    setup = Setup(
        server=request.getfixturevalue(kind.server), folder=Path.cwd(), has_key=key == "primary-key",
        logs_old_rows=key == "no-key" or transform == "filter", is_incremental=False, reads_all_tables=True,
    )  # fmt: skip
    source = kind.create_table(kind.plugin, setup)
    url = source.locate_table()["url"]
    options, query = _TRANSFORMS[transform]
    topic = f"t{uuid.uuid4().hex[:8]}"
    settings = ["--set=sink.partitions=3", "--table", TABLE]
    settings += [f"--set=transform={json.dumps([{'plugin': 'fields', **options}])}"] if options else []
    once = [word for word in ONCE if word != "--keep-slot" or name == "postgresql-changes"]
    chance = random.Random(f"{SEED} {name} {key} {transform} {event}")
    serials = itertools.count(1)
    with contextlib.closing(sqlite3.connect(":memory:")) as model:
        model.execute(f"CREATE TABLE {TABLE} ({', '.join(COLUMNS)})")
        for statements in ([], _EVENTS[event]):
            change_source(source, model, *statements)
            change_source(source, model, *generate_changes(chance, serials))
            if "the earlier messages lack" in copy(url, f"{kafka}/{topic}", *once, *settings):
                assert event == "add_column"
                copy(url, f"{kafka}/{topic}", *once, *settings, "--full-refresh", "--stream", TABLE, "--yes")
            assert any(_update_mirror(f"{kafka}/{topic}", model.execute(query)) for _ in range(MAX_READS))
    if name == "postgresql-changes":
        drop_slots(url)


def _update_mirror(topic: str, expected: sqlite3.Cursor) -> bool:
    """Copy the topic into the mirror, and return whether that then has the expected rows."""
    copy(topic, "mirror.db", "--sink-table", TABLE)
    columns = ", ".join(column[0] for column in expected.description)
    with contextlib.closing(sqlite3.connect("mirror.db")) as mirror, contextlib.suppress(sqlite3.OperationalError):
        return Counter(mirror.execute(f"SELECT {columns} FROM {TABLE}")) == Counter(expected)
    return False
