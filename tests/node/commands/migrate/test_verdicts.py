"""When `collect migrate` says "safe to switch". pg_dump and plain queries judge the result."""

import pytest

from node.commands.migrate.planning import MIN_UPSERTED_ROWS
from tests.node.commands.migrate.conftest import (
    SHOP,
    SHOP_WRITES,
    STEPS,
    Gate,
    create_sink,
    dump_database,
    list_problems,
    read_report,
    require_no_traces,
    run_application,
    run_migration,
    start_migration,
)
from tests.node.commands.migrate.forum import FORUM, FORUM_QUERIES, FORUM_ROWS, FORUM_WRITES
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.support.psql import create_database, run_psql


@pytest.mark.campaign
def test_a_live_application_is_moved_although_the_command_is_killed(postgresql_logical: str) -> None:
    source = create_database(postgresql_logical, SHOP)
    sink = create_sink(postgresql_logical)
    with run_application(source, SHOP_WRITES), start_migration(source, sink, "--follow") as first:
        first.wait_until_ready()
        first.kill()
    with start_migration(source, sink, "--follow") as second:
        with run_application(source, SHOP_WRITES):
            second.wait_until_ready()
            run_psql(source, "DELETE FROM orders WHERE id % 9 = 0; TRUNCATE tags")
        report = read_report(source, sink, "--cut-over")
        assert "Safe to switch" in second.wait_for_end(0)
    assert (report.verdict, report.followed) == ("safe to switch", True)
    assert dump_database(sink) == dump_database(source)
    require_no_traces(source)


def test_planted_faults_never_get_safe_to_switch(postgresql_logical: str) -> None:
    source = create_database(postgresql_logical, SHOP)
    sink = create_sink(postgresql_logical)
    gate = Gate(sink)
    with start_migration(source, sink, "--follow") as migration:
        migration.wait_until_ready()
        run_psql(sink, "UPDATE customers SET profile = '\"{}\"' WHERE id = 7")  # after the comparison
        run_psql(source, "UPDATE orders SET total = 5 WHERE id = 1")
        report = read_report(source, sink, "--cut-over", code=1)
        assert "id = 7 in profile" in migration.wait_for_end(1)
    assert (report.verdict, list_problems(report)) == ("not safe to switch", ["rows:customers"])
    assert "--yes" in run_migration(source, sink, "--cut-over", code=2)

    gate.close_at(STEPS["cut over"])
    with start_migration(source, sink, "--cut-over", "--yes", "-o", "json") as migration:
        migration.wait_for(gate.is_holding)
        run_psql(source, "UPDATE tags SET uses = 0 WHERE uses = 3; INSERT INTO audit.events VALUES ('late')")
        run_psql(sink, "ALTER TABLE orders DROP CONSTRAINT positive")
        gate.open()
        report = migration.read_report(1)
    assert list_problems(report) == ["constraint:orders.positive", "late-write:audit.events", "late-write:tags"]

    run_psql(sink, "ALTER TABLE orders ADD CONSTRAINT positive CHECK (total > 0)")
    gate.close_at(STEPS["validate"])
    with start_migration(source, sink, "--cut-over") as migration:
        migration.wait_for(gate.is_holding)
        assert "Safe to switch" in migration.read_text()
    gate.open()
    expected = dump_database(source, "--no-publications")
    run_psql(source, "DELETE FROM tags WHERE uses = 4")  # the user has missed the verdict
    assert list_problems(read_report(source, sink, "--follow", code=1)) == ["late-write:tags"]
    gate.remove()
    assert dump_database(sink) == expected
    require_no_traces(source)


