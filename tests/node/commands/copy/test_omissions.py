"""A copy ends by naming what it lacks, and nothing else."""

import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin.testing import FolderRoots, make_context
from plugins.sql.database import Database
from plugins.sql.reading.source import SqlSource
from tests.node.commands.copy.conftest import read_error, read_result, run_copy
from tests.plugins.databases import ScratchDatabase
from tests.plugins.shared.tables.stores import STORES
from tests.support.following import LOG, follow_source, wait_for
from tests.support.psql import create_database, run_psql
from tests.support.source_databases import check_json_doubles, create_shop
from tests.support.sqlalchemy_databases import URL
from tests.support.sqlalchemy_databases import Database as FirebirdDatabase

SHOP = [
    "CREATE TABLE towns (id bigint, part bigint, PRIMARY KEY (part, id))",
    """CREATE TABLE users (id bigint PRIMARY KEY, name varchar(20) UNIQUE, town bigint, part bigint,
       age int DEFAULT 18 CHECK (age > 0), FOREIGN KEY (part, town) REFERENCES towns (part, id))""",
    "CREATE INDEX by_age ON users (age, name)",
    "CREATE INDEX by_town ON users (part, town)",
    "CREATE VIEW adults AS SELECT id FROM users",
]
"""Every system understands these statements."""
LEFT_OUT = {
    "view": ["adults"],
    "unique index": ["users(name)"],
    "index": ["users(age, name)", "users(part, town)"],
    "foreign key": ["users(part, town)"],
    "default": ["users(age)"],
    "check constraint": ["users"],
}
TYPED = """
    CREATE EXTENSION citext; CREATE TYPE mood AS ENUM ('fine'); CREATE DOMAIN age AS int; CREATE DOMAIN adult AS age;
    CREATE SCHEMA sales;
    CREATE TABLE sales.users (id serial PRIMARY KEY, handle citext, moods mood[], host inet, token uuid, age adult,
      ages age[], name varchar(9), small int2, seen timestamptz, twice int GENERATED ALWAYS AS (id * 2) STORED);
    INSERT INTO sales.users (handle) VALUES ('Ab');
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
    CREATE TRIGGER touch BEFORE UPDATE ON sales.users FOR EACH ROW EXECUTE FUNCTION touch();
    CREATE MATERIALIZED VIEW sales.totals AS SELECT 1 AS one
"""


SYSTEMS = [
    "sqlite",
    "duckdb",
    *(pytest.param(name, marks=pytest.mark.slow) for name in ("postgresql", "mysql8", "mariadb")),
]


@pytest.mark.slow
@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.core("postgresql", "mariadb", "sqlite")
def test_the_objects_of_each_system_are_named(system: str, request: pytest.FixtureRequest) -> None:
    result = read_result(create_shop(system, request, SHOP), "copy.db")
    assert (result.left_out, result.replaced_types, result.warnings) == (LEFT_OUT, {}, [])


