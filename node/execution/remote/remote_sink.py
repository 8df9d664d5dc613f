"""Stands for a sink that another node of the mesh runs, and forwards each call to it.

A call returns only when the real sink has answered, so a slow sink slows the source down, and at most one batch is on
its way. Nothing is sent twice. If the other node is lost, the job fails with `Retryable`, and its next attempt asks the
sink for its position, as after any crash.
"""

import asyncio
import contextlib
import functools
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.copies import CopyContext, Repair, RowSelection
from collect_node._plugin.faults import NO_FAULT
from collect_node._plugin.traits import SinkTraits
from collect_node.plugin import (
    Batch,
    CollectError,
    Permanent,
    PositionMoved,
    Record,
    RecordError,
    RecordsRefused,
    Retryable,
    Sink,
    TableError,
)
from node.base.calls import Ask, Call, R
from node.base.problems import Refused
from node.core.protocol.jobs import Job, JobCounts, JobKey, JobKind, Replay
from node.core.protocol.wire import pack_job
from node.execution.remote import sink_calls
from node.execution.remote.session_calls import (
    MAX_SESSION_BYTES,
    CloseSession,
    ExchangeSession,
    OpenSession,
    SessionOutput,
)
from node.execution.remote.sink_calls import RefusedRecord, SentBatch, SinkReply, SinkRequest
from node.execution.remote.streams import FrameReader, encode_frame
from plugins.shared.encoding.batches import decode_builtins

KEEP_ALIVE_SECONDS = 5.0
"""A session ends after a minute without a call, and a source may be silent for longer. The answer tells an idle job
that the node of its sink is paused.
"""
SINK_NODE_LOST = "sink-node-lost"


class _Session:
    """The caller's end of a session. After an error or a cancelled request, it can only be closed."""

    def __init__(self, ask: Ask, name: str, drain_job: Callable[[], None]) -> None:
        self._ask = ask
        self._name = name
        self._drain_job = drain_job
        self._reader = FrameReader[SinkReply](SinkReply, sink_calls.MAX_MESSAGE_BYTES)
        self._lock = asyncio.Lock()
        self.error: CollectError | None = None
        self._keep_alive = asyncio.create_task(self._send_heartbeats())

    async def send_request(self, request: SinkRequest) -> SinkReply:
        async with self._lock:
            if self.error is not None:
                raise self.error
            try:
                return await self._exchange_frames(memoryview(encode_frame(request)))
            except BaseException:
                self._record_error(Retryable("a request to its node was interrupted", code=SINK_NODE_LOST))
                raise

    def _record_error(self, error: CollectError) -> None:
        self.error = self.error or error

    async def _exchange_frames(self, unsent: memoryview) -> SinkReply:
        is_full = False
        while True:
            size = 0 if is_full else MAX_SESSION_BYTES
            piece = bytes(unsent[:size])
            unsent = unsent[size:]
            output = await self._exchange(piece, wait=not unsent)
            if replies := self._reader.feed(output.data):
                return replies[0]
            if self.error is not None:
                raise self.error
            is_full = output.is_full

    async def _exchange(self, data: bytes, *, wait: bool) -> SessionOutput:
        try:
            output = await _call_node(self._ask, ExchangeSession(self._name, data, wait))
        except Retryable as error:
            self._record_error(error)
            return SessionOutput()
        if output.is_paused:
            self._drain_job()
        if output.has_ended:
            kind = Retryable if output.retryable else Permanent
            message = output.error or "its node has ended the session"
            self.error = kind(message, code=output.code or SINK_NODE_LOST, fault=output.fault or NO_FAULT)
        return output

    async def _send_heartbeats(self) -> None:
        while self.error is None:
            await asyncio.sleep(KEEP_ALIVE_SECONDS)
            async with self._lock:
                await self._exchange(b"", wait=False)

    async def close(self) -> None:
        self._keep_alive.cancel()
        self._record_error(Retryable("it was shut down"))
        with contextlib.suppress(Refused, TimeoutError):
            async with asyncio.timeout(1):  # without this call, the session ends a little later
                await self._ask(CloseSession(self._name))


async def _call_node(ask: Ask, call: Call[R]) -> R:
    try:
        return await ask(call)
    except Refused as refused:
        raise Retryable(refused.problem.detail, code=SINK_NODE_LOST) from None


