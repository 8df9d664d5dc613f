"""The copies of `collect_node.copy` and `collect_node.read`, whose source or sink is the calling Python program.

Both move data between the caller's socket (see `collect_node.schema.channel`) and the folder of a plugin of
`plugins.caller`. The run itself is that of any other copy.
"""

import asyncio
import socket
from pathlib import Path

import msgspec

from collect_node.plugin import CollectError, Schema
from collect_node.schema.channel import HEADER, FrameKind
from collect_node.schema.tasks import Task
from node.cli.copy import files
from node.cli.copy.copier import Copier
from node.cli.copy.messages import CopyFailed
from node.cli.failures import UsageError
from node.spec.streams import list_all_transforms
from plugins.caller.sink import POLL_INTERVAL, SENDING, encode_part, read_outbox
from plugins.caller.source import MANIFEST, SentData, SentPart

MAX_NAMED_TABLES = 20


class _Channel:
    """The child's end of the socket. Its methods raise BrokenPipeError if the caller has gone."""

    def __init__(self, descriptor: int | None) -> None:
        assert descriptor is not None
        try:
            self._socket = socket.socket(fileno=descriptor)
        except OSError:
            raise UsageError("this address is only for collect_node.copy and collect_node.read") from None
        self._socket.setblocking(False)

    async def send_frame(self, kind: FrameKind, payload: bytes | memoryview = b"", rows: int = 0) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.sock_sendall(self._socket, HEADER.pack(kind, rows, len(payload)))
            await loop.sock_sendall(self._socket, payload)
        except ConnectionError:
            raise BrokenPipeError from None

    async def receive_frame(self) -> tuple[SentPart, bytearray]:
        kind, rows, size = HEADER.unpack(await self._receive_bytes(HEADER.size))
        return SentPart(FrameKind(kind), rows, size), await self._receive_bytes(size)

    async def _receive_bytes(self, size: int) -> bytearray:
        data = bytearray(size)
        rest = memoryview(data)
        while rest:
            try:
                count = await asyncio.get_running_loop().sock_recv_into(self._socket, rest)
            except ConnectionError:
                count = 0
            if not count:
                raise BrokenPipeError
            rest = rest[count:]
        return data

    def close(self) -> None:
        self._socket.close()


class ReceivingCopier(Copier):
    """Checks the destinations, then receives all rows, and only then changes anything."""

    async def _prepare_run(self) -> None:
        await super()._prepare_run()
        folder = self._job.scratch
        channel = _Channel(self._job.channel)
        parts: list[SentPart] = []
        try:
            await channel.send_frame(FrameKind.READY)
            while (frame := await channel.receive_frame())[0].kind is not FrameKind.END:
                (folder / str(len(parts))).write_bytes(frame[1])
                parts.append(frame[0])
        finally:
            channel.close()
        schema = msgspec.json.decode(frame[1], type=Schema)
        (folder / MANIFEST).write_bytes(msgspec.json.encode(SentData(schema, parts)))


class SendingCopier(Copier):
    """Sends the rows while it reads them if their types are certain, and otherwise when the run has succeeded."""

    _is_running = True

    @property
    def _folder(self) -> Path:
        return self._job.scratch

    async def copy(self) -> None:
        if not self._is_replayable or self._is_incremental:
            raise UsageError(
                "read() keeps no rows and no cursor, so it cannot take messages from a queue or read incrementally; "
                "copy() the source into a table, and read that"
            )
        channel = _Channel(self._job.channel)
        has_succeeded = asyncio.Event()
        sending = asyncio.create_task(self._send_parts(channel, has_succeeded))
        try:
            await super().copy()
            has_succeeded.set()
            await sending
        finally:
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
            channel.close()

    async def _prepare_run(self) -> None:
        if len(self._streams) > 1:
            names = ", ".join(stream.name for stream in self._streams[:MAX_NAMED_TABLES])
            more = ", ..." * (len(self._streams) > MAX_NAMED_TABLES)
            raise UsageError(
                f"source: it has {len(self._streams)} tables ({names}{more}), but a stream holds only one; "
                f"call read() for each, as with table={self._streams[0].name!r}"
            )
        await super()._prepare_run()

    async def _wait_for_run(self) -> tuple[Task, str]:
        try:
            return await super()._wait_for_run()
        finally:
            self._release_sink()

    def _release_sink(self) -> None:
        """Keep the sink from waiting for the caller, so that the node can stop."""
        self._is_running = False
        (self._folder / SENDING).unlink(missing_ok=True)

    def _has_one_schema(self) -> bool:
        """Check whether all rows have the columns of the first. Several files, or a function, may give others."""
        spec = self._job.task.spec
        source = self._registry.get_source(spec.source["plugin"])
        file = files.to_local_path(spec.source.get("path"))
        is_single = source.reads_tables or bool(file and file.suffix == ".parquet" and file.is_file())
        is_declarative = all(table["plugin"] == "fields" for table in list_all_transforms(spec))
        return source.declares_fields and is_single and is_declarative

    async def _send_parts(self, channel: _Channel, has_succeeded: asyncio.Event) -> None:
        has_one_schema = self._has_one_schema()
        while True:
            outbox = read_outbox(self._folder)
            if has_succeeded.is_set() or (has_one_schema and outbox.parts and not outbox.may_change):
                break
            await asyncio.sleep(POLL_INTERVAL)
        if self._is_running:
            (self._folder / SENDING).touch()
        try:
            await self._send_part(channel, None, outbox.columns)
            sent = 0
            while sent < (parts := read_outbox(self._folder).parts) or not has_succeeded.is_set():
                if sent < parts:
                    await self._send_part(channel, self._folder / str(sent), outbox.columns)
                    sent += 1
                else:
                    await asyncio.sleep(POLL_INTERVAL)
            await channel.send_frame(FrameKind.END)
        finally:
            self._release_sink()

    async def _send_part(self, channel: _Channel, path: Path | None, columns: list[str]) -> None:
        try:
            payload, rows = await asyncio.to_thread(encode_part, path, columns)
        except (ValueError, CollectError) as error:
            raise CopyFailed(f"source: {error}; call read() again", "schema-changed") from None
        await channel.send_frame(FrameKind.TABLE, payload, rows)
        if path is not None:
            await asyncio.to_thread(path.unlink)
