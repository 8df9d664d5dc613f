"""A mesh whose nodes differ in what they can reach, and a firewall that blocks some of them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
from yarl import URL

from collect_node import AsyncClient
from collect_node.schema.alerts import AlertStatus
from tests.scenarios.mesh import LAN_SETUP, Mesh, Node

DISCARD = {"plugin": "discard"}


class Firewall:
    """Relays connections to a server, but cuts those from the processes of the `blocked` nodes."""

    def __init__(self, url: str) -> None:
        self.blocked: list[Node] = []
        self._url = URL(url)

    @contextlib.asynccontextmanager
    async def serve(self) -> AsyncIterator[str]:
        """Yield the URL that leads through the firewall."""
        async with await asyncio.start_server(self._relay, "127.0.0.1") as server:
            yield str(self._url.with_port(server.sockets[0].getsockname()[1]))

    def _is_blocked(self, port: int) -> bool:
        for node in self.blocked:
            parent = psutil.Process(node.pid)
            for process in (parent, *parent.children(recursive=True)):
                with contextlib.suppress(psutil.NoSuchProcess):
                    if any(socket.laddr[1:] == (port,) for socket in process.net_connections()):
                        return True
        return False

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_blocked(writer.get_extra_info("peername")[1]):
            writer.transport.abort()
            return
        from_server, to_server = await asyncio.open_connection(self._url.host, self._url.port)
        await asyncio.gather(copy_bytes(reader, to_server), copy_bytes(from_server, writer))


async def copy_bytes(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while data := await reader.read(65536):
            writer.write(data)


def build_mesh(folder: Path) -> Mesh:
    mesh = Mesh(folder, ("good", "odd"), place=lambda _: LAN_SETUP)
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    return mesh


async def list_alerts(client: AsyncClient, rule: str, state: str = "firing") -> list[AlertStatus]:
    return [alert for alert in await client.list_alerts() if (alert.rule, alert.state) == (rule, state)]
