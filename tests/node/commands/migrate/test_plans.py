"""The plan of `collect migrate`, its questions, and giving up."""

import contextlib
import sqlite3
from pathlib import Path

import pytest

from node.commands.cli.app import run_command
from tests.node.commands.migrate.conftest import (
    SHOP,
    Gate,
    create_sink,
    dump_database,
    list_problems,
    read_report,
    require_no_traces,
    run_migration,
    start_migration,
)
from tests.plugins.databases import ScratchDatabase
from tests.support.psql import create_database, run_psql

OLD_CLUB = """
    CREATE TABLE Roles (Id INTEGER PRIMARY KEY, Name TEXT, Head INTEGER);
    CREATE TABLE members (id INTEGER PRIMARY KEY, role INTEGER, settings TEXT, nickname TEXT);
    CREATE TABLE cache (entry TEXT);
    INSERT INTO Roles VALUES (1, 'editor', 5), (2, 'admin', NULL);
    INSERT INTO members VALUES (5, 1, '{"dark": true}', 'ada')
"""
NEW_CLUB = """
    CREATE TABLE roles (id serial PRIMARY KEY, name text UNIQUE, head int);
    CREATE TABLE members (id serial PRIMARY KEY, role int REFERENCES roles DEFERRABLE, settings jsonb);
    ALTER TABLE roles ADD CONSTRAINT led_by FOREIGN KEY (head) REFERENCES members;
    COMMENT ON CONSTRAINT led_by ON roles IS 'it''s a circle';
    CREATE FUNCTION reset() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.settings = NULL; RETURN NEW; END';
    CREATE TRIGGER reset BEFORE INSERT ON members FOR EACH ROW EXECUTE FUNCTION reset();
    CREATE TRIGGER unused BEFORE UPDATE ON members FOR EACH ROW EXECUTE FUNCTION reset();
    ALTER TABLE members ENABLE ALWAYS TRIGGER reset, DISABLE TRIGGER unused;
    INSERT INTO roles (name) VALUES ('admin'), ('editor'), ('guest')
"""
CHOICES = ("--exclude", "cache", "--accept", "column:members.nickname")


def create_old_club() -> str:
    with contextlib.closing(sqlite3.connect("club.db")) as db:
        db.executescript(OLD_CLUB)
    return "club.db"


