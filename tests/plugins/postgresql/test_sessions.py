"""Statements outside of transactions, and the descriptions of tables. The server and the driver are the judges."""

import asyncpg
import pytest

from collect_node.plugin import Permanent
from plugins.sql.database import PLACEHOLDER, Database, StableStatement
from plugins.sql.url import ConnectionSettings, parse_database_url
from tests.plugins.databases import ScratchDatabase


async def connect(url: str) -> Database:
    return await ConnectionSettings(url=parse_database_url(url), timeout=7, target=".t").create_database().connect()


@pytest.mark.parametrize(
    ("server", "query"), [("postgresql", ""), ("postgresql", "?pgbouncer=true"), ("pgbouncer", "")]
)
@pytest.mark.parametrize("kind", [str, StableStatement])
async def test_a_lone_statement_has_our_settings_and_leaves_none_to_others(
    postgresql: str, server: str, query: str, kind: type[str], request: pytest.FixtureRequest
) -> None:
    base = ScratchDatabase(postgresql)
    base.run(f"ALTER DATABASE {base.name} SET bytea_output = escape")
    base.url = f"{request.getfixturevalue(server)}/{base.name}{query}"
    settings = "SELECT current_setting('bytea_output') AS output, current_setting('statement_timeout') AS timeout"
    has_transaction = "EXISTS (SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'advisory')"

    async with await connect(base.url) as db:
        for _ in range(4):
            [row] = await db.fetch_rows(kind(f"{settings}, {has_transaction}"))
            assert tuple(row) == ("hex", "7s", "pgbouncer" in server + query)
            assert base.fetch_rows(settings) == [{"output": "escape", "timeout": "0"}]
        with db.avoid_lock_waits():
            assert (await db.fetch_rows("SHOW lock_timeout"))[0][0] == "100ms"
        assert (await db.fetch_rows("SHOW lock_timeout"))[0][0] == "3500ms"


async def test_only_a_transaction_keeps_a_lock(postgresql: str) -> None:
    base = ScratchDatabase(postgresql)
    base.run("CREATE TABLE t (id int)")
    locks = f"""SELECT FROM pg_locks JOIN pg_database ON oid = database
        WHERE relation = 't'::regclass AND datname = '{base.name}'"""
    async with await connect(base.url) as db:
        async with db.transaction():
            await db.catalog.describe_table(None, "t")
            assert base.fetch_rows(locks)
        await db.catalog.describe_table(None, "t")
        assert not base.fetch_rows(locks)
        with pytest.raises(Permanent):
            await db.fetch_rows(f"SELECT FROM t WHERE id = {PLACEHOLDER}", "no number")
        assert not base.fetch_rows(locks)


async def test_the_catalogue_gives_each_type_as_a_select_returns_it(postgresql: str) -> None:
    base = ScratchDatabase(postgresql)
    base.run(
        "CREATE TYPE mood AS ENUM ('ok')",
        "CREATE TYPE pair AS (a int, b text)",
        "CREATE DOMAIN price AS numeric(9, 2)",
        "CREATE DOMAIN offer AS price",
        "CREATE DOMAIN moods AS mood[]",
    )
    types = base.fetch_rows(
        "SELECT t.oid::regtype::text AS name FROM pg_type AS t LEFT JOIN pg_type AS part ON part.oid = t.typelem "
        "WHERE t.typnamespace = 'public'::regnamespace "
        "OR coalesce(part.typtype, t.typtype) NOT IN ('p', 'c') AND t.typcategory <> 'Z'"
    )
    names = ["varchar(5)", "timestamp(3)[]", '"char"', *(row["name"] for row in types)]
    base.run(f"CREATE TABLE t ({', '.join(f'c{number} {name}' for number, name in enumerate(names))})")

    driver = await asyncpg.connect(base.url)
    attributes = (await driver.prepare("SELECT * FROM t")).get_attributes()
    await driver.close()
    async with await connect(base.url) as db:
        table = await db.catalog.describe_table(None, "t")
        selected = await db.catalog.describe_columns("t")

    assert table is not None
    columns = list(table.columns.values())
    assert [column.key_type.replace('"', "") for column in columns] == [
        f"{attribute.type.schema}.{attribute.type.name}" for attribute in attributes
    ]
    assert [column.declaration for column in columns] == [column.declaration for column in selected]
    assert columns[names.index("offer")].declaration == "numeric(9,2)"
