"""Sends the row batches of a shard through the transforms of its task."""

import asyncio
import functools
from collections.abc import Callable
from typing import TypeVar

import msgspec

from collect_node._plugin.data import EncodedRows, list_batch_fields
from collect_node._plugin.duplicate_keys import report_duplicate_keys
from collect_node._plugin.notices import as_note
from collect_node.plugin import Batch, Columns, Dropped, Permanent, RecordError, Schema, Transform
from node.core.protocol.jobs import NO_STEP, JobStep
from node.execution.host.binding import SINK, NameBinder
from node.execution.host.change_rules import reshapes_rows
from node.execution.host.dead_letters import DeadLetters, RejectionTracker
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.mask_keys import bind_mask_keys
from node.execution.pipeline.transform_thread import TransformThread
from plugins.transforms.exact_values import ExactValues, convert_inferred_fields
from state.facts import Fields, merge_fields

T = TypeVar("T")


def check_batch_type(batch: object) -> None:
    """Raise Permanent unless a source or a transform has produced a batch of dicts. Looks at the first record only."""
    if not isinstance(batch, Batch):
        raise Permanent(f"faulty plugin: it gives a {type(batch).__name__}; it must give a Batch", code="plugin")
    is_opaque = type(batch.records) is not list and isinstance(batch.records, Columns | EncodedRows)
    record = {} if is_opaque else next(iter(batch.records), {})
    if not isinstance(record, dict):
        raise Permanent(f"faulty plugin: a row is a {type(record).__name__}; it must be a dict", code="plugin")


def needs_transforms(plugins: JobPlugins) -> bool:
    """Check whether the records of a job are transformed, or their fields are bound to names in its task."""
    spec = plugins.info.spec
    return bool(spec.transform) or plugins.binder.is_needed or (plugins.info.follows_log and reshapes_rows(spec))


