"""How a node ends and retries the run of a task with targets."""

import sqlite3
from contextlib import closing

import pytest

from collect_node import Client
from tests.node.running import RunningNode, module_node

__all__ = ["module_node"]

pytestmark = [pytest.mark.slow, pytest.mark.core]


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
        assert "1 of 3 targets failed; c: " in str(result.error)
        assert sorted(letter.shard for letter in client.list_dead_letters("meters").items) == ["a", "b"]
        (node.root / "c.jsonl").write_text('{"n": 1}\n')
        assert client.wait(client.control_task("meters", "retry")).state == "succeeded"
    with closing(sqlite3.connect(node.root / "out.db")) as db:
        assert sorted(db.execute("SELECT _target, n FROM t")) == [("a", 1), ("b", 1), ("c", 1)]