@pytest.mark.campaign
def test_a_lost_connection_is_retried_and_the_cut_over_awaits_the_validation(postgresql_logical: str) -> None:
    source = create_database(postgresql_logical, SHOP)
    sink = create_sink(postgresql_logical)
    gate = Gate(sink)
    gate.close_at(STEPS["validate"])
    with start_migration(source, sink, "--follow") as migration:
        migration.wait_until_ready()
        for count, url in enumerate((source, sink), 2):
            sessions = f"pg_stat_activity WHERE datname = '{url.rpartition('/')[2]}' AND application_name <> 'psql'"
            run_psql(source, f"SELECT pg_terminate_backend(pid) FROM {sessions}")
            run_psql(source, f"UPDATE orders SET total = {count} WHERE id = 1")
            migration.wait_until_ready(count)
        assert "retrying: " in migration.read_text()
        with start_migration(source, sink, "--cut-over") as cutover:
            cutover.wait_for(lambda: "Safe to switch" in cutover.read_text() and gate.is_holding())
            assert run_psql(sink, "SELECT total FROM orders WHERE id = 1") == ["3.00"]
            orphan = "SET session_replication_role = replica; DELETE FROM customers WHERE id = 1"
            run_psql(f"{postgresql_logical}/{sink.rpartition('/')[2]}", orphan)
            gate.open()
            for command in (cutover, migration):
                assert command.process.wait(200) == 1, command.read_text()
                assert "overturns the verdict" in command.read_text()
    require_no_traces(source)


@pytest.mark.parametrize("is_prepared", [False, True])
@pytest.mark.campaign
def test_the_sequence_of_a_column_without_an_index_is_set(postgresql_logical: str, is_prepared: bool) -> None:
    """The mirror leaves that sequence alone, so the cut-over must set it."""
    table = "CREATE TABLE tickets (code text PRIMARY KEY, number serial)"
    source = create_database(postgresql_logical, f"{table}; INSERT INTO tickets VALUES ('loaded')")
    sink = create_sink(postgresql_logical, table if is_prepared else "")
    with start_migration(source, sink, "--follow") as migration:
        migration.wait_until_ready()
        run_psql(source, "INSERT INTO tickets SELECT n FROM generate_series(1, 5) AS n")
        run_migration(source, sink, "--cut-over")
        migration.wait_for_end(0)
    assert run_psql(sink, "INSERT INTO tickets VALUES ('switched') RETURNING number") == ["7"]


@pytest.mark.campaign
def test_a_duplicate_key_that_comes_after_the_plan_must_be_accepted(mariadb: str, postgresql: str) -> None:
    source = ScratchDatabase(mariadb)
    source.run("CREATE TABLE notes (id int PRIMARY KEY, body json)", """INSERT INTO notes VALUES (1, '{"a": 2}')""")
    sink = create_sink(postgresql, "CREATE TABLE notes (id int PRIMARY KEY, body jsonb)")
    with start_migration(source.url, sink, "--follow", "-o", "json") as migration:
        migration.wait_until_ready()
        source.run("""UPDATE notes SET body = '{"a": 1, "a": 2}'""")
        assert list_problems(migration.read_report(1)) == ["duplicate-keys:notes.body"]
    assert list_problems(read_report(source.url, sink, "--cut-over", code=1)) == ["duplicate-keys:notes.body"]
    report = read_report(source.url, sink, "--cut-over", "--accept", "duplicate-keys:notes.body")
    assert [finding.name for finding in report.accepted] == ["duplicate-keys:notes.body"]


@pytest.mark.campaign
def test_a_large_table_is_loaded_without_staging_and_survives_a_kill(postgresql: str) -> None:
    source = create_database(
        postgresql,
        f"""
        CREATE TABLE "a=""b" (id int PRIMARY KEY, note text);
        INSERT INTO "a=""b" SELECT n, md5(n::text) FROM generate_series(0, {MIN_UPSERTED_ROWS}) AS n;
        CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE);
        INSERT INTO deferred SELECT id FROM "a=""b"
        """,
    )
    sink = create_sink(postgresql)
    gate = Gate(sink)
    gate.close_at(STEPS["load"])
    copies = """SELECT 1 FROM pg_stat_activity WHERE wait_event = 'transactionid' AND query LIKE 'COPY %"a=""b"%'"""
    with start_migration(source, sink) as migration, connect_session(sink) as session:
        migration.wait_for(gate.is_holding)
        session.run("BEGIN")
        session.run(f"""INSERT INTO "a=""b" VALUES ({MIN_UPSERTED_ROWS}, 'in the way')""")
        gate.open()
        migration.wait_for(lambda: run_psql(sink, copies))
        migration.kill()
        session.run("COMMIT")
    run_migration(source, sink)
    gate.remove()
    assert dump_database(sink) == dump_database(source)


