"""Rows pass undecoded from PostgreSQL to PostgreSQL where that is exact. A plain SELECT on both sides is the judge.

Only an undecoded array keeps a lower bound other than 1, so the column `bounds` shows which way a row has taken.
"""

import json
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import read_error, read_result
from tests.support.psql import create_database, run_psql, set_defaults

ROWS = 12_000
TEXTS = r"""ARRAY['', ' ', E'\\N', E'\\.', E'\\', E'\\\\n', E'a\tb\r\n', E'\b\f\x0b\x01', E'\uFEFF',
    'NULL', '"{,}''', 'é😀']"""
TYPES = "CREATE TYPE mood AS ENUM ('ok', 'not\tok'); CREATE TYPE pair AS (a int, b text); CREATE DOMAIN code AS char(4)"
VALUES = {
    "text": "pick",
    "varchar(20)": "pick",
    "char(12)": "pick",
    "bpchar": "pick",
    "name": "pick",
    '"char"': "chr(65 + n % 26)",
    "oid": "n * 350000::bigint",
    "xml": "'a<b/>' || n",
    "code": "'ab'",
    "boolean": "n % 2 = 0",
    "smallint": "random() * 65534 - 32767",
    "bigint": "(random() - 0.5) * 1e19",
    "real": "CASE n % 9 WHEN 0 THEN 'NaN' WHEN 1 THEN '-0' ELSE random() * 10 ^ (n % 60 - 30) END",
    "float8": "CASE n % 9 WHEN 0 THEN '-Infinity' ELSE random() * 10 ^ (n % 600 - 300) END",
    "numeric": "CASE n % 9 WHEN 0 THEN 'NaN' ELSE n / 7.0 * 10::numeric ^ (n % 90 - 45) END",
    "numeric(12,3)": "random() * 1e6",
    "bytea": "substr(sha256(n::text::bytea), 1, n % 33)",
    "date": "CASE n % 9 WHEN 0 THEN 'infinity' ELSE date '0500-01-01 BC' + n * 400 END",
    "time": "CASE n % 9 WHEN 0 THEN '24:00' ELSE time '0:00' + random() * interval '1 day' END",
    "timetz": "timetz '0:00+05:30' + random() * interval '1 day'",
    "timestamp(3)": "timestamp '0100-01-01 BC' + random() * n * interval '365 days'",
    "timestamptz": "now() - random() * n * interval '90 days'",
    "interval": "make_interval(months => n % 30 - 15, days => 7 - n % 11, secs => (random() - 0.5) * 1e6)",
    "uuid": "gen_random_uuid()",
    "json": """'{ "a":\n1.10, "a": ' || to_json(pick) || '}'""",
    "jsonb": "CASE n % 9 WHEN 0 THEN 'null' ELSE jsonb_build_array(pick, n / 7.0) END",
    "inet": "inet '10.0.0.1' + n",
    "varbit": "n::bit(20)",
    "tstzrange": "tstzrange(now() - n * interval '1 day', NULL)",
    "tsvector": "to_tsvector('simple', 'a b ' || n)",
    "point": "point(random(), n)",
    "text[]": "ARRAY[pick, NULL]",
    "int[]": "CASE n % 3 WHEN 0 THEN '{}' WHEN 1 THEN ARRAY[n] ELSE ARRAY[[n, NULL], [1, 2]] END",
    "bytea[]": "ARRAY[sha256(n::text::bytea)]",
    "mood": "(enum_range(NULL::mood))[n % 2 + 1]",
    "mood[]": "enum_range(NULL::mood)",
    "pair": "ROW(n, pick)",
}
NAMES = [f"c{index}" for index in range(len(VALUES))]
SETTINGS = "SET TimeZone = UTC; SET DateStyle = ISO; SET IntervalStyle = postgres; SET extra_float_digits = 3"
SMALL = f"""
    CREATE TABLE t (id int PRIMARY KEY, amount numeric(9,3), note text, bounds int[]);
    INSERT INTO t SELECT n, n / 4.0, 'note ' || n, '[2:2]={{1}}' FROM generate_series(1, {ROWS}) n
"""


def select_rows(url: str, columns: str, where: str = "true") -> list[str]:
    select = f"SELECT to_json(ROW({columns})::text) FROM t WHERE {where} ORDER BY id"
    return run_psql(url, f"{SETTINGS}; SET bytea_output = hex; SET client_encoding = utf8; {select}")


def count_passed_rows(url: str) -> int:
    return int(run_psql(url, "SELECT count(*) FROM t WHERE array_lower(bounds, 1) = 2")[0])


@pytest.mark.parametrize(
    ("sink_types", "key"),
    [(TYPES, "ALTER TABLE t ADD PRIMARY KEY (id)"), ("", "ALTER TABLE t ADD PRIMARY KEY (id)"), (TYPES, "")],
    ids=["same types", "without the user's types", "without a key"],
)
@pytest.mark.campaign("without the user*")
def test_generated_values_arrive_unchanged_whatever_the_settings(postgresql: str, sink_types: str, key: str) -> None:
    columns = ", ".join(
        f"CASE WHEN random() > 0.1 THEN ({value})::{kind} END::{kind} AS {name}"
        for name, (kind, value) in zip(NAMES, VALUES.items(), strict=True)
    )
    picks = f"generate_series(1, {ROWS}) n, LATERAL (SELECT ({TEXTS})[n % 12 + 1] AS pick) picked"
    create = f"CREATE TABLE t AS SELECT pick || n AS id, '[2:2]={{1}}'::int[] AS bounds, {columns} FROM {picks}"
    source = create_database(postgresql, f"{TYPES}; {create}; {key}")
    sink = create_database(postgresql, sink_types)
    set_defaults(source, "DateStyle = 'SQL, DMY'", "IntervalStyle = sql_standard", "extra_float_digits = -3")
    set_defaults(source, "TimeZone = 'Asia/Kolkata'", "bytea_output = escape", "client_encoding = latin1")
    set_defaults(sink, "DateStyle = 'German, YMD'", "TimeZone = 'America/Lima'", "array_nulls = off")
    result = read_result(source, sink)
    assert (result.rows, result.changed_values) == (ROWS, {})
    listed = ", ".join(["id", "bounds", *NAMES])
    assert select_rows(sink, listed) == select_rows(source, listed)


