"""A real node follows real servers of MySQL and MariaDB. A plain SELECT on both sides is the oracle."""

import asyncio
import contextlib
import json
import random
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError, RunFailed
from node.execution.jobs.trial import Sample
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.scenarios.mesh import Mesh, fetch_task, wait_until
from tests.support.ports import reserve_ports
from tests.support.servers import run_mariadb, run_mysql

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ACCOUNTS = 60
BANK = f"""
CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL, photo text, twice int AS (balance * 2));
INSERT INTO accounts (id, balance, photo) VALUES {", ".join(f"({n}, 100, repeat('x', {n}))" for n in range(ACCOUNTS))};
CREATE TABLE notes (shop varchar(9), id int, body varchar(9) DEFAULT 'new', PRIMARY KEY (shop, id)) CHARSET latin1;
INSERT INTO notes SELECT 'a', a.id * {ACCOUNTS} + b.id, 'é' FROM accounts a, accounts b;
CREATE TABLE visits (account int, amount int DEFAULT 3);
INSERT INTO visits SELECT id % 7, id % 5 FROM accounts;
CREATE TABLE plain (id int PRIMARY KEY, v int) ENGINE = MyISAM"""


class Replication:
    """A task that follows the database `source` into `sink`."""

    def __init__(self, mesh: Mesh, client: AsyncClient, source: ScratchDatabase, sink: ScratchDatabase) -> None:
        self.mesh, self.client, self.source, self.sink = mesh, client, source, sink
        self._submitted = False

    def build_spec(self, **source: Any) -> dict[str, Any]:
        return {
            "name": "follow",
            "mode": "incremental",
            "source": {"plugin": "mysql-changes", "url": self.source.url, "idle_timeout": 0.1, **source},
            "sink": {"plugin": "sql", "url": self.sink.url, "table": "{stream}", "on_delete": "delete"},
        }

    def change_source(self, script: str) -> None:
        self.source.run(*filter(str.strip, script.split(";")))

    async def run_task(self, script: str = "", **source: Any) -> str:
        """Change the source, run the task to its end, and compare the tables. Returns what it says about loads."""
        self.change_source(script)
        submitted, self._submitted = self._submitted, True
        if submitted:
            await self.client.run("follow", timeout=120)
        else:
            await self.client.wait(await self.client.submit(self.build_spec(**source)), timeout=120)
        assert self.list_differences() == {}
        run = (await fetch_task(self.mesh.nodes[0], "follow")).run
        assert run is not None
        return str(run.schema_changes)

    def list_differences(self) -> dict[str, Any]:
        """Return the missing and the extra rows of each table that differs. NULL counts as no value."""
        differences = {}
        for row in self.source.fetch_rows("SHOW TABLES"):
            [name] = row.values()
            wanted, copied = (
                Counter(frozenset(item for item in row.items() if item[1] is not None) for row in base.read_table(name))
                for base in (self.source, self.sink)
            )
            if wanted != copied:
                differences[name] = [*wanted - copied][:3], [*copied - wanted][:3]
        return differences


@contextlib.asynccontextmanager
async def start_replication(source: str, sink: str, folder: Path) -> AsyncIterator[Replication]:
    mesh = Mesh(folder, ["a"])
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient([node.url for node in mesh.nodes]) as client:
        yield Replication(mesh, client, ScratchDatabase(source), ScratchDatabase(sink))


