"""Packages that `collect plugins new` writes: their tests pass, and a node collects with them."""

import json
import os
import sqlite3
import subprocess
import sys
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

from collect_node import AsyncClient
from collect_node.plugin.testing import check_source
from collect_node.schema.tasks import Task
from node.commands.cli.app import run_command
from plugins.starter.source import SourceOptions, StarterSource
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.plugins.packages import ROOT, build_wheel


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """What is installed here, is there for this process and those that it starts."""
    folder = tmp_path / "site"
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", f"{folder}{os.pathsep}{ROOT}")
    return folder


def install_package(package: Path, site: Path) -> None:
    with zipfile.ZipFile(build_wheel(package, package)) as wheel:
        wheel.extractall(site)


def run_package_tests(package: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=package, capture_output=True, text=True, check=False)
    assert "1 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
async def test_a_new_source_and_a_new_sink_work_at_once(tmp_path: Path, site: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --of-another-project")
    assert run_command(["plugins", "new", "my-zones"]) == 0
    assert run_command(["plugins", "new", "my-store", "--sink"]) == 0
    for package in (tmp_path / "collect-my-zones", tmp_path / "collect-my-store"):
        run_package_tests(package)
        install_package(package, site)
    task = {"source": {"plugin": "my-zones"}, "sink": {"plugin": "my-store", "path": "out/zones.db"}}

    async def collect(node: RunningNode) -> Task:
        async with AsyncClient([node.url]) as client:
            return await wait_for_task(client, (await client.submit_task(task)).id)

    with closing(RunningNode(tmp_path, "authors")) as node:
        node.run(wait_until_ready(node.app))
        assert node.run(collect(node)).state == "succeeded"
    with closing(sqlite3.connect(tmp_path / "out" / "zones.db")) as db:
        stored = [json.loads(record) for (record,) in db.execute("SELECT record FROM records")]
    assert stored == await check_source(StarterSource, SourceOptions(), sizes=(1000,))


def test_a_name_that_is_taken_or_wrong_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["plugins", "new", "mine"]) == 0
    (tmp_path / "collect-mine" / "README.md").write_text("my own words")
    for name, reason in {
        "mine": "collect-mine exists already", "csv": "there is a plugin 'csv' already", "a/b": "use a-z",
    }.items():  # fmt: skip
        assert run_command(["plugins", "new", name]) == 2
        assert reason in capsys.readouterr().err
    assert (tmp_path / "collect-mine" / "README.md").read_text() == "my own words"