def test_a_refused_row_becomes_a_dead_letter(postgresql: str) -> None:
    source = create_database(postgresql, f"{SMALL}; UPDATE t SET note = U&'\\20AC' WHERE id = 7000")
    run_psql(source, "UPDATE t SET note = U&'\\00E9' WHERE id = 8")
    sink = f"{source}_latin"
    run_psql(source, f"CREATE DATABASE {sink.rpartition('/')[2]} ENCODING latin1 LOCALE 'C' TEMPLATE template0")
    run_psql(sink, "CREATE TABLE t (id int PRIMARY KEY CHECK (id <> 9), amount numeric(9,3), note text, bounds int[])")
    result = read_result(source, sink, code=3)
    letters = Path(result.dead_letters_file or "").read_text().splitlines()
    assert sorted(json.loads(line)["record"]["id"] for line in letters) == [9, 7000]
    assert select_rows(sink, "id, amount, note") == select_rows(source, "id, amount, note", "id NOT IN (9, 7000)")


def test_a_column_of_another_type_is_converted_and_never_rounded(postgresql: str) -> None:
    source = create_database(postgresql, f"{SMALL}; UPDATE t SET amount = 0.125 WHERE id = 5")
    sink = create_database(postgresql, "CREATE TABLE t (id bigint, amount numeric(9,2), note text, bounds int[])")
    assert read_result(source, sink, code=3).dead_letters == 1
    assert select_rows(sink, "id, amount::numeric(9,3)") == select_rows(source, "id, amount", "id <> 5")


def test_a_masked_column_does_not_pass(postgresql: str) -> None:
    source = create_database(postgresql, SMALL)
    sink = create_database(postgresql)
    mask = 'transform=[{"plugin": "fields", "mask": {"note": "redact"}}]'
    assert read_result(source, sink, "--table", "t", "--set", mask).rows == ROWS
    assert select_rows(sink, "id", "note LIKE 'note%'") == []


def test_a_prepared_table_keeps_its_column_order_and_defaults(postgresql: str) -> None:
    source = create_database(postgresql, SMALL)
    columns = "bounds int[], extra text DEFAULT 'own', note text, id int PRIMARY KEY, amount numeric(9,3)"
    sink = create_database(postgresql, f"CREATE TABLE t ({columns})")
    read_result(source, sink)
    assert select_rows(sink, "id, amount, note, bounds, extra") == select_rows(source, "t.*, 'own'")


def test_the_last_row_of_a_repeated_key_wins(postgresql: str) -> None:
    source = create_database(postgresql, f"{SMALL}; ALTER TABLE t ADD half int; UPDATE t SET half = (id + 1) / 2")
    run_psql(source, "ALTER TABLE t ALTER half SET NOT NULL; DELETE FROM t WHERE id > 3000")
    sink = create_database(postgresql)
    read_result(source, sink, "--table", "t", "--key", "half")
    assert select_rows(sink, "id, note") == select_rows(source, "id, note", "id % 2 = 0")


@pytest.mark.campaign
def test_incremental_upserts_pass_through(postgresql: str) -> None:
    source = create_database(postgresql, SMALL)
    sink = create_database(postgresql)
    for _ in range(2):
        assert read_result(source, sink, "--table", "t", "--incremental", "amount").changed_values == {}
        assert select_rows(sink, "t.*") == select_rows(source, "t.*")
        assert count_passed_rows(sink) == ROWS
        run_psql(source, "UPDATE t SET amount = amount + 5000, note = NULL WHERE id % 3 = 0")


@pytest.mark.campaign
def test_each_edit_of_the_copy_is_noticed_before_it_is_replaced(postgresql: str) -> None:
    columns = "id int PRIMARY KEY, a int, b int, note text, amount numeric, body bytea"
    source = create_database(postgresql, f"CREATE TABLE t ({columns})")
    run_psql(source, "INSERT INTO t VALUES (1, 1, 2, NULL, 1.0, 'x'), (2, 3, 4, 'a', 0, 'y')")
    sink = create_database(postgresql)
    read_result(source, sink)
    run_psql(sink, "CREATE SCHEMA saved; CREATE TABLE saved.t AS TABLE t")
    swap = "body = (SELECT body FROM saved.t AS other WHERE other.id <> t.id)"
    for edit in ("a = b, b = a", "note = coalesce(note, '')", "amount = amount * 1.0", swap):
        run_psql(sink, f"UPDATE t SET {edit}")
        assert "somebody else has added or changed" in read_error(source, sink, code=2)[1], edit
        run_psql(sink, "DELETE FROM t; INSERT INTO t TABLE saved.t")
    read_result(source, sink)
