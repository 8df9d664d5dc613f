"""Repeated copies by a time: the spelling in which it returns to an API, and rows from the future."""

import functools
import shutil
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pyarrow as pa
import pytest

import collect_node
from tests.node.commands.copy.conftest import locate_state, run_copy
from tests.node.commands.copy.sqlite_files import query_sqlite
from tests.node.commands.copy.timed_api import Api, api, read_ids
from tests.plugins.databases import ScratchDatabase, query_file
from tests.support.waiting import block_until

__all__ = ["api"]


pytestmark = pytest.mark.slow


def copy(source: str, *options: str, mode: str = "upsert", code: int = 0, shows_notes: bool = False) -> str:
    """Copy into out.db, from a fresh home folder so that the state comes from the sink. Returns the warnings."""
    shutil.rmtree(locate_state(), ignore_errors=True)
    key = ["--key", "id"] if mode == "upsert" else []
    quiet = [] if shows_notes else ["--quiet"]
    done = run_copy(source, "out.db", "--incremental", "at", "--write-mode", mode, *quiet, *key, *options)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


SINCE = ("--set", "source.params.since={since}")
UNTIL = ("--set", "source.params.until={until}")


@pytest.mark.parametrize(
    ("first", "late", "sent"),
    [
        pytest.param("2024-06-01 10:00:00", "2024-06-01 09:55:00", "2024-06-01 09:50:00", marks=pytest.mark.core),
        ("2024-06-01T10:00:00.000-0700", "2024-06-01T09:55:00.000-0700", "2024-06-01T09:50:00.000-0700"),
        ("2024-06-02", "2024-06-01", "2024-06-01"),
        (1717236000000, 1717235700000, "1717235400000"),
        ("1717236000.000200", "1717235700.000100", "1717235400.000200"),
    ],
)
def test_lag_keeps_the_spelling_of_the_api(api: Api, first: Any, late: Any, sent: str) -> None:
    for row in ({"id": 1, "at": first}, {"id": 2, "at": late}):
        api.rows.append(row)
        assert copy(api.url, *SINCE, "--set", "incremental.lag=10m") == ""
    assert api.queries[-1] == {"since": sent}
    assert read_ids() == [1, 2]


def test_lag_without_a_key_names_the_option_of_the_command(api: Api) -> None:
    error = " ".join(copy(api.url, "--set", "incremental.lag=1h", mode="append", code=2).split())
    assert "--set incremental.lag: lag reads" in error
    assert "add --key, or leave out lag" in error


def test_a_row_of_tomorrow_is_not_said_to_have_changed(api: Api) -> None:
    api.rows = [{"id": 1, "at": f"{datetime.now(UTC) + timedelta(days=1):%FT%TZ}"}]
    assert "1 left out: dated after the start of the run" in copy(api.url, mode="append", shows_notes=True)


def test_start_and_windows_keep_the_spelling_of_a_local_time(api: Api) -> None:
    now = datetime.now(UTC) + timedelta(hours=9)
    times = [f"{now - timedelta(hours=hours):%Y-%m-%d %H:%M:%S}" for hours in range(50, -1, -1)]
    api.rows = [{"id": number, "at": at} for number, at in enumerate(times)]
    assert copy(api.url, *SINCE, *UNTIL, "--set", f"incremental.start={times[1]}", "--set", "source.window=1d") == ""
    assert read_ids() == list(range(1, 51))


def test_the_steps_of_a_range_keep_its_spelling(api: Api) -> None:
    api.rows = [{"id": day, "at": f"2024-06-0{day} 10:00:00"} for day in range(1, 5)]
    bounds = ["mode=range", "range.field=at", "range.from=2024-06-01 09:00:00", "range.to=2024-06-04 09:00:00"]
    options = [word for setting in [*bounds, "range.step=day"] for word in ("--set", setting)]
    done = run_copy(api.url, "out.db", *SINCE, *UNTIL, *options)
    assert done.returncode == 0, done.stderr
    assert read_ids() == [1, 2, 3]


