"""The example in docs/internals/sink-state-example.md shows the rows that a copy really leaves in the state tables."""

import json
import re
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.docs.terminal import Terminal

PAGE = DOCS / "internals" / "sink-state-example.md"
OMITTED_COLUMNS = {"task", "target"}
RUN_ID = re.compile(r"\d{8}T\d{6}Z-\d+-run-[0-9a-f]+")

Rows = list[dict[str, str]]


def parse_listing(text: str) -> dict[str, Rows]:
    """Return the rows of each table in a listing of the page."""
    tables = {}
    for paragraph in text.replace("\n      ", "").split("\n\n"):
        name, *lines = paragraph.splitlines()
        columns, *rows = ([cell.strip() for cell in line.split("|")] for line in lines)
        tables[name] = [dict(zip(columns, row, strict=True)) for row in rows]
    return tables


def format_value(value: object, runs: list[str]) -> str:
    """Write a value as the page does. Run ids that are new are added to `runs`."""
    if value is None:
        return "NULL"

    text = str(value)
    for run in RUN_ID.findall(text):
        if run not in runs:
            runs.append(run)
        text = text.replace(run, f"RUN{runs.index(run) + 1}")
    return text or "''"


def read_state_tables(runs: list[str]) -> dict[str, Rows]:
    tables = {}
    with closing(sqlite3.connect("copy.db")) as db:
        db.row_factory = sqlite3.Row
        for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND name <> 'orders'"):
            rows = sorted(db.execute(f"SELECT * FROM {name}"), key=lambda row: tuple(row)[:4])
            tables[name] = [{column: format_value(value, runs) for column, value in dict(row).items()} for row in rows]
    return tables


def assert_rows_match(shown: Rows, stored: Rows) -> None:
    assert len(shown) == len(stored), stored
    for shown_row, stored_row in zip(shown, stored, strict=True):
        assert shown_row.keys() == stored_row.keys() - OMITTED_COLUMNS
        assert stored_row.get("target", "orders") == "orders"
        for column, text in shown_row.items():
            pattern = ".*".join(map(re.escape, text.split("…")))
            assert re.fullmatch(pattern, stored_row[column]), (column, stored_row)


@pytest.mark.slow
@pytest.mark.core
def test_the_listings_are_what_a_copy_stores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    terminal = Terminal(capfd)
    steps = zip(*(read_blocks(PAGE, language) for language in ("sql", "sh state", "text")), strict=True)
    runs: list[str] = []
    shown: dict[str, Rows] = {}
    submissions = set()

    for statements, command, listing in steps:
        with closing(sqlite3.connect("shop.db")) as source:
            source.executescript(statements)
        assert terminal.run_line(command.strip()) == 0, terminal.errors

        shown |= parse_listing(listing)  # a listing leaves out the tables that have not changed
        stored = read_state_tables(runs)
        assert shown.keys() == stored.keys()
        for name, rows in stored.items():
            assert_rows_match(shown[name], rows)

        identity = json.loads(stored["_collect_identities"][0]["identity"])
        submissions.add((identity["created_ms"], identity["request"]))

    assert len(runs) == 3
    assert len(submissions) == 1
