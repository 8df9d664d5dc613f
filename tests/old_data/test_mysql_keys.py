"""A copy into MySQL continues with a key table of version 3.5.0."""

import pytest

from plugins.sql.writing.writer import RUN_COLUMN
from tests.node.commands.copy.conftest import _home
from tests.plugins.databases import ScratchDatabase
from tests.plugins.mysql.jobs import set_globals
from tests.plugins.mysql.required_keys import REQUIRED, SYNC, copy_rows, name, sink

__all__ = ["_home", "name", "sink"]
pytestmark = pytest.mark.slow


def test_a_key_table_with_only_a_unique_index_keeps_its_keys(name: str, sink: ScratchDatabase) -> None:
    """Version 3.5.0 has created such a table. It must be altered when the key column grows."""
    sink.run("CREATE TABLE items (row_id serial PRIMARY KEY, id int UNIQUE)")
    copy_rows(sink, [{"id": 1}, {"id": 2}], *SYNC)
    where = f"table_schema = DATABASE() AND column_name = '{RUN_COLUMN}'"
    [[table]] = map(dict.values, sink.fetch_rows(f"SELECT table_name FROM information_schema.columns WHERE {where}"))
    sink.run(f"ALTER TABLE {table} DROP PRIMARY KEY, ADD UNIQUE INDEX old (id)")
    with set_globals(sink.server, REQUIRED[name]):
        copy_rows(sink, [{"id": 2}, {"id": 3}], *SYNC)
        sink.run("ALTER TABLE items MODIFY id bigint")
        copy_rows(sink, [{"id": 3}, {"id": 2**40}], *SYNC)
    assert sink.fetch_rows("SELECT id FROM items ORDER BY id") == [{"id": 3}, {"id": 2**40}]
