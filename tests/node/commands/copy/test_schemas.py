"""The URL of a database stands for all its schemas. The databases' own clients judge the copies."""

import contextlib
import sqlite3
import subprocess
from pathlib import Path

import duckdb
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plugins.shared.tables.names import DEFAULT_SCHEMAS, qualify_name, split_name
from tests.node.commands.copy.conftest import COMMAND, read_error, read_result
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.costly

LONG = "l" * 60
TABLES = [
    ("public", "notes"), ("sales", "notes"), ("public", "sales.notes"), ("a.b", "c"), ("a", "b.c"), (LONG, LONG),
    ("main", "notes"),
]  # fmt: skip
"""Most of these would collide under a simpler rule."""
SHOP = "CREATE SCHEMA _collect CREATE TABLE state (id int);" + "".join(
    f'CREATE SCHEMA IF NOT EXISTS "{schema}"; CREATE TABLE "{schema}"."{table}" (id int PRIMARY KEY, email text);'
    f"""INSERT INTO "{schema}"."{table}" VALUES ({number}, 'a@example.org');"""
    for number, (schema, table) in enumerate(TABLES)
)
ALL_ROWS = " UNION ALL ".join(f'SELECT id, email FROM "{schema}"."{table}"' for schema, table in TABLES)
NAMES = st.text('ab."', min_size=1, max_size=4) | st.sampled_from(DEFAULT_SCHEMAS)