@pytest.mark.parametrize("since", ["{since}", "{since:%Y/%m/%d %H:%M:%S}"])
def test_a_layout_is_sent_back(api: Api, since: str) -> None:
    for number in (1, 2):
        api.rows.append({"id": number, "at": f"2024/06/2{number} 10:00:00"})
        assert copy(api.url, "--set", f"source.params.since={since}", mode="append") == ""
    assert api.queries[-1] == {"since": "2024/06/21 10:00:00"}
    assert read_ids() == [1, 2]


Insert = Callable[[int, datetime], object]


def create_source(system: str, request: pytest.FixtureRequest) -> tuple[list[str], Insert]:
    """Create an empty table `t`. Returns the arguments that name it, and a function that adds a row."""
    if system == "mongodb":
        import pymongo

        server = request.getfixturevalue("mongodb")
        name = f"future_{id(request)}"
        client: Any = pymongo.MongoClient(server)
        request.addfinalizer(client.close)
        url = urlsplit(server)._replace(path=f"/{name}").geturl()
        return [url], lambda number, at: client[name].t.insert_one({"id": number, "at": at})

    if system in ("sqlite", "duckdb"):
        path = Path(f"in.{system}")
        run = functools.partial(query_sqlite if system == "sqlite" else query_file, path)
        run('CREATE TABLE t (id integer PRIMARY KEY, "at" timestamptz)')
        return [str(path)], lambda number, at: run(f"INSERT INTO t VALUES ({number}, '{at}')")

    if system in ("mariadb", "mysql8"):
        db = ScratchDatabase(request.getfixturevalue(system))
        db.run("CREATE TABLE t (id int PRIMARY KEY, at timestamp(6) NULL)")
        source = [db.url, "--set", "incremental.start=2020-01-01"]  # or a first run warns of late commits
        return source, lambda number, at: db.run(f"INSERT INTO t VALUES ({number}, FROM_UNIXTIME({at.timestamp()}))")

    db = ScratchDatabase(request.getfixturevalue("postgresql"))
    db.run("CREATE TABLE t (id int PRIMARY KEY, at timestamptz)")
    return [db.url], lambda number, at: db.run(f"INSERT INTO t VALUES ({number}, '{at}')")


@pytest.mark.parametrize("mode", ["upsert", "append"])
@pytest.mark.parametrize(
    "system", ["postgresql", "mariadb", "mysql8", pytest.param("mongodb", marks=pytest.mark.core), "sqlite", "duckdb"]
)
def test_a_database_row_from_the_future_hides_nothing(request: pytest.FixtureRequest, system: str, mode: str) -> None:
    """At first the table has only rows from the future. The clock passes one of them."""
    source, insert = create_source(system, request)
    soon = datetime.now(UTC) + timedelta(seconds=5)
    insert(1, soon + timedelta(hours=20))
    insert(2, soon)
    assert copy(*source, mode=mode) == ""
    insert(3, datetime.now(UTC))
    assert copy(*source, mode=mode) == ""
    assert read_ids() == [1, 2, 3]

    block_until(lambda: datetime.now(UTC) > soon)
    for number in (4, 5):
        insert(number, datetime.now(UTC))
        assert copy(*source, mode=mode) == ""
    assert read_ids() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("mode", ["upsert", "append"])
def test_a_future_row_among_many_may_be_corrected(postgresql: str, mode: str) -> None:
    db = ScratchDatabase(postgresql)
    db.run(
        "CREATE TABLE t AS SELECT id, now() - id * interval '1 s' AS at FROM generate_series(1, 30000) AS id",
        "ALTER TABLE t ADD PRIMARY KEY (id)",
        "CREATE INDEX ON t (at)",
        "UPDATE t SET at = now() + interval '30 hours' WHERE id = 15000",
    )
    assert copy(db.url, mode=mode) == ""
    db.run("UPDATE t SET at = now() WHERE id = 15000")
    for number in (30001, 30002):
        db.run(f"INSERT INTO t VALUES ({number}, now())")
        assert copy(db.url, mode=mode) == ""
    new_versions = [15000] if mode == "append" else []
    assert read_ids() == sorted([*range(1, 30003), *new_versions])


