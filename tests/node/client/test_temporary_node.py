"""The fixture `temporary_node`, as the pytest of another project uses it."""

from pathlib import Path

import pytest

from tests.support.user_projects import run_pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CONFTEST = """
from collect_node.client.testing import TemporaryNode

pytest_plugins = ["collect_node.client.testing"]
"""
WITH_NODE = """
import json
import os

import psutil
import pytest

from collect_node import AsyncClient, Client, ProblemError

TASK = {"source": {"plugin": "csv", "path": "in.csv"}, "sink": {"plugin": "jsonl", "path": "out"}}
processes = []


def test_files_and_ports(temporary_node, tmp_path):
    (tmp_path / "in.csv").write_text("id\\n1\\n")
    client = Client()
    client.wait(client.submit(TASK))
    assert [json.loads(file.read_text()) for file in tmp_path.glob("out/*.jsonl")] == [{"id": "1"}]

    processes.extend(psutil.Process().children(recursive=True))
    sockets = [each for process in processes for each in process.net_connections("inet")]
    assert {each.laddr.ip for each in sockets} == {"127.0.0.1"}
    assert 5353 not in {each.laddr.port for each in sockets}


@pytest.mark.asyncio
async def test_the_next_node_is_new(temporary_node):
    async with AsyncClient() as client:
        with pytest.raises(ProblemError) as unknown:
            await client.get_task("unknown")
        assert unknown.value.problem.status == 404
        assert (await client.list_tasks()).items == []
    pytest.fail("on purpose")


def test_nothing_is_left():
    assert processes
    assert psutil.wait_procs(processes, timeout=60)[1] == []
    assert os.environ["COLLECT_URL"] == "http://127.0.0.1:9"
"""
WITHOUT_NODE = """
import sys

import psutil


def test_nothing_was_loaded_or_started():
    assert {"aiohttp", "node", "plugins", "pyarrow"} & sys.modules.keys() == set()
    assert psutil.Process().children() == []
"""


def test_each_test_gets_a_private_node(tmp_path: Path) -> None:
    own_settings = {"COLLECT_URL": "http://127.0.0.1:9", "COLLECT_TOKEN": "own", "COLLECT_MESH__BIND": "invalid"}
    output = run_pytest(tmp_path, {"conftest.py": CONFTEST, "test_own.py": WITH_NODE}, **own_settings)
    assert output.splitlines()[-1].startswith("1 failed, 2 passed in"), output
    assert "Failed: on purpose" in output
    assert "in a new mesh" in output, "the report of a failed test has the log of its node"
    assert list((tmp_path / "home").iterdir()) == []


@pytest.mark.core
def test_a_test_without_the_fixture_starts_no_node(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, {"conftest.py": CONFTEST, "test_own.py": WITHOUT_NODE})
    assert output.splitlines()[-1].startswith("1 passed in"), output


@pytest.mark.core
def test_a_project_without_the_plugin_loads_nothing_of_the_package(tmp_path: Path) -> None:
    test = "import sys\ndef test_modules(): assert 'collect_node' not in sys.modules"
    output = run_pytest(tmp_path, {"test_own.py": test})
    assert output.splitlines()[-1].startswith("1 passed in"), output
