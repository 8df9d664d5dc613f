"""Copies while a server answers, but allows no connections or no writes."""

import pytest

from tests.node.commands.copy.conftest import run_copy
from tests.support.following import FAST_RETRIES, LOG, follow_source
from tests.support.psql import create_database, run_psql
from tests.support.waiting import block_until

TAGS = "CREATE TABLE tags (name text PRIMARY KEY); INSERT INTO tags VALUES ('a')"
FORBID_WRITES = "SET default_transaction_read_only = on"


def alter_database(url: str, action: str, *, disconnect: bool = False) -> None:
    server, _, name = url.rpartition("/")
    admin = f"{server}/postgres"
    run_psql(admin, f"ALTER DATABASE {name} {action}")
    if disconnect:
        run_psql(admin, f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")


@pytest.mark.core
def test_a_follower_outlasts_a_closed_source_and_a_read_only_sink(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, TAGS)
    mirror = create_database(postgresql_logical)
    with follow_source(shop, mirror, "--keep-slot", *FAST_RETRIES):
        alter_database(shop, "ALLOW_CONNECTIONS false", disconnect=True)
        block_until(lambda: "not currently accepting" in LOG.read_text(), LOG.read_text)
        alter_database(mirror, FORBID_WRITES, disconnect=True)
        alter_database(shop, "ALLOW_CONNECTIONS true")
        run_psql(shop, "INSERT INTO tags VALUES ('b')")
        block_until(lambda: "the database is read-only" in LOG.read_text(), LOG.read_text)
        alter_database(mirror, "RESET ALL")
        block_until(lambda: run_psql(mirror, "TABLE tags ORDER BY 1") == ["a", "b"], LOG.read_text)
    run_psql(
        shop, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = current_catalog"
    )


@pytest.mark.parametrize("options", [("--set", "retry.attempts=100"), ("--follow",)])
def test_a_first_call_does_not_wait_for_a_read_only_sink(postgresql_logical: str, options: tuple[str, ...]) -> None:
    mirror = create_database(postgresql_logical)
    alter_database(mirror, FORBID_WRITES)
    done = run_copy(create_database(postgresql_logical, TAGS), mirror, *options)
    assert done.returncode == 1
    assert "the database is read-only" in done.stderr
    assert "retrying" not in done.stderr
