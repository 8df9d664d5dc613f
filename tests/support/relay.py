"""TCP relays whose connections a test can cut, count and slow down."""

import asyncio
import contextlib
from typing import Self

from yarl import URL


class Relay:
    """Forwards connections to the server in `url`. Afterwards `url` names the relay. Set `open` again after `cut`."""

    def __init__(self, url: str) -> None:
        self.url, self._port, self.open = url, URL(url).port, True
        self.target = url
        self.refused = 0
        self._writers: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._handle_connection, "127.0.0.1", 0)
        self.url = str(URL(self.url).with_port(self._server.sockets[0].getsockname()[1]))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        self.cut()

    def cut(self) -> None:
        self.open = False
        for writer in self._writers:
            writer.close()

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.refused += not self.open
        with contextlib.suppress(OSError), contextlib.closing(writer):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port)
            self._writers += [writer, far_writer]
            await asyncio.gather(self._copy_stream(reader, far_writer), self._copy_stream(far_reader, writer))

    async def _copy_stream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while self.open and (data := await reader.read(1 << 16)):
                writer.write(data)


class CountingRelay(Relay):
    """A relay that counts round trips, and can make each take longer.

    Attributes:
        round_trips: How often a client has spoken first, or after its server.
        delay: Seconds that are added to each round trip.
    """

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.round_trips = 0
        self.delay = 0.0
        self._clients: dict[asyncio.StreamReader, asyncio.StreamWriter] = {}
        self._waiting_clients: set[asyncio.StreamWriter] = set()

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._clients[reader] = writer
        await super()._handle_connection(reader, writer)

    async def _copy_stream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client = self._clients.get(reader)
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while self.open and (data := await reader.read(1 << 16)):
                if client is None:  # the server answers
                    self._waiting_clients.discard(writer)
                elif client not in self._waiting_clients:
                    self._waiting_clients.add(client)
                    self.round_trips += 1
                    if self.delay:
                        await asyncio.sleep(self.delay)
                writer.write(data)
