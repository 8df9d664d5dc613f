"""A PostgreSQL server that counts the statements that it executes."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.psql import run_psql
from tests.support.servers import run_postgresql

COUNTED = "FROM pg_stat_statements WHERE query <> 'SELECT $1'"
"""That statement keeps a snapshot alive each second, so a busy host sends more of them."""


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    flags = ("-c", "shared_preload_libraries=pg_stat_statements", "-c", "autovacuum=off")
    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), *flags) as url:
        run_psql(f"{url}/postgres", "CREATE EXTENSION pg_stat_statements")
        yield url
