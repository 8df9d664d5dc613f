"""Replays, backfills, edits and repairs on a real node: none may double, round or hide anything."""

from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.cluster import MeshOverview
from collect_node.schema.tasks import TERMINAL, TaskPage
from node.spec.diff_tasks import SCHEDULED, locate_diff_task
from sharding.ids import parse_task_id
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import wait_until

pytestmark = [pytest.mark.core, pytest.mark.slow]
YEARLY = "0 0 1 1 *"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"), settings={"network.allow": "127.0.0.1"})) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as new_client:
        yield new_client


@pytest.fixture
def database(postgresql: str) -> ScratchDatabase:
    """`source` has five rows. `copy` rejects the first two."""
    scratch = ScratchDatabase(postgresql)
    scratch.run(
        "CREATE TABLE source AS SELECT n AS id, (n - 2)::numeric(38, 20) AS total FROM generate_series(1, 5) n",
        "ALTER TABLE source ADD PRIMARY KEY (id)",
        "CREATE TABLE copy (id int, total numeric(38, 20) CHECK (total > 0))",
    )
    return scratch


def make_task(name: str, database: ScratchDatabase, **more: Any) -> dict[str, Any]:
    table = {"plugin": "sql", "url": database.url}
    tables = {"source": table | {"table": "source"}, "sink": table | {"table": "copy"}}
    return {"name": name, **tables, "schedule": YEARLY, "retry": {"attempts": 1}, **more}


async def run_action(client: AsyncClient, name: str, action: str, **body: Any) -> None:
    started = (await client.control_task(name, action, body)).started_run

    async def has_ended() -> bool:
        task = await client.get_task(name, run=started)
        return task.run is not None and task.run.state in TERMINAL and task.state == "scheduled"

    await wait_until(has_ended, f"the {action} of {name}", within=120)


async def wait_for_problems(client: AsyncClient, name: str, *rules: str) -> None:
    async def matches() -> bool:
        problems = (await client.request("GET", "/v1/overview", MeshOverview)).problems
        return {group.rule for group in problems for at in group.examples if at.name == name} == set(rules)

    await wait_until(matches, f"{name} has the problems {rules}", within=120, every=0.2)


async def test_a_replay_doubles_and_rounds_nothing_and_hides_no_failure(
    client: AsyncClient, database: ScratchDatabase
) -> None:
    spec = make_task("replayed", database, mode="incremental", incremental={"field": "id"})
    spec["sink"]["mode"] = "append"
    await client.submit_task(spec)
    await run_action(client, "replayed", "run")
    assert (await client.request("GET", "/v1/tasks?dead_letters=true", TaskPage)).items
    first, second = (letter.id for letter in (await client.list_dead_letters("replayed")).items)
    refused: list[tuple[list[dict[str, Any]], str]] = [
        ([{"id": [1]}], "no dead letter"),
        ([{"id": first}, {"id": first, "set": {"total": 1}}], "given twice"),
        ([{"id": first, "set": {"total": 10**25}}], "more than 64 bits"),
        ([{"id": first, "json": f'{{"total": {10**25}}}'}], "more than 64 bits"),
        ([{"id": first, "json": '{"total": 1.12345678901234567891}'}], "would be rounded"),
    ]
    for letters, reason in refused:
        with pytest.raises(ProblemError, match=reason):
            await client.control_task("replayed", "retry", {"letters": letters})
    database.run("ALTER TABLE source RENAME TO gone")
    await run_action(client, "replayed", "run")
    await wait_for_problems(client, "replayed", "failed", "dead_letters")
    letters = [{"id": first, "set": {"total": "7"}}] * 2 + [{"id": second, "json": '{"id": 9, "total": 0.10}'}]
    await run_action(client, "replayed", "retry", letters=letters)
    assert database.fetch_rows("SELECT count(*) AS rows FROM copy") == [{"rows": 5}]
    await wait_for_problems(client, "replayed", "failed")


async def test_a_backfill_does_not_take_the_range_from_a_schedule(
    client: AsyncClient, database: ScratchDatabase
) -> None:
    spec = make_task("ranged", database, mode="range", range={"field": "id", "from": 5, "to": 100})
    await client.submit_task(spec)
    await run_action(client, "ranged", "run")
    with pytest.raises(ProblemError, match="would no longer collect all of 5 to 100"):
        await client.backfill_task("ranged", 3, 4)
    await run_action(client, "ranged", "backfill", **{"from": 3, "to": 5})
    assert (await client.get_coverage("ranged")).wanted == [3, 100]
    plan = await client.plan_edit("ranged", spec | {"transform": [{"plugin": "fields", "drop": ["total"]}]})
    assert "only id from 5 up to 100 is collected again" in " ".join(plan.effects)


