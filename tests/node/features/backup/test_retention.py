"""Retention and erasure, as a user types them."""

import asyncio
import json
import sqlite3
import zlib
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from node.base.calls import SubmitTaskFile
from node.commands.terminal.failures import FAILED, PARTLY, USAGE
from node.services.retention.service import RetentionService
from node.startup.app import NodeApp
from plugins.files.writing.commits import OWNER_FILE
from tests.node.features.backup.conftest import CliRunner
from tests.node.running import RunningNode, make_local_config, wait_for_task, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.core]

LINES = """\
{"n": 0, "who": "ann", "at": "2001-01-01"}
{"n": 1, "who": "bob", "at": "2001-01-01"}
{"n": 2, "who": "eve", "at": "2999-01-01"}
broken, ann
broken, joanna
"""


def make_task(root: Path, name: str) -> dict[str, Any]:
    (root / f"{name}.jsonl").write_text(LINES)
    return {
        "name": name,
        "source": {"plugin": "jsonl", "path": f"{name}.jsonl"},
        "sink": {"plugin": "jsonl", "path": name},
    }


def run_task(collect: CliRunner, name: str) -> None:
    Path("task.json").write_text(json.dumps(make_task(collect.root, name)))
    collect("submit task.json --wait", PARTLY)


def get_counts(results: list[Any]) -> list[tuple[int, ...]]:
    return [(result["tasks"], result["records"], result["dead_letters"]) for result in results]


def test_a_person_is_erased(collect: CliRunner) -> None:
    run_task(collect, "people")
    collect("task erase who ann", USAGE)
    collect("task erase who ann --task people --tenant other --yes", FAILED)
    assert "in the field 'woh'" in collect("task erase woh bob --task people --yes", FAILED)
    for flag in ("--plan", "--yes"):
        assert get_counts(collect.run_json(f"task erase who ann --task people {flag}")) == [(0, 1, 1)]
    assert "nothing is erased" in collect("task erase who ann --task people --yes", FAILED)
    assert collect.read_published("people") == [1, 2]
    assert '"ann"' not in collect("access audit -o json")
    collect("backup drill")
    collect("task move people --to far")
    assert get_counts(collect.run_json("task erase who ann joanna --task people --plan --context far")) == [(0, 0, 1)]


@pytest.mark.parametrize(
    ("kind", "keys"), [("TEXT", ["al@example.com", "zoë@example.com"]), ("INTEGER", ["7", "17"])], ids=str
)
@pytest.mark.parametrize(("plugin", "place"), [("jsonl", "_manifest.json"), ("sqlite", "_collect_positions")])
def test_an_erasure_says_where_a_key_stays(
    collect: CliRunner, kind: str, keys: list[str], *, plugin: str, place: str
) -> None:
    name = f"keys-{kind}-{plugin}".lower()
    with closing(sqlite3.connect(collect.root / f"{name}.db")) as db, db:
        db.execute(f"CREATE TABLE t (who {kind} PRIMARY KEY)")
        db.executemany("INSERT INTO t VALUES (?)", [(key,) for key in keys])
    source = {"plugin": "sql", "path": f"{name}.db", "table": "t"}
    sink = {"plugin": plugin, "path": name} | ({"table": "t"} if plugin == "sqlite" else {})
    Path("task.json").write_text(json.dumps({"name": name, "source": source, "sink": sink}))
    collect("submit task.json --wait")
    assert "stays" not in collect(f"task erase who {keys[0]} --task {name} --yes")
    for _ in range(2):
        output = collect(f"task erase who {keys[1]} --task {name} --yes -o json", PARTLY)
        assert place in output
        assert "shard bounds" in output


def test_an_erasure_says_that_a_cursor_stays(collect: CliRunner) -> None:
    spec = make_task(collect.root, "cursors") | {"mode": "incremental", "incremental": {"field": "n"}}
    Path("task.json").write_text(json.dumps(spec))
    collect("submit task.json --wait", PARTLY)
    collect("task erase who ann --task cursors --yes")
    assert "the cursor" in collect("task erase n 2 --task cursors --yes -o json", PARTLY)