@pytest.mark.core
@pytest.mark.parametrize("system", SYSTEMS)
async def test_more_tables_need_no_more_statements(
    system: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = [f"CREATE TABLE t{number} (id int PRIMARY KEY, n int DEFAULT 1 UNIQUE)" for number in range(12)]
    address = create_shop(system, request, tables)
    options = SqlSource.Options(url=address) if "://" in address else SqlSource.Options(path=address)
    await (source := SqlSource()).initialize(make_context(options, roots=FolderRoots(Path.cwd())))
    statements = []
    try:
        dialect = type(await source._ensure_connected())
        fetch_rows = dialect.fetch_rows

        async def record_statement(db: Database, statement: str, *values: Any) -> Any:
            statements.append(statement)
            return await fetch_rows(db, statement, *values)

        monkeypatch.setattr(dialect, "fetch_rows", record_statement)
        definitions = await source.read_definitions()
    finally:
        await source.shutdown()
    assert sum(item.kind == "unique index" for item in definitions.objects) == len(tables)
    assert 0 < len(statements) < len(tables)


def test_what_the_destination_has_is_not_named(postgresql: str, request: pytest.FixtureRequest) -> None:
    shop = create_shop("sqlite", request, SHOP)
    prepared = create_database(postgresql, ";".join(text for text in SHOP if "by_age" not in text))
    assert read_result(shop, prepared, "--yes").left_out == {"index": ["users(age, name)"]}
    assert read_result(shop, "towns.db", "-t", "tow*").left_out == {}
    assert read_result(shop, "users.csv", "-t", "users").left_out == {}
    renamed = read_result(shop, prepared, "-t", "users", "--sink-table", "people").left_out
    assert renamed == {kind: names for kind, names in LEFT_OUT.items() if kind != "view"}


def test_replaced_types_are_named(postgresql: str) -> None:
    shop = create_database(postgresql, TYPED)
    done = run_copy(shop, create_database(postgresql, "CREATE EXTENSION citext"))
    assert done.stderr.splitlines()[-2:] == [
        "Left out: 1 view (sales.totals), 1 function (touch), 1 default, 1 generation expression, 1 trigger",
        "Stored as another type: mood[] as text[] (sales.users.moods)",
    ]
    assert "warning" not in done.stderr
    lake = read_result(shop, "lake/", "--set", "sink.types.host=text").replaced_types
    assert lake == {
        "citext as text": ["sales.users.handle"],
        "mood[] as list<text>": ["sales.users.moods"],
        "uuid as text": ["sales.users.token"],
    }
    query = read_result(shop, "copy.db", "--query", "SELECT id, host, ages FROM sales.users").replaced_types
    assert query == {"inet as TEXT": ["host"], "integer[] as JSON_TEXT": ["ages"]}


def test_a_followed_copy_names_them_too(postgresql_logical: str) -> None:
    with follow_source(create_database(postgresql_logical, TYPED), "copy.duckdb"):
        wait_for(lambda: "Left out" in LOG.read_text() or "unknown" in LOG.read_text())
    assert LOG.read_text().count("Left out: 1 view (sales.totals)") == 1
    assert "citext as VARCHAR (sales.users.handle)" in LOG.read_text()


@pytest.mark.costly
def test_what_sqlite_tolerates_is_named(request: pytest.FixtureRequest) -> None:
    statements = [
        "CREATE TABLE uses (a TEXT PRIMARY KEY, code INTEGER, data TEXT, other)",
        "INSERT INTO uses VALUES (NULL, 1, 'text', x'01'), ('a', 'X', x'00ff', 'text'), ('b', 2, x'01', 1)",
    ]
    result = read_result(create_shop("sqlite", request, statements), "copy.duckdb")
    assert result.left_out == {"primary key": ["uses(a)"]}
    assert result.replaced_types == {"INTEGER as VARCHAR": ["uses.code"]}
    encoded = {reason.partition(": a")[0]: count for reason, count in result.changed_values.items() if "64" in reason}
    assert encoded == {"uses: data": 2, "uses: other": 1}, result.changed_values


@pytest.mark.core
def test_data_outside_of_the_columns_is_named(postgresql: str, request: pytest.FixtureRequest) -> None:
    statements = ["CREATE VIRTUAL TABLE notes USING fts5(body)", "INSERT INTO notes (rowid, body) VALUES (77, 'a')"]
    assert read_result(create_shop("sqlite", request, statements), "notes.db").left_out["full-text rowid"] == ["notes"]
    shop = create_database(postgresql, "CREATE TABLE files AS SELECT lo_from_bytea(0, 'content') AS file")
    assert read_result(shop, "files.db").left_out == {"large object table": ["pg_catalog.pg_largeobject"]}


@pytest.mark.core
def test_rows_without_columns_and_unowned_sequences_are_named(postgresql: str) -> None:
    source = create_database(
        postgresql,
        """CREATE TABLE bare (); INSERT INTO bare DEFAULT VALUES; CREATE SEQUENCE invoices;
           CREATE TABLE t (a serial, b int GENERATED ALWAYS AS IDENTITY)""",
    )
    left_out = read_result(source, create_database(postgresql)).left_out
    assert left_out == {"zero-column table": ["bare"], "sequence": ["invoices"], "default": ["t(a)", "t(b)"]}


@pytest.mark.core
def test_a_composite_type_with_other_fields_is_named(postgresql: str) -> None:
    tables = "CREATE TYPE same AS (a int); CREATE TABLE t (id int PRIMARY KEY, p pair, ps pair[], s same)"
    rows = "INSERT INTO t VALUES (1, (1, 2), ARRAY[(1, 2)::pair], ROW(1))"
    source = create_database(postgresql, f"CREATE TYPE pair AS (x int, y int); {tables}; {rows}")
    sink = create_database(postgresql, f"CREATE TYPE pair AS (y int, x int); {tables}")
    assert read_result(source, sink).replaced_types == {
        "pair <x, y> as pair <y, x>": ["t.p"],
        "pair <x, y>[] as pair <y, x>[]": ["t.ps"],
    }


@pytest.mark.core
@pytest.mark.slow
@pytest.mark.parametrize("system", ["mysql8", "mariadb"])
@pytest.mark.campaign("*mysql8*")
def test_objects_that_mysql_hides_are_said_to_be_unlisted(system: str, request: pytest.FixtureRequest) -> None:
    shop = ScratchDatabase(request.getfixturevalue(system))
    database = shop.url.rpartition("/")[2]
    reader = f"reader_{database[-12:]}"
    shop.run(
        "CREATE TABLE t (id int PRIMARY KEY)",
        "CREATE TRIGGER touch BEFORE INSERT ON t FOR EACH ROW SET NEW.id = 1",
        "CREATE PROCEDURE tidy() DELETE FROM t",
        *(f"CREATE USER {reader}@'{host}'" for host in ("localhost", "127.0.0.1")),
        *(f"GRANT SELECT ON {database}.* TO {reader}@'{host}'" for host in ("localhost", "127.0.0.1")),
    )
    url = shop.url.replace("root@", f"{reader}@")
    lines = run_copy(url, "copy.db").stderr.splitlines()
    assert lines[-1].endswith("listed: any triggers and functions (the source's user lacks TRIGGER and EXECUTE)")
    pattern = f"{database[:-1]}_" if system == "mariadb" else database
    shop.run(f"CREATE ROLE role_{reader}", f"GRANT TRIGGER, EXECUTE ON `{pattern}`.* TO role_{reader}")
    for account in (f"{reader}@'localhost'", f"{reader}@'127.0.0.1'"):
        default = f"SET DEFAULT ROLE role_{reader} {'FOR' if system == 'mariadb' else 'TO'} {account}"
        shop.run(f"GRANT role_{reader} TO {account}", default)
    result = read_result(url, "copy.db")
    assert (result.left_out, result.unlisted) == ({"function": ["tidy"], "trigger": ["t"]}, {})


def locate_sink(kind: str, request: pytest.FixtureRequest) -> tuple[str, ...]:
    if kind in ("files", "delta"):
        return ("lake/",) if kind == "files" else ("delta:lake/",)
    if kind == "sqlalchemy":
        FirebirdDatabase(Path.cwd()).connection.close()
        return URL, "--sink-table", "raw_{stream}"
    url = STORES[kind](request.getfixturevalue).locate_table("").get("url", "copy.db")
    return url, "--sink-table", "raw_{stream}"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "files", "delta", "mongodb", "clickhouse", "sqlalchemy"])
