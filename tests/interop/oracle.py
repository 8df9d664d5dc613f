"""Reads a source and its copy with each system's own driver, and compares all values. Uses nothing of the product.

A value may change its form, but not its meaning: a date may become text, and a boolean may become 0 or 1.
"""

import contextlib
import datetime as dt
import json
import sqlite3
import struct
import uuid
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import duckdb
import psycopg
import pyarrow as pa
import pyarrow.parquet as pq
from psycopg.types.string import TextLoader
from yarl import URL

Table = dict[str, list[Any]]
"""The name of a column -> its values."""

_POSTGRESQL_TABLES = """
SELECT nspname, relname, relkind = 'r' AS is_plain, extname IS NOT NULL AS in_extension,
       extcondition[array_position(extconfig, own.oid)]
FROM pg_class AS own JOIN pg_namespace ON pg_namespace.oid = relnamespace
LEFT JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = own.oid AND deptype = 'e'
LEFT JOIN pg_extension ON pg_extension.oid = refobjid
WHERE relkind IN ('r', 'p') AND NOT relispartition AND nspname !~ '^(pg_|information_schema|_collect)'"""


def connect(address: str) -> Any:
    if address.startswith("postgresql:"):
        connection = psycopg.connect(address, autocommit=True, options="-c timezone=UTC")
        for name in ("inet", "cidr", "json", "jsonb"):
            connection.adapters.register_loader(name, TextLoader)
        return connection
    if address.startswith("mysql:"):
        import pymysql

        url = URL(address)
        settings = "SET time_zone = '+00:00', sql_mode = 'ANSI_QUOTES'"
        return pymysql.connect(
            host=url.host,
            port=url.port,
            user=url.user,
            database=url.name or None,
            autocommit=True,
            init_command=settings,
        )
    if address.endswith(".duckdb"):
        return duckdb.connect(address, read_only=True)
    return sqlite3.connect(address, isolation_level=None)


def run_statement(address: str, statement: str) -> list[Any]:
    with contextlib.closing(connect(address)) as connection:
        return [*zip(*_read_columns(connection, statement).values(), strict=True)]


def _read_columns(connection: Any, statement: str) -> Table:
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(statement)
        rows = cursor.fetchall() if cursor.description else []
        return {column[0]: [row[index] for row in rows] for index, column in enumerate(cursor.description or ())}


def _quote(*names: str) -> str:
    return ".".join('"' + name.replace('"', '""') + '"' for name in names)


def _list_tables(address: str) -> Iterator[tuple[str, str, bool]]:
    """Yield the name of each table, the SQL after FROM that gives the user's rows, and whether an extension owns it."""
    if address.startswith("postgresql:"):
        for schema, name, is_plain, in_extension, condition in run_statement(address, _POSTGRESQL_TABLES):
            if not in_extension or condition is not None:
                rows = f"{'ONLY' * is_plain} {_quote(schema, name)} {condition or ''}"
                yield f"{schema}.{name}".removeprefix("public."), rows, in_extension
    elif address.endswith(".duckdb"):
        for schema, name in run_statement(address, "SELECT schema_name, table_name FROM duckdb_tables()"):
            yield f"{schema}.{name}".removeprefix("main."), _quote(schema, name), False
    elif address.startswith("mysql:"):
        for name, _ in run_statement(address, "SHOW FULL TABLES WHERE table_type <> 'VIEW'"):
            yield name, _quote(name), False
    else:
        for _, name, kind, *_ in run_statement(address, "PRAGMA main.table_list"):
            if kind in ("table", "virtual") and not name.startswith("sqlite_"):
                yield name, _quote(name), False


def read_tables(address: str) -> dict[str, Table]:
    """Read a database, or a folder of Parquet tables. An extension's table counts only if it has rows of the user."""
    tables = {}
    if address.endswith("/"):
        for folder in Path(address).glob("[!.]*/"):
            if files := [pq.read_table(file) for file in folder.glob("*.parquet")]:
                tables[unquote(folder.name.replace("~", "%"))] = pa.concat_tables(files).to_pydict()
        return tables
    with contextlib.closing(connect(address)) as connection:
        for name, rows, in_extension in _list_tables(address):
            if not name.startswith("_collect"):
                table = _read_columns(connection, f"SELECT * FROM {rows}")
                if count_rows(table) or not in_extension:
                    tables[name] = table
    return tables