@pytest.fixture(params=["mariadb", "mysql8", "mysql9"])
def server(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


@pytest.fixture
async def task(server: str, postgresql: str, tmp_path: Path) -> AsyncIterator[Replication]:
    async with start_replication(server, postgresql, tmp_path) as replication:
        yield replication


def choose_bank(source: ScratchDatabase) -> str:
    """A server with GTIDs, which MySQL 9 has by default, refuses transactions that also write to MyISAM."""
    has_gtids = source.fetch_rows("SHOW VARIABLES WHERE variable_name = 'gtid_mode' AND value = 'ON'")
    return BANK.replace("MyISAM", "InnoDB") if has_gtids else BANK


def generate_transaction(chance: random.Random, image: str = "FULL") -> str:
    """Return changes that keep the sum of all accounts."""

    def pick_account() -> str:
        return f"(SELECT id FROM (SELECT id FROM accounts ORDER BY id LIMIT 1 OFFSET {chance.randrange(ACCOUNTS)}) a)"

    choices: list[Callable[[int], str]] = [
        lambda n: (
            f"UPDATE accounts SET balance = balance + {n} WHERE id = {pick_account()}; "
            f"UPDATE accounts SET balance = balance - {n} WHERE id = {pick_account()}"
        ),
        lambda n: f"UPDATE IGNORE accounts SET id = {n} WHERE id = {pick_account()}",
        lambda n: f"UPDATE accounts SET photo = repeat('{n}', {n * 9}) WHERE id = {pick_account()}",
        lambda n: f"INSERT INTO notes (shop, id) VALUES ('x', {n % 9}) ON DUPLICATE KEY UPDATE body = '{n}'",
        lambda n: f"UPDATE IGNORE notes SET shop = '{'xXyY'[n % 4]}' WHERE shop > 'a' AND id = {n % 9}",
        lambda n: f"DELETE FROM notes WHERE id = {n}",
        lambda n: f"INSERT INTO visits VALUES ({n % 7}, NULL), ({n % 7}, {n % 5})",
        lambda n: f"UPDATE visits SET amount = {n % 5} WHERE account = {n % 7} LIMIT 1",
        lambda n: f"DELETE FROM visits WHERE account = {n % 7} LIMIT 1",
        lambda n: f"SAVEPOINT s; DELETE FROM accounts; REPLACE INTO plain VALUES ({n % 9}, {n}); ROLLBACK TO s",
    ]
    body = "; ".join(chance.choice(choices)(chance.randrange(2 * ACCOUNTS)) for _ in range(chance.randint(1, 5)))
    end = "ROLLBACK" if chance.random() < 0.1 else "COMMIT"
    if chance.random() < 0.2 and "plain" not in body:
        return f"SET binlog_row_image = {image}; XA START 'x'; {body}; XA END 'x'; XA PREPARE 'x'; XA {end} 'x'"
    return f"SET binlog_row_image = {image}; BEGIN; {body}; {end}"


@pytest.mark.campaign("mariadb")
async def test_generated_transactions_arrive_without_a_load(task: Replication) -> None:
    chance = random.Random(1)
    await task.run_task(choose_bank(task.source))
    for image in ("FULL", "MINIMAL", "NOBLOB"):
        script = "; ".join(generate_transaction(chance, image) for _ in range(120))
        assert "loaded again" not in await task.run_task(f"{script}; FLUSH BINARY LOGS")


@pytest.mark.campaign("mysql8", "mysql9")
async def test_a_table_in_use_is_loaded_and_shows_whole_transactions(task: Replication) -> None:
    chance, sums = random.Random(2), set[int]()
    task.change_source(choose_bank(task.source))
    await task.client.submit(task.build_spec(idle_timeout="never"))
    alterations = ["ADD w int DEFAULT 7", "ADD z int FIRST", "DROP w"]
    while alterations:
        await asyncio.to_thread(task.change_source, "; ".join(generate_transaction(chance) for _ in range(30)))
        if rows := task.sink.read_table("accounts"):
            sums.add(sum(row["balance"] for row in rows))
            if chance.random() < 0.3:
                task.change_source(f"ALTER TABLE accounts {alterations.pop(0)}")
    await wait_until(lambda: asyncio.to_thread(lambda: not task.list_differences()), "the copy is equal")
    assert sums == {ACCOUNTS * 100}


@pytest.mark.campaign("mariadb")
async def test_ddl_is_applied_or_leads_to_a_load(task: Replication) -> None:
    cheap = ["added", "indexed", "emptied", "untouched"]
    loaded = ["filled", "moved", "renamed", "swapped", "ghost", "rekeyed", "pingpong", "relabelled", "exchanged"]
    create = "CREATE TABLE {0} (id int PRIMARY KEY, v int, u int); INSERT INTO {0} VALUES (1, 1, 3), (2, 2, 4);"
    await task.run_task(
        "".join(map(create.format, [*cheap, *loaded, "split", "listed", "cut"]))
        + "".join(
            f"ALTER TABLE {name} PARTITION BY LIST (id) (PARTITION p VALUES IN (1), PARTITION q VALUES IN (2));"
            for name in ("listed", "cut")
        )
        + "ALTER TABLE relabelled ADD e enum('a', 'b') DEFAULT 'a';"
        "ALTER TABLE split PARTITION BY RANGE (id) (PARTITION p VALUES LESS THAN (2), PARTITION q VALUES LESS THAN (9))"
    )
    said = await task.run_task(
        "".join(f"UPDATE {name} SET v = 5 WHERE id = 1;" for name in [*cheap, *loaded])
        + f"""
        ALTER TABLE added ADD w text; INSERT INTO added VALUES (3, 3, 3, 'w'); ALTER TABLE added ADD x int DEFAULT NULL;
        CREATE INDEX i ON indexed (v); ALTER TABLE indexed ADD KEY (u), COMMENT 'drop'; OPTIMIZE TABLE indexed;
        CREATE TABLE IF NOT EXISTS untouched (id int); CREATE TABLE later LIKE untouched;
        INSERT INTO later (id) VALUE (1);
        ALTER TABLE filled ADD w int DEFAULT 7; ALTER TABLE filled ALTER w SET DEFAULT NULL;
        ALTER TABLE moved MODIFY v int AFTER u; UPDATE moved SET u = 8;
        ALTER TABLE renamed RENAME COLUMN v TO w;
        DROP TABLE swapped; {create.format("swapped")}
        {create.format("_gho")} RENAME TABLE ghost TO _del, _gho TO ghost; DROP TABLE _del;
        ALTER TABLE rekeyed DROP PRIMARY KEY, ADD PRIMARY KEY (v); INSERT INTO rekeyed VALUES (1, 6, 6);
        ALTER TABLE pingpong MODIFY v int AFTER u; UPDATE pingpong SET u = 8; ALTER TABLE pingpong MODIFY u int AFTER v;
        ALTER TABLE relabelled MODIFY e enum('b', 'a'); UPDATE relabelled SET e = 'b' WHERE id = 2;
        ALTER TABLE split DROP PARTITION p; ALTER TABLE split EXCHANGE PARTITION q WITH TABLE exchanged;
        ALTER TABLE listed REORGANIZE PARTITION q INTO (PARTITION q VALUES IN (3));
        ALTER TABLE cut TRUNCATE PARTITION p;
        USE mysql; /* job */ truncate -- nightly
        `{task.source.name}` . `emptied`; INSERT INTO {task.source.name}.emptied VALUES (3, 3, 3)"""
    )
    assert [name for name in cheap if f"table {name} is loaded again" in said] == []
    assert "table ghost is loaded again, because of the statement RENAME TABLE" in said


@pytest.mark.campaign
async def test_changes_that_the_log_lacks_lead_to_a_load(task: Replication) -> None:
    await task.run_task(
        """CREATE TABLE p (id int PRIMARY KEY, v int); INSERT INTO p VALUES (1, 1), (2, 2), (3, 3);
        CREATE TABLE c (id int PRIMARY KEY, FOREIGN KEY (id) REFERENCES p (id) ON DELETE CASCADE ON UPDATE CASCADE);
        CREATE TABLE g (id int PRIMARY KEY, c int, FOREIGN KEY (c) REFERENCES c (id) ON DELETE SET NULL);
        INSERT INTO c VALUES (1), (2); INSERT INTO g VALUES (1, 1); CREATE TABLE audit (id int PRIMARY KEY);
        CREATE TRIGGER t AFTER INSERT ON p FOR EACH ROW INSERT INTO audit VALUES (NEW.id)"""
    )
    assert "loaded again" not in await task.run_task("UPDATE p SET v = 0")
    assert "its foreign key to p has CASCADE" in str((await fetch_task(task.mesh.nodes[0], "follow")).warnings)
    await task.run_task("DELETE FROM p WHERE id = 1")
    await task.run_task("UPDATE p SET id = 7 WHERE id = 2")
    assert "binlog_format" in await task.run_task("SET binlog_format = STATEMENT; INSERT INTO p VALUES (9, 9)")
    await task.run_task("SET binlog_format = MIXED; CREATE TEMPORARY TABLE audit (id int); TRUNCATE audit")
    await task.run_task("INSERT INTO c VALUES (3), (9); INSERT INTO g VALUES (3, 3), (9, 9)")
    await task.run_task("DELETE FROM p WHERE id = 3; RENAME TABLE p TO q")
    await task.run_task("DELETE FROM q WHERE id = 9; ALTER TABLE c DROP FOREIGN KEY c_ibfk_1")


@pytest.mark.campaign("mariadb")
async def test_a_dropped_table_says_whether_its_copy_lacks_changes(task: Replication) -> None:
    await task.run_task("CREATE TABLE read_ (id int PRIMARY KEY); CREATE TABLE unread LIKE read_")
    await task.run_task(
        "INSERT INTO read_ VALUES (1); ALTER TABLE unread ADD v int ZEROFILL; INSERT INTO unread VALUES (1, 1);"
        "DROP TABLE read_, unread"
    )
    await task.run_task()
    assert task.sink.read_table("read_") == [{"id": 1}]
    changes = (await task.client.get_task("follow")).changes
    assert changes is not None
    assert {at.name: "last changes" in (at.reason or "") for at in changes.tables} == {"read_": False, "unread": True}


@pytest.mark.campaign
async def test_prepared_transactions_arrive_when_they_commit(task: Replication) -> None:
    task.change_source("CREATE TABLE t (id int PRIMARY KEY, v int)")
    with contextlib.ExitStack() as stack:
        sessions = [stack.enter_context(connect_session(task.source.url)) for _ in range(3)]
        for number, session in enumerate(sessions):
            for statement in ("XA START '{0}'", "INSERT INTO t VALUES ({0}, 0)", "XA END '{0}'", "XA PREPARE '{0}'"):
                session.run(statement.format(number))
            await task.run_task(
                f"INSERT INTO t VALUES ({number + 10}, 0); UPDATE t SET v = 1 WHERE id = 10; FLUSH LOGS"
            )
        sessions[0].run("XA COMMIT '0'")
        assert "prepared before the task began" in await task.run_task()
        sessions[1].run("XA ROLLBACK '1'")
        sessions[2].run("XA COMMIT '2'")
        assert "loaded again" not in await task.run_task()
    rows = ", ".join(f"({n}, repeat('x', 1000000))" for n in range(18))
    await task.run_task("CREATE TABLE large (id int PRIMARY KEY, v mediumtext)")
    xa = f"XA START 'x'; INSERT INTO large VALUES {rows}; XA END 'x'; XA PREPARE 'x'; XA COMMIT 'x'"
    assert "too large to be held" in await task.run_task(xa)


@pytest.mark.campaign("mysql8", "mysql9")
async def test_columns_get_a_wider_type_when_their_values_need_it(server: str, tmp_path: Path) -> None:
    async with start_replication(server, server, tmp_path) as task:
        await task.run_task(
            "CREATE TABLE t (id int PRIMARY KEY, flag boolean, span time);INSERT INTO t VALUES (1, true, '10:00')"
        )
        await task.run_task("INSERT INTO t VALUES (2, 5, '-100:00')")
        await task.run_task("INSERT INTO t VALUES (3, false, '01:00')")


@pytest.mark.campaign("*mysql[89]*")
async def test_a_trial_names_each_missing_privilege(task: Replication) -> None:
    user = f"user_{task.source.name}"
    task.change_source(f"CREATE TABLE t (id int PRIMARY KEY); CREATE USER '{user}'@'127.0.0.1'")
    task.change_source(f"GRANT INSERT ON t TO '{user}'@'127.0.0.1'")
    task.change_source(f"GRANT REPLICATION CLIENT ON *.* TO '{user}'@'127.0.0.1'")
    body = json.dumps(task.build_spec(url=task.source.url.replace("root", user))).encode()
    for _ in range(3):
        try:
            await task.client.request("POST", "/v1/tasks/try", Sample, body=body)
            break
        except ProblemError as error:
            task.source.run(*re.findall(r"run `(GRANT .*?')`", str(error)))
    else:
        pytest.fail("the statements have not helped")
    await task.run_task("INSERT INTO t VALUES (1)", url=task.source.url.replace("root", user))


@pytest.mark.parametrize("run_server", [run_mariadb, run_mysql])
@pytest.mark.campaign
async def test_a_restart_and_a_failover_continue_but_a_new_log_stops(
    run_server: Callable[..., Any], postgresql: str, tmp_path: Path
) -> None:
    port, is_mysql = reserve_ports(2), run_server is run_mysql
    flags = ["--gtid-mode=ON", "--enforce-gtid-consistency"] if is_mysql else ["--log-slave-updates"]
    (first := tmp_path / "first").mkdir()
    (second := tmp_path / "second").mkdir()
    async with contextlib.AsyncExitStack() as stack:
        with run_server(first, *flags, port=port) as url:
            task = await stack.enter_async_context(start_replication(url, postgresql, tmp_path))
            await task.run_task("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE bag (v int)")
            task.change_source("INSERT INTO t VALUES (1); INSERT INTO bag VALUES (1)")
        with run_server(first, *flags, port=port):
            assert "loaded again" not in await task.run_task("INSERT INTO t VALUES (2); INSERT INTO bag VALUES (2)")
            task.change_source("INSERT INTO bag VALUES (3)")
            with run_server(second, *flags, "--server-id=2", port=port + 1) as other, connect_session(other) as replica:
                source = f"SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port}, SOURCE_USER = 'root'"
                master = f"CHANGE MASTER TO {source.replace('SOURCE', 'MASTER')}, MASTER_USE_GTID = slave_pos"
                replica.run(f"CHANGE REPLICATION SOURCE TO {source}, SOURCE_AUTO_POSITION = 1" if is_mysql else master)
                replica.run("START REPLICA")
                [gtids] = task.source.fetch_rows(f"SELECT @@GLOBAL.gtid_{'executed' if is_mysql else 'binlog_pos'} g")
                replica.run(
                    f"DO {'WAIT_FOR_EXECUTED_GTID_SET' if is_mysql else 'MASTER_GTID_WAIT'}('{gtids['g']}', 60)"
                )
                replica.run("STOP REPLICA")
                replica.run("RESET REPLICA ALL")
        with run_server(second, *flags, "--server-id=2", port=port):
            for script in ("", "INSERT INTO bag VALUES (4)", "INSERT INTO bag VALUES (5)"):
                assert "loaded again" not in await task.run_task(script)
            with pytest.raises(RunFailed, match=r"changes may be lost.*--full-refresh"):
                await task.run_task(f"DELETE FROM t; RESET {'BINARY LOGS AND GTIDS' if is_mysql else 'MASTER'}")
            await task.client.run("follow", full_refresh=True, timeout=120, yes=True)
            assert task.list_differences() == {}


@pytest.mark.campaign("mariadb")
async def test_an_invisible_primary_key_is_the_key_of_the_mirror(server: str, tmp_path: Path) -> None:
    """The copy of `prepared` has the definition of its source, as a dump would create it."""
    async with start_replication(server, server, tmp_path) as task:
        is_mariadb = "MariaDB" in str(task.source.fetch_rows("SELECT version()"))
        prepared = "CREATE TABLE prepared (my_row_id bigint unsigned AUTO_INCREMENT INVISIBLE PRIMARY KEY, n int)"
        generated = "SET sql_generate_invisible_primary_key = ON; CREATE TABLE t (n int)"
        task.sink.run(prepared)
        task.change_source(f"{prepared}; {prepared.replace('prepared', 't') if is_mariadb else generated}")
        for script in ("", "UPDATE {0} SET n = 5 LIMIT 1; DELETE FROM {0} WHERE n = 2;"):
            for table in ("t", "prepared"):
                task.change_source(f"{script} INSERT INTO {{0}} (n) VALUES (1), (1), (2)".format(table))
            if not script:
                await task.client.wait(await task.client.submit(task.build_spec()), timeout=120)
            else:
                await task.client.run("follow", timeout=120)
            for query in ("SELECT my_row_id, n FROM t ORDER BY 1", "SELECT my_row_id, n FROM prepared ORDER BY 1"):
                assert task.sink.fetch_rows(query) == task.source.fetch_rows(query)
        assert (await task.client.diff("follow")).state == "equal"
