"""No feed of the watcher waits for another."""

import asyncio
import contextlib
import time
from typing import Self

import pytest

from collect_node import AsyncClient
from plugins.shared.concurrency import cancel_and_wait
from tests.node.running import RunningNode, module_node
from tests.support.live_view import list_work_names, render_text
from tests.support.relay import Relay
from tests.support.waiting import NEVER, wait_until
from tui.model.ui import UiState
from tui.watcher import MeshWatcher

__all__ = ["module_node"]


class TaskListRelay(Relay):
    """Holds back each request for the list of tasks until `is_released` is set. `held` counts them."""

    async def __aenter__(self) -> Self:
        self.is_released = asyncio.Event()
        self.held = 0
        return await super().__aenter__()

    async def _copy_stream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                if data.startswith(b"GET /v1/tasks?"):
                    self.held += 1
                    await self.is_released.wait()
                writer.write(data)


@pytest.mark.costly
async def test_a_slow_list_of_tasks_does_not_delay_the_overview(node: RunningNode) -> None:
    task = {"name": "weather", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
    token = node.app.api_token.path.read_text().strip()
    async with TaskListRelay(node.url) as relay, AsyncClient([relay.url], token, timeout=NEVER) as client:
        watcher = MeshWatcher(client, time.monotonic)
        watcher.show(UiState())
        polling = asyncio.create_task(watcher.run())
        try:
            await wait_until(lambda: relay.held, "the list is requested")
            await client.submit_task(task)

            def render_screen() -> str:
                return render_text(watcher.snapshot, UiState(), now=time.monotonic())

            await wait_until(lambda: "1 scheduled" in render_screen(), "the header counts the new task")
            assert "asking…" in render_screen()
            assert "tasks" not in {*watcher.snapshot.fetched, *watcher.snapshot.errors}

            relay.is_released.set()
            await wait_until(lambda: list_work_names(watcher.snapshot, UiState()) == ["weather"], "the list arrives")
        finally:
            await cancel_and_wait(polling)
