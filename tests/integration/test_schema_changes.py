"""Schema changes reach a mirror in place, and a history without a gap. A plain SELECT on both sides is the oracle."""

import asyncio
import json
import random
import re
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from collect_node import AsyncClient, RunFailed
from collect_node._plugin.changes import ChangePosition
from plugins.changes.follower import LogFollower
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]
CREATE = "CREATE TABLE {t} (id int PRIMARY KEY, v varchar(40), n int, d decimal(6, 2))"
FILL = "INSERT INTO {t} VALUES (1, 'a', 1, 1.5), (2, 'b', 2, NULL), (3, 'c', 3, 3), (4, 'd', 4, 4)"
EVERYDAY = {
    "dropped": "ALTER TABLE {t} DROP n",
    "renamed": "ALTER TABLE {t} RENAME COLUMN n TO m; UPDATE {t} SET m = 7 WHERE id = 2",
    "rekeyed": "ALTER TABLE {t} RENAME COLUMN id TO code; DELETE FROM {t} WHERE code = 2",
    "filled": """
        ALTER TABLE {t} ADD x int NOT NULL DEFAULT -7, ADD y varchar(9) DEFAULT 'it''s', ADD b boolean DEFAULT true,
          ADD e decimal(5, 2) DEFAULT 1.5, ADD born date DEFAULT '2020-02-29';
        ALTER TABLE {t} ALTER x DROP DEFAULT; UPDATE {t} SET y = NULL WHERE id = 2""",
    "replaced": """
        ALTER TABLE {t} ADD w varchar(9); UPDATE {t} SET w = 'n' WHERE id < 3; ALTER TABLE {t} DROP n;
        ALTER TABLE {t} RENAME COLUMN w TO label""",
    "indexed": "CREATE UNIQUE INDEX i ON {t} (n); ALTER TABLE {t} ADD CONSTRAINT c CHECK (n > 0)",
    "moved": "ALTER TABLE {t} RENAME TO arrived; ALTER TABLE arrived DROP d; DELETE FROM arrived WHERE id = 2",
}
POSTGRESQL = {
    "commented": "COMMENT ON COLUMN {t}.n IS 'pieces'; ALTER TABLE {t} ALTER n SET NOT NULL",
    "widened": """
        ALTER TABLE {t} ALTER v TYPE varchar(80), ALTER d TYPE numeric(12, 2);
        UPDATE {t} SET v = repeat('v', 80), d = 1234567890.12 WHERE id = 2""",
    "typed": """
        ALTER TABLE {t} ADD tags text[] DEFAULT '{{a,"b c"}}', ADD at timestamptz DEFAULT now(),
          ADD none text DEFAULT '', ADD raw bytea DEFAULT '\\x00ff', ADD doc jsonb DEFAULT '{{"a": 1}}'""",
    "keyless": """
        ALTER TABLE bag ADD x int DEFAULT 1; DELETE FROM bag WHERE n = 1; ALTER TABLE bag RENAME n TO m;
        UPDATE bag SET m = 9 WHERE m = 2""",
    "split": """
        CREATE TABLE part2 PARTITION OF parent FOR VALUES IN (2); INSERT INTO parent VALUES (2, 2);
        ALTER TABLE parent ADD x int DEFAULT 5""",
}
MYSQL = {
    "commented": "ALTER TABLE {t} MODIFY n int NOT NULL COMMENT 'pieces, first', COMMENT 'drop'",
    "widened": """
        ALTER TABLE {t} MODIFY v text, MODIFY d decimal(12, 2), CHANGE n big bigint, MODIFY id bigint;
        UPDATE {t} SET v = repeat('v', 80), d = 1234567890.12, big = 1 << 40 WHERE id = 2""",
    "typed": """
        ALTER TABLE {t} ADD e enum('a', 'b') NOT NULL FIRST, ADD (j json, t time, u int unsigned NOT NULL);
        UPDATE {t} SET e = 'b', j = '[1]', t = '01:02:03', u = 4000000000 WHERE id = 2;
        ALTER TABLE {t} MODIFY e enum('a', 'b', 'c') NOT NULL AFTER v; UPDATE {t} SET e = 'c' WHERE id = 3""",
    "linked": """
        ALTER TABLE {t} ADD CONSTRAINT f FOREIGN KEY (n) REFERENCES {t} (id); ALTER TABLE {t} DROP FOREIGN KEY f""",
}
UNSEEN = {
    "postgresql": {
        "rewritten": "ALTER TABLE {t} ALTER n TYPE int USING n * 10",
        "volatile": "ALTER TABLE {t} ADD x int DEFAULT (random() * 1000)::int",
        "nested": "CREATE TYPE f AS ENUM ('x'); ALTER TABLE {t} ADD f f[]; UPDATE {t} SET f = '{{x}}'; "
        "ALTER TYPE f RENAME VALUE 'x' TO 'y'",
        "relabelled": "CREATE TYPE e AS ENUM ('x'); ALTER TABLE {t} ADD e e; UPDATE {t} SET e = 'x'; "
        "ALTER TYPE e RENAME VALUE 'x' TO 'y'",
        "readded": "ALTER TABLE {t} DROP d; ALTER TABLE {t} ADD d decimal(6, 2); UPDATE {t} SET d = 2 WHERE id = 2; "
        "ALTER TABLE {t} RENAME d TO e",
    },
    "mysql": {
        "rounded": "ALTER TABLE {t} MODIFY d decimal(6, 0)",
        "volatile": "ALTER TABLE {t} ADD x datetime DEFAULT current_timestamp",
        "zeroed": "SET sql_mode = ''; ALTER TABLE {t} MODIFY d decimal(6, 2) NOT NULL; SET sql_mode = DEFAULT",
        "unlogged": "SET sql_log_bin = 0; ALTER TABLE {t} RENAME COLUMN n TO m; SET sql_log_bin = 1",
    },
}


