"""The live view as a process, and its watcher across the death of a node, against the real HTTP API."""

import asyncio
import io
import os
import pty
import select
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from rich.console import Console
from rich.live import Live

from collect_node import AsyncClient
from node.service import Service
from node.services.catalog import SERVICES
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.tenants.conftest import create_tenant
from tests.support.live_view import list_page_texts, list_work_names, render_lines, render_text
from tests.support.waiting import HANG_TIMEOUT
from tui.actions import send_command
from tui.app import TopApp
from tui.draw.header import MeshTab
from tui.model.keys import handle_key
from tui.model.ui import ControlCommand, Page, UiState
from tui.pages import MESH_PAGES, TASK_PAGES
from tui.watcher import SCROLL_ROWS, MeshWatcher

ENVIRON = {name: os.environ[name] for name in ("PATH", "XDG_STATE_HOME")} | {"COLUMNS": "150"}
TASK = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}


class WarningService(Service):
    def list_warnings(self) -> Iterable[str]:
        return ["one copy only"]


def start_node_with_warning(folder: Path) -> RunningNode:
    """A node that has one warning for its operator."""
    node = RunningNode(folder, services=(*SERVICES, WarningService))
    node.run(wait_until_ready(node.app))
    return node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(start_node_with_warning(tmp_path_factory.mktemp("node"))) as new_node:
        yield new_node


def run_tui(*argv: str, cwd: Path) -> "subprocess.CompletedProcess[str]":
    environ = {**ENVIRON, "HOME": str(cwd)}
    command = [sys.executable, "-P", "-m", "tui", *argv]
    return subprocess.run(
        command, env=environ, cwd=cwd, capture_output=True, text=True, timeout=HANG_TIMEOUT, check=False
    )


def test_once_prints_one_plain_frame_to_a_pipe(node: RunningNode, tmp_path: Path) -> None:
    shown = run_tui("--once", "--url", node.url, cwd=tmp_path)
    assert (shown.returncode, shown.stderr) == (0, "")
    for part in ("1 of 1 node up", "first", "Rows/s 0", "One copy only", "0 s ago"):
        assert part in shown.stdout
    assert "\x1b" not in shown.stdout


@pytest.mark.costly
def test_collect_top_starts_the_live_view(node: RunningNode, tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-c",
        "from node.commands.cli import main; main()",
        "top",
        "--once",
        "--url",
        node.url,
    ]
    shown = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_TIMEOUT, check=False)
    assert "1 of 1 node up" in shown.stdout


@pytest.mark.slow
def test_several_meshes_in_one_view(node: RunningNode, tmp_path: Path) -> None:
    folder = tmp_path / ".config" / "collect"
    folder.mkdir(parents=True)
    (tmp_path / "token").write_text(node.app.api_token.path.read_text())
    (folder / "contexts.toml").write_text(
        f'current = "lab"\n[contexts.lab]\nurls = ["{node.url}"]\n'
        f'[contexts.prod]\nurls = ["{node.url}"]\ntoken_file = "{tmp_path}/token"\n'
        '[contexts.away]\nurls = ["http://127.0.0.1:9"]\n'
    )
    environ = {**ENVIRON, "HOME": str(tmp_path)}

    def run_top(*flags: str) -> "subprocess.CompletedProcess[str]":
        command = [sys.executable, "-P", "-c", "from node.commands.cli import main; main()", "top", "--once", *flags]
        return subprocess.run(
            command, env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_TIMEOUT, check=False
        )

    both = run_top("--also", "prod")
    assert (both.returncode, both.stderr) == (0, "")
    assert both.stdout.count("[1 lab] ▲ Mesh needs attention   2 prod ▲ Mesh needs attention") == 1
    assert both.stdout.count("1 lab ▲ Mesh needs attention   [2 prod] ▲ Mesh needs attention") == 1
    every = run_top("--all")
    assert every.returncode == 4, "one does not answer"
    assert every.stderr.startswith("away: no node answers")
    assert every.stdout.count("Mesh 1 of 1 node up") == every.stdout.count("2 away ✗ No answer yet") == 2
    assert "1 lab" not in run_top().stdout, "one mesh needs no name"
    wrong = run_top("--also", "nowhere")
    assert (wrong.returncode, "no context 'nowhere'" in wrong.stderr) == (2, True)


@pytest.mark.costly
def test_a_missing_node_or_terminal_is_an_error(tmp_path: Path) -> None:
    silent = run_tui("--once", "--url", "http://127.0.0.1:9", cwd=tmp_path)
    assert silent.returncode == 4
    assert "no node answers" in silent.stderr
    piped = run_tui("--url", "http://127.0.0.1:9", cwd=tmp_path)
    assert piped.returncode == 2
    assert "needs a terminal" in piped.stderr


