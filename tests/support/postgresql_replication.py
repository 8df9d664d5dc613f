"""A task that follows the changes of a PostgreSQL database, and a bank whose transactions keep its total."""

import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import asyncpg

from collect_node import AsyncClient, RunFailed
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh

ACCOUNTS, BALANCE = 300, 100
BANK = f"""
CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL, photo text NOT NULL);
ALTER TABLE accounts ALTER photo SET STORAGE EXTERNAL;
INSERT INTO accounts SELECT n, {BALANCE}, repeat(md5(n::text), n % 2 * 100) FROM generate_series(1, {ACCOUNTS}) AS n;
CREATE TABLE notes (shop text, id int, body text, PRIMARY KEY (shop, id));
INSERT INTO notes SELECT n % 3, n, n FROM generate_series(1, 25000) AS n;
CREATE TABLE visits (account int, amount int);
ALTER TABLE visits REPLICA IDENTITY FULL;
INSERT INTO visits SELECT n % 7, n % 5 FROM generate_series(1, 100) AS n"""


class Replication:
    """A task that follows the database `source` into `sink`."""

    name = "follow"

    def __init__(self, mesh: Mesh, client: AsyncClient, source: ScratchDatabase, sink: ScratchDatabase) -> None:
        self.mesh, self.client, self.source, self.sink = mesh, client, source, sink
        self._submitted = False

    def build_spec(self, source: dict[str, Any] | None = None, **more: Any) -> dict[str, Any]:
        return {
            "name": self.name,
            "mode": "incremental",
            "source": {"plugin": "postgresql-changes", "url": self.source.url, "idle_timeout": 0.1, **(source or {})},
            "sink": {"plugin": "sql", "url": self.sink.url, "table": "{stream}", "on_delete": "delete"},
            **more,
        }

    async def change_source(self, script: str) -> None:
        async with connect(self.source) as connection:
            await connection.execute(script)

    async def run_task(self, script: str = "", source: dict[str, Any] | None = None, **more: Any) -> None:
        """Change the source, and run the task to its end. The first call submits it. Raises if the run fails."""
        if script:
            await self.change_source(script)
        submitted, self._submitted = self._submitted, True
        try:
            if submitted:
                await self.client.run(self.name, timeout=120)
            else:
                await self.client.wait(await self.client.submit(self.build_spec(source, **more)), timeout=120)
        except RunFailed as error:
            error.add_note(str(await self.client.list_errors(self.name)))
            raise

    def list_differences(self, query: str = "SELECT t::text FROM {} AS t") -> list[str]:
        """Name the tables whose rows differ."""
        tables = self.source.fetch_rows("SELECT relname FROM pg_stat_user_tables WHERE relname NOT LIKE 'part%'")
        names = [row["relname"] for row in tables]
        return [name for name in names if count_rows(self.source, query, name) != count_rows(self.sink, query, name)]


def count_rows(base: ScratchDatabase, query: str, table: str = "") -> Counter[tuple[Any, ...]] | None:
    with contextlib.suppress(asyncpg.UndefinedTableError):
        return Counter(tuple(row.values()) for row in base.fetch_rows(query.format(table)))
    return None


@contextlib.asynccontextmanager
async def connect(base: ScratchDatabase) -> AsyncIterator[Any]:
    connection = await asyncpg.connect(base.url)
    try:
        yield connection
    finally:
        await connection.close()


@contextlib.asynccontextmanager
async def start_replication(server: str, folder: Path, nodes: str = "a") -> AsyncIterator[Replication]:
    mesh = Mesh(folder, [*nodes])
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient([node.url for node in mesh.nodes]) as client:
        yield Replication(mesh, client, ScratchDatabase(server), ScratchDatabase(server))


def generate_transaction(chance: random.Random) -> str:
    """Return changes that keep the sum of all accounts. Many leave a large value as it is."""

    def pick_account() -> str:
        return f"(SELECT id FROM accounts ORDER BY id LIMIT 1 OFFSET {chance.randrange(ACCOUNTS)})"

    choices: list[Callable[[int], str]] = [
        lambda n: (
            f"UPDATE accounts SET balance = balance + {n} WHERE id = {pick_account()}; "
            f"UPDATE accounts SET balance = balance - {n} WHERE id = {pick_account()}"
        ),
        lambda n: f"UPDATE accounts SET id = {n} WHERE id = {pick_account()} AND {n} NOT IN (SELECT id FROM accounts)",
        lambda n: f"UPDATE accounts SET photo = repeat(md5('{n}'), {n % 3 * 100}) WHERE id = {pick_account()}",
        lambda n: f"INSERT INTO notes VALUES ('x', {n}, NULL) ON CONFLICT (shop, id) DO UPDATE SET body = 'again'",
        lambda n: f"DELETE FROM notes WHERE id = {n}",
        lambda n: f"INSERT INTO visits VALUES ({n % 7}, NULL), ({n % 7}, {n % 5})",
        lambda n: (
            f"UPDATE visits SET amount = {n % 5} WHERE ctid = (SELECT min(ctid) FROM visits WHERE account = {n % 7})"
        ),
        lambda n: f"DELETE FROM visits WHERE ctid = (SELECT max(ctid) FROM visits WHERE account = {n % 7})",
    ]
    statements = [chance.choice(choices)(chance.randrange(2 * ACCOUNTS)) for _ in range(chance.randint(1, 6))]
    return f"BEGIN; {'; '.join(statements)}; {'ROLLBACK' if chance.random() < 0.1 else 'COMMIT'}"
