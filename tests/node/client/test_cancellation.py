"""A request ends when its caller cancels it."""

import asyncio
import time

import pytest

from collect_node import AsyncClient

TIMEOUT = 1.0


async def test_a_cancellation_is_not_lost_when_the_request_times_out_at_the_same_moment() -> None:
    received = asyncio.Event()
    connections: list[asyncio.StreamWriter] = []

    async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        await reader.readline()
        received.set()

    async with await asyncio.start_server(stay_silent, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with AsyncClient(f"http://127.0.0.1:{port}", "token", timeout=TIMEOUT) as client:
            request = asyncio.create_task(client.get_cluster())
            await received.wait()

            # The loop stands still until both the timeout and the cancellation are due.
            asyncio.get_running_loop().call_later(TIMEOUT, request.cancel)
            time.sleep(TIMEOUT + 0.1)  # noqa: ASYNC251
            try:
                with pytest.raises(asyncio.CancelledError):
                    await request
            finally:
                for writer in connections:
                    writer.close()
