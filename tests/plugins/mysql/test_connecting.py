"""A server that does not admit a host sends an error in place of its greeting, and hangs up at once."""

import asyncio
from typing import Any

import pytest
import uvloop
from asyncmy.errors import OperationalError

from plugins.mysql.driver import create_connection

REFUSAL = b"\xff\x6a\x04Host '10.0.0.1' is not allowed to connect to this MariaDB server"


class Refusing(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert hasattr(transport, "write")
        transport.write(len(REFUSAL).to_bytes(4, "little") + REFUSAL)
        transport.close()


class BusyLoop(uvloop.Loop):
    """Resumes the driver only after the server has hung up, as a busy worker does."""

    async def create_connection(self, *args: Any, **kwargs: Any) -> Any:
        transport, protocol = await super().create_connection(*args, **kwargs)
        await protocol._closed_waiter
        return transport, protocol


def test_the_refusal_is_read_after_the_server_has_hung_up() -> None:
    async def connect() -> None:
        async with await asyncio.get_running_loop().create_server(Refusing, "127.0.0.1", 0) as server:
            await create_connection(host="127.0.0.1", port=server.sockets[0].getsockname()[1], user="u").connect()

    with asyncio.Runner(loop_factory=BusyLoop) as runner, pytest.raises(OperationalError, match="1130"):
        runner.run(connect())