def test_large_prepared_tables_are_staged_only_if_they_have_rows_or_another_key(postgresql: str) -> None:
    same = "id int PRIMARY KEY, code int"
    prepared = {
        "plain": "id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, code int UNIQUE REFERENCES plain",
        "filled": same,
        "rekeyed": "id int, code int PRIMARY KEY",
        "keyless": "id int, code int",
        "deferred": f"{same}, UNIQUE (id) DEFERRABLE",
    }
    rows = f"SELECT n, {MIN_UPSERTED_ROWS} - n FROM generate_series(0, {MIN_UPSERTED_ROWS}) AS n"
    tables = (f"CREATE TABLE {name} ({same}); INSERT INTO {name} {rows}" for name in prepared)
    source = create_database(postgresql, ";".join(tables))
    sink = create_sink(postgresql, ";".join(f"CREATE TABLE {name} ({columns})" for name, columns in prepared.items()))
    run_psql(sink, "INSERT INTO filled VALUES (-1, -1)")
    gate = Gate(sink)
    gate.close_at(STEPS["compare"])

    # The workers start before the plan, and need the password too.
    with start_migration(source.replace("@", ":unused@"), sink, "--yes", "--accept", "sink-rows:filled") as migration:
        migration.wait_for(gate.is_holding)
        assert run_psql(sink, "SELECT name FROM _collect._collect_tables WHERE staging = ''") == ["plain"]
        gate.open()
        migration.wait_for_end(0)
    for name in prepared:
        assert run_psql(sink, f"TABLE {name} ORDER BY id") == run_psql(source, f"TABLE {name} ORDER BY id")


def test_a_conflict_is_resolved_by_deleting_the_row_that_was_loaded(postgresql: str) -> None:
    table = "CREATE TABLE t (id int PRIMARY KEY, code int)"
    rows = f"INSERT INTO t SELECT n, n FROM generate_series(0, {MIN_UPSERTED_ROWS}) AS n"
    source = create_database(postgresql, f"{table}; {rows}")
    sink = create_sink(postgresql, f"{table}; CREATE UNIQUE INDEX ON t (code)")
    gate = Gate(sink)
    gate.close_at(STEPS["load"])
    with start_migration(source, sink) as migration:
        migration.wait_for(gate.is_holding)
    gate.open()
    run_psql(source, "UPDATE t SET code = 1 WHERE id = 2")  # the plan would have found an earlier conflict
    assert "the sink has refused 1 row" in run_migration(source, sink, code=1)

    [stored] = run_psql(sink, "SELECT id FROM t WHERE code = 1")
    run_psql(source, f"DELETE FROM t WHERE id = {stored}")
    run_migration(source, sink)
    assert run_psql(sink, "TABLE t ORDER BY id") == run_psql(source, "TABLE t ORDER BY id")


@pytest.mark.campaign
def test_without_a_log_checksums_show_a_late_write(postgresql: str) -> None:
    source = create_database(postgresql, SHOP)
    sink = create_sink(postgresql)
    gate = Gate(sink)
    gate.close_at(STEPS["cut over"])
    with start_migration(source, sink, "-o", "json") as migration, connect_session(source) as session:
        migration.wait_for(gate.is_holding)
        run_psql(source, "UPDATE orders SET total = total + 1 WHERE id = 2999")
        session.run("BEGIN")
        [[process]] = session.run("DELETE FROM tags WHERE uses = 1 RETURNING pg_backend_pid()")
        gate.open()
        assert list_problems(migration.read_report(1)) == [f"open-transaction:{process}", "late-write:orders"]
        session.run("ROLLBACK")
    assert "holds as of the comparison" in run_migration(source, sink, "--yes")
    gate.remove()
    assert dump_database(sink) == dump_database(source)