class Follower:
    """A task that follows the database `source` into `sink`, which is on the same server."""

    def __init__(self, client: AsyncClient, server: str) -> None:
        self.client = client
        self.source = ScratchDatabase(server)
        self.sink = ScratchDatabase(server)
        self.system = "postgresql" if server.startswith("postgresql") else "mysql"

    def change_source(self, *scripts: str) -> None:
        self.source.run(*filter(str.strip, ";".join(scripts).split(";")))

    async def submit(self, sink: dict[str, Any] | None = None, streams: Any = None, **source: Any) -> Any:
        return await self.client.submit(
            {
                "name": "follow",
                "mode": "incremental",
                "source": {"plugin": f"{self.system}-changes", "url": self.source.url, "idle_timeout": 0.1, **source},
                "sink": sink or {"plugin": "sql", "url": self.sink.url, "table": "{stream}"},
                "streams": streams or {},
            }
        )

    async def run_task(self, *scripts: str) -> None:
        self.change_source(*scripts)
        await self.client.run("follow", timeout=120)

    async def list_reloads(self) -> set[str]:
        run = (await self.client.get_task("follow")).run
        assert run is not None
        return {*re.findall(r"table (\w+) is loaded again, because", str(run.schema_changes))}

    def list_tables(self, base: ScratchDatabase) -> set[str]:
        here = "current_schema()" if self.system == "postgresql" else "database()"
        rows = base.fetch_rows(f"SELECT table_name AS name FROM information_schema.tables WHERE table_schema = {here}")
        return {row["name"] for row in rows if not row["name"].startswith(("_collect", "part"))}

    def list_differences(self) -> dict[str, Any]:
        """Compare the names and the values of all columns."""
        tables = self.list_tables(self.source)
        differences: dict[str, Any] = dict.fromkeys(tables ^ self.list_tables(self.sink), "only on one side")
        for name in tables - differences.keys():
            wanted, copied = (count_rows(base.read_table(name)) for base in (self.source, self.sink))
            if wanted != copied:
                differences[name] = [*wanted - copied][:2], [*copied - wanted][:2]
        return differences


def count_rows(rows: Sequence[dict[str, Any]]) -> Counter[str]:
    return Counter(repr(sorted(row.items())) for row in rows)


@pytest.fixture
def server(request: pytest.FixtureRequest, server_name: str) -> str:
    return str(request.getfixturevalue(server_name))


@pytest.fixture
async def task(server: str, tmp_path: Path) -> AsyncIterator[Follower]:
    mesh = Mesh(tmp_path, ["a"])
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient([node.url for node in mesh.nodes]) as client:
        yield Follower(client, server)


