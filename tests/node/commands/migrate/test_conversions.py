"""The sink's type chooses a conversion, which the plan, the load, the log and the comparison share."""

import contextlib
import sqlite3

import pytest

from tests.node.commands.migrate.conftest import (
    create_sink,
    list_problems,
    read_report,
    run_application,
    start_migration,
)
from tests.plugins.databases import ScratchDatabase
from tests.support.psql import create_database, run_psql

FORMS = [
    ("BLOB", "CAST('Größe' AS BLOB)", "varchar(5)", "'Größe'", "conversion"),
    ("TEXT", "iif(n % 2, 'ä', CAST('ä' AS BLOB))", "text", "'ä'", "conversion"),
    ("BLOB", "CAST('[1]' AS BLOB)", "jsonb", "'[1]'", "conversion"),
    ("TEXT", "'YWJj'", "bytea", "'YWJj'", "conversion"),
    ("BLOB", "iif(n % 2, 'a', x'61')", "bytea", "'a'", "conversion"),
    ("TEXT", "'20240229235958'", "timestamptz", "'2024-02-29 23:59:58Z'", "conversion"),
    ("INT", "1700000000 + n", "timestamptz", "to_timestamp(1700000000 + id)", "conversion"),
    (
        "DATETIME",
        "iif(n % 2, 1700000000123, '2023-11-14 22:13:20.123')",
        "timestamp(3)",
        "'2023-11-14 22:13:20.123'",
        "conversion",
    ),
    ("DATETIME", "'2023-11-14 22:13:20'", "int", "1700000000", "conversion"),
    ("DATETIME", "'2023-11-14 22:13:20'", "char(14)", "'20231114221320'", "conversion"),
    ("DATETIME", "'2023-11-14 22:13:20'", "bigint", "1700000000000", "milliseconds"),
    ("INT", "-86400", "date", "'1969-12-31'", "seconds"),
    (
        "DATETIME",
        "'2024-02-03 04:05:06.123456789+01:00'",
        "timestamptz",
        "'2024-02-03 03:05:06.123456789Z'",
        "rounding",
    ),
    ("REAL", "0.1 + 0.2", "numeric(5, 2)", "0.3", "rounding"),
    ("BIGINT", "-90000000001 * n", "interval", "interval '-25:00:00.000001' * id", "microseconds"),
    ("REAL", "1.5", "interval", "'1.5 seconds'", "seconds"),
    ("BLOB", "x'ff112233445566778899aabbccddee00'", "uuid", "'ff112233-4455-6677-8899-aabbccddee00'", "byte-order"),
]
"""The type in SQLite, the value in row `n`, the same two in PostgreSQL, and the kind of the finding."""


@pytest.mark.slow
@pytest.mark.parametrize("rows", [pytest.param(2, marks=pytest.mark.core), 11_000])
def test_the_same_value_arrives_in_the_form_of_the_sink(postgresql: str, rows: int) -> None:
    given, values, stored, expected, kinds = zip(*FORMS, strict=True)
    old, new = (", ".join(f"c{n} {name}" for n, name in enumerate(names)) for names in (given, stored))
    with contextlib.closing(sqlite3.connect("old.db")) as db:
        db.executescript(f"""
            CREATE TABLE t (id INTEGER PRIMARY KEY, {old});
            WITH numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT {rows})
            INSERT INTO t SELECT n, {", ".join(values)} FROM numbers;
            CREATE TABLE plain AS SELECT id, c0, c3, c6 FROM t""")
    plain = "CREATE TABLE plain (id int, c0 text, c3 bytea, c6 timestamptz)"
    sink = create_sink(postgresql, f"CREATE TABLE t (id int PRIMARY KEY, {new}); {plain}")
    names = [f"{kind}:t.c{n}" for n, kind in enumerate(kinds)]
    losses = [name for name in names if not name.startswith("conversion")]
    report = read_report("old.db", sink, *(f"--accept={name}" for name in losses))
    assert sorted(finding.name for finding in report.accepted) == sorted(losses)
    notes = {note.name: note.message for note in report.notes}
    assert notes.keys() >= {*names} - {*losses}
    assert "1700000001 -> 2023-11-14 22:13:21" in notes["conversion:t.c6"]
    tests = ", ".join(f"count(*) FILTER (WHERE c{n} = {value})" for n, value in enumerate(expected))
    assert run_psql(sink, f"SELECT {tests} FROM t NATURAL JOIN plain") == ["|".join([str(rows)] * len(FORMS))]