class ShardTransforms:
    """All transforms of one shard. `step` names the transform that is running, for error messages."""

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self._info = plugins.info
        self._transforms: list[Transform] = []
        self._last_untyped_step = -1
        self._thread: TransformThread | None = None
        self.step = NO_STEP
        self.needed = needs_transforms(plugins)

    async def open(self, stream: str = "") -> None:
        """Create the transforms. In a change stream, `stream` is the table that they are for."""
        self._transforms = []
        for index, table in enumerate(self._info.spec.transform):
            self.step = JobStep("transform", table["plugin"])
            self._transforms.append(await self._plugins.create_transform(index, stream))
            if not type(self._transforms[index]).typed:
                self._last_untyped_step = index
        self.step = NO_STEP

    @property
    def new_fields(self) -> Fields:
        """The fields that no published run has found."""
        return functools.reduce(merge_fields, (transform.new_fields for transform in self._transforms), {})

    async def transform_batch(self, batch: Batch, letters: DeadLetters) -> Batch:
        """Transform a row batch, in a thread if necessary. A subclass may first create the transforms that it needs."""
        return await self.run_steps(lambda: self._transform_records(batch, letters))

    def bind_mask_keys(self, batch: Batch, published: str | None = None) -> None:
        """Check and bind the mask keys for a row batch's table. Call it before its results are written or compared."""
        bind_mask_keys(self._plugins, self._transforms, batch, published)

    def _transform_records(self, batch: Batch, letters: DeadLetters) -> Batch:
        return self.apply(batch, letters)

    async def run_steps(self, work: Callable[[], T]) -> T:
        """Do work that calls the transforms. It runs in a thread if one of them `runs_in_thread`."""
        if not any(transform.runs_in_thread for transform in self._transforms):
            return work()
        self._thread = TransformThread(self._plugins.process_host.shared)
        try:
            return await self._thread.run(work)
        except asyncio.CancelledError:
            for transform in self._transforms:
                transform.is_cancelled = True
            raise

    def _call_transform(self, transform: Transform, step: Callable[[], T]) -> T:
        """Call a method of a transform where that expects it: in the thread, or in the event loop."""
        if self._thread is None or not self._thread.is_current:
            return step()
        return self._thread.call_here(step) if transform.runs_in_thread else self._thread.call_on_loop(step)

    def apply(self, batch: Batch, letters: DeadLetters) -> Batch:
        """Return the transformed row batch. Its `dropped` is what the transforms left out, not the source.

        A replayed dead letter resumes at the step that rejected it, because the earlier steps have already changed it.
        """
        replay = self._info.job.replay
        binder = self._get_binder()
        stream = self._info.stream_name or batch.stream
        binds = binder.is_needed and not replay and bool(batch.records or batch.schema.fields)
        if binds:
            binder.check_streams(batch.stream)

        dropped: list[Dropped] = []
        received = batch
        result = batch
        for index in range(replay.count_passed_transforms(batch.end) if replay else 0, len(self._transforms)):
            received = result
            result = self._apply_step(index, received, letters)
            if binds:  # only now, because the transform itself may have a more exact error
                binder.bind_fields(stream, index, batch, received, self._transforms[index])
            if result.rejected:
                rejected = msgspec.structs.replace(received, rejected=result.rejected)
                letters.add_rejected_records(rejected, self.step, 1 + index)
            dropped += binder.hide_examples(result.dropped)
        self.step = NO_STEP

        if binds:
            binder.bind_fields(stream, SINK, batch, result, None)
        has_lost_schema = batch.schema.fields and not (batch.records or result.schema.fields)
        if has_lost_schema and self._info.job.mode == "full":
            result = self._announce_empty_table(received, result)
        return msgspec.structs.replace(binder.hold_new_fields(stream, batch, result), rejected=(), dropped=dropped)

    def _get_binder(self) -> NameBinder:
        return self._plugins.binder

    def _announce_empty_table(self, received: Batch, result: Batch) -> Batch:
        """Give `result`, the transformed row batch of an empty table, a schema with only its key fields.

        Without rows, the other fields that a Python function would return are unknown. A note says if there is no key
        field either. `received` is the row batch that the last transform got.
        """
        if received.start is not None or received.end is not None:
            return result
        key = result.schema.key
        fields = tuple(field for field in received.schema.fields if field.name in key)
        if not fields:
            self._plugins.notices.report(
                as_note(
                    f"{received.stream or 'the source'} has no rows, so the columns after its transforms are unknown; "
                    "if the sink has no such table yet, it gets one with the first rows"
                )
            )
        return msgspec.structs.replace(result, schema=Schema(fields, key))

    async def list_step_fields(self, batch: Batch) -> list[list[str]]:
        """List the fields that each transform gets from this row batch, followed by the fields of the result."""
        return await self.run_steps(lambda: self._trace_step_fields(batch))

    def _trace_step_fields(self, batch: Batch) -> list[list[str]]:
        fields = []
        for index, transform in enumerate(self._transforms):
            fields.append(transform.list_received_fields(batch))
            batch = self._apply_step(index, batch, DeadLetters("", secrets=set()))
        return [*fields, list_batch_fields(batch)]

    def _apply_step(self, index: int, batch: Batch, letters: DeadLetters) -> Batch:
        self.step = JobStep("transform", self._info.spec.transform[index]["plugin"])
        batch = msgspec.structs.replace(batch, rejected=(), dropped=())
        transform = self._transforms[index]
        rejects = RejectionTracker(letters, batch, self.step, 1 + index)
        apply = _apply_typed if transform.typed else self._apply_exact
        result = self._call_transform(transform, lambda: apply(transform, batch, rejects))
        if batch.origins is None:
            result = msgspec.structs.replace(result, origins=None)
        if index == self._last_untyped_step and not self._info.has_typed_sinks:
            return convert_inferred_fields(result)
        return result

    def _apply_exact(self, transform: Transform, batch: Batch, rejects: RejectionTracker) -> Batch:
        """Give exact values to a transform that knows nothing of types, and find the types of its result."""
        values = ExactValues(batch)
        while True:
            try:
                result = transform.apply(values.batch)
            except RecordError as error:
                rejects.reject_record(values.remove_refused_record(error))
            else:
                check_batch_type(result)
                result = values.restore_types(result, has_origins=transform.tracks_origins)
                changed = values.list_changed_fields() if result.records else []
                report_duplicate_keys(batch.records, changed, self._plugins.notices.count_changed_values)
                return result


def _apply_typed(transform: Transform, batch: Batch, rejects: RejectionTracker) -> Batch:
    while True:
        try:
            result = transform.apply(batch)
        except RecordError as error:
            batch = rejects.reject_record(error)
        else:
            check_batch_type(result)
            return result
