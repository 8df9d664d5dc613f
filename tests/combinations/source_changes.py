"""Generates inserts, updates and deletes, and applies them to both a source and the model."""

import itertools
import random
import sqlite3
from collections.abc import Iterator

from tests.combinations.sources import TABLE, SourceTable, to_sqlite


def generate_changes(chance: random.Random, serials: Iterator[int]) -> Iterator[str]:
    """Insert rows, and then update, delete and move some of all rows."""
    for serial in itertools.islice(serials, 20):
        note = chance.choice(["NULL", "''", "'é '", "'it''s'", '\'{"a": 1, "a": 2}\''])
        yield f"INSERT INTO {TABLE} (id, code, qty, note) VALUES ({serial}, 'c{serial}', {chance.randrange(9)}, {note})"
    yield f"UPDATE {TABLE} SET qty = qty + 1, city = 'Köln' WHERE qty < {chance.randrange(9)}"
    yield f"DELETE FROM {TABLE} WHERE qty = {chance.randrange(9)}"
    yield f"UPDATE {TABLE} SET id = -id WHERE qty = {chance.randrange(9)}"


def change_source(source: SourceTable, model: sqlite3.Connection, *statements: str) -> None:
    source.apply_change(statements, [])
    for statement in statements:
        model.execute(to_sqlite(statement))
