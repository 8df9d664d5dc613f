"""Runs the command line in the process of the test, and writes the task files that it submits."""

import json
from pathlib import Path
from typing import Any

import pytest

from node.commands.cli.app import run_command
from tests.node.running import RunningNode

YEARLY = {"schedule": "0 0 1 1 *"}
"""A schedule that keeps a task from ending during the test."""
SLOW = {"source": {"plugin": "bench", "records": 1000}, "limits": {"rate": "20/s"}}
"""Makes a task run for a minute, unless its rate is raised."""
Capture = pytest.CaptureFixture[str]


def write_file(name: str, text: str) -> str:
    Path(name).write_text(text)
    return name


def make_spec(name: str, **more: Any) -> dict[str, Any]:
    """A task that makes up ten records, unless `more` says something else."""
    return {"name": name, "source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}, **more}


def make_copy_spec(node: RunningNode, name: str, lines: str, **more: Any) -> dict[str, Any]:
    """A task that copies these JSON lines."""
    (node.root / f"{name}.jsonl").write_text(lines)
    source, sink = {"plugin": "jsonl", "path": f"{name}.jsonl"}, {"plugin": "jsonl", "path": name}
    return make_spec(name, **{"source": source, "sink": sink, **more})


def write_spec(spec: dict[str, Any]) -> str:
    return write_file(f"{spec['name']}.json", json.dumps(spec))


def write_task(name: str, **more: Any) -> str:
    return write_spec(make_spec(name, **more))


def run_cli(capsys: Capture, *argv: str, code: int = 0) -> tuple[str, str]:
    assert run_command(argv) == code, capsys.readouterr()
    out, err = capsys.readouterr()
    assert "Traceback" not in out + err
    return out, err


def show_task(capsys: Capture, name: str) -> dict[str, Any]:
    task: dict[str, Any] = json.loads(run_cli(capsys, "show", name, "-o", "json")[0])
    return task