def wait_for_text(terminal: int, text: str) -> None:
    """Wait until `text` is on the screen."""
    output = b""
    while text.encode() not in output:
        assert select.select([terminal], [], [], 30)[0], output
        output += os.read(terminal, 1 << 16)


@pytest.mark.costly
def test_an_unknown_key_does_nothing(node: RunningNode) -> None:
    terminal, screen = pty.openpty()
    command = [sys.executable, "-P", "-m", "tui", "--url", node.url]
    with subprocess.Popen(command, stdin=screen, stdout=screen, stderr=screen) as view:
        wait_for_text(terminal, "quit")
        os.write(terminal, b"\x1bOP")  # F1
        os.write(terminal, b"?")
        wait_for_text(terminal, "Keys")
        os.write(terminal, b"xq")
        assert view.wait(HANG_TIMEOUT) == 0
    os.close(screen)
    os.close(terminal)


async def run_ready_tasks() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


async def test_the_screen_stops_drawing_when_news_arrive_as_the_user_quits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tui.app.MIN_REDRAW_PAUSE", 0)
    monkeypatch.setattr("tui.app.MAX_REDRAW_PAUSE", HANG_TIMEOUT)
    watcher = MeshWatcher(AsyncClient("http://127.0.0.1:1", "token"), time.monotonic)
    app = TopApp([watcher], Live(console=Console(file=io.StringIO()), auto_refresh=False), UiState())
    drawing = asyncio.create_task(app._redraw_forever())
    await run_ready_tasks()

    app._has_news.set()
    await asyncio.sleep(0)  # the wait for news has ended, but the loop has not noticed that yet
    drawing.cancel()
    await run_ready_tasks()
    assert drawing.cancelled()


@pytest.mark.costly
async def test_sorting_and_the_filter_reach_all_tasks(node: RunningNode) -> None:
    async with AsyncClient([node.url], None) as client:
        for n in range(2 * SCROLL_ROWS):
            await client.submit_task(
                {**TASK, "name": f"feed-{n}", "schedule": "0 0 1 1 *", "priority": 9 if n == 5 else 4}
            )
        done = (await client.submit_task({**TASK, "name": "feed-done"})).id
        await wait_for_task(client, done)
        watcher = MeshWatcher(client, ManualClock())
        await watcher.refresh_snapshot(UiState(sort="priority"), rows=1)
        assert list_work_names(watcher.snapshot, UiState(sort="priority"))[0] == "feed-5"
        await watcher.refresh_snapshot(UiState(cursor=SCROLL_ROWS), rows=1)
        assert len(watcher.snapshot.tasks) == SCROLL_ROWS + 1, "more arrive as the cursor moves down"
        looking = UiState(filter="feed-d")
        await watcher.refresh_snapshot(looking, rows=1)
        assert list_work_names(watcher.snapshot, looking) == ["feed-done"]
        assert "the first 1 task" in render_text(watcher.snapshot, looking)
        following = asyncio.create_task(watcher.follow_events())
        async with asyncio.timeout(HANG_TIMEOUT):
            # The task has ended before the stream of events began.
            while "feed-done wrote " not in render_text(watcher.snapshot, UiState(page=Page("events"))):
                await asyncio.sleep(0.05)
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)


class ManualClock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.mark.costly
async def test_the_watcher_fails_over_to_another_node(tmp_path: Path) -> None:
    """The second node is known from the cluster alone; what was seen stays when both are gone."""
    clock = ManualClock()
    with (
        closing(RunningNode(tmp_path, "first")) as first,
        closing(RunningNode(tmp_path, "second", join=first.token)) as second,
    ):
        first.run(wait_until_ready(first.app, second.app))
        async with AsyncClient([first.url], None) as client:
            watcher = MeshWatcher(client, clock)
            await client.submit_task({"name": "weather", **TASK})
            await watcher.refresh_snapshot(UiState(), rows=50)
            assert {member.name for member in watcher.snapshot.nodes} == {"first", "second"}
            assert list_work_names(watcher.snapshot, UiState()) == ["weather"]
            first.close()
            clock.now = 101.0
            await watcher.refresh_snapshot(UiState(), rows=50)
            assert (watcher.snapshot.url, watcher.snapshot.trouble) == (second.url, None)
            assert "updated 0 s ago" in render_text(watcher.snapshot, UiState(), now=clock.now)
            second.close()
            clock.now = 110.0
            await watcher.refresh_snapshot(UiState(), rows=50)
            text = render_text(watcher.snapshot, UiState(), now=clock.now)
            assert "No answer for 9 s" in text
            assert "no node answers" in text
            assert list_work_names(watcher.snapshot, UiState()) == ["weather"]