@pytest.mark.campaign
def test_a_live_mariadb_is_moved_into_prepared_tables(mariadb: str, postgresql: str) -> None:
    source = ScratchDatabase(mariadb)
    source.run(*FORUM, *FORUM_ROWS)
    sink = create_sink(
        postgresql,
        """
        CREATE TABLE topics (id serial PRIMARY KEY, title text, views bigint);
        CREATE TABLE tokens (code uuid PRIMARY KEY, uses int);
        CREATE TABLE posts (id serial PRIMARY KEY, topic int REFERENCES topics ON DELETE CASCADE, body text);
        INSERT INTO topics VALUES (99999, 'seed')
        """,
    )
    structure = dump_database(sink, "--schema-only")
    with start_migration(source.url, sink, "--follow", "--yes") as migration:
        with run_application(source.url, FORUM_WRITES):
            migration.wait_until_ready()
            source.run("UPDATE tokens SET uses = uses + 1", "DELETE FROM Topics WHERE id = 200")
        run_migration(source.url, sink, "--cut-over")
        assert "sql_log_bin = 0" in migration.wait_for_end(0)
    for query in FORUM_QUERIES:
        rows = source.fetch_rows(query.format(topics="Topics"))
        assert run_psql(sink, query.format(topics="topics")) == ["|".join(map(str, row.values())) for row in rows]
    assert dump_database(sink, "--schema-only") == structure


@pytest.mark.parametrize("follows", [False, True])
@pytest.mark.campaign
def test_mariadb_gets_its_keys_and_triggers_back(mariadb: str, follows: bool) -> None:
    source = ScratchDatabase(mariadb)
    source.run(*FORUM, *FORUM_ROWS)
    sink = ScratchDatabase(mariadb)
    sink.run(*FORUM, "CREATE TRIGGER shout BEFORE INSERT ON posts FOR EACH ROW SET NEW.body = upper(NEW.body)")
    with start_migration(source.url, sink.url, *["--follow"] * follows) as migration:
        if follows:
            with run_application(source.url, FORUM_WRITES):
                migration.wait_until_ready()
            run_migration(source.url, sink.url, "--cut-over")
        migration.wait_for_end(0)
    for query in (*FORUM_QUERIES, "SHOW CREATE TABLE posts", "SHOW CREATE TABLE Topics"):
        assert sink.fetch_rows(query.format(topics="Topics")) == source.fetch_rows(query.format(topics="Topics"))
    assert len(sink.fetch_rows("SHOW TABLES")) == 3
    assert sink.fetch_rows("INSERT INTO posts (body) VALUES ('a') RETURNING body") == [{"body": "A"}]


@pytest.mark.campaign
def test_a_live_migration_outlasts_a_copy_that_cannot_connect(postgresql_logical: str) -> None:
    source = create_database(postgresql_logical, SHOP)
    sink = create_sink(postgresql_logical)
    limit = f"ALTER DATABASE {sink.rpartition('/')[2]} CONNECTION LIMIT"
    with start_migration(source, sink, "--follow") as migration:
        migration.wait_for(lambda: "Loading " in migration.read_text())
        run_psql(source, f"{limit} 0")
        migration.wait_for(lambda: "retrying: sink" in migration.read_text())
        run_psql(source, f"{limit} -1")
        migration.wait_until_ready()
        assert read_report(source, sink, "--cut-over").verdict == "safe to switch"
        migration.wait_for_end(0)
    assert dump_database(sink) == dump_database(source)
