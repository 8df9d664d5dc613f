"""A fixture that opens a session on each kind of database that a sink writes to."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.plugins.databases import Session, open_session, query_file


@pytest.fixture(
    params=[pytest.param(name, marks=pytest.mark.slow) for name in ("postgresql", "mariadb", "sqlite", "duckdb")]
)
def sink(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Session]:
    if request.param == "duckdb":
        yield Session("duckdb:copy.duckdb", lambda statement: query_file(tmp_path / "copy.duckdb", statement))
        return
    with open_session(request, request.param, tmp_path) as session:
        if request.param == "mariadb":
            session.run("ALTER DATABASE CHARACTER SET utf8mb4")
        yield session
