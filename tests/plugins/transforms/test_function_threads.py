"""A Python function that waits holds up no other task of its worker, and one that hangs is still noticed."""

from collections.abc import Iterator
from contextlib import closing

import psutil
import pytest

from collect_node import AsyncClient, Client
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.support.waiting import wait_until

pytestmark = pytest.mark.costly

CODE = """\
import os, pathlib, sqlite3, time

FOLDER = pathlib.Path(__file__).parent
DB = sqlite3.connect(":memory:")  # refuses every other thread
SEEN = set()

def wait(row):
    ballast = b"x" * (100 << 20)
    (FOLDER / f"{row['name']}.{os.getpid()}.pid").touch()
    while not (FOLDER / f"{row['name']}.go").exists():
        time.sleep(0.01)
    return row

def remember(row):
    SEEN.add(row["name"])
    return row

def look_up(row):
    if row["name"] not in SEEN or DB.execute("SELECT 1").fetchone() != (1,):
        raise SystemExit
    return row

def linger(row):
    with open(FOLDER / "calls", "a") as calls:
        print(row["name"], file=calls)
    time.sleep(0.2)
    return row
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("node")
    (root / "mine.py").write_text(CODE)
    functions = ",".join(f"mine.py:{name}" for name in ("wait", "remember", "look_up", "linger"))
    with closing(RunningNode(root, settings={"exec.functions": functions})) as running:
        running.run(wait_until_ready(running.app))
        yield running


async def submit_rows(node: RunningNode, name: str, *functions: str, rows: int = 1) -> str:
    (node.root / f"{name}.jsonl").write_text(f'{{"name": "{name}"}}\n' * rows)
    spec = {
        "source": {"plugin": "jsonl", "path": f"{name}.jsonl"},
        "transform": [{"plugin": "python", "function": f"mine.py:{function}"} for function in functions],
        "sink": {"plugin": "jsonl", "path": f"{name}-out.jsonl"},
    }
    async with AsyncClient([node.url]) as client:
        return (await client.submit_task(spec)).id


async def copy_rows(node: RunningNode, name: str, *functions: str, rows: int = 1) -> None:
    async with AsyncClient([node.url]) as client:
        await wait_for_task(client, await submit_rows(node, name, *functions, rows=rows))
    assert (node.root / f"{name}-out.jsonl").read_text().count(name) == rows


async def start_waiting(node: RunningNode, name: str) -> int:
    """Return the process id of the worker, once its function waits."""
    await submit_rows(node, name, "wait")
    await wait_until(lambda: any(node.root.glob(f"{name}.*.pid")))
    return int(next(node.root.glob(f"{name}.*.pid")).name.split(".")[1])


async def test_other_tasks_run_while_a_function_waits(node: RunningNode) -> None:
    worker = await start_waiting(node, "held")
    await copy_rows(node, "plain")
    await copy_rows(node, "chained", "remember", "look_up")
    assert psutil.pid_exists(worker)
    (node.root / "held.go").touch()


async def test_the_memory_of_a_node_includes_its_workers(node: RunningNode) -> None:
    await start_waiting(node, "large")
    with Client(node.url) as client:
        await wait_until(
            lambda: client.get_cluster().nodes[0].load["rss"] > psutil.Process().memory_info().rss + (100 << 20)
        )
    (node.root / "large.go").touch()


async def test_tasks_take_turns_and_a_cancel_ends_the_calls(node: RunningNode) -> None:
    calls = node.root / "calls"
    task = await submit_rows(node, "long", "linger", rows=2000)
    await wait_until(calls.exists)
    await copy_rows(node, "short", "linger")
    assert calls.read_text().count("long") < 400
    async with AsyncClient([node.url]) as client:
        await client.control_task(task, "cancel")
        await wait_for_task(client, task)
    await copy_rows(node, "last", "linger", rows=3)
    assert calls.read_text().split()[-3:] == ["last"] * 3


async def test_a_call_that_never_returns_is_a_hang(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    worker = await start_waiting(node, "stuck")
    monkeypatch.setattr("node.execution.workers.watchdog.HANG_BLOCKED", 2.0)
    await wait_until(lambda: not psutil.pid_exists(worker))
    (node.root / "stuck.go").touch()