@pytest.mark.slow
def test_changes_are_converted_and_a_later_loss_needs_its_name(mariadb: str, postgresql: str) -> None:
    source = ScratchDatabase(mariadb)
    source.run(
        "CREATE TABLE pages (title binary(9) PRIMARY KEY, touched varbinary(14), seen datetime(6), body text)",
        "CREATE TABLE visits (at bigint PRIMARY KEY)",
        "INSERT INTO pages (title, touched) VALUES ('Größe', '20240101000000'), ('old', NULL), ('gone', NULL)",
    )
    sink = create_sink(
        postgresql,
        """CREATE TABLE pages (title text PRIMARY KEY, touched timestamp, seen timestamp(0), body bytea);
        CREATE TABLE visits (at timestamp PRIMARY KEY)""",
    )
    with start_migration(source.url, sink, "--follow", "-o", "json") as migration:
        migration.wait_until_ready()
        source.run(
            "DELETE FROM pages WHERE title LIKE 'gone%'",
            "INSERT INTO visits VALUES (1700000000000), (1700000001000)",
            "DELETE FROM visits WHERE at = 1700000001000",
            """UPDATE pages SET title = 'new', touched = 'infinity', seen = '2024-01-01 00:00:00.5', body = 'YQ=='
            WHERE title LIKE 'old%'""",
        )
        assert list_problems(migration.read_report(1)) == ["rounding:pages.seen"]
    read_report(source.url, sink, "--cut-over", "--accept", "rounding:pages.seen")
    assert run_psql(sink, "SELECT title, touched, seen, encode(body, 'escape') FROM pages ORDER BY touched") == [
        "Größe|2024-01-01 00:00:00||",
        "new|infinity|2024-01-01 00:00:01|YQ==",
    ]
    assert run_psql(sink, "TABLE visits") == ["2023-11-14 22:13:20"]


@pytest.mark.campaign
def test_a_mysql_sink_converts_too(mariadb: str) -> None:
    source = ScratchDatabase(mariadb)
    sink = ScratchDatabase(mariadb)
    source.run(
        "CREATE TABLE t (name varchar(9) PRIMARY KEY, body blob, made int, seen datetime)",
        "INSERT INTO t VALUES ('YQ==', 'ä', 1700000000, '2024-01-31 10:00:00')",
    )
    sink.run("CREATE TABLE t (name varbinary(9) PRIMARY KEY, body text, made datetime, seen binary(14))")
    read_report(source.url, sink.url, "--accept", "digits:*")
    # Beside a binary value, `concat_ws` would take the bytes of `body` in whichever character set the server has.
    line = "CAST(concat_ws('|', name, made, seen) AS char) AS line"
    assert sink.fetch_rows(f"SELECT body, {line} FROM t") == [
        {"body": "ä", "line": "YQ==|2023-11-14 22:13:20|20240131100000"}
    ]


@pytest.mark.campaign
def test_converted_keys_are_compared_while_the_application_writes(postgresql_logical: str) -> None:
    source = create_database(
        postgresql_logical,
        """CREATE TABLE t (a bytea, b text, at int8, gone int, PRIMARY KEY (a, b));
        INSERT INTO t SELECT n::text::bytea, 'ä', 1700000000 + n FROM generate_series(1, 3000) AS n""",
    )
    sink = create_sink(postgresql_logical, "CREATE TABLE t (a text, b bytea, at timestamptz, PRIMARY KEY (a, b))")
    writes = ("UPDATE t SET at = at + 1, b = b || 'x' WHERE at % 999 = {n} % 999", "DELETE FROM t WHERE a = '{n}'")
    with start_migration(source, sink, "--follow", "--accept", "column:t.gone") as migration:
        with run_application(source, writes):
            migration.wait_until_ready()
        read_report(source, sink, "--cut-over")
    stored = run_psql(sink, "SELECT a::bytea, convert_from(b, 'utf8'), extract(epoch FROM at)::int8 FROM t ORDER BY 1")
    assert stored == run_psql(source, "SELECT a, b, at FROM t ORDER BY 1")
