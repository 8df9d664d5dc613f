"""A SQLite table with a cursor column, for copies that run repeatedly into `copy.db`."""

from tests.node.commands.copy.sqlite_files import run_sql

CURSOR = ("--incremental", "at")


def create_table(file: str, *ids: int, name: str = "t") -> None:
    run_sql(file, f"CREATE TABLE {name} (id integer PRIMARY KEY, at integer)")
    for key in ids:
        run_sql(file, f"INSERT INTO {name} VALUES ({key}, {key})")


def read_ids(table: str = "t") -> list[int]:
    return [key for (key,) in run_sql("copy.db", f"SELECT id FROM {table} ORDER BY id")]
