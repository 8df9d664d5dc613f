"""The times of an API get their type in new columns. Each sink's own client reads them back."""

import json
import random
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
import pyarrow.parquet as pq
import pytest

from collect_node.plugin import Record
from node.spec.toml import format_task_file
from tests.node.commands.copy.conftest import read_result, run_copy
from tests.node.commands.copy.timed_api import Api, api
from tests.plugins.shared.tables.stores import STORES

__all__ = ["api"]
pytestmark = pytest.mark.slow
SQL = ("duckdb", "sqlite", "postgresql", "mysql")
OTHERS = ("sqlalchemy", "clickhouse", "delta", "iceberg", "copied.parquet", "parquet")


class Table(NamedTuple):
    sink: dict[str, Any]
    read_rows: Callable[[], list[Record]]
    read_types: Callable[[], Any]


@pytest.fixture(params=[pytest.param(SQL[0], marks=pytest.mark.core), *SQL[1:], *OTHERS])
def table(_home: None, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Table:
    monkeypatch.chdir(tmp_path)
    name = request.param
    if name.endswith("parquet"):
        return Table(
            {"plugin": "parquet", "path": name},
            lambda: pq.read_table(name).to_pylist(),
            lambda: {field.name: str(field.type) for field in pq.read_table(name).schema},
        )
    store = STORES[name](request.getfixturevalue)
    sink = {"plugin": "sql" if name in SQL else name, **store.locate_table("copied")}
    return Table(sink, lambda: store.read_table("copied"), lambda: store.describe_table("copied"))


def generate_rows(count: int) -> list[Record]:
    chance = random.Random(count)
    rows: list[Record] = []
    for key in range(count):
        zone = timezone(timedelta(minutes=chance.randrange(-720, 841, 15)))
        at = datetime(1950, 1, 1, tzinfo=zone) + timedelta(microseconds=chance.randrange(4 * 10**15))
        spelling = (chance.choice("T "), chance.choice(["minutes", "seconds", "milliseconds", "microseconds"]))
        zoned = at.isoformat(*spelling).replace("+00:00", "Z")
        naive = at.replace(tzinfo=None).isoformat(*spelling)
        day = at.date().isoformat() if key % 5 else None
        rows.append({"id": key, "at": zoned, "naive": naive, "born": day, "mixed": zoned if key else naive})
    return rows


def parse_time(value: str | date | None) -> datetime | None:
    """Some clients give texts, and times in UTC without their zone."""
    if value is None:
        return None
    parsed = datetime.fromisoformat(str(value))
    return parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)


def copy_api(api: Api, sink: dict[str, Any]) -> list[str]:
    Path("task.toml").write_text(format_task_file({"source": {"plugin": "http", "url": api.url}, "sink": sink}))
    result = read_result("task.toml")
    assert (result.warnings, result.changed_values) == ([], {})
    return result.notes


def read_duckdb_types() -> dict[str, str]:
    with duckdb.connect("out.duckdb") as db:
        return {name: kind for name, kind, *_ in db.sql("DESCRIBE t").fetchall()}


def test_new_columns_get_the_type_and_existing_ones_stay_text(api: Api, table: Table) -> None:
    rows = [row | {"earlier": row["at"]} for row in generate_rows(203)]
    api.rows = [{"id": 0, "at": rows[0]["at"], "earlier": "soon"}]
    assert "times: at" in copy_api(api, table.sink)

    api.rows = rows
    copy_api(api, table.sink)
    kinds = {name: str(kind).lower() for name, kind in table.read_types().items()}
    # Through SQLAlchemy, SQLite stores any time of day in a text column.
    expected = {"born"} if table.sink["plugin"] == "sqlalchemy" else {"at", "naive", "born"}
    assert {name for name, kind in kinds.items() if "time" in kind or "date" in kind} == expected
    assert not any(word in kinds["naive"] for word in ("with time zone", "tz=", "timestamptz"))

    for given, stored in zip(rows, sorted(table.read_rows(), key=lambda row: int(row["id"])), strict=True):
        assert (stored["mixed"], stored["earlier"]) == (given["mixed"], given["earlier"])
        for name in ("at", "naive", "born"):
            assert parse_time(stored[name]) == parse_time(given[name])


def test_a_text_sink_keeps_the_spelling(api: Api) -> None:
    api.rows = generate_rows(33)
    assert read_result(api.url, "out.jsonl").notes == []
    assert list(map(json.loads, Path("out.jsonl").read_text().splitlines())) == api.rows


def test_a_later_value_neither_gains_nor_loses_a_zone(api: Api) -> None:
    command = (api.url, "out.duckdb", "--key", "id")
    first: Record = {"id": 0, "at": "2024-01-31T10:00:00Z", "naive": "2024-01-31T10:00:00", "born": "2024-01-31"}
    api.rows = [first]
    read_result(*command)

    misfits = [{"at": first["naive"]}, {"naive": "2024-01-31T10:00:00+02:00"}, {"at": "soon"}, {"born": "2024-02-30"}]
    changes = [*misfits, {"born": first["naive"]}, {"at": "0001-01-01T00:00:00Z"}]
    api.rows = [first | change | {"id": key} for key, change in enumerate(changes, 1)]
    assert read_result(*command, code=3).dead_letters == len(misfits)
    assert read_duckdb_types()["born"] == "TIMESTAMP"
    with duckdb.connect("out.duckdb") as db:
        assert db.sql("SELECT id FROM t ORDER BY id").fetchall() == [(0,), (5,), (6,)]


def test_keys_cursors_and_functions_see_the_text(api: Api) -> None:
    Path("steps.py").write_text("def cut(row):\n    return row | {'zone': row['at'][-6:]}\n")
    command = (api.url, "out.duckdb", "--incremental", "at", "--key", "slot", "--set", "source.params.since={since}")
    at = "2024-01-31T10:00:00.50+02:00"
    api.rows = [{"slot": slot, "at": at} for slot in ("2024-01-31T10:00:00Z", "2024-01-31T11:00:00+01:00")]
    for _ in range(2):
        read_result(*command, "--transform", "steps.py:cut")

    assert api.queries[-1] == {"since": "2024-01-31T09:54:59.50+02:00"}  # the overlap, and a second
    assert read_duckdb_types() == {"slot": "VARCHAR", "at": "TIMESTAMP WITH TIME ZONE", "zone": "VARCHAR"}
    with duckdb.connect("out.duckdb") as db:
        assert db.sql("SELECT zone FROM t").fetchall() == [("+02:00",)] * 2


def test_a_named_type_wins_and_a_filter_changes_nothing(api: Api) -> None:
    api.rows = generate_rows(7)
    notes = read_result(api.url, "out.duckdb", "--set", "sink.types.at=text", "--where", "id < 5").notes
    assert "times: naive, born" in notes
    assert list(read_duckdb_types().values()) == ["BIGINT", "VARCHAR", "TIMESTAMP", "DATE", "VARCHAR"]


def test_quiet_hides_the_notes(api: Api) -> None:
    api.rows = [row | {"closed": None} for row in generate_rows(3)]
    said = run_copy(api.url, "out.duckdb").stderr
    assert all(part in said for part in ("times: at, naive, born\n", "--key id", "no column yet: closed")), said
    assert "warning" not in said
    assert run_copy(api.url, "other.duckdb", "--quiet").stderr == ""
