"""`collect migrate` with the parts and events that it has. The same statements on SQLite are the model.

Each command takes seconds to start, so CI plays one case for each source, and `make fuzz` plays all.
"""

import contextlib
import itertools
import json
import random
import re
import sqlite3
from pathlib import Path

import pytest

from tests.combinations.history import count_rows
from tests.combinations.plan import ROUNDS, SEED
from tests.combinations.source_changes import change_source, generate_changes
from tests.combinations.sources import COLUMNS, SOURCES, TABLE, Setup
from tests.node.commands.migrate.conftest import _home, create_sink, run_migration, start_migration
from tests.support.psql import run_psql

__all__ = ["_home"]

pytestmark = pytest.mark.core

_PARTS = (
    ("postgresql", "sqlite", "postgresql-changes", "mysql-changes"),
    ("no-key", "primary-key"),
    ("our-table", "user-table"),
    ("rows", "truncate", "add_column", "rename_column", "rename_table"),
)
_FIXED_CASES = (
    ("sqlite", "no-key", "our-table", "rows"),
    ("postgresql-changes", "no-key", "user-table", "truncate"),
    ("mysql-changes", "primary-key", "our-table", "rows"),
)
_SCHEMA_EVENTS = {
    "add_column": f"ALTER TABLE {TABLE} ADD COLUMN extra integer",
    "rename_column": f"ALTER TABLE {TABLE} RENAME COLUMN note TO remark",
    "rename_table": f"ALTER TABLE {TABLE} RENAME TO goods",
}
"""The only events that may stop a migration, and they must."""


def list_cases() -> list[tuple[str, ...]]:
    cases = itertools.product(*_PARTS) if ROUNDS else _FIXED_CASES
    return [case for case in cases if SOURCES[case[0]].kind == "changes" or case[3] == "rows"]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "key", "table", "event"), list_cases())
def test_a_migration_equals_the_model(
    name: str, key: str, table: str, event: str, request: pytest.FixtureRequest, postgresql: str
) -> None:
    kind = SOURCES[name]
    follows = kind.kind == "changes"
    server = kind.server and request.getfixturevalue(kind.server)
    setup = Setup(
        server=server, folder=Path.cwd(), has_key=key == "primary-key", logs_old_rows=key == "no-key",
        is_incremental=False, reads_all_tables=True,
    )  # fmt: skip
    source = kind.create_table(kind.plugin, setup)
    address = source.locate_table().get("url", "source.db")
    columns = ", ".join(f"{column} {declaration}" for column, declaration in COLUMNS.items())
    seeded = f"CREATE TABLE {TABLE} ({columns}, PRIMARY KEY (id)); INSERT INTO {TABLE} VALUES (0, 'seed')"
    sink = create_sink(postgresql, seeded if table == "user-table" else "")
    chance = random.Random(f"{SEED} {name} {key} {table} {event}")
    serials = itertools.count(1)
    with contextlib.closing(sqlite3.connect(":memory:")) as model:
        model.row_factory = sqlite3.Row
        model.execute(f"CREATE TABLE {TABLE} ({', '.join(COLUMNS)})")
        change_source(source, model, *generate_changes(chance, serials))
        with start_migration(
            address, sink, "--yes", f"--accept=sink-rows:{TABLE}", *["--follow"] * follows
        ) as migration:
            if follows:
                migration.wait_until_ready()
                truncation = [f"TRUNCATE TABLE {TABLE}"] * (event == "truncate")
                change_source(source, model, *truncation, *generate_changes(chance, serials))
            if event in _SCHEMA_EVENTS:
                source.apply_change([_SCHEMA_EVENTS[event]], [])
                assert re.search("schema of the source has changed|cannot be followed", migration.wait_for_end(1))
                run_migration(address, sink, "--give-up", "--yes")
                return
            if follows:
                run_migration(address, sink, "--cut-over")
            is_translated = table != "user-table" and not address.startswith("postgresql")
            assert ("The rows are equal" if is_translated else "Safe to switch") in migration.wait_for_end(0)
        expected = count_rows(map(dict, model.execute(f"SELECT * FROM {TABLE}")))
    [rows] = run_psql(sink, f"SELECT jsonb_agg({TABLE}) FROM {TABLE}")
    assert count_rows(json.loads(rows)) == expected
