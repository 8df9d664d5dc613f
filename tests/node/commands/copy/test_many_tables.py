"""Databases with many small tables, which are copied in groups. PostgreSQL's own client is the judge."""

import contextlib
import os
import pty
import sqlite3
import subprocess
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND, ONE_BY_ONE, read_error, read_result, run_copy
from tests.support.psql import create_database, run_psql

MAX_STATEMENTS = 10
"""For one more small table, in the source and the sink together."""
KINDS = """
    CREATE SCHEMA sales;
    CREATE DOMAIN amount AS numeric(9, 2);
    CREATE TYPE mood AS ENUM ('sad', 'glad');
    CREATE TABLE empty (id int PRIMARY KEY, note text NOT NULL);
    CREATE TABLE keyless AS SELECT n % 3 AS n, nullif(repeat(E'\\\\''"\\n\\t', n % 4), '') AS "A b"
        FROM generate_series(1, 9) n;
    CREATE TABLE sales.orders (region text, id bigint, total amount, feeling mood, PRIMARY KEY (region, id));
    INSERT INTO sales.orders SELECT 'é' || n % 2, n, n / 7.0, 'glad' FROM generate_series(1, 700) n;
    CREATE TABLE app AS SELECT gen_random_uuid() id, jsonb_build_object('a', n / 3.0) doc,
        array['x', NULL, 'NULL'] tags, sha256(n::text::bytea) body,
        '10.0.0.1'::inet + n ip, n * interval '1 day 1s' took FROM generate_series(1, 50) n;
    CREATE TABLE extremes (f float8, r real, d date, at timestamptz, n numeric, b bit(3), c char(3), grid int[]);
    INSERT INTO extremes VALUES ('NaN', '-Infinity', 'infinity', '0044-03-15 BC', 'NaN', '101', 'a', '{{1,2},{3,4}}'),
        (5e-324, 0.1, '0001-01-01', now(), 1e100, NULL, '', '{}');
    CREATE TABLE texts AS SELECT unnest(ARRAY[NULL, '', '\\N', 'E''\\N''', '$1', E'\\b\\f\\r\\x01', '\\']) AS note;
    CREATE TABLE bounds AS SELECT '[2:3]={1,2}'::int[] AS shifted;
    CREATE TABLE vertical AS SELECT E'a\\x0b' AS note;
    CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child () INHERITS (parent);
    INSERT INTO parent VALUES (1); INSERT INTO child VALUES (1), (2)
"""
NAMES = ("empty", "keyless", "sales.orders", "app", "extremes", "texts", "bounds", "vertical", "parent", "child")
DEFINITIONS = """
    SELECT attrelid::regclass::text, attnum, attname, format_type(atttypid, atttypmod), attnotnull,
           (SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p')
    FROM pg_attribute JOIN pg_class ON oid = attrelid
    WHERE relkind = 'r' AND attnum > 0 AND NOT attisdropped AND relnamespace::regnamespace::text IN ('public', 'sales')
    ORDER BY 1, 2"""
STATE = """
    SELECT name, claim, field FROM _collect._collect_owned WHERE claim <> 'standalone'
    UNION ALL SELECT name, 'rows', min_rows::text FROM _collect._collect_counts
    UNION ALL SELECT target, 'fingerprint', identity::jsonb ->> 'fingerprint' FROM _collect._collect_identities
    ORDER BY 1, 2, 3"""
SHARED_COMMITS = "SELECT count(DISTINCT xmin::text) FROM _collect._collect_targets"


def read_rows(url: str) -> list[str]:
    return run_psql(url, "; ".join(f"SELECT '{name}', t::text FROM ONLY {name} t ORDER BY 2" for name in NAMES))


@pytest.mark.campaign
def test_a_group_leaves_what_shards_leave(postgresql: str) -> None:
    shop = create_database(postgresql, KINDS)
    grouped = create_database(postgresql)
    single = create_database(postgresql)
    results = [read_result(shop, grouped), read_result(shop, single, *ONE_BY_ONE)]
    assert [run_psql(url, SHARED_COMMITS) for url in (grouped, single)] == [["1"], [str(len(NAMES))]]
    assert read_rows(grouped) == read_rows(shop)
    assert results[0].changed_values == {}
    for query in (DEFINITIONS, STATE):
        assert run_psql(grouped, query) == run_psql(single, query)
    summaries = [([(table.name, table.rows) for table in result.tables], result.warnings) for result in results]
    assert summaries[0] == summaries[1]

    run_psql(shop, "DELETE FROM sales.orders WHERE id % 2 = 0; ALTER TABLE keyless ADD more int DEFAULT 4")
    for url in (grouped, single):
        assert read_result(shop, url).warnings == results[0].warnings
        assert read_rows(url) == read_rows(shop)
        assert run_psql(url, SHARED_COMMITS) == ["2"]
    run_psql(grouped, "UPDATE parent SET id = 5")
    assert read_error(shop, grouped, code=2)[0] == "unconfirmed"
    assert run_psql(grouped, "TABLE parent") == ["5"]


