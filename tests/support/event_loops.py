"""Let the connections of a test finish closing before its event loop ends.

A transport that is still open when its loop closes warns in whichever later test collects the garbage. Two races in
asyncio leave such a transport although the test closed all that it had opened:

- Closing a TLS connection waits for the peer's answer, and `Server.close` does not wait for that.
- A connection that is accepted in the turn before its server closes never gets a protocol, and nobody closes it.

A connection that a test or the product has forgotten stays open, and still warns.
"""

import asyncio
import socket
from typing import Any

import pytest

CLOSING_SECONDS = 2.0
"""The longest wait for the connections of a loop."""
POLL_SECONDS = 0.005


def patch_event_loops() -> None:
    """Remove both races from every selector event loop of this process."""
    loop_class: Any = asyncio.SelectorEventLoop
    set_up_connection = loop_class._accept_connection2
    shut_down_generators = loop_class.shutdown_asyncgens

    async def set_up_unless_closed(
        loop: Any, factory: Any, connection: socket.socket, extra: Any, tls: Any, server: Any, *rest: Any, **named: Any
    ) -> None:
        if server is not None and not server.is_serving():
            connection.close()
        else:
            await set_up_connection(loop, factory, connection, extra, tls, server, *rest, **named)

    async def wait_for_connections(loop: Any) -> None:
        await shut_down_generators(loop)
        deadline = loop.time() + CLOSING_SECONDS
        while _has_open_socket(loop) and loop.time() < deadline:
            await asyncio.sleep(POLL_SECONDS)

    patch = pytest.MonkeyPatch()
    patch.setattr(loop_class, "_accept_connection2", set_up_unless_closed)
    patch.setattr(loop_class, "shutdown_asyncgens", wait_for_connections)


def _has_open_socket(loop: Any) -> bool:
    return any(transport._sock is not None for transport in loop._transports.values())
