"""An SQL dialect is one file and one entry point."""

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from plugins.sql.reading.source import SqlSource
from plugins.sql.url import load_dialects, parse_database_url
from tests.plugins.sample_data import collect_run

MODULE = """
from plugins.sqlite.dialect import Sqlite
from plugins.sql.url import Dialect

class Acme(Sqlite):
    name = "Acme"

def create(settings):
    return Acme(settings.file, settings.url.path, settings.timeout, writes=bool(settings.target))

FILE = Dialect(schemes=("acme",), create_database=create)
SERVER = Dialect(schemes=("acmed", "postgres"), port=4711, create_database=create)
"""
POINTS = """
[collect_node.sql_dialects]
acme = acme_sql:FILE
acmed = acme_sql:SERVER
absent = acme_missing:DIALECT
wrong = acme_sql:Acme
"""


@pytest.fixture
def acme(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Install a package with dialects that work and others that do not."""
    metadata = tmp_path / "site" / "acme_sql-1.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Name: acme-sql\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(POINTS)
    (metadata.parent / "acme_sql.py").write_text(MODULE)
    monkeypatch.syspath_prepend(metadata.parent)
    load_dialects.cache_clear()
    yield
    load_dialects.cache_clear()
    sys.modules.pop("acme_sql", None)


@pytest.mark.usefixtures("acme")
def test_a_third_party_dialect_adds_its_schemes_and_port() -> None:
    assert parse_database_url("acmed://user@host/shop").port == 4711
    assert parse_database_url("postgres://user@host/shop").port == 5432, "it cannot take over one of our schemes"
    with pytest.raises(ValueError, match="sqlite:, acme: or acmed://"):
        parse_database_url("oracle://user@host/shop")


@pytest.mark.usefixtures("acme")
async def test_the_source_reads_through_a_third_party_dialect(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        db.executescript("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    options = SqlSource.Options(url="acme:shop.db", table="t")
    assert (await collect_run(SqlSource, options, tmp_path))[1] == [{"id": 1}, {"id": 2}]


@pytest.mark.costly
def test_checking_options_imports_no_driver() -> None:
    code = """
import sys
from plugins.mysql.changes import MysqlChangesOptions
from plugins.sql.writing.sink import SqlSinkOptions
MysqlChangesOptions(url="mysql://user@host/shop", table="t")
SqlSinkOptions(url="postgresql://user@host/shop", table="t")
assert not {"asyncmy", "asyncpg"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", code], check=True)
