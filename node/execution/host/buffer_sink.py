"""The sink of a task that the main mesh has assigned to this site. It commits into the buffer of the node."""

import secrets
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data.exact_json import from_json, to_json
from collect_node._plugin.data import is_reload_record
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Columns,
    Flushable,
    Permanent,
    Position,
    PositionMoved,
    RecordError,
    Retryable,
    RunSummary,
    Sink,
    SinkContext,
)
from node.base.calls import Ask, Call, R
from node.base.problems import PROBLEM_TYPE_PREFIX, Refused
from node.core.protocol.jobs import FixedPlan, hash_position
from node.execution.host import buffer_calls as calls
from node.execution.host.job_info import BufferStatus, JobInfo
from node.execution.remote.deliveries import SiteRun, Write
from node.execution.remote.streams import encode_frame
from plugins.catalog.capabilities import BuffersRecords
from plugins.shared.encoding.encoded import EncodedBatch

CHUNK_BYTES = 1 << 20
"""Compressed bytes that are sent to the node at once."""
COMMIT_WEIGHT = 32 << 20
"""The sink asks for a commit at about this many bytes in the memory of the receiver."""
_COMMITS_IN_BUFFER = 16
_RETRY_DELAY = 2.0
_PATIENCE = 10 * 365 * 86_400.0
"""Seconds for which a shard retries while its buffer is unavailable, which is practically for ever."""


