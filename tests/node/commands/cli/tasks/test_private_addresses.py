"""`collect task apply` warns of an address that no node may reach."""

import json
import uuid
from contextlib import closing
from pathlib import Path

import pytest

from tests.node.running import RunningNode, wait_until_ready
from tests.support.command_line import Capture, run_cli

WARNING = "no node may reach the source"


def apply_task(capsys: Capture, name: str, host: str, *options: str) -> str:
    source = {"plugin": "http", "url": f"http://{host}/items"}
    task = {"name": name, "schedule": "manual", "source": source, "sink": {"plugin": "discard"}}
    Path("task.json").write_text(json.dumps(task))
    return run_cli(capsys, "task", "apply", "task.json", "--yes", *options)[1]


@pytest.mark.usefixtures("task_folder")
def test_a_new_or_changed_task_is_warned_of_once(capsys: Capture) -> None:
    name = f"t{uuid.uuid4().hex[:8]}"
    for host in ("10.1.2.3", "localhost"):
        assert apply_task(capsys, name, host, "--plan").count(WARNING) == 1
        printed = apply_task(capsys, name, host)
        assert printed.count(WARNING) == 1
        assert "[network] allow" in printed
    assert WARNING not in apply_task(capsys, name, "8.8.8.8")


@pytest.mark.costly
def test_one_node_that_allows_the_address_is_enough(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        closing(RunningNode(tmp_path)) as first,
        closing(RunningNode(tmp_path, "second", join=first.token, settings={"network.allow": "10.1.0.0/16"})) as second,
    ):
        first.run(wait_until_ready(first.app, second.app))
        monkeypatch.setenv("COLLECT_URL", first.url)
        assert WARNING not in apply_task(capsys, "near", "10.1.2.3")
        assert WARNING in apply_task(capsys, "far", "10.2.2.3")