class _SinkProxy:
    """The methods of `RemoteSink` that need more than forwarding."""

    needs_commit = refuses_at_commit = False

    def __init__(self, session: _Session, add_notices: Callable[[JobCounts], None]) -> None:
        self._session: _Session | None = session
        self._add_notices = add_notices
        self._number = 0
        self._sent: dict[int, Sequence[Record]] = {}
        """The records that the sink may still refuse, by the number of their request."""

    async def call_method(self, method: str, arguments: dict[str, Any], batch: Batch | None = None) -> SinkReply:
        """Call a method of the real sink. Raises its errors, with the caller's own records in them."""
        assert self._session is not None
        self._number = number = self._number + 1
        sent = None if batch is None else SentBatch.from_batch(batch)
        reply = await self._session.send_request(SinkRequest(number, method, sink_calls.encode_value(arguments), sent))

        self.needs_commit = reply.needs_commit
        if reply.notices is not None:
            self._add_notices(reply.notices)

        current = {} if batch is None else {number: batch.records}
        if reply.refused:
            raise _restore_refusals(reply.refused, self._sent | current)
        if reply.has_moved:
            raise PositionMoved(decode_builtins(reply.value))
        if reply.failure is not None:
            raise _restore_failure(reply.failure)

        if method == "write" and self.refuses_at_commit:
            self._sent |= current
        elif method in ("commit", "flush"):
            self._sent = {}
        return reply

    async def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        begun = await self.call_method("read_copy", {"copy": copy, "selection": selection})
        reading = {"reading": decode_builtins(begun.value)}
        while (sent := (await self.call_method(sink_calls.NEXT_BATCH, reading)).batch) is not None:
            try:
                yield sent.to_batch()
            except GeneratorExit:
                if self._session is not None and self._session.error is None:
                    await self.call_method(sink_calls.END_READING, reading)
                raise

    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        arguments = {"copy": copy, "repair": replace(repair, rows=Batch("", [], None, None))}
        return bool(decode_builtins((await self.call_method("repair_copy", arguments, repair.rows)).value))

    async def shutdown(self) -> None:
        """Wait until the real sink is shut down, because the next instance may need its locks."""
        if (session := self._session) is not None:
            try:
                if session.error is None:
                    await self.call_method("shutdown", {})
            except Retryable:
                if session.error is None:  # otherwise its node is lost, and has no resources left
                    raise
            finally:
                self._session = None
                self._sent = {}
                await session.close()


def _restore_failure(failure: sink_calls.SinkFailure) -> CollectError:
    if failure.retryable:
        return Retryable(
            failure.error,
            after=failure.after,
            give_up_after=failure.give_up_after,
            code=failure.code,
            fault=failure.fault,
        )
    if failure.table:
        return TableError(failure.table, failure.error, code=failure.code, fault=failure.fault)
    return Permanent(failure.error, code=failure.code, fault=failure.fault)


def _restore_refusals(refused: Sequence[RefusedRecord], sent: dict[int, Sequence[Record]]) -> CollectError:
    if foreign := next((refusal for refusal in refused if refusal.request not in sent), None):
        return Permanent(f"faulty plugin: it rejected a row that it did not receive ({foreign.reason})", code="plugin")
    return RecordsRefused(
        [RecordError(sent[refusal.request][refusal.index], refusal.reason, code=refusal.code) for refusal in refused]
    )


def _forward_method(name: str) -> Callable[..., Awaitable[Any]]:
    signature = inspect.signature(sink_calls.FORWARDED_METHODS[name])

    async def call_sink(self: _SinkProxy, *arguments: Any, **keywords: Any) -> Any:
        named = signature.bind(self, *arguments, **keywords).arguments
        del named["self"]
        batch = named.pop("batch", None)
        return sink_calls.convert_value(
            name, "return", decode_builtins((await self.call_method(name, named, batch)).value)
        )

    return call_sink


@functools.cache
def _build_proxy_class(traits: SinkTraits) -> type[Any]:
    """Return the class of a `RemoteSink`: it has the attributes and the capabilities of the real sink."""
    contracts: list[type] = [Sink, *filter(traits.has, sink_calls.FORWARDED_CAPABILITIES)]
    names = {name for contract in contracts for name in vars(contract)} & sink_calls.FORWARDED_METHODS.keys()
    methods = {name: _forward_method(name) for name in names - vars(_SinkProxy).keys()}
    attributes = {name: value for name, value in msgspec.structs.asdict(traits).items() if name in vars(Sink)}
    attributes |= {"typed": traits.typed, "modes": frozenset(traits.modes)}
    return type("RemoteSink", (_SinkProxy, *contracts), methods | attributes)


async def connect_sink(
    ask: Ask, job: Job, index: int, add_notices: Callable[[JobCounts], None], drain_job: Callable[[], None]
) -> Sink:
    """Create a sink of the job on its node in `Job.sink_nodes`. Raises what creating it there raises.

    `drain_job` is called when that node is paused, so that the job commits and is leased again with another one.
    """
    replay = Replay(letters=(None,)) if job.replay else None  # says only that this is a replay
    serving = Job(
        key=JobKey(job.key.task, "", JobKind.SERVE, job.key.shard), tenant=job.tenant, spec=job.spec, token=job.token,
        mode=job.mode, stream=job.stream, load_ms=job.load_ms, replay=replay, plugin_versions=job.plugin_versions,
    )  # fmt: skip
    name = await _call_node(ask, OpenSession(pack_job(serving), node=job.sink_nodes[index]))
    session = _Session(ask, name, drain_job)

    creator = _SinkProxy(session, add_notices)
    try:
        created = await creator.call_method(sink_calls.CREATE, {"index": index})
    except BaseException:
        await session.close()
        raise
    traits = msgspec.convert(decode_builtins(created.value), SinkTraits)
    sink: Sink = _build_proxy_class(traits)(session, add_notices)
    return sink