@pytest.mark.parametrize(("field", "value", "literal"), [("who", "bob", "'bob'"), ("n", "17", "17")])
def test_an_erasure_names_a_definition_with_the_value(collect: CliRunner, field: str, value: str, literal: str) -> None:
    name = f"filtered-{field}"
    spec = make_task(collect.root, name) | {"transform": [{"plugin": "fields", "where": f"{field} != {literal}"}]}
    Path("task.json").write_text(json.dumps(spec))
    collect("submit task.json --wait", PARTLY)
    collect(f"task erase who eve --task {name} --yes")
    assert "definition" in collect(f"task erase {field} {value} --task {name} --yes -o json", PARTLY)
    Path("task.json").write_text(json.dumps(make_task(collect.root, name)))
    collect("task apply task.json --yes")
    assert "definition" in collect(f"task erase {field} {value} --task {name} --plan -o json", PARTLY)


def test_an_erasure_names_a_former_sink(collect: CliRunner) -> None:
    run_task(collect, "former")
    spec = make_task(collect.root, "former") | {"sink": {"plugin": "jsonl", "path": "present"}}
    Path("task.json").write_text(json.dumps(spec))
    collect("task apply task.json --yes")
    assert "not searched (JSON Lines former)" in collect("task erase who bob --task former --yes -o json", PARTLY)
    assert collect.read_published("former") == [0, 1, 2]


def test_a_repair_says_that_it_may_have_written_erased_rows(collect: CliRunner) -> None:
    with closing(sqlite3.connect(collect.root / "members.db")) as db, db:
        db.execute("CREATE TABLE t (id integer PRIMARY KEY, who text)")
        db.execute("INSERT INTO t VALUES (1, 'ann'), (2, 'bob')")
    source = {"plugin": "sql", "path": "members.db", "table": "t"}
    sink = {"plugin": "sql", "path": "members-copy.db", "table": "t", "key": ["id"]}
    Path("task.json").write_text(json.dumps({"name": "members", "source": source, "sink": sink}))
    collect("submit task.json --wait")
    collect("task erase who ann --task members --yes")
    assert "repeat `collect task erase`" in collect("diff members --repair")
    with closing(sqlite3.connect(collect.root / "members-copy.db")) as db, db:
        db.execute("UPDATE t SET who = 'damaged'")
    assert "erase" not in collect("diff members --repair")


def test_an_id_names_one_of_the_tasks_that_arrived_together(collect: CliRunner, lab: RunningNode) -> None:
    async def submit() -> list[str]:
        specs = (make_task(collect.root, name) | {"name": None, "tenant": "pair"} for name in ("left", "right"))
        call, me = lab.app.driver.rpc.call_node, lab.app.core.me
        answers = await asyncio.gather(*(call(me, SubmitTaskFile(item, None), timeout=HANG_TIMEOUT) for item in specs))
        async with AsyncClient([lab.url]) as client:
            return [(await wait_for_task(client, answer[0])).id for answer in answers]

    left, right = lab.run(submit())
    assert left[:-3] == right[:-3]
    for item, who in ((left, "ann"), (right, "bob")):
        assert [result["task"] for result in collect.run_json(f"task erase who {who} --task {item} --yes")] == [item]
    assert (collect.read_published("left"), collect.read_published("right")) == ([1, 2], [0, 2])
    collect("backup drill")
    collect(f"backup restore backup --identity key --task {right} --yes --context far")
    collect('config set retention.pair {tasks="1ms"}')
    assert get_counts(collect.run_json(f"cluster retention --task {left}")) == [(1, 0, 0)]
    assert get_counts(collect.run_json("cluster retention --tenant pair")) == [(1, 0, 0)]
    collect("config unset retention.pair")