@pytest.mark.costly
async def test_a_summary_refresh_keeps_the_known_tasks(tmp_path: Path) -> None:
    clock = ManualClock()
    with closing(start_node_with_warning(tmp_path)) as node:
        async with AsyncClient([node.url], None) as client:
            watcher = MeshWatcher(client, clock, "lab")
            await client.submit_task({"name": "weather", **TASK})
            await watcher.refresh_snapshot(UiState(), rows=50)
            clock.now = 105.0
            await watcher.refresh_snapshot()
            assert watcher.snapshot.fetched["overview"] == 105.0
            assert list_work_names(watcher.snapshot, UiState()) == ["weather"]
            node.close()
            clock.now = 110.0
            await watcher.refresh_snapshot()
            tabs = [MeshTab(2, watcher.name, watcher.snapshot)]
            line = render_lines(watcher.snapshot, UiState(), several=tabs, now=clock.now)[0]
            assert line.strip() == "2 lab ✗ No answer for 5 s"


@pytest.mark.costly
async def test_a_task_is_opened_and_controlled_from_the_view(node: RunningNode) -> None:
    async with AsyncClient([node.url], None) as client:
        watcher = MeshWatcher(client, ManualClock())
        source, limits = {"plugin": "bench", "records": 1000}, {"rate": "10/s", "batch_records": 1}
        task = await client.submit_task({**TASK, "name": "slow", "source": source, "limits": limits})
        looking = UiState(filter="slow")
        await watcher.refresh_snapshot(looking, rows=50)
        looking, _ = handle_key(looking, "enter", watcher.snapshot)
        async with asyncio.timeout(HANG_TIMEOUT):
            while not any(shard.node for shard in watcher.snapshot.shards):
                await watcher.refresh_snapshot(looking, rows=50)
        assert watcher.snapshot.task is not None
        assert watcher.snapshot.task.id == task.id
        assert [(shard.id, shard.node) for shard in watcher.snapshot.shards] == [("0", node.app.me)]
        looking, _ = handle_key(looking, "p", watcher.snapshot)
        looking, wish = handle_key(looking, "y", watcher.snapshot)
        assert isinstance(wish, ControlCommand)

        async def control_tasks(action: str, *refs: str) -> str:
            return (await send_command(client, ControlCommand(action, refs), watcher.snapshot)).message

        assert await control_tasks(wish.action, *wish.refs) == "slow: paused"
        assert "no task 'gone'" in await control_tasks("pause", "gone")
        assert (await control_tasks("rate=5/s", task.id, "gone")).startswith("rate=5/s: 1 of 2 tasks; gone: ")
        await control_tasks("priority=8", task.id)
        changed = await client.get_task(task.id)
        assert (changed.priority, changed.spec["limits"]["rate"]) == (8, 5)


@pytest.mark.costly
async def test_every_page_has_its_text(node: RunningNode) -> None:
    async with AsyncClient([node.url], None) as client:
        watcher = MeshWatcher(client, ManualClock())
        task = await wait_for_task(client, (await client.submit_task({**TASK, "expect": {"records": 4711}})).id)
        await create_tenant(client, "paged", tasks=711)
        await client.request("PUT", "/v1/config/rates.paged", dict, body=b'{"value": 711}')
        await client.request("POST", "/v1/alerts", dict, body=b'{"text": "room 711"}')
        for name in TASK_PAGES | MESH_PAGES:
            await watcher.refresh_snapshot(UiState(page=Page(name, task.id)), rows=1)
            expected = {"conflicts": "no conflicts", "doctor": "clocks", "targets": "has no [targets]"}.get(name, "711")
            assert expected in "".join(list_page_texts(watcher.snapshot)), name


async def test_a_tenant_watches_its_own_tasks(node: RunningNode) -> None:
    async with (
        AsyncClient([node.url]) as owner,
        AsyncClient([node.url], await create_tenant(owner, "watching")) as client,
    ):
        await owner.submit_task({**TASK, "name": "foreign"})
        await wait_for_task(client, (await client.submit_task({**TASK, "name": "own"})).id)
        watcher = MeshWatcher(client, ManualClock())
        await watcher.refresh_snapshot(UiState(), rows=50)
        assert list_work_names(watcher.snapshot, UiState()) == ["own"]
        assert watcher.snapshot.errors == {}
        assert "one copy only" not in render_text(watcher.snapshot, UiState()).lower()
