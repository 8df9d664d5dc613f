"""A table of which one column gains a time zone in the migration, and another loses it."""

from tests.support.psql import run_psql

NOON = "'2024-07-01 12:00:00'"
INSTANT = "'2024-07-01 12:00:00+00:00'"
OLD_TABLE = f"""
    CREATE TABLE t (id int PRIMARY KEY, gains timestamp, loses timestamptz);
    INSERT INTO t VALUES (1, {NOON}, {INSTANT}), (2, 'infinity', NULL), (3, '0044-03-15 BC', '1800-01-01Z')
"""
NEW_TABLE = "CREATE TABLE t (id int PRIMARY KEY, gains timestamptz, loses timestamp)"


def require_converted(source: str, sink: str, zone: str) -> None:
    converted = f"SELECT id, gains AT TIME ZONE '{zone}', loses AT TIME ZONE '{zone}' FROM t ORDER BY 1"
    assert run_psql(sink, "TABLE t ORDER BY 1") == run_psql(source, converted)
