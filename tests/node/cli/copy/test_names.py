"""`collect copy` and `collect try` bind names as a node does, and a masked copy remembers its columns."""

from pathlib import Path

import pytest

from node.cli.app import run_command
from tests.node.cli.copy.conftest import read_error, read_result

pytestmark = pytest.mark.slow
TASK = """
source = { plugin = "csv", path = "people.csv" }
sink = { plugin = "jsonl", path = "copy.jsonl" }
transform = [{ plugin = "fields", mask = { email = "redact" } }]
"""


def test_a_masked_copy_holds_back_a_new_column_and_stops_at_a_renamed_one(capsys: pytest.CaptureFixture[str]) -> None:
    Path("task.toml").write_text(TASK)
    Path("people.csv").write_text("id,email\n1,private\n")
    assert read_result("task.toml").warnings == []
    Path("people.csv").write_text("id,email,backup\n1,private,private\n")
    (warning,) = read_result("task.toml").warnings
    assert "held back: backup" in warning
    assert "private" not in Path("copy.jsonl").read_text()
    Path("people.csv").write_text("id,mail,backup\n1,private,private\n")
    assert "did you mean 'mail'?" in read_error("task.toml")[1]
    assert run_command(["try", "task.toml"]) != 0
    assert "did you mean 'mail'?" in capsys.readouterr().err
    Path("people.csv").write_text("id,email,backup\n1,private,public\n")
    read_result("task.toml", "--accept-new")
    assert "public" in Path("copy.jsonl").read_text()