@pytest.mark.campaign
def test_a_group_masks_and_filters_rows_and_holds_back_new_columns(postgresql: str) -> None:
    create = "CREATE TABLE t{} AS SELECT n, n || '@example.org' AS email FROM generate_series(1, 9) n"
    shop = create_database(postgresql, "; ".join(map(create.format, range(6))))
    copy = create_database(postgresql)
    transform = 'transform=[{"plugin": "fields", "mask": {"email": "redact"}, "where": "n > 6"}]'
    arguments = (shop, copy, "--set", transform)
    assert read_result(*arguments).rows == 6 * 3
    run_psql(
        shop, "ALTER TABLE t0 ADD contact text; UPDATE t0 SET contact = email; ALTER TABLE t1 RENAME email TO mail"
    )
    done = run_copy(*arguments)
    assert "contact" in done.stderr
    assert "mask names 'email'" in done.stderr
    assert run_psql(copy, SHARED_COMMITS) == ["2"]
    rows = run_psql(copy, "; ".join(f"TABLE t{number}" for number in range(6)))
    assert [row.partition("|")[0] for row in rows] == ["7", "8", "9"] * 6
    assert "example.org" not in "".join(rows)


@pytest.mark.slow
@pytest.mark.core
def test_an_incremental_group_moves_the_cursors(postgresql: str) -> None:
    create = "CREATE TABLE t{0} (id int PRIMARY KEY, version int); INSERT INTO t{0} VALUES (1, 1), (2, 2), (3, 3)"
    shop = create_database(postgresql, "; ".join(map(create.format, range(5))))
    copy = create_database(postgresql)
    read_result(shop, copy, "--incremental", "version")
    run_psql(shop, "UPDATE t0 SET version = 4 WHERE id = 1")
    assert read_result(shop, copy, "--incremental", "version").rows <= 1 + 5  # rows at the cursor may come again
    assert run_psql(copy, SHARED_COMMITS) == ["1"]
    rows = "; ".join(f"TABLE t{number} ORDER BY id" for number in range(5))
    assert run_psql(copy, rows) == run_psql(shop, rows)


GATE = """
    CREATE TABLE gate (is_open bool);
    CREATE FUNCTION wait_at_gate() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
        WHILE 'public.t69' IN (SELECT object_identity FROM pg_event_trigger_ddl_commands())
            AND NOT EXISTS (TABLE public.gate) LOOP PERFORM pg_sleep(0.05); END LOOP;
    END $$;
    CREATE EVENT TRIGGER gate ON ddl_command_end EXECUTE FUNCTION wait_at_gate()
"""
"""Holds up the second group."""


def test_a_terminal_shows_each_group(postgresql: str) -> None:
    shop = create_database(postgresql, "; ".join(f"CREATE TABLE t{n} AS SELECT 1 AS id" for n in range(10, 70)))
    copy = create_database(postgresql, GATE)
    terminal, child = pty.openpty()
    with subprocess.Popen([*COMMAND, shop, copy], stdin=child, stderr=child, start_new_session=True) as process:
        os.close(child)
        try:
            shown = b""
            with contextlib.suppress(OSError):  # the command has ended
                while b"50 of 60 tables" not in shown:
                    shown += os.read(terminal, 4096)
            assert b"50 of 60 tables" in shown, shown[:600] + shown[-600:]
        finally:
            process.kill()
            os.close(terminal)
            run_psql(copy, "INSERT INTO gate VALUES (true)")


def count_statements(server: str, tables: int) -> list[int]:
    """Count the statements of a first and of a repeated copy in the server's log, also those that travel together."""
    create = "CREATE TABLE t{0} (id int PRIMARY KEY, note text); INSERT INTO t{0} SELECT generate_series(1, 100), 'a'"
    urls = [create_database(server, "; ".join(map(create.format, range(tables)))), create_database(server)]
    log = Path(run_psql(urls[0], "SHOW data_directory")[0]).with_name("server.log")
    for url in urls:
        run_psql(url, f"ALTER DATABASE {url.rpartition('/')[2]} SET log_statement = 'all'")
    counts = []
    for _ in range(2):
        start = log.stat().st_size
        assert read_result(*urls).rows == 100 * tables
        text = log.read_bytes()[start:]
        counts.append(sum(map(text.count, (b"LOG:  statement: ", b"LOG:  execute ", b"; "))))
    assert min(counts) > tables
    return counts


@pytest.mark.campaign
def test_one_more_small_table_takes_few_statements(postgresql: str) -> None:
    """Fifty more tables are one more group."""
    for few, many in zip(count_statements(postgresql, 10), count_statements(postgresql, 60), strict=True):
        assert (many - few) / 50 <= MAX_STATEMENTS


def test_a_name_that_the_sink_cannot_hold_fails_only_its_table(postgresql: str) -> None:
    names = ["x" * 70, "two\nlines", "pg_fine", *(f"t{number}" for number in range(10))]
    with contextlib.closing(sqlite3.connect("shop.db")) as db:
        db.executescript("".join(f'CREATE TABLE "{name}" AS SELECT 1 AS id;' for name in names))
    copy = create_database(postgresql)
    result = run_copy("shop.db", copy)
    assert (result.returncode, result.stderr.count("failed: ")) == (3, 2), result.stderr
    assert run_psql(copy, "SELECT count(*) FROM pg_tables WHERE schemaname = 'public'") == [str(len(names) - 2)]
