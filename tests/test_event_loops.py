"""The event loops of the tests leave no connection open but those that were forgotten."""

import asyncio
import gc
import socket

import pytest

from tests.support import event_loops

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("turns", range(6))
def test_a_connection_that_arrives_as_its_server_closes_is_closed(turns: int) -> None:
    async def close_early() -> None:
        server = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1")
        with socket.create_connection(server.sockets[0].getsockname()):
            for _ in range(turns):
                await asyncio.sleep(0)
            server.close()
        await asyncio.sleep(0)

    asyncio.run(close_early())
    gc.collect()


def test_a_forgotten_connection_still_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    async def forget(end: socket.socket) -> None:
        await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=end)

    def run_and_collect(end: socket.socket) -> None:
        asyncio.run(forget(end))
        gc.collect()

    monkeypatch.setattr(event_loops, "CLOSING_SECONDS", 0.01)
    ours, theirs = socket.socketpair()
    with theirs, pytest.warns(ResourceWarning, match="unclosed transport"):
        run_and_collect(ours)
