"""The job of the kind "serve": runs one instance of a sink for a `RemoteSink` on another node.

It has the secrets, folders and network rules of this node. When its caller is gone, it shuts the sink down, which
discards the uncommitted records.
"""

import contextlib
import inspect
import operator
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.faults import FULL_REFRESH
from collect_node._plugin.traits import SinkTraits
from collect_node.plugin import Batch, Comparable, PositionMoved, Record, RecordError, RecordsRefused, Sink, TableError
from node.core.protocol.jobs import NO_STEP, FailedReport, JobCounts
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.host.secrets import mask_secrets, replace_surrogates
from node.execution.pipeline.owner_names import insert_owner_name
from node.execution.remote import sink_calls
from node.execution.remote.sink_calls import RefusedRecord, SentBatch, SinkFailure, SinkReply, SinkRequest, encode_value
from node.execution.remote.streams import FrameReader, SessionEnd
from plugins.shared.encoding.batches import decode_builtins

_COMMITS = ("commit", "flush", "publish")
"""The sink methods that are never interrupted, because the sink may be working in a thread."""


class SinkServer:
    """The job that runs a sink on this node for a job on another node.

    `describe_error` turns an exception of the sink into the failure report that the calling job gets.
    """

    def __init__(
        self, plugins: JobPlugins, control: JobControl, describe_error: Callable[[Exception], FailedReport]
    ) -> None:
        self._plugins = plugins
        self._control = control
        self._describe_error = describe_error
        self._sink: Sink | None = None
        self._sink_step = NO_STEP
        self._is_open = False
        self._received: dict[int, Sequence[Record]] = {}
        """The records that the sink may still refuse, by the number of their request."""
        self._readings: dict[int, AsyncGenerator[Batch, None]] = {}

    async def serve_requests(self) -> None:
        """Answer requests until the caller is gone or the job must stop."""
        ask = self._plugins.process_host.ask
        reader = FrameReader[SinkRequest](SinkRequest, sink_calls.MAX_MESSAGE_BYTES)
        assert ask is not None
        session = SessionEnd(ask, self._control.wait_interruptibly, self._plugins.info.job.key.run, reader)
        try:
            while (request := await session.receive()) is not None:
                self._control.shielded = request.method in _COMMITS
                session.send(await self._answer_request(request))
                self._control.shielded = False
                del request  # free it before the next one arrives
            await session.flush()
        finally:
            self._control.close()
            await self._close_sink()

    async def _answer_request(self, request: SinkRequest) -> SinkReply:
        batch = None
        try:
            batch = None if request.batch is None else request.batch.to_batch()
            reply = await self._call_sink(request, decode_builtins(request.arguments), batch)
        except PositionMoved as moved:
            reply = SinkReply(encode_value(moved.position), has_moved=True)
        except (RecordError, RecordsRefused) as refusal:
            errors = [refusal] if isinstance(refusal, RecordError) else refusal.errors
            reply = SinkReply(refused=self._locate_records(errors, request.number, batch.records if batch else ()))
        except Exception as error:  # noqa: BLE001 -- the caller reports it
            await insert_owner_name(self._plugins, error)
            table = error.table if isinstance(error, TableError) else ""
            report = self._describe_error(self._narrow_remedy(error))
            failure = msgspec.convert(report, SinkFailure, from_attributes=True)
            reply = SinkReply(failure=msgspec.structs.replace(failure, table=table))

        reply.needs_commit = self._sink is not None and self._is_open and bool(self._sink.needs_commit)
        reply.notices = self._plugins.notices.take_notices()
        if writes := self._plugins.notices.sum_writes():
            reply.notices = replace(reply.notices or JobCounts(), writes=writes)
        return reply

    async def _call_sink(self, request: SinkRequest, given: dict[str, Any], batch: Batch | None) -> SinkReply:
        result = None
        match request.method:
            case sink_calls.CREATE:
                self._sink = await self._plugins.create_sink(given["index"])
                self._sink_step = self._plugins.info.name_sink_step(given["index"])
                # A sink that routes changes is as typed as the sinks of its tables.
                result = replace(SinkTraits.from_class(type(self._sink)), typed=self._sink.typed)
            case sink_calls.NEXT_BATCH:
                if (rows := await anext(self._readings[given["reading"]], None)) is not None:
                    return SinkReply(batch=SentBatch.from_batch(rows))
                del self._readings[given["reading"]]
            case sink_calls.END_READING:
                await self._readings.pop(given["reading"]).aclose()
            case "shutdown":
                await self._close_sink()
            case method:
                arguments = {name: sink_calls.convert_value(method, name, value) for name, value in given.items()}
                result = await self._call_method(request, arguments, batch)
        return SinkReply(encode_value(result))

    async def _call_method(self, request: SinkRequest, arguments: dict[str, Any], batch: Batch | None) -> Any:
        """Call the requested sink method. Positional arguments stay positional, as a plugin may rename them."""
        method = request.method
        sink = self._sink
        assert sink is not None
        if method == "read_copy":
            assert isinstance(sink, Comparable)
            self._readings[request.number] = sink.read_copy(arguments["copy"], arguments["selection"])
            return request.number

        if method == "repair_copy":
            arguments["repair"] = replace(arguments["repair"], rows=batch)
        elif batch is not None:
            arguments["batch"] = batch
        bound = inspect.signature(sink_calls.FORWARDED_METHODS[method]).bind(sink, **arguments)
        result = await operator.methodcaller(method, *bound.args[1:], **bound.kwargs)(sink)

        self._is_open |= method == "open"
        if method == "write" and batch is not None and sink.refuses_at_commit:
            self._received[request.number] = batch.records
        elif method in ("commit", "flush"):
            self._received = {}
        return result

    def _narrow_remedy(self, error: Exception) -> Exception:
        """Limit the full refresh that a `TableError` suggests to its table, in a change stream of several tables.

        The calling job cannot do that itself, because it receives the remedy only as text.
        """
        if not (isinstance(error, TableError) and FULL_REFRESH in error.to_fault().remedies):
            return error
        return error.narrow() if self._plugins.info.follows_log and self._plugins.binder.has_several_streams else error

    def _locate_records(
        self, errors: Sequence[RecordError], number: int, current: Sequence[Record]
    ) -> list[RefusedRecord]:
        """Find the request and the index with which each refused record has arrived, so that the caller can reject it.

        A record is found as the same object, or else as an equal one in `current`, the rows of the request `number`.
        """
        batches = {number: current} if current else self._received
        places = {
            id(record): (batch_id, index)
            for batch_id, records in batches.items()
            for index, record in enumerate(records)
        }
        refused = []
        for error in errors:
            if (place := places.get(id(error.record))) is None:
                place = (number, current.index(error.record)) if error.record in current else (0, 0)
            reason = replace_surrogates(mask_secrets(error.reason, self._plugins.credentials.secret_values))
            refused.append(RefusedRecord(*place, reason, error.code))
        return refused

    async def _close_sink(self) -> None:
        sink = self._sink
        self._sink = None
        self._received = {}
        async with contextlib.AsyncExitStack() as stack:
            if sink is not None:
                stack.push_async_callback(self._plugins.shut_down, sink, self._sink_step)
            while self._readings:
                stack.push_async_callback(self._readings.popitem()[1].aclose)
