"""Copies from and to servers outside UTC. The judge is a plain client, whose session has the zone of its server."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND, read_error, read_result, run_copy
from tests.node.time_zones import BERLIN, SHANGHAI, berlin_mysql, create_zoned_database, read_values
from tests.plugins.databases import ScratchDatabase, query_sqlite
from tests.support.following import catch_up
from tests.support.psql import create_database, run_psql, set_defaults

__all__ = ["berlin_mysql"]


pytestmark = pytest.mark.slow
FIRST = 1_729_893_600
"""2024-10-25 22:00 UTC. Berlin repeats an hour 26 hours later."""
ORDERS = f"""
    CREATE TABLE orders (id int PRIMARY KEY, at timestamptz);
    INSERT INTO orders SELECT n, to_timestamp({FIRST} + n * 600.5) FROM generate_series(1, 400) n
"""
ONE_DAY = "at >= '2024-10-27' AND at < '2024-10-28'"
DAY_FILTER = ONE_DAY.replace("at ", '"at" ')
LOCAL_ORDERS = "CREATE TABLE orders (id int PRIMARY KEY, at timestamp)"
LOCAL_TIMES = "SELECT id, at::timestamp FROM orders ORDER BY id"
INCREMENTAL = ("--table", "orders", "--incremental", "at", "--key", "id")


def run_diff(*arguments: str) -> int:
    done = subprocess.run([COMMAND[0], "diff", *arguments], capture_output=True, text=True, check=False)
    sys.stderr.write(done.stdout + done.stderr)
    return done.returncode


def create_mysql_orders(server: str, last: int) -> ScratchDatabase:
    db = ScratchDatabase(server)
    db.run("CREATE TABLE orders (id int PRIMARY KEY, at timestamp(1) NULL)")
    add_mysql_orders(db, range(1, last + 1))
    return db


def add_mysql_orders(db: ScratchDatabase, ids: range) -> None:
    rows = ", ".join(f"({n}, FROM_UNIXTIME({FIRST + n * 600.5}))" for n in ids)
    db.run("SET time_zone = '+00:00'", f"INSERT INTO orders VALUES {rows}")


# ---- queries, views, filters and steps


@pytest.mark.parametrize("zone", [SHANGHAI, pytest.param(BERLIN, marks=pytest.mark.core), "UTC-8"])
def test_postgresql_gives_the_rows_of_psql(postgresql: str, zone: str) -> None:
    views = """;
        INSERT INTO orders VALUES (-1, 'infinity'), (-2, '0044-03-15 12:00 BC'), (-3, '1800-01-01'), (-4, NULL);
        CREATE VIEW days AS SELECT at::date AS day, count(*), max(at), array_agg(at ORDER BY id) FROM orders GROUP BY 1
    """
    shop = create_zoned_database(postgresql, zone, ORDERS + views)
    copy = create_database(postgresql)
    set_defaults(copy, f"TimeZone = '{zone}'")

    query = f"SELECT id, at FROM orders WHERE {ONE_DAY}"
    assert read_result(shop, copy, "--query", query, "--sink-table", "queried").warnings == []
    read_result(shop, copy, "--table", "orders", "--where", DAY_FILTER, "--sink-table", "filtered")
    for table in ("queried", "filtered"):
        assert run_psql(copy, f"SELECT id, at FROM {table} ORDER BY 1") == run_psql(shop, f"{query} ORDER BY 1")

    # An expression makes the source decode its values, instead of passing them through.
    views_and_tables = (
        "--table",
        "days",
        "--table",
        "orders",
        "--set",
        'streams.days.transform=[{"plugin": "fields", "where": "true"}]',
    )
    read_result(shop, copy, *views_and_tables)
    for table in ("days", "orders"):
        assert run_psql(copy, f"SELECT * FROM {table} ORDER BY 1") == run_psql(
            shop, f"SELECT * FROM {table} ORDER BY 1"
        )
    assert run_diff(shop, copy, "--table", "days") == 0


def test_mysql_gives_the_rows_of_its_client(berlin_mysql: str) -> None:
    shop = create_mysql_orders(berlin_mysql, 400)
    shop.run("CREATE VIEW days AS SELECT CAST(date(at) AS char) AS day, count(*) AS n FROM orders GROUP BY 1")
    read_result(shop.url, "m.db", "--table", "days", "--table", "orders")
    assert query_sqlite(Path("m.db"), "SELECT * FROM days ORDER BY 1") == read_values(
        shop, "SELECT * FROM days ORDER BY 1"
    )
    seconds = [(FIRST + int(n * 600.5),) for n in range(1, 401)]
    assert query_sqlite(Path("m.db"), "SELECT CAST(strftime('%s', at) AS int) FROM orders ORDER BY id") == seconds

    read_result(shop.url, "m.db", "--table", "orders", "--where", DAY_FILTER, "--sink-table", "t")
    expected = read_values(shop, f"SELECT id FROM orders WHERE {ONE_DAY} ORDER BY 1")
    assert query_sqlite(Path("m.db"), "SELECT id FROM t ORDER BY 1") == expected


def test_a_cursor_of_a_mysql_query_passes_the_repeated_hour(berlin_mysql: str) -> None:
    shop = create_mysql_orders(berlin_mysql, 159)  # it ends at half past two, in summer time
    copy = ScratchDatabase(berlin_mysql)
    shop.run("CREATE VIEW all_orders AS SELECT * FROM orders")
    query = ("--query", f"SELECT id, at FROM all_orders WHERE {ONE_DAY}", "--sink-table", "t")
    needs_utc = "MariaDB" not in str(shop.fetch_rows("SELECT version()"))
    day = "UNIX_TIMESTAMP(at) DIV 86400 = datediff('2024-10-27', '1970-01-01')" if needs_utc else ONE_DAY

    for ids in (range(160, 164), range(164, 400), range(400, 401)):
        result = read_result(shop.url, copy.url, *query, "--incremental", "at", "--write-mode", "append")
        assert any("is read in UTC" in text for text in result.warnings) == needs_utc
        expected = read_values(shop, f"SELECT id, UNIX_TIMESTAMP(at) FROM orders WHERE {day} ORDER BY 1")
        assert read_values(copy, "SELECT id, UNIX_TIMESTAMP(at) FROM t ORDER BY 1") == expected
        add_mysql_orders(shop, ids)


def test_a_mysql_step_and_a_local_time_have_the_zone_of_the_server(berlin_mysql: str) -> None:
    copy = ScratchDatabase(berlin_mysql)
    copy.run("CREATE TABLE t (id int PRIMARY KEY, at timestamp NULL)")
    Path("t.csv").write_text("id,at\n1,2024-01-01 00:30:00\n2,2024-07-01 00:30:00\n")
    step = 'steps=[{"sql": "CREATE TABLE hours AS SELECT hour(at) AS hour FROM t"}]'
    result = read_result("t.csv", copy.url, "--set", step)
    assert f"times without a zone are read in the time zone {BERLIN}" in result.notes
    assert read_values(copy, "SELECT hour(at) FROM t UNION ALL SELECT hour FROM hours") == [(0,)] * 4


# ---- conversions


@pytest.mark.parametrize("rows", [8, 2000])
def test_local_times_become_the_instants_that_psql_stores(postgresql: str, rows: int) -> None:
    times = ["2024-03-31 02:30:00", "2024-10-27 02:30:00", "1850-01-01 00:00:00", "2999-07-01 12:00:00.5"] * (rows // 4)
    Path("t.csv").write_text("id,at,day\n" + "".join(f"{n},{time},{time[:10]}\n" for n, time in enumerate(times)))
    table = "CREATE TABLE t (id int PRIMARY KEY, at timestamptz, day timestamptz); CREATE TABLE oracle (LIKE t)"
    copy = create_zoned_database(postgresql, BERLIN, table)
    run_psql(copy, r"\copy oracle FROM t.csv CSV HEADER")

    result = read_result("t.csv", copy)
    assert run_psql(copy, "SELECT * FROM t ORDER BY 1") == run_psql(copy, "SELECT * FROM oracle ORDER BY 1")
    assert f"times without a zone are read in the time zone {BERLIN}" in result.notes
    assert result.changed_values == {f"at: a time lies in an hour that is skipped in {BERLIN}": rows // 4}
    assert run_diff("t.csv", copy) == 0


def test_an_older_line_does_not_replace_a_converted_row(postgresql: str) -> None:
    copy = create_zoned_database(postgresql, SHANGHAI, "CREATE TABLE t (id int PRIMARY KEY, at timestamptz)")
    for name, hour in (("a", 12), ("b", 11)):
        Path(f"{name}.csv").write_text(f"id,at\n1,2024-01-01 {hour}:00:00\n")
        read_result("*.csv", copy, "--sink-table", "t", "--incremental", "at", "--key", "id")
    assert run_psql(copy, "SELECT at::time FROM t") == ["12:00:00"]


def test_mysql_gets_local_times_unless_an_hour_would_repeat(postgresql: str, mariadb: str) -> None:
    select = "SELECT concat(id, '|', date_format(at, '%Y-%m-%d %T')) FROM orders ORDER BY id"
    for zone, used, options in (
        (SHANGHAI, SHANGHAI, ()),
        (BERLIN, "UTC", ()),
        (SHANGHAI, BERLIN, ("--set", f"data_timezone={BERLIN}")),
    ):
        shop = create_zoned_database(postgresql, zone, ORDERS)
        copy = ScratchDatabase(mariadb)
        result = read_result(shop, copy.url, *options)
        expected = run_psql(shop, f"SELECT id, date_trunc('second', at AT TIME ZONE '{used}') FROM orders ORDER BY id")
        assert [text for (text,) in read_values(copy, select)] == expected
        assert any(f"stored without one in the time zone {used}" in note for note in result.notes)
        assert run_diff(shop, copy.url) == 0


def test_two_keys_in_the_repeated_hour_do_not_become_one(postgresql: str) -> None:
    shop = create_zoned_database(postgresql, BERLIN, ORDERS)
    copy = create_database(postgresql, "CREATE TABLE orders (id int, at timestamp PRIMARY KEY)")
    result = read_result(shop, copy, "--table", "orders", "--key", "at", code=3)
    letters = Path(result.dead_letters_file or "").read_text().splitlines()
    repeated = run_psql(
        shop, "SELECT id FROM orders WHERE date_trunc('hour', at::timestamp) = '2024-10-27 02:00' ORDER BY 1"
    )
    assert sorted(str(json.loads(line)["record"]["id"]) for line in letters) == repeated


def test_deletes_and_repairs_find_a_converted_key(postgresql: str) -> None:
    shop = create_zoned_database(
        postgresql, SHANGHAI, f"{ORDERS}; ALTER TABLE orders DROP CONSTRAINT orders_pkey, ADD PRIMARY KEY (at)"
    )
    copy = create_database(postgresql, "CREATE TABLE orders (id int, at timestamp PRIMARY KEY)")
    for _ in range(2):
        run_psql(shop, "DELETE FROM orders WHERE id = (SELECT min(id) FROM orders)")
        result = read_result(shop, copy, "--table", "orders", "--incremental", "at", "--set", "sink.on_delete=delete")
        assert (result.warnings, run_psql(copy, LOCAL_TIMES)) == ([], run_psql(shop, LOCAL_TIMES))

    run_psql(copy, "DELETE FROM orders WHERE id = 7; UPDATE orders SET id = 0 WHERE id = 9")
    assert run_diff(shop, copy, "--table", "orders", "--repair", "--yes") == 0
    assert run_psql(copy, LOCAL_TIMES) == run_psql(shop, LOCAL_TIMES)


def test_rows_that_a_restore_has_lost_are_read_from_the_right_instant(postgresql: str) -> None:
    shop = create_zoned_database(postgresql, SHANGHAI, ORDERS)
    copy = create_database(postgresql, LOCAL_ORDERS)
    read_result(shop, copy, *INCREMENTAL)
    run_psql(copy, "DELETE FROM orders WHERE id > 300")
    read_result(shop, copy, *INCREMENTAL)
    assert run_psql(copy, LOCAL_TIMES) == run_psql(shop, LOCAL_TIMES)


# ---- one table, one zone


def test_a_table_keeps_its_zone_and_says_so_once(postgresql: str) -> None:
    """A table that was begun in UTC has the same state as one that version 3.2.0 has written."""
    shop = create_database(postgresql, ORDERS)
    copy = create_database(postgresql, LOCAL_ORDERS)
    read_result(shop, copy, *INCREMENTAL)
    assert "time_zones" not in "".join(run_psql(copy, "SELECT identity FROM _collect._collect_identities"))
    set_defaults(shop, f"TimeZone = '{SHANGHAI}'")

    warnings = []
    for number in range(401, 404):
        shutil.rmtree(Path.home())
        run_psql(shop, f"INSERT INTO orders VALUES ({number}, to_timestamp({FIRST} + {number} * 700))")
        warnings.append(read_result(shop, copy, *INCREMENTAL).warnings)
    assert [len(texts) for texts in warnings] == [1, 0, 0]
    assert f"data_timezone={SHANGHAI}" in warnings[0][0]

    read_result(shop, copy, "--table", "orders", "--key", "id", "--write-mode", "upsert", "--set", "name=another")
    assert run_psql(copy, LOCAL_TIMES) == run_psql(shop, f"SET TimeZone = UTC; {LOCAL_TIMES}")
    assert run_diff(shop, copy, "--table", "orders") == 0


def test_a_stated_zone_needs_a_refresh(postgresql: str) -> None:
    shop = create_database(postgresql, ORDERS)
    copy = create_database(postgresql, LOCAL_ORDERS)
    read_result(shop, copy, *INCREMENTAL)
    stated = (*INCREMENTAL, "--set", "data_timezone=+05:30")
    assert "--full-refresh" in read_error(shop, copy, *stated)[1]

    read_result(shop, copy, *stated, "--full-refresh", "--yes")
    assert run_psql(copy, LOCAL_TIMES) == run_psql(shop, f"SET TimeZone = 'Asia/Kolkata'; {LOCAL_TIMES}")
    assert "data_timezone" in read_error(shop, copy, "--set", "data_timezone=Mars", code=2)[1]


@pytest.mark.parametrize(
    "options", [("--query", f"SELECT * FROM orders WHERE {ONE_DAY}", "--sink-table", "orders"), ("--where", DAY_FILTER)]
)
def test_a_replaced_copy_keeps_its_zone(postgresql: str, options: tuple[str, ...]) -> None:
    shop = create_zoned_database(postgresql, SHANGHAI, ORDERS)
    expected = [(int(text),) for text in run_psql(shop, f"SELECT id FROM orders WHERE {ONE_DAY} ORDER BY 1")]
    warnings = []
    for _ in range(3):
        warnings.append(len(read_result(shop, "m.db", *options).warnings))
        assert query_sqlite(Path("m.db"), "SELECT id FROM orders ORDER BY 1") == expected
        set_defaults(shop, "TimeZone = UTC")
    assert warnings == [0, 1, 0]


@pytest.mark.parametrize("is_copied_before", [False, True])
def test_change_capture_keeps_the_zone_of_its_tables(postgresql_logical: str, *, is_copied_before: bool) -> None:
    shop = create_zoned_database(postgresql_logical, SHANGHAI, ORDERS)
    copy = create_database(postgresql_logical, LOCAL_ORDERS)
    if is_copied_before:
        read_result(shop, copy, "--key", "id")
        set_defaults(shop, "TimeZone = 'Asia/Tokyo'")
    try:
        catch_up(shop, copy, "--yes")
        if not is_copied_before:
            set_defaults(shop, f"TimeZone = '{BERLIN}'")
            run_psql(shop, "UPDATE orders SET at = at + interval '1 minute' WHERE id < 9")
            catch_up(shop, copy)
    finally:
        own = "database = current_database() AND NOT active"
        run_psql(shop, f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE {own}")
    assert run_psql(copy, LOCAL_TIMES) == run_psql(shop, f"SET TimeZone = '{SHANGHAI}'; {LOCAL_TIMES}")
    assert run_diff(shop, copy) == 0


def test_a_start_without_an_offset_is_noted_once(postgresql: str) -> None:
    shop = create_zoned_database(postgresql, SHANGHAI, ORDERS)

    def list_notes(sink: str, start: str) -> list[str]:
        result = read_result(shop, sink, *INCREMENTAL, "--set", f'incremental.start="{start}"')
        return [note for note in result.notes if "incremental.start" in note]

    (note,) = list_notes("utc.db", "2024-10-27")
    assert "begins at 2024-10-27T08:00:00+08:00" in note
    assert note.endswith("as in 2024-10-27T00:00:00+08:00")
    assert not list_notes("utc.db", "2024-10-27")
    assert not list_notes("local.db", "2024-10-27T00:00:00+08:00")

    run_psql(shop, "CREATE TABLE later AS TABLE orders; ALTER TABLE later ADD PRIMARY KEY (id)")
    notes = read_result(shop, "all.db", "--incremental", "at", "--set", 'incremental.start="2024-10-27"').notes
    assert note in notes


def list_noted_defaults(*arguments: str) -> list[str]:
    warnings = read_result(*arguments).warnings
    columns = re.findall(rf"default of t\.(\w+) gives the time in UTC, [^;]* {BERLIN}", str(warnings))
    assert len(columns) == len(warnings)
    return sorted(columns)


@pytest.mark.parametrize(("mode", "rows"), [("append", 2), ("upsert", 2), ("replace", 30_000)])
def test_a_default_that_gives_utc_is_noted_once(postgresql: str, mode: str, rows: int) -> None:
    table = """CREATE TABLE t (
        id int PRIMARY KEY, given timestamp DEFAULT now(), empty timestamp NOT NULL DEFAULT LOCALTIMESTAMP,
        loaded timestamp(3) DEFAULT CURRENT_TIMESTAMP, zoned timestamptz DEFAULT now(),
        stated timestamp DEFAULT (now() AT TIME ZONE 'UTC'), fixed timestamp DEFAULT '2020-01-01')"""
    values = f"SELECT generate_series(1, {rows}) AS id, LOCALTIMESTAMP AS given"
    shop = create_database(postgresql, f"CREATE TABLE t AS {values}; ALTER TABLE t ADD PRIMARY KEY (id)")
    copy = create_zoned_database(postgresql, BERLIN, table)

    assert list_noted_defaults(shop, copy, "--write-mode", mode) == ["empty", "loaded"]
    assert not run_psql(copy, "SELECT id FROM t WHERE loaded <> stated::timestamp(3)")
    run_psql(shop, "UPDATE t SET id = -id")
    assert list_noted_defaults(shop, copy, "--write-mode", mode) == []
    assert "UTC" not in run_copy(shop, create_database(postgresql, table), "--write-mode", mode).stderr


def test_a_default_for_a_missing_field_is_noted(postgresql: str) -> None:
    copy = create_zoned_database(postgresql, BERLIN, "CREATE TABLE t (id int, at timestamp NOT NULL DEFAULT now())")
    Path("t.jsonl").write_text('{"id": 1, "at": "2024-01-01T10:00:00"}\n{"id": 2}\n')
    assert list_noted_defaults("t.jsonl", copy) == ["at"]


def test_a_mysql_default_that_gives_utc_is_noted_once(berlin_mysql: str) -> None:
    copy = ScratchDatabase(berlin_mysql)
    copy.run("""CREATE TABLE t (
        id int PRIMARY KEY, loaded datetime(3) DEFAULT now(3), changed datetime ON UPDATE CURRENT_TIMESTAMP,
        zoned timestamp DEFAULT CURRENT_TIMESTAMP, stated datetime DEFAULT (utc_timestamp()))""")
    for number, expected in enumerate([["changed", "loaded"], []]):
        Path("t.csv").write_text(f"id\n{number}\n")
        assert list_noted_defaults("t.csv", copy.url, "--key", "id") == expected


def test_a_followed_copy_prints_each_note_once(postgresql_logical: str) -> None:
    shop = create_zoned_database(postgresql_logical, SHANGHAI, f"{ORDERS}; ALTER TABLE orders ADD host inet")
    printed = run_copy(shop, "m.db", "--follow", "--set", "source.idle_timeout=2").stderr
    assert printed.count("Stored as another type") == 1, printed
