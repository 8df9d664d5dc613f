"""A TCP relay whose connections a test can cut or slow down, and which counts round trips."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Self

from yarl import URL


class Relay:
    """Forwards connections to the server in `url`. Afterwards `url` names the relay. Set `open` again after `cut`.

    Attributes:
        round_trips: How often a client has spoken first, or after its server.
        delay: Seconds that are added to each round trip.
    """

    def __init__(self, url: str) -> None:
        self.url, self._port, self.open = url, URL(url).port, True
        self.target = url
        self.refused = 0
        self.round_trips = 0
        self.delay = 0.0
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
            is_clients_turn = True

            async def note_request() -> None:
                nonlocal is_clients_turn
                if is_clients_turn:
                    is_clients_turn = False
                    self.round_trips += 1
                    if self.delay:
                        await asyncio.sleep(self.delay)

            async def note_answer() -> None:
                nonlocal is_clients_turn
                is_clients_turn = True

            await asyncio.gather(
                self._copy_stream(reader, far_writer, note_request), self._copy_stream(far_reader, writer, note_answer)
            )

    async def _copy_stream(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, note_data: Callable[[], Awaitable[None]]
    ) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while self.open and (data := await reader.read(1 << 16)):
                await note_data()
                writer.write(data)