async def test_a_repair_settles_what_a_scheduled_comparison_has_found(
    client: AsyncClient, database: ScratchDatabase
) -> None:
    database.run("DROP TABLE copy")
    await client.submit_task(make_task("compared", database, diff={"schedule": YEARLY}))
    await run_action(client, "compared", "run")
    database.run("UPDATE copy SET total = 99 WHERE id = 3")
    task = parse_task_id((await client.get_task("compared")).id)
    assert task is not None
    await client.control_task(str(locate_diff_task(task, "default", SCHEDULED)), "run")
    await wait_for_problems(client, "compared", "diff")
    assert (await client.diff("compared", repair=True)).state == "repaired"
    await wait_for_problems(client, "compared")


async def test_a_task_to_format_may_be_malformed_but_not_huge(client: AsyncClient) -> None:
    body = {"source": {"connection_url": "x", "url": 5}}
    assert (await client.request("POST", "/v1/tasks/format", dict[str, Any], json=body))["task"] == body
    with pytest.raises(ProblemError, match="too long"):
        await client.request("POST", "/v1/tasks/format", dict[str, Any], json={"list": [1] * 100_000})


async def test_a_letter_that_is_rejected_again_keeps_its_correction_and_its_masks(
    node: RunningNode, client: AsyncClient, database: ScratchDatabase
) -> None:
    database.run("CREATE TABLE people (id int, age int CHECK (age > 0), email text)")
    rows = '{"id": 1, "age": "1", "email": "ann@example.com"}\n{"id": 2, "age": "x", "email": "bob@example.com"}\n'
    (node.root / "people.jsonl").write_text(rows)
    steps = [{"plugin": "fields", "types": {"age": "int32"}}, {"plugin": "fields", "mask": {"email": "redact"}}]
    spec = make_task("people", database, source={"plugin": "jsonl", "path": "people.jsonl"}, transform=steps)
    spec["sink"] |= {"table": "people", "mode": "append"}
    await client.submit_task(spec)
    await run_action(client, "people", "run")
    [first] = (await client.list_dead_letters("people")).items

    await run_action(client, "people", "retry", letters=[{"id": first.id, "set": {"age": "-5"}}])
    [second] = (await client.list_dead_letters("people")).items
    assert (second.id, second.run, second.record) == (first.id, first.run, first.record | {"age": "-5"})
    assert (second.step.split()[0], second.column) == ("sink", "age")
    assert "people_age_check" in second.reason
    assert "bob@" not in repr([second, await client.list_errors("people")])

    # The record as it was first shown must still pass all transforms.
    await run_action(client, "people", "retry", letters=[{"id": first.id, "record": first.record | {"age": "5"}}])
    assert not (await client.list_dead_letters("people")).items
    stored = database.fetch_rows("SELECT age, email FROM people ORDER BY id")
    assert [row["age"] for row in stored] == [1, 5]
    assert "@example" not in repr(stored)


@pytest.mark.parametrize("wrong", ["-1", "abc"], ids=["constraint", "type"])
async def test_a_letter_whose_row_has_a_newer_version_is_called_outdated(
    client: AsyncClient, database: ScratchDatabase, wrong: str
) -> None:
    database.run(
        "CREATE TABLE stock (id int PRIMARY KEY, units text, version int)",
        f"INSERT INTO stock VALUES (1, '{wrong}', 1), (2, '{wrong}', 2), (3, '3', 3)",
        "CREATE TABLE stock_copy (id int PRIMARY KEY, units int CHECK (units > 0), version int)",
    )
    name = f"stock{wrong}"
    spec = make_task(name, database, mode="incremental", incremental={"field": "version"})
    spec["source"]["table"], spec["sink"]["table"] = "stock", "stock_copy"
    await client.submit_task(spec)
    await run_action(client, name, "run")
    database.run("UPDATE stock SET units = '1', version = 4 WHERE id = 1")
    await run_action(client, name, "run")

    await run_action(client, name, "retry", dead_letters=True)
    letters = {letter.record["id"]: letter for letter in (await client.list_dead_letters(name)).items}
    assert {key: letter.code == "outdated" for key, letter in letters.items()} == {1: True, 2: False}
    assert "newer version of this row, by version" in letters[1].reason
    assert database.fetch_rows("SELECT units FROM stock_copy ORDER BY id") == [{"units": 1}, {"units": 3}]