@pytest.mark.campaign("clickhouse", "files", "delta", "sqlalchemy")
@pytest.mark.core("sqlite")
def test_the_copy_of_a_dropped_table_is_named(kind: str, request: pytest.FixtureRequest) -> None:
    sink = locate_sink(kind, request)
    shop = create_shop("sqlite", request, [f'CREATE TABLE "{name}" AS SELECT 1 AS id' for name in ("kept", "o/ld")])
    assert read_result(shop, *sink).stale_tables == []
    Path("other.csv").write_text("id\n1\n")
    read_result("other.csv", sink[0], "--sink-table", "raw_other")
    create_shop("sqlite", request, ['DROP TABLE "o/ld"'])
    done = run_copy(shop, *sink)
    assert done.stderr.splitlines()[-1] == "Gone from the source, but still in the copy: o/ld"
    assert "warning" not in done.stderr


@pytest.mark.costly
def test_the_settings_of_a_table_are_explained_once(request: pytest.FixtureRequest) -> None:
    shop = create_shop("sqlite", request, ["CREATE TABLE a (id int PRIMARY KEY, at int)", "CREATE TABLE b (at int)"])
    arguments = (shop, "copy.db", "--incremental", "at")
    assert read_result(*arguments).warnings == ["b: copied in full, because it has no primary key"]
    create_shop("sqlite", request, ["CREATE TABLE c (at int)"])
    assert read_result(*arguments).warnings == ["c: copied in full, because it has no primary key"]


def test_a_label_is_explained_once_and_invalid_text_names_its_table(postgresql: str) -> None:
    shop = f"{create_database(postgresql)}_ascii"
    run_psql(postgresql, f"CREATE DATABASE {shop.rpartition('/')[2]} ENCODING sql_ascii LOCALE 'C' TEMPLATE template0")
    run_psql(shop, 'CREATE TABLE t AS SELECT 1 AS id; CREATE TABLE "T" AS SELECT 2 AS id')
    assert "T: written as 'T_" in read_result(shop, "copy.db").warnings[0]
    assert read_result(shop, "copy.db").warnings == []
    run_psql(shop, "CREATE TABLE notes AS SELECT E'caf\\xe9' AS note")
    assert "table notes: " in read_error(shop, "copy.csv", "-t", "notes")[1]


@pytest.mark.core
@pytest.mark.slow
def test_a_column_without_a_name_stops_its_table_until_it_is_renamed(request: pytest.FixtureRequest) -> None:
    shop = create_shop("sqlite", request, ['CREATE TABLE t ("" text); INSERT INTO t VALUES (7); CREATE TABLE u (a)'])
    result = read_result(shop, "copy.db", code=3)
    assert result.dead_letters == 0
    assert "'' is not a valid column name; rename it" in str(result.tables[0].error)
    read_result(shop, "copy.db", "--set", 'transform=[{"plugin": "fields", "rename": {"": "label"}}]')
    with contextlib.closing(sqlite3.connect("copy.db")) as copy:
        assert copy.execute("SELECT label FROM t").fetchall() == [("7",)]


@pytest.mark.core
def test_doubles_in_json_reach_mysql_exactly(postgresql: str, mysql8: str) -> None:
    check_json_doubles(postgresql, ScratchDatabase(mysql8))