@pytest.mark.parametrize("server_name", ["postgresql_logical", "mysql8", "mariadb"])
@pytest.mark.campaign("mariadb", "mysql8")
async def test_only_changes_that_may_alter_values_lead_to_a_load(task: Follower) -> None:
    """Rows are changed directly before and after each statement, and the task runs only afterwards."""
    unseen = UNSEEN[task.system]
    scripts = EVERYDAY | (POSTGRESQL if task.system == "postgresql" else MYSQL) | unseen
    scripts |= {"shared": EVERYDAY["renamed"], "theirs": EVERYDAY["renamed"]}
    task.change_source(*(f"{CREATE}; {FILL}".format(t=name) for name in scripts))
    if task.system == "postgresql":
        task.change_source("""
            CREATE TABLE bag (n int); ALTER TABLE bag REPLICA IDENTITY FULL; INSERT INTO bag VALUES (1), (2), (3);
            CREATE TABLE parent (id int PRIMARY KEY, n int) PARTITION BY LIST (id);
            CREATE TABLE part1 PARTITION OF parent FOR VALUES IN (1); INSERT INTO parent VALUES (1, 1)""")
    task.sink.run(CREATE.format(t="theirs"), CREATE.format(t="shared"), "INSERT INTO shared VALUES (9, 'own', 9, 9)")
    await task.client.wait(await task.submit(), timeout=120)
    before = "UPDATE {t} SET v = 'before' WHERE id = 1; DELETE FROM {t} WHERE id = 4"
    await task.run_task(
        *(f"{before}; {script}".format(t=name) for name, script in scripts.items()),
        *(f"UPDATE {name} SET v = 'after' WHERE v = 'c'" for name in scripts.keys() - {"moved"} | {"arrived"}),
    )
    assert task.list_differences().keys() == {"shared", "theirs"}, task.list_differences()
    assert await task.list_reloads() == {*unseen, "shared", "theirs"}
    assert {(row["n"], row["m"]) for row in task.sink.read_table("shared") if row["id"] == 9} == {(9, None)}
    assert {row["m"] for row in task.sink.read_table("theirs") if "n" in row} == {1, 3, 7}
    await task.run_task("ALTER TABLE renamed DROP m; ALTER TABLE arrived RENAME COLUMN n TO m")
    assert task.list_differences().keys() == {"shared", "theirs"}
    assert await task.list_reloads() == set()


async def test_a_source_cannot_change_the_position_that_it_resumes_from() -> None:
    """PostgreSQL notes each ALTER TABLE in `origin`. A sink that is shown a changed position refuses every commit."""
    stored = {"log": 1, "origin": {"earlier": {"7": [2, "form"]}}}

    async def open_log(_: object, position: ChangePosition) -> None:
        position.origin["earlier"]["7"] = [3, "form"]
        raise ConnectionError

    with pytest.raises(ConnectionError):
        await LogFollower.open_log(Mock(open_log=open_log), Mock(resume=stored))
    assert stored["origin"] == {"earlier": {"7": [2, "form"]}}


@pytest.mark.parametrize("server_name", ["postgresql_logical", "mysql8"])
@pytest.mark.campaign("mysql8")
async def test_a_rename_to_a_known_name_lifts_no_mask(task: Follower) -> None:
    for name, text in {"people": "secret", "swapped": "secret", "slow": "secret", "archive": "", "other": ""}.items():
        task.change_source(f"CREATE TABLE {name} (id int PRIMARY KEY, a text, b text)")
        task.change_source(f"INSERT INTO {name} VALUES (1, 'plain', '{text}')")
    masked = {"transform": [{"plugin": "fields", "mask": {"b": "redact"}}]}
    await task.client.wait(await task.submit(streams=dict.fromkeys(["people", "swapped", "slow"], masked)), timeout=120)
    task.change_source("""
        DROP TABLE archive; ALTER TABLE people RENAME TO archive;
        CREATE TABLE people (id int PRIMARY KEY, a text, b text);
        ALTER TABLE swapped DROP a; ALTER TABLE swapped RENAME COLUMN b TO a; ALTER TABLE swapped ADD b text;
        INSERT INTO archive VALUES (2, 'plain', 'secret'); INSERT INTO swapped VALUES (2, 'secret', 'secret')""")
    for step, (old, new) in enumerate([("b", "spare"), ("a", "b"), ("spare", "a")]):
        task.change_source(f"ALTER TABLE slow RENAME COLUMN {old} TO {new}")
        with pytest.raises(RunFailed, match=r"archive.* people, which has other transforms"):
            await task.run_task(f"UPDATE other SET a = '{step}'; ALTER TABLE archive ADD c{step} int")
        assert task.sink.read_table("other")[0]["a"] == str(step)
        assert "secret" not in str([task.sink.read_table(name) for name in task.list_tables(task.sink)])


