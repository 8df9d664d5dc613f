"""Starts a mesh of real nodes in the event loop of the test."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_until_ready


@asynccontextmanager
async def start_mesh(folder: Path, size: int) -> AsyncIterator[list[NodeApp]]:
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for number in range(size):
            config = make_local_config(folder, f"node{number}")
            apps.append(NodeApp(config, join=get_join_token(apps[0]) if apps else None))
            await apps[-1].start()
            stack.push_async_callback(apps[-1].stop, leave=False)
        await wait_until_ready(*apps)
        yield apps