def count_rows(table: Table) -> int:
    return len(next(iter(table.values()), []))


def _to_number(value: Any) -> Decimal:
    return Decimal(int(value) if isinstance(value, bool) else str(value))


def _to_float32(value: float) -> Any:
    """A float32 is read as its shortest text by one driver, and exactly by another."""
    return struct.unpack("f", struct.pack("f", value))[0] if float(f"{value:.8g}") == value else value


def _to_duration(value: Any) -> Any:
    value = dt.time.fromisoformat(value) if isinstance(value, str) else value
    if isinstance(value, dt.time):
        return dt.timedelta(
            hours=value.hour, minutes=value.minute, seconds=value.second, microseconds=value.microsecond
        )
    return value


def _to_instant(value: Any) -> dt.datetime | None:
    """A zero date of MySQL may become NULL, with a warning."""
    if str(value).startswith("0000-00-00"):
        return None
    instant = dt.datetime.fromisoformat(str(value))
    return instant if instant.tzinfo else instant.replace(tzinfo=dt.UTC)


def _freeze(value: Any) -> Any:
    if isinstance(value, dict):
        return frozenset((key, _freeze(item)) for key, item in value.items())
    return tuple(map(_freeze, value)) if isinstance(value, list) else value


def _list_forms(kinds: set[type]) -> Iterator[Callable[[Any], Any]]:
    """Yield the conversions under which two columns with values of these classes may be equal."""
    yield _freeze
    if kinds & {int, float, Decimal, bool}:
        yield _to_number
    if kinds == {float}:
        yield _to_float32
    if kinds & {dt.time, dt.timedelta}:
        yield _to_duration
    if kinds & {dt.date, dt.datetime, str}:
        yield _to_instant
    if kinds & {list, dict, str}:
        yield lambda value: _freeze(json.loads(value) if isinstance(value, str) else value)
    if uuid.UUID in kinds:
        yield lambda value: uuid.UUID(bytes=value) if isinstance(value, bytes) else uuid.UUID(str(value))


def _convert_values(form: Callable[[Any], Any], values: Sequence[Any]) -> list[Hashable]:
    def convert(value: Any) -> Any:
        try:
            return None if value is None else form(value)
        except (ValueError, TypeError, ArithmeticError):
            return _freeze(value)

    return [*map(convert, values)]


def _compare_table(source: Table, copy: Table) -> Iterator[str]:
    if [*source] != [*copy]:
        yield f"has the columns {[*copy]}, not {[*source]}"
        return
    if count_rows(source) != count_rows(copy):
        yield f"has {count_rows(copy)} of {count_rows(source)} rows"
        return
    pairs = []
    for name, values in source.items():
        misses = []
        for form in _list_forms({*map(type, values), *map(type, copy[name])} - {type(None)}):
            expected, actual = (_convert_values(form, column) for column in (values, copy[name]))
            if not (lost := Counter(expected) - Counter(actual)):
                pairs.append((expected, actual))
                break
            misses.append((lost.total(), repr(next(iter(lost))), repr(next(iter(Counter(actual) - Counter(expected))))))
        else:
            count, before, after = min(misses)
            yield f"has {count} other values in {name}, such as {after:.80} for {before:.80}"
    expected_rows, actual_rows = (Counter(zip(*(pair[side] for pair in pairs), strict=True)) for side in (0, 1))
    if expected_rows != actual_rows:
        yield "has values in the wrong rows"


def find_differences(source: dict[str, Table], copy: dict[str, Table]) -> list[str]:
    differences = [f"{name} is missing" for name in source.keys() - copy.keys()]
    differences += [f"{name} is not in the source" for name in copy.keys() - source.keys()]
    for name in source.keys() & copy.keys():
        differences += [f"{name} {text}" for text in _compare_table(source[name], copy[name])]
    return sorted(differences)