def test_an_isolated_tenant_erases_its_own_records_and_moves_with_its_settings(collect: CliRunner) -> None:
    run_task(collect, "both")
    collect("tenant create sales")
    Path("token").write_text(collect("access create anna --role admin --tenant sales"))
    (own := collect.root / "tenants" / "sales").mkdir(parents=True, exist_ok=True)
    make_task(own, "both")
    collect("submit task.json --wait --token-file token", PARTLY)
    assert get_counts(collect.run_json("task erase who bob --yes --token-file token")) == [(0, 1, 0)]
    assert (collect.read_published("tenants/sales/both"), collect.read_published("both")) == ([0, 2], [0, 1, 2])
    assert "tenant create sales" in collect("task move both --tenant sales --to far", FAILED)
    collect("backup drill")
    collect("backup restore backup --identity key --task none --settings --yes --context far")
    collect("task move both --tenant sales --to far")


def test_a_rule_deletes_the_audit_entries_of_its_tenant(collect: CliRunner) -> None:
    for tenant in ("brief", "lasting"):
        collect(f"tenant create {tenant}")
        Path("token").write_text(collect(f"access create {tenant} --role admin --tenant {tenant}"))
        collect("cluster retention --token-file token")
    for long in ('"1d"', "1e308"):
        collect(f"config set retention.brief {{audit={long}}}")
        assert collect.run_json("cluster retention --tenant brief") == []
    collect('config set retention.brief {audit="1ms"}')
    assert collect.run_json("cluster retention --token-file token") == []
    for flag in ("--plan", ""):
        assert [result["audit"] for result in collect.run_json(f"cluster retention --tenant brief {flag}")] == [1]
    assert "apply_retention" not in collect("access audit --who brief")
    assert "apply_retention" in collect("access audit --who lasting")
    collect("access audit verify")
    collect('config set retention.brief:orders {audit="1d"}')
    assert "move it" in collect("cluster retention --tenant brief", PARTLY)
    collect("config unset retention.brief:orders")


def test_rules_delete_what_is_too_old(collect: CliRunner) -> None:
    run_task(collect, "aging")
    rule = "config set retention.default:aging"
    assert "needs both" in collect(rule + ' {records="1d"}', USAGE)
    assert "minutes" in collect(rule + ' {records="6m",field="at"}', USAGE)
    collect(rule + ' {records="300d",field="at",tasks="1ms",dead_letters="1ms",plan=true}')
    assert get_counts(collect.run_json("cluster retention")) == [(1, 2, 2)]
    collect(rule + ' {records="300d",field="at",tasks="1d",dead_letters="1d"}')
    assert get_counts(collect.run_json("cluster retention")) == [(0, 2, 0)]
    assert collect.read_published("aging") == [2]
    collect(rule + ' {tasks="1ms"}')
    assert get_counts(collect.run_json("cluster retention")) == [(1, 0, 0)]
    collect("show aging", FAILED)
    collect("backup drill")
    collect("backup restore backup --identity key --task none --settings --yes --context far")
    assert "tasks" in collect("config get retention.default:aging --context far")


def test_only_its_own_rule_deletes_a_task_with_a_cursor(collect: CliRunner) -> None:
    collect.submit_task("monthly", 3, tenant="slow")
    collect.submit_task("once", 3, tenant="slow", mode=None, incremental=None)
    for key, deleted in (("slow", "once"), ("slow:monthly", "monthly")):
        collect(f'config set retention.{key} {{tasks="1ms"}}')
        assert [result["name"] for result in collect.run_json("cluster retention --tenant slow")] == [deleted]


def test_an_erasure_leaves_dead_letters_that_have_the_value_in_another_field(collect: CliRunner) -> None:
    spec = make_task(collect.root, "stock") | {"sink": {"plugin": "csv", "path": "stock", "columns": ["n"]}}
    (collect.root / "stock.jsonl").write_text('{"n": 1}\n{"n": 2, "boxes": 17}\n{"n": 3, "customer": 17}\n')
    Path("task.json").write_text(json.dumps(spec))
    collect("submit task.json --wait", PARTLY)
    assert get_counts(collect.run_json("task erase customer 17 --task stock --yes")) == [(0, 0, 1)]