class BufferSink(Sink[Any], Flushable, BuffersRecords):
    """The only sink of a site's task. It commits rows into the node's buffer, which delivers them to the main mesh.

    It needs no `initialize`. See also `plugins.site_buffer`.
    """

    typed = True

    def __init__(self, info: JobInfo, buffer_status: BufferStatus, ask: Ask | None) -> None:
        self._job = job = info.job
        self._status = buffer_status
        self._ask = ask
        table = info.spec.sink[0]
        self._shard = calls.BufferedShard(
            task=table["task"],
            local_task=job.key.task,
            stream=job.stream.name if job.stream else "",
            generation=job.generation,
            run=job.sink_run,
            shard="",
            definition=(table.get("generation", 0), job.stream.rules_hash if job.stream else ""),
            keeps_rows=info.keeps_deleted_rows(0),
        )
        self._stored = calls.ShardState()
        self._is_full = False
        self._commit_bytes = 0
        self._begin_entry()

    def _begin_entry(self) -> None:
        self._entry = secrets.token_hex(16)
        self._number = secrets.randbits(62)
        self._offset = 0
        self._frames = bytearray()
        self._pending = calls.BufferCommit(expected=b"", to=self._stored)

    @property
    def needs_commit(self) -> bool:
        is_large = self._pending.weight >= COMMIT_WEIGHT or self._offset + len(self._frames) >= self._commit_bytes
        return self._is_full or is_large

    async def open(self, context: SinkContext) -> Checkpoint:
        job = self._job
        run = SiteRun(
            stream=self._shard.stream,
            label=job.stream.label if job.stream else "",
            task_mode=job.mode,
            mode=context.mode,
            key=tuple(context.key),
            replaces=context.replaces,
            changes=context.changes,
            version_field=context.version_field,
        )

        self._shard = replace(self._shard, shard=context.shard)
        continues = bool(job.past and job.past.last_run)
        created_ms = job.past.created_ms[0] if job.past else None
        call = calls.OpenBuffer(self._shard, msgspec.msgpack.encode(run), continues, bool(job.replay), created_ms)
        opened = await self._call_node(call)

        self._stored = stored = opened.state
        self._commit_bytes = opened.buffer_bytes // _COMMITS_IN_BUFFER
        self._status.is_reload = opened.is_reload
        self._status.is_unpublished = opened.is_unpublished
        self._status.mask_keys = {(used.table, used.secret): used for used in opened.mask_keys}
        return Checkpoint(self._decode_position(stored.position), stored.records, from_json(stored.max_cursor))

    def _decode_position(self, stored: bytes) -> Position:
        """Decode a position that the buffer has stored.

        The position of `PLAN_SHARD` is the plan of the run. Its streams get the generations and refresh counters of
        this job, because the stored ones may date from before the site was restored.
        """
        position = from_json(stored)
        if position is None or self._shard.shard != calls.PLAN_SHARD:
            return position
        plan = msgspec.convert(position, FixedPlan)
        now = self._job.stream
        if now is not None:
            counters = ("generation", "task_generation", "reset", "refreshes", "sink_generation")
            streams = (replace(stream, **{name: getattr(now, name) for name in counters}) for stream in plan.streams)
            plan = replace(plan, streams=tuple(streams))
        return msgspec.to_builtins(plan)

    async def write(self, batch: Batch) -> None:
        """Add the row batch to the pending commit, and send each full chunk of it to the node."""
        announces = bool(batch.schema.fields) and batch.start == batch.end  # the schema of an empty stream
        if not (batch.records or batch.change or announces):
            return

        step = batch.change
        has_content = batch.records or batch.schema.fields or (step and step.action)  # otherwise only a checkpoint
        for encoded, weight in list(encode_parts(batch)):
            self._number += 1
            self._frames += encode_frame(Write(self._number, encoded))
            if has_content:
                self._pending = replace(self._pending, weight=self._pending.weight + weight)

        # An entry with `has_action` is never merged with its neighbours into one commit of the real sink.
        has_action = self._pending.has_action or bool(step and (step.action or is_reload_record(batch)))
        self._pending = replace(
            self._pending,
            # A row batch that `removes` has only the keys of rows to delete.
            records=self._pending.records + (0 if batch.removes else len(batch.records)),
            has_action=has_action or batch.removes,
        )

        while len(self._frames) >= CHUNK_BYTES:
            chunk = bytes(self._frames[:CHUNK_BYTES])
            self._frames = self._frames[CHUNK_BYTES:]
            answer = await self._call_node(calls.AppendBuffer(self._shard, self._entry, self._offset, chunk))
            self._is_full = answer.is_full
            self._offset = self._offset + len(chunk)

    async def flush(self, expected: Position) -> None:
        """Do nothing: the records are on the disk already."""

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        del expected  # the node compares the position that `open` has returned
        position = to.position
        if position is None:  # the schema of an empty stream
            await self._commit_entry(replace(self._pending, to=self._stored, only_announces=True))
            return
        if self._shard.shard == calls.PLAN_SHARD:
            plan = msgspec.convert(position, FixedPlan)
            position = msgspec.to_builtins(replace(plan, notes={**self._job.notes, **plan.notes}))
        state = calls.ShardState(
            to_json(position), self._stored.records + self._pending.records, to_json(to.max_cursor)
        )
        await self._commit_entry(replace(self._pending, to=state))

    async def _commit_entry(self, commit: calls.BufferCommit) -> None:
        commit = replace(commit, expected=self._stored.position, mask_keys=list(self._status.mask_keys.values()))
        call = calls.AppendBuffer(self._shard, self._entry, self._offset, bytes(self._frames), commit)
        answer = await self._call_node(call)
        self._begin_entry()
        if answer.moved is not None:
            raise PositionMoved(self._decode_position(answer.moved))
        self._stored = commit.to
        self.stopped_tables = answer.stopped
        self._is_full = answer.is_full

    async def list_lost_shards(self, reported: Mapping[str, int]) -> list[str]:
        stored = await self._call_node(calls.ReadBufferPositions(self._shard))
        positions = {shard: from_json(state.position) for shard, state in stored.items()}
        return [shard for shard, digest in reported.items() if hash_position(positions.get(shard)) != digest]

    async def publish(self, run: RunSummary) -> None:
        if not run.complete:
            raise Permanent(
                "a site publishes a range only as a whole, and some of its shards have failed; "
                "see why with `collect show` at the site, then retry the task",
                code="partial",
            )
        await self._call_node(calls.PublishBuffer(self._shard, run.replaces))

    async def _call_node(self, call: Call[R]) -> R:
        if self._ask is None:
            raise Permanent("only a site can deliver to a main mesh", code="options")
        try:
            return await self._ask(call)
        except Refused as refused:
            code = refused.problem.type.removeprefix(PROBLEM_TYPE_PREFIX)
            if refused.problem.status < 500:
                raise Permanent(str(refused), code=code) from None
            raise Retryable(str(refused), after=_RETRY_DELAY, give_up_after=_PATIENCE, code=code) from None


def encode_parts(batch: Batch) -> Iterator[tuple[EncodedBatch, int]]:
    """Encode a row batch, halving it while it is too large. Yield each part with the memory that it takes, in bytes.

    Raises RecordError if a single record is too large, and Permanent if the schema is.
    """
    from plugins.shared.encoding.batches import encode_batch, weigh_site_batch

    records = batch.records
    encoded = encode_batch(batch)
    try:
        yield encoded, weigh_site_batch(batch, encoded)
    except ValueError as error:
        if not records:
            raise Permanent(f"a site cannot send the schema of a table: {error}", code="too-large") from None
        if len(records) == 1:
            raise RecordError(records[0], f"a site cannot send it: {error}", code="too-large") from None
        for half in (slice(len(records) // 2), slice(len(records) // 2, None)):
            part = Columns(records.table[half]) if isinstance(records, Columns) else records[half]
            yield from encode_parts(replace(batch, records=part))
