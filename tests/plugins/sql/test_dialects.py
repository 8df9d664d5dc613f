"""An SQL dialect is one file and one entry point."""

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from collect_node.plugin import Permanent, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.sql.reading.source import SqlSource
from plugins.sql.url import load_dialects, parse_database_url
from plugins.sql.writing.sink import SqlSink
from tests.plugins.sample_data import collect_run
from tests.plugins.sqlite.test_sink import R1, commit_rows

MODULE = """
import abc, operator
from plugins import row_security
from plugins.definitions import Definitions
from plugins.sql.database import Database
from plugins.sql.legacy_dialect import ROLES
from plugins.sqlite.dialect import Sqlite
from plugins.sql.url import Dialect

class Acme(Sqlite):
    name = "Acme"

def create(settings):
    return Acme(settings.file, settings.url.path, settings.timeout, writes=bool(settings.target))

FILE = Dialect(schemes=("acme",), create_database=create)
SERVER = Dialect(schemes=("acmed", "postgres"), port=4711, create_database=create)

class Old(Database):
    "One class with all abstract methods, as version 3.0 asked for. SQLite does the work."
    name, typed, types, for_update, for_share = "Old", False, Sqlite.types, "", ""

    def __init__(self, settings):
        self.label, self.inner = "old", create(settings)

    async def connect(self):
        await self.inner.connect()
        return self

    async def read_table_version(self, schema, name):
        return await self.inner.catalog.read_table_version(schema, name)

    def format_column(self, column):
        return super().format_column(column) + self.build_row_difference([], []) + " /* old */"

for path, base in {"inner": Database, **{f"inner.{role}": base for role, base in ROLES.items()}}.items():
    for method in base.__abstractmethods__ - {"connect"}:
        setattr(Old, method, property(operator.attrgetter(f"{path}.{method}")))
abc.update_abstractmethods(Old)

class Clash(Old):
    async def connect(self):
        self.catalog = "hive"

OLD = Dialect(schemes=("old",), create_database=Old)
CLASH = Dialect(schemes=("clash",), create_database=Clash)
"""
POINTS = """
[collect_node.sql_dialects]
acme = acme_sql:FILE
acmed = acme_sql:SERVER
clash = acme_sql:CLASH
old = acme_sql:OLD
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
    with pytest.raises(ValueError, match="sqlite:, acme:, acmed://, clash: or old:"):
        parse_database_url("oracle://user@host/shop")


@pytest.mark.usefixtures("acme")
async def test_the_source_reads_through_a_third_party_dialect(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        db.executescript("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    options = SqlSource.Options(url="acme:shop.db", table="t")
    assert (await collect_run(SqlSource, options, tmp_path))[1] == [{"id": 1}, {"id": 2}]


@pytest.mark.usefixtures("acme")
async def test_a_dialect_of_version_3_0_writes_and_reads(tmp_path: Path) -> None:
    rows = [{"id": 1}, {"id": 2}]
    sink = SqlSink()
    await sink.initialize(make_context(SqlSink.Options(url="old:shop.db", table="t"), roots=FolderRoots(tmp_path)))
    await sink.open(SinkContext(task="t", run=R1, shard="0", key=("id",), mode="upsert"))
    await commit_rows(sink, rows)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        assert "/* old */" in db.execute("SELECT sql FROM sqlite_master WHERE name = 't'").fetchone()[0]
    assert (await collect_run(SqlSource, SqlSource.Options(url="old:shop.db", table="t"), tmp_path))[1] == rows
    with pytest.raises(Permanent, match=r"has an attribute `catalog`.*rename it"):
        await collect_run(SqlSource, SqlSource.Options(url="clash:shop.db", table="t"), tmp_path)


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