def run_diff(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([COMMAND[0], "diff", *arguments], capture_output=True, text=True, check=False, timeout=200)


@given(NAMES, NAMES, st.sampled_from(DEFAULT_SCHEMAS))
def test_a_name_leads_back_to_its_table(schema: str, table: str, default: str) -> None:
    assert split_name(qualify_name(schema, table, default), default) == (schema, table)


def test_schemas_keep_their_names(postgresql: str) -> None:
    shop = create_database(postgresql, SHOP)
    copy = create_database(postgresql)
    assert len(read_result(shop, copy).tables) == len(TABLES)
    assert run_psql(copy, ALL_ROWS) == run_psql(shop, ALL_ROWS)
    run_psql(shop, "UPDATE sales.notes SET email = 'new'")
    compared = run_diff(shop, copy)
    assert compared.returncode, compared.stdout
    assert "sales.notes" in compared.stdout
    assert read_result(shop, copy, "-t", "sales.notes").rows == 1
    assert run_diff(shop, copy, "-t", "sales.notes", "-t", "public.notes").returncode == 0
    assert not read_result(shop, copy).warnings
    run_psql(shop, "UPDATE sales.notes SET email = 'newer'")
    read_result(shop, copy, "-t", "sales.notes", "--key", "id")
    assert run_psql(copy, ALL_ROWS) == run_psql(shop, ALL_ROWS)


def test_names_do_not_collide_in_other_systems(postgresql: str) -> None:
    shop = create_database(postgresql, SHOP)
    read_result(shop, "sales.duckdb")
    with duckdb.connect("sales.duckdb", read_only=True) as db:
        assert db.execute('FROM sales.sales.notes UNION ALL FROM notes UNION ALL FROM "main.notes"').fetchall() == [
            (number, "a@example.org") for number in (1, 0, 6)
        ]
    read_result("sales.duckdb", "shop.db")
    with contextlib.closing(sqlite3.connect("shop.db")) as file:
        names = file.execute("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB '_collect*'")
        ids = {name: file.execute(f"SELECT id FROM [{name}]").fetchall() for (name,) in names.fetchall()}
    assert sorted(ids.values()) == [[(number,)] for number in range(len(TABLES))]
    assert (ids["notes"], ids["sales.notes"]) == ([(0,)], [(1,)])


def test_patterns_and_masks_take_qualified_names(postgresql: str) -> None:
    shop = create_database(postgresql, SHOP)
    mask = 'transform=[{"plugin": "fields", "mask": {"email": "redact"}}]'
    assert "did you mean sales.notes?" in read_error(shop, "lake/", "--set", f'streams."sale.notes".{mask}')[1]
    result = read_result(shop, "lake/", "-t", "public.n*", "-t", "sales.*", "--set", f'streams."*.notes".{mask}')
    assert [table.name for table in result.tables] == ["notes", "sales.notes"]
    files = [str(path) for path in Path("lake").glob("*/*.parquet")]
    rows = duckdb.execute("SELECT id, email LIKE '%@%' FROM read_parquet(?) ORDER BY id", [files]).fetchall()
    assert rows == [(0, False), (1, False)]


def test_a_database_is_not_copied_into_itself(postgresql: str) -> None:
    shop = create_database(postgresql, SHOP)
    for options in ((), ("--sink-table", "sales.old_{stream}"), ("--sink-table", "sales.{stream}", "--follow")):
        assert "would write into the tables that the source" in read_error(shop, shop, *options, code=2)[1]
    alias = shop.replace("127.0.0.1", "[::ffff:127.0.0.1]")
    assert "in the same database" in read_error(shop, alias, "--sink-table", "a.{stream}", "--yes")[1]
    assert read_result(shop, shop, "--schema", "sales", "--sink-table", "a.{stream}").rows == 1


EXTENSION = """
    CREATE EXTENSION citext; CREATE SCHEMA geo;
    CREATE TABLE geo.fixed AS SELECT 1 AS id; CREATE TABLE geo.unused AS SELECT 1 AS id;
    CREATE TABLE geo.systems (id int PRIMARY KEY); INSERT INTO geo.systems SELECT generate_series(1, 3000, 2);
    ALTER EXTENSION citext ADD TABLE geo.fixed; ALTER EXTENSION citext ADD TABLE geo.unused;
    ALTER EXTENSION citext ADD TABLE geo.systems;
    UPDATE pg_extension SET extconfig = ARRAY['geo.systems', 'geo.unused']::regclass[]::oid[],
      extcondition = ARRAY['WHERE id % 2 = 0', 'WHERE id > 1'] WHERE extname = 'citext';
"""
"""The catalogue is changed as `pg_extension_config_dump` does it, which only an extension's script may call."""
ADDED_ROWS = "INSERT INTO geo.systems SELECT generate_series(2, 3000, 2); CREATE TABLE places AS SELECT 1 AS id;"


def test_an_extension_keeps_its_rows_in_the_sink(postgresql: str) -> None:
    shop = create_database(postgresql, EXTENSION + ADDED_ROWS)
    copy = create_database(postgresql, EXTENSION)
    rows = "SELECT id FROM geo.systems ORDER BY id"
    for removed in (2, 4):
        run_psql(shop, f"DELETE FROM geo.systems WHERE id = {removed}")
        assert not read_result(shop, copy).warnings
        assert run_psql(copy, rows) == run_psql(shop, rows)
    compared = run_diff(shop, copy)
    assert compared.returncode == 0, compared.stdout


def test_only_the_users_rows_of_an_extension_are_copied(postgresql: str) -> None:
    shop = create_database(postgresql, f"{EXTENSION} {ADDED_ROWS} CREATE SCHEMA hr CREATE TABLE pay (a int)")
    reader = shop.rpartition("/")[2]
    run_psql(shop, f"CREATE USER {reader}; GRANT USAGE ON SCHEMA geo TO {reader}")
    run_psql(shop, f"GRANT SELECT ON ALL TABLES IN SCHEMA public, geo TO {reader}")
    source = shop.replace("postgres@", f"{reader}@")
    copy = create_database(postgresql)
    result = read_result(source, copy, code=3)
    assert [(table.name, table.rows) for table in result.tables] == [("places", 1), ("geo.systems", 1500)]
    assert result.left_out == {"extension table": ["geo.fixed", "geo.systems", "geo.unused"]}
    assert result.error is not None
    assert result.error.message.startswith("tables left out: hr.pay (the user may not read the schema hr);")
    assert not read_result(source, copy, "--set", result.error.message.rpartition("--set ")[2]).warnings
    assert not read_result(source, copy, "--set", 'source.exclude=["hr.*"]').warnings
    assert run_psql(copy, "SELECT count(*) FROM geo.systems WHERE id % 2 = 0") == ["1500"]
    assert run_diff(source, copy).returncode == 0
