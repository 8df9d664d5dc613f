"""A task that uses `{due}` meets each sink, each way to keep other days, and each transform."""

import contextlib
import hmac
import json
import os
import random
import sqlite3
import subprocess
from pathlib import Path

import pytest

from tests.combinations.cases import GROUP_SINKS
from tests.combinations.days import TRANSFORMS, WRITES
from tests.combinations.plan import SEED
from tests.combinations.transforms import MASK_KEY, MASK_SECRET
from tests.node.commands.copy.conftest import COMMAND
from tests.plugins.shared.tables.stores import STORES
from tests.support.waiting import HANG_TIMEOUT

pytestmark = pytest.mark.slow

COLUMNS = ("id", "day", "version", "email")
DAYS = ("2026-03-07", "2026-03-08", "2026-03-09")
CASES = [
    pytest.param(
        sink,
        write,
        [*TRANSFORMS][(row + column + SEED) % len(TRANSFORMS)],
        marks=[pytest.mark.core] if sink == "postgresql" else [],
    )
    for row, sink in enumerate(STORES)
    for column, write in enumerate(("append", "upsert", "replace-by"))
    if write != "replace-by" or sink in GROUP_SINKS
]


@pytest.mark.parametrize(("sink", "write", "transform"), CASES)
def test_days_in_any_order_equal_the_model(
    sink: str, write: str, transform: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Each call reads one day of a table whose rows have changed meanwhile. The last call repeats the first day."""
    store = STORES[sink](request.getfixturevalue)
    options = store.locate_table("")
    if sink in ("delta", "iceberg"):
        address = f"{sink}:./"
    else:
        address = options.get("path") or options["url"].replace("sqlite:", "sqlite+pysqlite:")
    write_options, replaced = WRITES[write]
    transform_options, select = TRANSFORMS[transform]
    days = random.Random(f"{sink} {write} {SEED}").sample(DAYS, len(DAYS))

    with contextlib.closing(sqlite3.connect(tmp_path / "source.db", isolation_level=None)) as db:
        db.create_function("hmac", 1, lambda text: hmac.digest(MASK_KEY.encode(), text.encode(), "sha256").hex())
        db.execute("CREATE TABLE items (id integer PRIMARY KEY, day text, version integer, email text)")
        db.execute("CREATE TEMP TABLE model (id, day, version, email)")
        db.executemany("INSERT INTO items VALUES (?, ?, 0, ?)", [(n, DAYS[n // 4], f"{n}@shop") for n in range(12)])

        for number, day in enumerate((*days, days[0])):
            db.execute("UPDATE items SET version = version + 1")
            db.execute("DELETE FROM items WHERE id = (SELECT min(id) FROM items WHERE day = ?)", [day])
            arguments = ["source.db", address, "--table=items", "--where=day = {due:%F}", f"--due={day}"]
            if write == "append" and number == len(days):  # an append of a loaded day asks first
                arguments.append("--yes")
            done = subprocess.run(
                [*COMMAND, *arguments, *write_options, *transform_options, "--output=json"],
                cwd=tmp_path, env=os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), MASK_SECRET: MASK_KEY},
                input="", capture_output=True, text=True, check=False, timeout=HANG_TIMEOUT,
            )  # fmt: skip
            result = json.loads(done.stdout)
            assert (result["state"], result["warnings"]) == ("succeeded", []), done.stderr

            rows = select.format(f"(SELECT * FROM items WHERE day = '{day}')")
            db.executescript(
                f"""CREATE TEMP TABLE batch AS {rows}; DELETE FROM model WHERE {replaced};
                    INSERT INTO model SELECT * FROM batch; DROP TABLE batch"""
            )
            stored = [tuple(row[column] for column in COLUMNS) for row in store.read_table("items")]
            assert sorted(stored) == sorted(db.execute("SELECT * FROM model"))