def has_dead_letter_on_disk(data: Path) -> bool:
    """Whether the log or the archive has the record of a dead letter."""
    try:
        contents = [path.read_bytes() for path in data.glob("log/*.log")]
    except FileNotFoundError:
        return True
    with closing(sqlite3.connect(data / "archive.sqlite")) as db:
        contents += [row for (row,) in db.execute("select data from base")]
        contents += [zlib.decompress(row) for (row,) in db.execute("select data from archived")]
    return b"joanna" in b"".join(contents)


async def test_a_node_applies_the_rules_by_itself_and_the_data_leaves_its_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.retention.service.SWEEP_INTERVAL", 0.3)
    monkeypatch.setattr("node.services.verify.verifier.RECHECK_DELAY", 0.02)
    app = NodeApp(make_local_config(tmp_path, "a"))
    await app.start()
    try:
        await wait_until_ready(app)
        async with AsyncClient([app.url]) as client:
            await wait_for_task(client, (await client.submit_task(make_task(tmp_path, "out"))).id)
            await wait_until(lambda: has_dead_letter_on_disk(tmp_path / ".a"))
            changes = {"retention.default": {"dead_letters": "1ms", "records": "1d", "field": "at"}}
            await client.request("PATCH", "/v1/config", dict[str, Any], body=json.dumps({"changes": changes}).encode())
            await wait_until(lambda: not has_dead_letter_on_disk(tmp_path / ".a"))
            await wait_until(lambda: "erased" in (tmp_path / "out" / "_manifest.json").read_text())
            assert (await client.list_dead_letters("out")).items == []
            assert [line.finding async for line in client.verify_data(deep=True) if line.finding] == []
    finally:
        await app.stop()


@pytest.mark.parametrize("remedy", ["sweep", "rule"])
async def test_the_warning_about_a_failed_sweep_ends_with_its_cause(tmp_path: Path, remedy: str) -> None:
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        (service,) = (service for service in node.app.host.services if isinstance(service, RetentionService))
        async with AsyncClient([node.url]) as client:
            await wait_for_task(client, (await client.submit_task(make_task(node.root, "out"))).id)
            await client.change_settings({"retention.default": {"records": "1d", "field": "at"}})
            owner = node.root / "out" / OWNER_FILE
            intact = owner.read_bytes()
            owner.write_text(json.dumps(json.loads(intact) | {"version": 999}))
            node.run(service.sweep_own_slots())
            await client.request("POST", "/v1/retention", list, body=b"{}")
            assert list(service.list_warnings())
            if remedy == "sweep":
                owner.write_bytes(intact)
                await client.request("POST", "/v1/retention", list, body=b"{}")
            else:
                await client.change_settings({"retention.default": None})
            assert not list(service.list_warnings())


def test_a_task_moves_and_returns_without_its_old_runs(collect: CliRunner) -> None:
    def run(rows: int, context: str) -> None:
        collect.write_rows("aged", rows)
        collect(f"submit task.json --wait --context {context}")

    collect.submit_task("aged", 1)
    run(2, "lab")
    collect("task move aged --to far")
    run(3, "far")
    collect("config set retention.default:aged {runs=0.001} --context far")
    for flag, runs in (("--plan", 2), ("", 2), ("", 0)):
        assert collect.run_json(f"cluster retention --task aged {flag} --context far")[0]["runs"] == runs
    collect("config unset retention.default:aged --context far")
    collect("task move aged --to lab --context far")
    run(4, "lab")
    assert len(collect.run_json("show aged --runs")) == 2
    assert "2 succeeded; 2 rows written" in collect("show aged")
    assert "commit records" in collect("task erase n 0 --task aged --yes", PARTLY), "it was the first cursor"
    assert collect.read_published("aged") == [1, 2, 3]
