"""How a node ends and retries the run of a task with targets."""

import sqlite3
from contextlib import closing

import pytest

from collect_node import Client
from node.services.tasks.create.dependencies import ReadUpstream
from tests.node.running import RunningNode, module_node

__all__ = ["module_node"]

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.usefixtures("made_up_servers")]


def test_a_run_is_partial_and_its_retry_skips_what_is_published(node: RunningNode) -> None:
    spec = {
        "name": "meters",
        "targets": {"values": [{"id": name} for name in "abc"]},
        "source": {"plugin": "jsonl", "path": "{target.id}.jsonl"},
        "sink": {"plugin": "sql", "url": "sqlite:out.db", "table": "t", "mode": "append"},
        "retry": {"attempts": 1},
    }
    with Client(node.url) as client:
        result = client.run(spec, check=False)
        assert (result.state, "3 of 3 targets failed" in str(result.error)) == ("failed", True)
        for name in "ab":
            (node.root / f"{name}.jsonl").write_text('{"n": 1}\n{broken\n')
        result = client.run("meters", check=False)
        assert (result.state, result.records, result.dead_letters) == ("partial", 2, 2)
        assert f"1 of 3 targets failed; c: on {node.app.config.node.name}: " in str(result.error)
        assert sorted(letter.shard for letter in client.list_dead_letters("meters").items) == ["a", "b"]
        (node.root / "c.jsonl").write_text('{"n": 1}\n')
        assert client.wait(client.control_task("meters", "retry")).state == "succeeded"
    with closing(sqlite3.connect(node.root / "out.db")) as db:
        assert sorted(db.execute("SELECT _target, n FROM t")) == [("a", 1), ("b", 1), ("c", 1)]


def test_a_run_of_one_target_leaves_the_others_alone(node: RunningNode) -> None:
    spec = {
        "name": "gauges",
        "targets": {"values": [{"id": name} for name in "xyz"]},
        "source": {"plugin": "jsonl", "path": "{target.id}.jsonl"},
        "sink": {"plugin": "sql", "url": "sqlite:gauges.db", "table": "t", "mode": "append"},
        "retry": {"attempts": 1},
        "steps": [{"sql": "UPDATE t SET n = n + 1"}],
    }

    def read_rows() -> list[tuple[str, int]]:
        with closing(sqlite3.connect(node.root / "gauges.db")) as db:
            return sorted(db.execute("SELECT _target, n FROM t"))

    def has_success_for_after() -> bool:
        call = ReadUpstream(client.get_task("gauges").id)
        return bool(node.run(node.app.host.rpc.call_local(call)).run)

    (node.root / "x.jsonl").write_text('{"n": 1}\n')
    with Client(node.url) as client:
        client.run(spec, check=False)
        assert client.wait(client.start_run("gauges", targets=["y"]), check=False).state == "failed"
        for name in "yz":
            (node.root / f"{name}.jsonl").write_text('{"n": 1}\n')
        client.wait(client.control_task("gauges", "retry"))
        assert read_rows() == [("x", 1), ("y", 1)]
        assert not has_success_for_after()
        client.wait(client.start_run("gauges", targets=["z"]))
        assert has_success_for_after()
    assert read_rows() == [("x", 2), ("y", 2), ("z", 2)]


def test_a_missing_target_keeps_its_dead_letters(node: RunningNode) -> None:
    spec = {
        "name": "scales",
        "targets": {"source": {"plugin": "csv", "path": "scales.csv"}},
        "source": {"plugin": "jsonl", "path": "{target.id}.jsonl"},
        "sink": {"plugin": "sql", "url": "sqlite:scales.db", "table": "t"},
    }
    for name in "pq":
        (node.root / f"{name}.jsonl").write_text('{"n": 1}\n{broken\n')
    (node.root / "scales.csv").write_text("id\np\nq\n")
    with Client(node.url) as client:
        client.run(spec, check=False)
        (node.root / "scales.csv").write_text("id\np\n")
        client.run("scales", check=False)
        assert sorted(letter.shard for letter in client.list_dead_letters("scales").items) == ["p", "q"]


def test_a_connection_that_the_list_may_choose_is_in_use(node: RunningNode) -> None:
    spec = {
        "name": "accounts",
        "schedule": "every 365d",
        "targets": {"values": [{"id": "acme"}]},
        "source": {"connection": "shop-{target.id}", "table": "orders"},
        "sink": {"plugin": "sql", "url": "sqlite:accounts.db", "table": "t"},
    }
    with Client(node.url) as client:
        for name in ("shop-acme", "crm"):
            client.add_connection(name, f"postgresql://me@db.example.org/{name}")
        client.submit_task(spec)
        assert not client.remove_connection("crm").warnings
        assert "accounts" in client.remove_connection("shop-acme", force=True).warnings[0]
