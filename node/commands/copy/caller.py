"""The copies of `collect_node.copy` and `collect_node.read`, whose source or sink is the calling Python program.

Both move data between the caller's socket (see `collect_node.schema.channel`) and the folder of a plugin of
`plugins.caller`. The run itself is that of any other copy.
"""

import asyncio
from pathlib import Path

import msgspec

from collect_node.platform.sockets import inherit_socket
from collect_node.plugin import CollectError, Schema
from collect_node.schema.channel import HEADER, FrameKind
from collect_node.schema.tasks import ErrorEntry, Task
from node.commands.copy import files
from node.commands.copy.copier import Copier
from node.commands.copy.messages import CopyFailed
from node.commands.copy.start_plan import CopyStart
from node.commands.terminal.failures import UsageError
from node.spec.streams import list_all_transforms
from plugins.caller.sink import POLL_INTERVAL, SENDING, encode_part, read_outbox
from plugins.caller.source import MANIFEST, SentData, SentPart, locate_request
from plugins.catalog.traits import get_traits
from plugins.shared.concurrency import cancel_and_wait
from state.storage.durable import replace_file

MAX_NAMED_TABLES = 20


class _Channel:
    """The child's end of the socket. Its methods raise BrokenPipeError if the caller has gone."""

    def __init__(self, descriptor: int | None) -> None:
        assert descriptor is not None
        try:
            self._socket = inherit_socket(descriptor)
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


class _CallerCopier(Copier):
    """Uses the socket in a background task, whose failure ends the copy."""

    _channel: _Channel
    _transfer: asyncio.Task[None] | None = None

    async def copy(self) -> None:
        self._channel = _Channel(self._call.job.channel)
        try:
            await super().copy()
            await self._finish_transfer()
        finally:
            if self._transfer is not None:
                await cancel_and_wait(self._transfer)
            self._channel.close()

    async def _finish_transfer(self) -> None:
        """Called when the run has succeeded and the node has stopped."""

    def _find_fatal_error(self, task: Task, errors: list[ErrorEntry]) -> CopyFailed | None:
        if self._transfer is not None and self._transfer.done():
            self._transfer.result()
        return super()._find_fatal_error(task, errors)


class ReceivingCopier(_CallerCopier):
    """Checks the destinations, then receives all rows, and only then starts the run.

    With a limit, the data may be endless. The run then starts with the first rows, and its source asks for more. That
    is left out if rows may be dropped and the sink adds to its result, because the first rows would be visible before
    the caller's generator has had its chance to fail.
    """

    async def _request_run(self, start: CopyStart) -> None:
        await super()._request_run(start)
        sent = SentData(Schema(), [], is_complete=False)
        await self._receive_rows(sent)
        while not sent.is_complete and self._call.job.adds_records and self._call.job.task.spec.transform:
            await self._receive_rows(sent)
        self._store_manifest(sent)
        self._transfer = asyncio.create_task(self._answer_requests(sent))

    async def _answer_requests(self, sent: SentData) -> None:
        while not sent.is_complete:
            if locate_request(self._call.job.scratch, sent).exists():
                await self._receive_rows(sent)
                self._store_manifest(sent)
            await asyncio.sleep(POLL_INTERVAL)

    async def _receive_rows(self, sent: SentData) -> None:
        """Store the frames up to the next PAUSE or END, and add them to `sent`."""
        await self._channel.send_frame(FrameKind.READY)
        while True:
            part, payload = await self._channel.receive_frame()
            if part.kind in (FrameKind.PAUSE, FrameKind.END):
                sent.schema = msgspec.json.decode(payload, type=Schema)
                sent.is_complete = part.kind is FrameKind.END
                return
            (self._call.job.scratch / str(len(sent.parts))).write_bytes(payload)
            sent.parts.append(part)

    def _store_manifest(self, sent: SentData) -> None:
        replace_file(self._call.job.scratch / MANIFEST, msgspec.json.encode(sent))


class SendingCopier(_CallerCopier):
    """Sends the rows while it reads them if their types are certain, and otherwise when the run has succeeded."""

    _is_running = True
    _has_succeeded = False

    async def copy(self) -> None:
        if not self._call.is_replayable or self._call.is_incremental:
            raise UsageError(
                "read() keeps no rows and no cursor, so it cannot take messages from a queue or read incrementally; "
                "copy() the source into a table, and read that"
            )
        await super().copy()

    async def _finish_transfer(self) -> None:
        assert self._transfer is not None
        self._has_succeeded = True
        await self._transfer

    async def _decide(self) -> CopyStart:
        if len(self._call.streams) > 1:
            names = ", ".join(stream.name for stream in self._call.streams[:MAX_NAMED_TABLES])
            more = ", ..." if len(self._call.streams) > MAX_NAMED_TABLES else ""
            raise UsageError(
                f"source: it has {len(self._call.streams)} tables ({names}{more}), but an Arrow stream holds only one; "
                f"call read() for each, as with table={self._call.streams[0].name!r}"
            )
        return await super()._decide()

    async def _request_run(self, start: CopyStart) -> None:
        await super()._request_run(start)
        self._transfer = asyncio.create_task(self._send_parts())

    async def _wait_for_run(self) -> tuple[Task, str]:
        try:
            return await super()._wait_for_run()
        finally:
            self._release_sink()

    def _release_sink(self) -> None:
        """Keep the sink from waiting for the caller, so that the node can stop."""
        self._is_running = False
        (self._call.job.scratch / SENDING).unlink(missing_ok=True)

    def _has_one_schema(self) -> bool:
        """Check whether all rows have the columns of the first. Several files, or a function, may give others."""
        spec = self._call.job.task.spec
        source = self._call.registry.get_source(spec.source["plugin"])
        file = files.to_local_path(spec.source.get("path"))
        is_single = source.reads_tables or bool(file and file.suffix == ".parquet" and file.is_file())
        is_declarative = all(get_traits(table).edits_fields for table in list_all_transforms(spec))
        return source.declares_fields and is_single and is_declarative

    async def _send_parts(self) -> None:
        """Wait until the columns are certain, then send them and each part that the sink has put into the outbox."""
        has_one_schema = self._has_one_schema()
        while True:
            outbox = read_outbox(self._call.job.scratch)
            # Otherwise later rows may add a column or widen a type, and an Arrow stream cannot change its schema.
            has_final_columns = has_one_schema and outbox.parts and not outbox.may_change
            if self._has_succeeded or has_final_columns:
                break
            await asyncio.sleep(POLL_INTERVAL)

        # This file makes the sink wait while the caller is behind. After the run, `_release_sink` has removed it.
        if self._is_running:
            (self._call.job.scratch / SENDING).touch()
        try:
            await self._send_part(None, outbox.columns)  # only the schema, which an empty result needs too
            sent = 0
            while True:
                if sent < read_outbox(self._call.job.scratch).parts:
                    await self._send_part(self._call.job.scratch / str(sent), outbox.columns)
                    sent += 1
                elif self._has_succeeded:
                    break
                else:
                    await asyncio.sleep(POLL_INTERVAL)
            await self._channel.send_frame(FrameKind.END)
        finally:
            self._release_sink()

    async def _send_part(self, path: Path | None, columns: list[str]) -> None:
        try:
            payload, rows = await asyncio.to_thread(encode_part, path, columns)
        except (ValueError, CollectError) as error:
            raise CopyFailed(f"source: {error}; call read() again", "schema-changed") from None
        await self._channel.send_frame(FrameKind.TABLE, payload, rows)
        if path is not None:
            await asyncio.to_thread(path.unlink)
