"""Creates a source database in any SQL system, and checks that numbers in JSON columns survive a copy."""

import contextlib
import json
import random
import sqlite3
import struct

import duckdb
import pytest

from tests.node.commands.copy.conftest import read_result
from tests.plugins.databases import ScratchDatabase
from tests.support.psql import create_database, run_psql


def create_shop(system: str, request: pytest.FixtureRequest, statements: list[str]) -> str:
    if system == "sqlite":
        with contextlib.closing(sqlite3.connect("source.db")) as file:
            file.executescript(";".join(statements))
        return "source.db"
    if system == "duckdb":
        with duckdb.connect("source.duckdb") as db:
            db.execute(";".join(statements))
        return "source.duckdb"
    shop = ScratchDatabase(request.getfixturevalue(system))
    shop.run(*statements)
    return shop.url


def check_json_doubles(postgresql: str, copy: ScratchDatabase, *options: str) -> None:
    generator = random.Random(2)
    extreme = [struct.unpack("d", generator.randbytes(8))[0] for _ in range(2000)]
    doubles = [value for value in extreme if abs(value) < float("inf")] + [5e-324, 1e23, 1.5e300, -0.0]
    doubles += [generator.uniform(-100, 100) for _ in range(2000)]
    documents = [{"n": doubles[start::40], f'"{doubles[start]}': f"\\{doubles[start]}"} for start in range(40)]
    shop = create_database(postgresql, "CREATE TABLE marks (id int PRIMARY KEY, scores json)")
    for number, document in enumerate(documents):
        run_psql(shop, f"INSERT INTO marks VALUES ({number}, '{json.dumps(document)}')")
    run_psql(shop, "INSERT INTO marks VALUES (99, '[0.12345678901234567890]')")
    (warning,) = read_result(shop, copy.url, *options, code=3).warnings
    assert warning.startswith("marks: 1 rejected: ")
    assert "MySQL would round the number 0.1234" in warning
    rows = copy.fetch_rows("SELECT CAST(scores AS CHAR) AS scores FROM marks ORDER BY id")
    assert [json.loads(row["scores"]) for row in rows] == documents
