"""Two meshes of one node each, with the same files. `lab` writes a backup. The command line knows both as contexts."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from node.commands.cli.app import run_command
from node.features.backup.objects import generate_keys
from tests.node.running import RunningNode, wait_until_ready

KEYS = generate_keys()


@pytest.fixture(scope="package")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    settings = {"backup.url": str(tmp_path_factory.mktemp("backup")), "backup.recipients": KEYS.recipient}
    with closing(RunningNode(tmp_path_factory.mktemp("files"), "lab", settings=settings)) as node:
        node.run(wait_until_ready(node.app))
        yield node


@pytest.fixture(scope="package")
def far(lab: RunningNode) -> Iterator[RunningNode]:
    with closing(RunningNode(lab.root, "far")) as node:
        node.run(wait_until_ready(node.app))
        yield node


class CliRunner:
    """Runs `collect`. `root`: the folder of the tasks."""

    def __init__(self, capsys: pytest.CaptureFixture[str], root: Path) -> None:
        self._capsys, self.root = capsys, root

    def __call__(self, line: str, code: int = 0) -> str:
        exit_code = run_command(line.split())
        output = self._capsys.readouterr()
        assert exit_code == code, output
        return output.out + output.err if code else output.out

    def run_json(self, line: str) -> Any:
        return json.loads(self(f"{line} -o json"))

    def submit_task(self, name: str, rows: int, *, wait: bool = True, **more: Any) -> None:
        """A task that copies the new rows of a file."""
        self.write_rows(name, rows)
        spec = {
            "name": name, "mode": "incremental", "incremental": {"field": "n"},
            "source": {"plugin": "jsonl", "path": f"{name}.jsonl"}, "sink": {"plugin": "jsonl", "path": name},
        }  # fmt: skip
        Path("task.json").write_text(json.dumps({key: value for key, value in (spec | more).items() if value}))
        self("submit task.json --wait" if wait else "submit task.json")

    def write_rows(self, name: str, rows: int) -> None:
        (self.root / f"{name}.jsonl").write_text("".join(f'{{"n": {n}}}\n' for n in range(rows)))

    def read_published(self, name: str) -> list[int]:
        lines = (line for file in (self.root / name).glob("*.jsonl") for line in file.read_text().splitlines())
        return sorted(json.loads(line)["n"] for line in lines)


@pytest.fixture
def collect(
    lab: RunningNode,
    far: RunningNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> CliRunner:
    tables = (f'[contexts.{n.name}]\nurls = ["{n.url}"]\ntoken_file = "{n.app.api_token.path}"\n' for n in (lab, far))
    (tmp_path / "collect").mkdir()
    (tmp_path / "collect" / "contexts.toml").write_text('current = "lab"\n' + "".join(tables))
    (tmp_path / "key").write_text(KEYS.identity)
    (tmp_path / "backup").symlink_to(lab.app.config.backup.url)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr("collect_node.client.runs.POLL_INTERVAL", 0.05)
    monkeypatch.chdir(tmp_path)
    return CliRunner(capsys, lab.root)
