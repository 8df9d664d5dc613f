"""The oldest servers that docs/start/install.md names, as sinks of copies, mirrors and migrations."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from collect_node.plugin.table_suite import CASES, check_table_sink
from collect_node.plugin.testing import check_source
from plugins.sql.reading import sizing
from plugins.sql.reading.source import SqlSource
from tests.interop.downloads import install_conda_package
from tests.node.commands.copy.conftest import _home
from tests.node.commands.migrate.conftest import run_migration
from tests.node.commands.migrate.structure.moving import connect
from tests.plugins.databases import ScratchDatabase
from tests.plugins.sample_data import make_request
from tests.plugins.shared.tables.stores import ServerStore
from tests.support.mysql_application import APPLICATION, prepare_move, show_objects
from tests.support.servers import run_mysql, run_postgresql

__all__ = ["_home"]

pytestmark = pytest.mark.slow
SHOP = """
CREATE TABLE customers (
  id int AUTO_INCREMENT PRIMARY KEY, mail varchar(40) UNIQUE, profile json, note longtext, opened timestamp NULL
) CHARSET utf8mb4;
CREATE TABLE orders (
  code varchar(9) PRIMARY KEY, customer int, total decimal(9, 2), KEY (total DESC),
  CONSTRAINT bought FOREIGN KEY (customer) REFERENCES customers (id), CONSTRAINT positive CHECK (total > 0));
CREATE VIEW totals AS SELECT sum(total) AS total FROM orders;
CREATE TRIGGER lower_mail BEFORE INSERT ON customers FOR EACH ROW SET NEW.mail = lower(NEW.mail)"""


@pytest.fixture(scope="session")
def mysql57(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    programs = install_conda_package("mysql", "5.7", with_dependencies=True)
    messages = f"--lc-messages-dir={programs.parent}/share/mysql"  # this build does not find them by itself
    with run_mysql(tmp_path_factory.mktemp("mysql57"), messages, program=str(programs / "mysqld")) as url:
        yield url


@pytest.fixture(scope="session")
def postgresql12() -> Iterator[str]:
    server = install_conda_package("postgresql", "12", with_dependencies=True) / "postgres"
    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), server=str(server)) as url:
        yield url


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("server", ["mysql57", "postgresql12"])
async def test_the_table_suite_passes(server: str, case: str, request: pytest.FixtureRequest) -> None:
    await check_table_sink(ServerStore(request.getfixturevalue(server)), case)


@pytest.mark.parametrize("server", ["mysql57", "postgresql12"])
async def test_a_large_table_with_a_text_key_is_read(
    server: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizing, "MIN_ROWS_TO_SHARD", 10)
    db = ScratchDatabase(request.getfixturevalue(server))
    rows = ", ".join(f"('k{number}')" for number in range(60))
    db.run("CREATE TABLE t (code varchar(9) PRIMARY KEY)", f"INSERT INTO t VALUES {rows}")
    options = SqlSource.Options(url=db.url, table="t")
    await check_source(SqlSource, options, request=make_request(hints={"shards": 4}), expected=db.read_table("t"))


async def test_a_renamed_column_keeps_its_definition(mysql57: str) -> None:
    sink = ScratchDatabase(mysql57)
    definition = r"varchar(9) COLLATE utf8mb4_bin NOT NULL DEFAULT 'a,\nb' COMMENT 'x,'"
    sink.run(f"CREATE TABLE t (id int, `o``ld` {definition})", f"CREATE TABLE wanted (id int, new {definition})")
    db = await connect(sink.url, "t")
    try:
        await db.editor.rename_column(None, "t", "o`ld", "new")
    finally:
        await db.close()
    assert sink.fetch_rows("SHOW FULL COLUMNS FROM t") == sink.fetch_rows("SHOW FULL COLUMNS FROM wanted")


async def test_the_schema_arrives_whole(mysql57: str) -> None:
    source, sink, move = prepare_move(mysql57, mysql57, APPLICATION)
    assert (await move.make_plan()).list_open_findings([]) == []
    await move.build()
    assert await move.check() == []
    assert show_objects(sink) == show_objects(source)


async def test_what_mysql57_lacks_is_a_loss(mysql8: str, mysql57: str) -> None:
    script = f"{APPLICATION}; CREATE TABLE words (word char(9), KEY lowered ((lower(word))), UNIQUE up ((upper(word))))"
    _, _, move = prepare_move(mysql8, mysql57, script)
    await move.make_plan()
    assert move.list_names("obstacle") == []
    assert move.list_names("loss") == ["constraint:sales.sales_chk_1", "index:words.lowered", "index:words.up"]
    await move.build()
    assert await move.check() == []


@pytest.mark.parametrize("server", ["mysql57", "mysql8", "mariadb"])
def test_a_migration_arrives_in_mysql57(server: str, mysql57: str, request: pytest.FixtureRequest) -> None:
    source, sink, _ = prepare_move(request.getfixturevalue(server), mysql57, SHOP)
    source.run(
        """INSERT INTO customers VALUES (7, 'Zoë', '{"a": [1.5]}', '满意 😀', '2024-01-31 10:00:00')""",
        "INSERT INTO orders VALUES ('a', 7, 1.25)",
    )
    losses = () if server == "mysql57" else ("--accept", "constraint:*")
    assert "Safe to switch" in run_migration(source.url, sink.url, "--yes", *losses)
    for table in ("customers", "orders", "totals"):
        assert sink.read_table(table) == source.read_table(table)
