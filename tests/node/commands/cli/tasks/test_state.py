"""`collect state`, and what `collect task apply` does before a task loses its state."""

import json
from pathlib import Path

import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, USAGE
from tests.node.running import RunningNode

pytestmark = pytest.mark.costly

TASK = """name = "moved"
mode = "incremental"
incremental.field = "n"
source = {plugin = "jsonl", path = "moved.jsonl"}
sink = {plugin = "jsonl", path = "moved"}
"""


def test_a_cursor_is_moved_and_forgotten(mesh: RunningNode, capsys: pytest.CaptureFixture[str]) -> None:
    def collect(line: str, code: int = OK) -> str:
        assert run_command(line.split()) == code
        return "".join(capsys.readouterr())

    def run_and_export(records: int) -> list[int]:
        (mesh.root / "moved.jsonl").write_text("".join(f'{{"n":{n}}}\n' for n in range(records)))
        collect("submit task.toml --wait")
        collect("task export moved all.jsonl --force")
        return sorted(json.loads(line)["n"] for line in Path("all.jsonl").read_text().splitlines())

    Path("task.toml").write_text(TASK)
    assert run_and_export(3) == [0, 1, 2]
    Path("saved.json").write_text(collect("state get moved"))
    assert "such as 2" in collect("state set moved yesterday --yes", FAILED)
    collect("state set moved 3 --yes")
    assert run_and_export(5) == [0, 1, 2, 4]
    collect("state set moved --file saved.json --yes")
    assert run_and_export(5) == [0, 1, 2, 3, 4, 4]

    Path("other.toml").write_text(TASK.replace('"n"', '"m"'))
    assert "moved would start over" in collect("task apply other.toml", USAGE)
    assert json.loads(collect("state get moved"))["cursor"] == 4
    collect("state reset moved --yes")
    assert run_and_export(5) == [0, 1, 2, 3, 4]
    collect("task apply other.toml --yes")
    assert json.loads(collect("state get moved"))["cursor"] is None

    collect("task delete --name move* --state failed --yes")
    collect("show moved")
    collect("task delete --name move* --yes")
    collect("show moved", FAILED)
