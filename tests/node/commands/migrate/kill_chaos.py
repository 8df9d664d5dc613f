"""Kills `collect migrate` at each of its steps, and cuts over at a terminal. `make chaos` runs these tests."""

import os
import pty
import subprocess
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND
from tests.node.commands.migrate.conftest import (
    READY,
    SHOP,
    SHOP_WRITES,
    STEPS,
    Gate,
    create_sink,
    dump_database,
    require_no_traces,
    run_application,
    run_migration,
    start_migration,
)
from tests.node.commands.migrate.forum import FORUM, FORUM_QUERIES, FORUM_ROWS, FORUM_WRITES
from tests.plugins.databases import ScratchDatabase
from tests.support.psql import create_database, run_psql
from tests.support.waiting import block_until

KILLS = [(step, follows) for step in STEPS for follows in (False, True) if follows or step != "stage"]
"""Without `--follow`, these tables are loaded without a staging table."""


@pytest.mark.parametrize(("step", "follows"), KILLS)
def test_the_same_command_continues_after_a_kill(postgresql_logical: str, step: str, follows: bool) -> None:
    source = create_database(postgresql_logical, SHOP)
    sink = create_sink(postgresql_logical)
    gate = Gate(sink)
    gate.close_at(STEPS[step])
    with start_migration(source, sink, *["--follow"] * follows) as migration:
        migration.wait_for(lambda: gate.is_holding() or READY in migration.read_text())
        if not gate.is_holding():
            run_psql(source, SHOP_WRITES[1])
            with start_migration(source, sink, "--cut-over"):
                migration.wait_for(gate.is_holding)
        has_switched = "Safe to switch" in migration.read_text()
    gate.open()
    if follows and not has_switched:
        run_psql(source, ";".join(SHOP_WRITES).format(n=7))
    assert "Safe to switch" in run_migration(source, sink, *["--cut-over"] * follows)
    gate.remove()
    assert dump_database(sink) == dump_database(source)
    require_no_traces(source)


@pytest.mark.parametrize("writes", [False, True])
def test_the_binary_log_shows_whether_a_stored_verdict_holds(mariadb: str, postgresql: str, writes: bool) -> None:
    source = ScratchDatabase(mariadb)
    source.run(*FORUM, *FORUM_ROWS)
    sink = create_sink(postgresql)
    gate = Gate(sink)
    gate.close_at(STEPS["clean up"])
    with start_migration(source.url, sink, "--follow") as migration:
        migration.wait_until_ready()
        source.run("UPDATE tokens SET uses = 1")
        run_migration(source.url, sink, "--cut-over")
        migration.wait_for(gate.is_holding)
    gate.open()
    source.run(*["UPDATE tokens SET uses = 2"] * writes)
    assert ("late-write:tokens" in run_migration(source.url, sink, "--follow", code=int(writes))) == writes
    assert run_psql(sink, "SELECT DISTINCT uses FROM tokens") == ["1"]


def test_enter_cuts_over_a_live_mysql_whose_structure_is_translated(mysql8: str, postgresql: str) -> None:
    source = ScratchDatabase(mysql8)
    source.run(
        *FORUM,
        "CREATE TABLE visits (id int PRIMARY KEY, day date)",
        "SET sql_mode = ''",
        "INSERT INTO visits VALUES (1, '0000-00-00')",
        *(f"INSERT INTO Topics VALUES ({n}, 'a', 0)" for n in range(1, 200)),
        "INSERT INTO tokens SELECT md5(id), 0 FROM Topics",
        "INSERT INTO posts SELECT id, id, md5(id) FROM Topics",
    )
    sink = create_sink(postgresql)
    keyboard, terminal = pty.openpty()
    log = Path("migrate.log")
    command = ["setsid", "--ctty", COMMAND[0], "migrate", source.url, sink, "--follow", "--accept", "zero-date:*"]
    with log.open("w") as file, subprocess.Popen(command, stdin=terminal, stdout=file, stderr=file) as process:
        try:
            with run_application(source.url, FORUM_WRITES):
                block_until(lambda: READY in log.read_text() or process.poll() is not None)
                source.run("SET sql_mode = ''", "INSERT INTO visits VALUES (2, '0000-00-00')")
            os.write(keyboard, b"\n")
            assert process.wait(200) == 0, log.read_text()
        finally:
            process.kill()
            os.close(keyboard)
            os.close(terminal)
    assert "as you have accepted: zero-date:visits.day" in log.read_text()
    assert run_psql(sink, "TABLE visits ORDER BY id") == ["1|", "2|"]
    for query in FORUM_QUERIES:
        rows = source.fetch_rows(query.format(topics="Topics"))
        assert run_psql(sink, query.format(topics='"Topics"')) == ["|".join(map(str, row.values())) for row in rows]
