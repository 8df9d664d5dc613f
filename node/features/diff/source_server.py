"""The job of the kind "serve-source": at a site, reads the source of a task for a comparison in the main mesh.

Its spec is that of a diff task of the site's own task, so it may use only what the owner of the site allows. An error
ends the job, and the node decides how much of it may leave the site. See `node.features.sites.protocol.source_calls`.
"""

import contextlib
import time
from collections.abc import AsyncGenerator
from typing import assert_never

from msgspec.structs import replace

from collect_node._plugin.copies import ALL_ROWS, RowSelection
from collect_node._plugin.tables import rename_site_in_key
from collect_node.plugin import Batch, Permanent, Retryable
from node.base.problems import Refused
from node.core.protocol.jobs import JobReport
from node.execution.host.buffer_calls import AwaitDelivery
from node.execution.host.buffer_sink import encode_parts
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.job import JobRun
from node.execution.remote.deliveries import MAX_FRAME_BYTES, SiteRun
from node.execution.remote.streams import FrameReader, SessionEnd
from node.execution.stages.buffering import free_site_field
from node.features.diff.sides import StreamRows
from node.features.diff.subject import Subject
from node.features.sites.protocol import source_calls as calls
from plugins.shared.encoding.batches import decode_builtins
from plugins.shared.encoding.encoded import EncodedBatch

REPLY_BYTES = 1 << 20
"""A reply takes further batches until they have this size before compression."""


class _DeliveredSubject(Subject):
    """A task whose copy is behind it by the buffer."""

    async def refresh(self, *, catch_up: bool = False) -> None:
        await super().refresh(catch_up=catch_up)
        if self.task.changes:
            for state in self.task.changes.tables.values():
                state.reason = ""  # it may quote a record

    async def await_delivery(self) -> None:
        """Wait until the sink has all that the task had collected at the last `refresh`."""
        plugins = self.build_plugins(self.stream)
        assert plugins.process_host.ask is not None
        try:
            await plugins.process_host.ask(AwaitDelivery(plugins.info.spec.sink[0]["task"], plugins.info.stream_name))
        except Refused as refused:
            error = Permanent if refused.problem.status < 500 else Retryable
            raise error(str(refused), code="not-comparable") from None


async def serve_source(run: JobRun) -> JobReport:
    """Handle a job of the kind "serve-source"."""
    return run.describe_session_end(has_finished=await SourceServer(run.plugins, run.control).run())


class SourceServer:
    """Answers the requests of one comparison, at the site whose source it compares."""

    def __init__(self, plugins: JobPlugins, control: JobControl) -> None:
        self._plugins = plugins
        self._control = control
        self._subject = _DeliveredSubject(plugins)
        self._stack = contextlib.AsyncExitStack()
        self._rows: StreamRows | None = None
        self._reading: AsyncGenerator[EncodedBatch, None] | None = None

    async def run(self) -> bool:
        """Answer requests until the caller is gone or the job must stop. Returns False in the latter case."""
        ask = self._plugins.process_host.ask
        assert ask is not None
        reader = FrameReader[calls.SourceRequest](calls.SourceRequest, MAX_FRAME_BYTES, is_trusted=False)
        session = SessionEnd(ask, self._control.wait_interruptibly, self._plugins.info.job.key.run, reader)
        async with self._stack:
            try:
                while (request := await session.receive()) is not None:
                    reply = await self._answer_request(request)
                    session.send(replace(reply, task=self._describe_task()))
            finally:
                await self._end_reading()
        return not self._control.stop_reason

    async def _answer_request(self, request: calls.SourceRequest) -> calls.SourceReply:
        match request:
            case calls.ListStreams():
                await self._subject.refresh()
                return calls.SourceReply(streams=await self._subject.list_streams())
            case calls.OpenStream():
                return calls.SourceReply(source=await self._open_stream(request.name))
            case calls.CatchUp():
                moment = time.time() - request.age
                await self._subject.refresh()
                await self._subject.catch_up(moment)
                await self._subject.await_delivery()
                return calls.SourceReply()
            case calls.ReadRows():
                await self._end_reading()
                self._reading = self._read_rows(request)
                return await self._read_more()
            case calls.ReadMore():
                return await self._read_more()
            case calls.CountRows():
                return calls.SourceReply(count=await self._require_rows().count_source(ALL_ROWS))
            case _:
                assert_never(request)

    async def _open_stream(self, name: str) -> calls.SourceDescription:
        """Open and describe the source of a stream. The main mesh is not trusted, so the task must have copied it."""
        if self._rows is not None:
            raise Permanent("a session reads only one table", code="malformed")

        self._subject = subject = _DeliveredSubject(self._plugins, name)
        await subject.refresh()
        await subject.require_copy()
        await subject.await_delivery()
        self._rows = rows = StreamRows(subject, name, 0, lambda _: None)
        await rows.open_source(self._stack)

        job = rows.plugins.info.job
        rename_key = rename_site_in_key if rows.plugins.info.captures_changes else rows.plugins.info.name_site_key
        run = SiteRun(
            stream=rows.plugins.info.stream_name,
            label=job.stream.label if job.stream else "",
            task_mode=job.mode,
            mode=rows.mode,
            key=rename_key(rows.key),
            changes=rows.plugins.info.captures_changes,
        )
        return calls.SourceDescription(
            run=run,
            ignored=list(rows.ignored),
            unread_columns=await rows.list_unread_columns(),
            filters_by_time=rows.filters_by_time,
            seeks=rows.seeks,
        )

    def _require_rows(self) -> StreamRows:
        if self._rows is None:
            raise Permanent("no table is open", code="malformed")
        return self._rows

    async def _read_rows(self, request: calls.ReadRows) -> AsyncGenerator[EncodedBatch, None]:
        rows = self._require_rows()
        selection = RowSelection(keys=decode_builtins(request.keys))
        async with contextlib.aclosing(rows.read_source(selection, is_wide=request.is_wide)) as batches:
            async for batch in batches:
                plain = Batch(batch.stream, batch.records, None, None, schema=batch.schema)
                for encoded, _ in encode_parts(free_site_field(plain, rows.plugins)):
                    yield encoded

    async def _read_more(self) -> calls.SourceReply:
        reply = calls.SourceReply(batches=[])
        if self._reading is not None:
            async for encoded in self._reading:
                reply.batches.append(encoded)
                if sum(batch.size for batch in reply.batches) >= REPLY_BYTES:
                    return replace(reply, has_more=True)
        return reply

    async def _end_reading(self) -> None:
        if self._reading is not None:
            await self._reading.aclose()

    def _describe_task(self) -> calls.SiteTaskState:
        task = self._subject.task
        state = calls.SiteTaskState(
            state=task.state, last_run=task.last_run, copied_at=task.copied_at, load_ms=task.load_ms
        )
        if (rows := self._rows) is not None:
            names = (
                {"", self._subject.stream or "", rows.plugins.info.stream}
                if self._subject.stream
                else task.dead_letters
            )
            state.dead_letters = sum(task.dead_letters.get(name, 0) for name in names)
            state.cursor_filters = [is_wide for is_wide in (False, True) if rows.has_cursor_filter(is_wide=is_wide)]
            state.rejected = rows.rejected[0]
            state.has_duplicate_keys = rows.has_duplicate_keys
        return state
