"""Many lookups share a statement, in the form that their database plans quickly."""

import random
from pathlib import Path

import pytest

from collect_node.plugin.testing import make_context
from node.execution.host.roots import FolderRoots
from plugins.sql.connection import SqlOptions, connect_database
from plugins.sql.database import PLACEHOLDER, SCALARS_PER_STATEMENT, SqlCondition
from tests.plugins.databases import SERVERS, ScratchDatabase


@pytest.mark.core
@pytest.mark.parametrize("server", [*SERVERS, "sqlite", "duckdb"])
async def test_each_query_gets_its_own_result(request: pytest.FixtureRequest, tmp_path: Path, server: str) -> None:
    url = ScratchDatabase(request.getfixturevalue(server)).url if server in SERVERS else f"{server}:lookups.db"
    context = make_context(SqlOptions(url=url), roots=FolderRoots({"default": tmp_path}))
    squares = {number: number**2 for number in range(50)}
    wanted = random.Random(1).choices(range(60), k=2 * SCALARS_PER_STATEMENT + 1)

    async with await connect_database(context, target="squares", pooled=False) as db:
        await db.execute("CREATE TABLE squares (id int PRIMARY KEY, square int)")
        await db.execute(f"INSERT INTO squares VALUES {', '.join(map(str, squares.items()))}")
        queries = [SqlCondition(f"SELECT square FROM squares WHERE id = {PLACEHOLDER}", (key,)) for key in wanted]
        assert await db.fetch_scalars(queries) == [squares.get(key) for key in wanted]
        assert await db.fetch_scalars([]) == []