@pytest.mark.parametrize(
    ("source", "sink"),
    [
        ("postgresql://me@old.invalid/shop", "mysql://me@new.invalid/shop"),
        ("mysql://me@old.invalid/shop", "shop.db"),
        ("shop.duckdb", "postgresql://me@new.invalid/shop"),
        ("shop.csv", "postgresql://me@new.invalid/shop"),
        ("mongodb://old.invalid/shop", "postgresql://me@new.invalid/shop"),
    ],
)
def test_other_pairs_are_refused(source: str, sink: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("shop.duckdb").touch()
    Path("shop.csv").touch()
    assert run_command(["migrate", source, sink]) == 2
    assert "`collect copy`" in capsys.readouterr().err


def test_each_loss_needs_its_name_and_replaced_rows_need_a_yes(postgresql: str) -> None:
    source = create_old_club()
    sink = create_sink(postgresql, NEW_CLUB)
    before = dump_database(sink)
    structure = dump_database(sink, "--schema-only")
    report = read_report(source, sink, "--yes", code=1)
    assert (report.verdict, sorted(list_problems(report))) == ("not ready", ["column:members.nickname", "table:cache"])
    plan = run_migration(source, sink, *CHOICES, "--dry-run")
    assert "Ready to migrate" in plan
    assert " from club.db. " in plan
    assert "(roles: 3 rows)" in run_migration(source, sink, *CHOICES, code=2)
    assert dump_database(sink) == before

    report = read_report(source, sink, *CHOICES, "--yes")
    assert (report.verdict, report.route, report.excluded) == ("safe to switch", "prepared", ["cache"])
    assert [finding.name for finding in report.accepted] == ["column:members.nickname"]
    assert dump_database(sink, "--schema-only") == structure
    assert run_psql(sink, "SELECT * FROM roles ORDER BY id") == ["1|editor|5", "2|admin|"]
    assert run_psql(sink, "SELECT settings -> 'dark' FROM members") == ["true"]
    assert run_psql(sink, "INSERT INTO members (settings) VALUES ('1') RETURNING id, settings") == ["6|"]


def test_what_cannot_be_proven_is_an_obstacle(postgresql: str) -> None:
    source = create_database(postgresql, "CREATE TABLE files (name bytea, content int, id bytea)")
    run_psql(source, r"INSERT INTO files VALUES ('\xff', 1, '\x0102')")
    sink = create_sink(postgresql, "CREATE TABLE files (name text, content bytea, id uuid)")
    report = read_report(source, sink, "--accept", "*", code=1)
    assert list_problems(report) == ["bytes:files.name", "bytes:files.content", "bytes:files.id"]
    assert "no-tables" in list_problems(read_report(create_database(postgresql), sink, code=1))
    run_migration(source, source.replace("127.0.0.1", "localhost"), "--yes", code=2)


CHANGED_VALUES = [
    ("json", '[{"a": {"b": 1, "b": 2}}]', "jsonb", "duplicate-keys"),
    ("text", r'{"a": 1, "\u0061": 2}', "jsonb", "duplicate-keys"),
    ("text", '{"a": {"a": 1}, "b": [{"a": "a"}, {"a": 1}]}', "jsonb", ""),
    ("json", '{"a": 1, "a": 2}', "json", ""),
    ("text", "a ", "char(3)", "trailing-spaces"),
    ("text", " a", "char(3)", ""),
    ("text", "2024-01-01 10:00:00-00:30", "timestamp", "time-offset"),
    ("text", "2024-01-01 10:00:00+00:00", "timestamp", ""),
    ("text", "2024-01-01 10:00:00+02:00", "timestamptz", ""),
]
"""The type in the source, a value, the type in the sink, and the kind of the loss."""


@pytest.mark.parametrize("system", ["sqlite", "postgresql", "mariadb"])
def test_values_that_the_sink_changes_unseen_are_losses(
    system: str, postgresql: str, request: pytest.FixtureRequest
) -> None:
    cases = [*CHANGED_VALUES]
    if system == "postgresql":
        cases.append(("json[]", r'{"{\"a\": 1, \"a\": 2}"}', "jsonb[]", "duplicate-keys"))
    given, values, stored, kinds = zip(*cases, strict=True)
    old, new = (
        f"CREATE TABLE t ({', '.join(f'c{n} {name}' for n, name in enumerate(names))})" for names in (given, stored)
    )
    insert = "INSERT INTO t VALUES ('" + "', '".join(values) + "')"
    source = "old.db"
    if system == "sqlite":
        with contextlib.closing(sqlite3.connect(source)) as db:
            db.executescript(f"{old}; {insert}")
    else:
        database = ScratchDatabase(request.getfixturevalue(system))
        database.run(old, insert.replace("\\", "\\\\") if system == "mariadb" else insert)
        source = database.url
    report = read_report(source, create_sink(postgresql, new), code=1)
    assert list_problems(report) == [f"{kind}:t.c{n}" for n, kind in enumerate(kinds) if kind]


def test_a_publication_must_have_whole_tables(postgresql_logical: str) -> None:
    tables = "; ".join(f"CREATE TABLE {name} (id int PRIMARY KEY, n int)" for name in "abc")
    source = create_database(
        postgresql_logical, f"{tables}; CREATE PUBLICATION p FOR TABLE a WHERE (id > 1), b (id), c"
    )
    report = read_report(source, create_sink(postgresql_logical, tables), "--follow", "--publication", "p", code=1)
    assert sorted(list_problems(report)) == ["publication:a", "publication:b"]


@pytest.mark.campaign
def test_rows_that_the_sink_refuses_are_named_when_following(postgresql_logical: str) -> None:
    source = create_database(postgresql_logical, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    sink = create_sink(postgresql_logical, "CREATE TABLE t (id int PRIMARY KEY, top int DEFAULT 2, CHECK (id < top))")
    assert "the sink has refused" in run_migration(source, sink, "--follow", code=1)
    run_migration(source, sink, "--give-up")


@pytest.mark.campaign
def test_giving_up_restores_a_prepared_sink(postgresql: str) -> None:
    source = create_old_club()
    sink = create_sink(postgresql, NEW_CLUB)
    before = dump_database(sink, "--schema-only")
    gate = Gate(sink)
    gate.close_at("_collect_migration_guard")
    with start_migration(source, sink, *CHOICES, "--yes") as migration:
        migration.wait_for(gate.is_holding)
        assert run_psql(sink, "SELECT conname FROM pg_constraint WHERE contype = 'f'") == []
    gate.open()
    assert read_report(source, sink, "--give-up").verdict == "given up"
    gate.remove()
    assert dump_database(sink, "--schema-only") == before


@pytest.mark.campaign
def test_a_change_of_the_schema_stops_it_and_giving_up_leaves_nothing(postgresql_logical: str) -> None:
    source = create_database(postgresql_logical, SHOP)
    sink = create_sink(postgresql_logical, "CREATE TABLE others (id int); INSERT INTO others VALUES (1)")
    before = dump_database(sink)
    with start_migration(source, sink, "--follow") as migration:
        migration.wait_until_ready()
        assert "another `collect migrate`" in run_migration(source, sink, "--follow", code=1)
        run_psql(source, "CREATE OR REPLACE VIEW totals AS SELECT sum(twice) FROM orders")
        run_psql(sink, "CREATE TABLE total (id int)")
        run_migration(source, sink, "--cut-over", code=1)
        assert "schema of the source has changed" in migration.wait_for_end(1)
    assert "--yes" in run_migration(source, sink, "--give-up", code=2)
    run_migration(source, sink, "--give-up", "--yes")
    run_psql(sink, "DROP TABLE total")
    assert dump_database(sink) == before
    assert run_psql(source, "TABLE pg_publication") == []
    require_no_traces(source)


def test_the_plan_refuses_names_that_the_load_would_refuse(postgresql: str) -> None:
    source = create_sink(
        postgresql,
        """CREATE TABLE "odd\nname" (n int); CREATE SCHEMA "odd\tschema"; CREATE TABLE "odd\tschema".t (n int);
        CREATE TABLE odd_column ("a\nb" int); CREATE TABLE odd_prefix (_Collect_n int);
        CREATE TABLE "für alle" AS SELECT 1 AS n""",
    )
    sink = create_sink(postgresql)
    problems = list_problems(read_report(source, sink, "--dry-run", code=1))
    assert sorted(problems) == ["name:odd\tschema.t", "name:odd\nname", "name:odd_column", "name:odd_prefix"]
    run_migration(source, sink, "--yes", "--exclude", "odd*")
    assert len(run_psql(sink, 'TABLE "für alle"')) == 1


def test_what_only_the_sink_has_is_kept_by_the_printed_options(postgresql: str) -> None:
    tables = "CREATE TABLE posts (id int PRIMARY KEY); CREATE TABLE schema_steps (file text)"
    source = create_database(postgresql, f"{tables}; INSERT INTO posts VALUES (23)")
    sink = create_sink(postgresql, f"{tables}; INSERT INTO schema_steps VALUES ('01.sql'); CREATE SEQUENCE feed")
    problems = read_report(source, sink, "--yes", code=1).problems
    verdict = run_migration(source, sink, *(word for problem in problems for word in problem.remedy.split()[-2:]))
    assert "Test the parts of the application" in verdict
    assert run_psql(sink, "SELECT file, nextval('feed') FROM schema_steps") == ["01.sql|24"]


def test_a_translation_logs_its_progress_and_claims_only_equal_rows(postgresql: str) -> None:
    sink = create_sink(postgresql)
    gate = Gate(sink)
    gate.close_at("CREATE TABLE .*_collect_positions")
    with start_migration(create_old_club(), sink) as migration:
        migration.wait_for(lambda: "Loading 3 tables: 0 of 3 tables" in migration.read_text())
        gate.open()
        text = migration.wait_for_end(0)
    verdict = text.partition("The rows are equal. ")[2]
    assert "test the application" in verdict
    assert "its own schema" in verdict
    assert "safe to switch" not in text.lower()
