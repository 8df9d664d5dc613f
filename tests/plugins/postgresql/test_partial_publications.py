"""Loads, changes and `diff` agree with the columns and rows of a publication. A plain SELECT is the oracle."""

import random
from pathlib import Path

import pytest

from tests.support.postgresql_replication import count_rows, start_replication
from tests.support.servers import LOGICAL_SERVERS

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SHOP = """
CREATE TABLE listed (secret text, id int PRIMARY KEY, n int, twice int GENERATED ALWAYS AS (n * 2) STORED);
INSERT INTO listed SELECT 'hidden', i, i FROM generate_series(1, 300) AS i;
CREATE TABLE filtered (id int, shop text, n int, photo text, PRIMARY KEY (id, shop));
ALTER TABLE filtered ALTER photo SET STORAGE EXTERNAL;
INSERT INTO filtered SELECT i, 's' || i % 3, i, repeat(md5(i::text), 100) FROM generate_series(1, 300) AS i;
CREATE TABLE keyless (n int); ALTER TABLE keyless REPLICA IDENTITY FULL;
INSERT INTO keyless SELECT nullif(i % 9, 0) FROM generate_series(1, 100) AS i;
CREATE TABLE split (id int PRIMARY KEY, n int, twice int GENERATED ALWAYS AS (n * 2) STORED) PARTITION BY HASH (id);
CREATE TABLE part0 PARTITION OF split FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE part1 PARTITION OF split FOR VALUES WITH (MODULUS 2, REMAINDER 1);
INSERT INTO split SELECT i, i FROM generate_series(1, 300) AS i;
CREATE ROLE {user} LOGIN REPLICATION; GRANT SELECT ON filtered, keyless, split TO {user};
GRANT SELECT (id, n, twice) ON listed TO {user};
CREATE PUBLICATION p WITH (publish_via_partition_root = true{options})"""


def generate_changes(chance: random.Random) -> str:
    """Rows enter and leave the filters. The updates leave the large values as they are, so the log omits them."""
    statements = (
        "UPDATE listed SET n = n + 1, secret = 'changed' WHERE id % 50 = {0} % 50",
        "INSERT INTO listed VALUES ('new', {0} + 300, 1) ON CONFLICT DO NOTHING; DELETE FROM listed WHERE id = {0}",
        "UPDATE filtered SET shop = 's' || {1} % 3 WHERE id % 40 = {0} % 40",
        "UPDATE filtered SET n = n + 1 WHERE id % 7 = {0} % 7; DELETE FROM filtered WHERE id = {1}",
        "UPDATE keyless SET n = {1} % 9 WHERE n = {0} % 9; INSERT INTO keyless VALUES ({0} % 9), (NULL)",
        "UPDATE split SET id = -id, n = {1} WHERE abs(id) % 30 = {0} % 30",
    )
    return "; ".join(chance.choice(statements).format(*chance.sample(range(300), 2)) for _ in range(120))


@pytest.mark.parametrize("server", LOGICAL_SERVERS)
@pytest.mark.campaign("postgresql_logical")
async def test_a_mirror_holds_what_is_published(request: pytest.FixtureRequest, server: str, tmp_path: Path) -> None:
    async def publish(listed: str, filters: dict[str, str]) -> None:
        tables = ", ".join(f"{name} WHERE ({condition})" for name, condition in filters.items())
        await task.change_source(f"ALTER PUBLICATION p SET TABLE listed ({listed}), {tables}")
        columns = {"split": f"id, n{generated}"}
        queries["listed"] = f"SELECT {listed} FROM listed"
        queries.update({name: f"SELECT {columns.get(name, '*')} FROM {name} WHERE {filters[name]}" for name in filters})

    async def run_and_compare(script: str = "") -> None:
        await task.run_task(script, {"url": task.source.url.replace("postgres@", f"{user}@"), "publication": "p"})
        for name, query in queries.items():
            assert count_rows(task.sink, "SELECT * FROM {}", name) == count_rows(task.source, query), name

    queries: dict[str, str] = {}
    chance = random.Random(server)
    generated = ", twice" if "18" in server else ""
    async with start_replication(request.getfixturevalue(server), tmp_path) as task:
        user = f"{task.source.name}_reader"
        options = ", publish_generated_columns = stored" if generated else ""
        await task.change_source(SHOP.format(user=user, options=options))
        await publish("id, n", {"filtered": "shop LIKE '%1' OR id < 9", "keyless": "n > 4", "split": "id > 0"})
        await run_and_compare()
        await run_and_compare(generate_changes(chance))
        await task.change_source(generate_changes(chance))
        await publish(f"id, n{generated}", {"filtered": "shop <> 's1'", "keyless": "n IS NULL", "split": "id > 0"})
        await run_and_compare(generate_changes(chance))
        found = await task.client.diff(task.name)
        assert found.state == "equal"
        assert "column secret was not compared: the publication leaves it out" in str(found.streams)


async def test_stored_generated_columns_arrive_on_18(postgresql18_logical: str, tmp_path: Path) -> None:
    twice = "twice int GENERATED ALWAYS AS (n * 2) STORED"
    async with start_replication(postgresql18_logical, tmp_path) as task:
        await task.run_task(
            f"CREATE TABLE t (n int, {twice} PRIMARY KEY); CREATE TABLE keyless (n int, {twice});"
            "ALTER TABLE keyless REPLICA IDENTITY FULL; INSERT INTO t VALUES (1), (2); INSERT INTO keyless VALUES (1)"
        )
        await task.run_task("UPDATE t SET n = 5 WHERE n = 1; UPDATE keyless SET n = 7; INSERT INTO keyless VALUES (8)")
        assert task.list_differences() == []