@pytest.mark.parametrize("skew", [0, -30, 30])
@pytest.mark.parametrize("mode", ["upsert", "append"])
def test_an_api_row_from_the_future_hides_nothing(api: Api, mode: str, skew: int) -> None:
    """The API's clock decides, not that of the node."""

    def add_row(number: int, hours: float) -> None:
        api.rows.append({"id": number, "at": f"{datetime.now(UTC) + timedelta(hours=skew + hours):%FT%TZ}"})

    api.skew = timedelta(hours=skew)
    add_row(1, -1)
    add_row(2, 5)
    assert ("in the future" in copy(api.url, *SINCE, mode=mode, shows_notes=True)) == (mode == "append")
    add_row(3, 0)
    copy(api.url, *SINCE, mode=mode)
    assert read_ids() == ([1, 3] if mode == "append" else [1, 2, 3])

    api.skew += timedelta(hours=6)
    assert copy(api.url, *SINCE, mode=mode) + copy(api.url, *SINCE, mode=mode) == ""
    assert read_ids() == [1, 2, 3]


def test_a_cursor_in_the_future_stops_until_a_reload(api: Api) -> None:
    """A clock that is corrected leaves the cursor where version 3.1.0 left it after a row from the future."""
    now = datetime.now(UTC)
    api.skew = timedelta(hours=6)
    api.rows = [{"id": 1, "at": f"{now + timedelta(hours=5):%FT%TZ}"}]
    assert copy(api.url, *SINCE) == ""

    api.skew = timedelta()
    api.rows.append({"id": 2, "at": f"{now - timedelta(hours=2):%FT%TZ}"})
    assert "to copy them, repeat the command with --reload" in copy(api.url, *SINCE, code=1)
    assert copy(api.url, *SINCE, "--reload") == ""

    api.rows.append({"id": 3, "at": f"{now - timedelta(hours=1):%FT%TZ}"})
    assert copy(api.url, *SINCE) == ""
    assert read_ids() == [1, 2, 3]


@pytest.mark.parametrize(("mode", "units"), [("upsert", 1), ("upsert", 1000), ("append", 1)])
def test_a_unix_time_from_the_future_hides_nothing(api: Api, mode: str, units: int) -> None:
    """At first the API has only the row from the future."""
    for number, hours in ((1, 5), (2, -2), (3, -1)):
        api.rows.append({"id": number, "at": int((datetime.now(UTC) + timedelta(hours=hours)).timestamp()) * units})
        assert ("in the future" in copy(api.url, *SINCE, mode=mode, shows_notes=True)) == (mode == "append")
    assert read_ids() == ([2, 3] if mode == "append" else [1, 2, 3])

    api.skew = timedelta(hours=6)
    assert copy(api.url, *SINCE, mode=mode) == ""
    assert read_ids() == [1, 2, 3]


@pytest.mark.parametrize("layout", ["%FT%TZ", "%d/%b/%Y:%T +0000"])
def test_a_future_row_of_a_replaced_file_hides_nothing_or_stops(layout: str) -> None:
    def export(*hours: int) -> None:
        now = datetime.now(UTC)
        lines = [f"{number + 10},{now + timedelta(hours=number):{layout}}\n" for number in hours]
        Path("t.csv").write_text("id,at\n" + "".join(lines))

    export(-2, 5)
    assert "future-cursor" in copy("t.csv", mode="append", code=1)
    assert "warning" not in copy("t.csv", "--set", "expect.dismiss=future-cursor", mode="append")
    Path("out.db").unlink()
    assert copy("t.csv") == ""
    export(-1, -2, 5)
    copy("t.csv")
    assert read_ids() == [8, 9, 15]


@pytest.mark.core
@pytest.mark.parametrize("convert", [list, pa.Table.from_pylist])
def test_a_future_row_from_python_waits_and_hides_nothing(convert: Callable[[Any], Any]) -> None:
    now = datetime.now(UTC)
    rows = [{"id": 1, "at": now - timedelta(hours=2)}, {"id": 3, "at": now + timedelta(hours=5)}]

    def copy_rows() -> list[str]:
        return collect_node.copy(
            convert(rows), "out.db", sink_table="t", incremental="at", write_mode="append"
        ).warnings

    assert "in the future" in copy_rows()[0]
    rows.append({"id": 2, "at": now - timedelta(hours=1)})
    copy_rows()
    assert read_ids() == [1, 2]

    rows[1]["at"] = now  # its time has come
    assert copy_rows() == []
    assert read_ids() == [1, 2, 3]