class Migrations:
    """Generates changes of a table and of its rows. Names are used again, as the worst migrations do."""

    def __init__(self, table: str, system: str, chance: random.Random) -> None:
        self._table = table
        self._system = system
        self._chance = chance
        self.columns = ["v", "n", "d"]

    def alter_table(self) -> str:
        chance = self._chance
        old = chance.choice(self.columns)
        new = chance.choice([name for name in "abcdefghijklmnov" if name not in self.columns][:3])
        kind = chance.choice(["add", "rename", "drop" if len(self.columns) > 1 else "add"])
        declaration = chance.choice(["int", "int DEFAULT 7", "varchar(9) DEFAULT '8'", "bigint NOT NULL DEFAULT 9"])
        place = chance.choice(["", " FIRST", f" AFTER {old}"]) * (self._system == "mysql")
        clauses = {"add": f"ADD {new} {declaration}{place}", "rename": f"RENAME COLUMN {old} TO {new}"}
        self.columns = [name for name in self.columns if name != old or kind == "add"] + [new] * (kind != "drop")
        return f"ALTER TABLE {self._table} {clauses.get(kind, f'DROP {old}')}"

    def update_row(self) -> str:
        chance = self._chance
        assignment = f"{chance.choice(self.columns)} = '{chance.randrange(10, 9999)}'"
        return f"UPDATE {self._table} SET {assignment} WHERE id = {chance.randint(1, 4)}"

    def generate_script(self, steps: int) -> str:
        return ";".join(self._chance.choice([self.alter_table, self.update_row])() for _ in range(steps))


@pytest.mark.parametrize("server_name", ["postgresql_logical", "mariadb"])
@pytest.mark.campaign
async def test_a_running_task_follows_generated_migrations(task: Follower) -> None:
    chance = random.Random(3)
    tables = [Migrations(f"t{number}", task.system, chance) for number in range(5)]
    task.change_source(*(f"{CREATE}; {FILL}".format(t=f"t{number}") for number in range(len(tables))))
    await task.submit(idle_timeout="never")

    def is_equal() -> bool:
        try:
            return not task.list_differences()
        except Exception:  # noqa: BLE001 -- the task may just be replacing a table
            return False

    for _ in range(3):
        await wait_until(lambda: asyncio.to_thread(is_equal), "equal tables", 120, 0.3)
        await asyncio.to_thread(task.change_source, *(table.generate_script(6) for table in tables))
    await wait_until(lambda: asyncio.to_thread(is_equal), "equal tables", 120, 0.3)
    assert await task.client.list_errors("follow") == []


@pytest.mark.parametrize("server_name", ["postgresql_logical", "mysql8"])
async def test_a_history_loses_no_change_at_an_alter_table(task: Follower, tmp_path: Path) -> None:
    """Each update must arrive with the names and the values that a SELECT has given directly after it."""
    table = Migrations("t", task.system, random.Random(4))
    task.change_source(f"{CREATE}; {FILL}".format(t="t"))
    await task.client.wait(await task.submit({"plugin": "jsonl", "path": "history"}), timeout=120)
    retype = (
        "ALTER id TYPE bigint" if task.system == "postgresql" else "MODIFY id decimal(9), CONVERT TO CHARSET utf8mb4"
    )
    expected = []
    for step in range(12):
        task.change_source(update := table.update_row())
        expected += task.source.fetch_rows(f"SELECT * FROM t WHERE {update.partition('WHERE')[2]}")
        task.change_source(f"ALTER TABLE t {retype}" if step == 6 else table.alter_table())
    await task.run_task()
    updates = [record for record in read_history(tmp_path) if record["_change"] == "update"]
    assert [*map(list_values, updates)] == [*map(list_values, expected)]


def read_history(folder: Path) -> list[dict[str, Any]]:
    lines = [line for path in folder.rglob("history/**/*.jsonl") for line in path.read_text().splitlines()]
    return sorted(map(json.loads, lines), key=lambda record: record["_sequence"])


def list_values(row: dict[str, Any]) -> dict[str, str]:
    values = {name: str(value) for name, value in row.items() if value is not None and not name.startswith("_")}
    return {name: text.rstrip("0").rstrip(".") if "." in text else text for name, text in values.items()}
