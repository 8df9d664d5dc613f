"""`collect task report` and `collect doctor`."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, UNREACHABLE
from tests.node.running import RunningNode, wait_until_ready

pytestmark = pytest.mark.costly

Capture = pytest.CaptureFixture[str]


def test_a_report_has_the_stages_nodes_and_causes_of_a_run(mesh: RunningNode, capsys: Capture) -> None:
    (mesh.root / "reported.jsonl").write_text('{"n":1}\n' * 20 + "broken\n" * 2)
    task = {"source": {"plugin": "jsonl", "path": "reported.jsonl"}, "sink": {"plugin": "discard"}}
    Path("task.json").write_text(json.dumps({"name": "reported", "limits": {"rate": 200, "batch_records": 5}, **task}))
    run_command(["submit", "task.json", "--wait"])
    capsys.readouterr()
    assert run_command(["task", "report", "reported", "-o", "json"]) == OK
    assert [(node["node"], node["records"]) for node in json.loads(capsys.readouterr().out)["nodes"]] == [("first", 22)]
    assert run_command(["task", "report", "reported"]) == OK
    out = capsys.readouterr().out
    assert "Most time went to the" in out
    assert "2 rows set aside by source" in out
    assert run_command(["task", "report", "reported", "--run", "none"]) == FAILED


def test_the_doctor_examines_a_node_or_says_why_none_answers(tmp_path: Path, capsys: Capture) -> None:
    """The node is a fresh one, because the doctor also reports the failed tasks of other tests."""
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        assert run_command(["doctor", "--url", node.url]) == OK
        assert "good     clocks" in capsys.readouterr().out
        assert run_command(["doctor", "--url", node.url.replace("http", "https")]) == UNREACHABLE
        assert "is open, but" in capsys.readouterr().out
    assert run_command(["doctor", "--url", "http://127.0.0.1:9"]) == UNREACHABLE
    assert "nothing listens on port 9" in capsys.readouterr().out
