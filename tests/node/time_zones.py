"""Databases and servers whose time zone is not UTC."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.plugins.databases import ScratchDatabase
from tests.support.psql import create_database, set_defaults
from tests.support.servers import run_mariadb, run_mysql

BERLIN = "Europe/Berlin"
SHANGHAI = "Asia/Shanghai"


def create_zoned_database(server: str, zone: str, statements: str = "") -> str:
    url = create_database(server, statements)
    set_defaults(url, f"TimeZone = '{zone}'")
    return url


def read_values(db: ScratchDatabase, statement: str) -> list[tuple[Any, ...]]:
    return [tuple(row.values()) for row in db.fetch_rows(statement)]


@pytest.fixture(scope="module", params=[run_mariadb, run_mysql], ids=["mariadb", "mysql"])
def berlin_mysql(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A server as it is usually installed: it has the zone of its host, and no time zone tables."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", BERLIN)
        server = request.param(tmp_path_factory.mktemp("berlin"))
        url = server.__enter__()
    yield url
    server.__exit__(None, None, None)
