"""Sends the row batches of many small tasks through one instance of each transform; see `jobs.small_tasks`.

A transform that runs in a thread evaluates expressions, and a query costs the same for one row as for a thousand. So
its row batches wait in one queue for all shapes with equal transforms. Other transforms are applied at once.

Names are bound afterwards by the code of a shard, once for each *layout*: the fields before and after each transform.
A small task gets no result if that would take more: a dead letter, a notice or an error. Its own pipeline then
transforms its rows again, which has no side effect.
"""

import asyncio
import time
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import msgspec
from cachetools import FIFOCache

from collect_node._plugin.changes import CHANGE
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.notices import NoticeText
from collect_node.grouping import chunk_by_size
from collect_node.plugin import Batch, CollectError, Transform
from node.execution.host.binding import NameBinder
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.fallbacks import report_unexpected_error, suppress_shortcut_error
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.mask_keys import bind_mask_keys, bind_solo_keys
from node.execution.pipeline.transform_thread import TransformThread
from node.execution.pipeline.transforms import ShardTransforms
from plugins.catalog.capabilities import TransformsManyRuns, require_capability
from state.facts import BoundNames

CALL_INTERVAL = 0.05
"""The least seconds between the starts of two calls from a queue. The first row batch waits for nothing."""
MAX_CALL_RECORDS = 20_000
MAX_LAYOUTS = 1024
_UNBOUND = BoundNames()

StepResults = list[Batch]
"""The result of each transform, in order, for one row batch."""


def can_share_transforms(info: JobInfo) -> bool:
    """Check whether one instance of each transform may serve many tasks. User code cannot, as it may keep state."""
    classes = (info.registry.get_transform(str(table["plugin"])) for table in info.spec.transform)
    return all(issubclass(plugin, TransformsManyRuns) for plugin in classes)


class SharedTransforms:
    """The transforms that the tasks of one shape share. Their mask keys are bound in the shape's `plugins`."""

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self._transforms: list[Transform] = []
        self._steps: list[TransformsManyRuns] = []
        self._reaches_nested: list[bool] = []
        self._bindings = FIFOCache[Hashable, BoundNames | None](MAX_LAYOUTS)
        self._queue_key: Hashable = None
        self._shared = {} if plugins.process_host.shared is None else plugins.process_host.shared

    async def open(self) -> None:
        """Create the transforms. Raises the errors that a shard would."""
        plugins = self._plugins
        for index in range(len(plugins.info.spec.transform)):
            self._transforms.append(await plugins.create_transform(index))
        self._steps = [require_capability(each, TransformsManyRuns) for each in self._transforms]
        self._reaches_nested = [step.reaches_nested for step in self._steps]
        bind_solo_keys(plugins, is_resumed=False)
        bind_mask_keys(plugins, self._transforms, Batch("", [], None, None), None)

        if any(transform.runs_in_thread for transform in self._transforms):
            reads_clock = any(names.run_fields or names.filters_by_time for names in plugins.binder.transforms)
            self._queue_key = SharedTransforms, *(_describe_transform(each, reads_clock) for each in self._transforms)

    async def transform_run(self, batches: Sequence[Batch]) -> tuple[list[Batch], BoundNames | None] | None:
        """Transform the row batches of one small task. Returns what a shard would write, and the names it would bind.

        Returns None if that would cause a dead letter, a notice or an error. The task then needs its own transforms.
        """
        traces = []
        for batch in batches:
            steps = self._apply_at_once(batch) if self._queue_key is None else await self._queue_batch(batch)
            if steps is None:
                return None
            traces.append([batch, *steps])

        layout = tuple(map(self._describe_layout, traces))
        if None in layout:
            return None
        try:
            names = self._bindings[layout]
        except KeyError:
            names = self._bindings[layout] = self._bind_names(traces)
        return None if names is _UNBOUND else ([_build_result(trace) for trace in traces], names)

    def _apply_at_once(self, batch: Batch) -> StepResults | None:
        try:
            return self.apply_steps([batch])[0]
        except Exception as error:  # noqa: BLE001 -- the task's own transforms report it
            report_unexpected_error(error, self._plugins.process_host.log)
            return None

    def _queue_batch(self, batch: Batch) -> "asyncio.Future[StepResults | None]":
        if self._queue_key not in self._shared:
            self._shared[self._queue_key] = _TransformQueue(self, self._shared, self._queue_key)
        queue: _TransformQueue = self._shared[self._queue_key]
        return queue.add_batch(batch)

    def _describe_layout(self, trace: Sequence[Batch]) -> Hashable:
        """Return all that a `NameBinder` looks at in a row batch and in its results. None: a shard must bind them."""
        layout: list[Hashable] = [trace[0].stream]
        for index, batch in enumerate(trace):
            fields = list_batch_fields(batch)
            is_empty_table = batch.schema.fields and not batch.records
            if batch.rejected or is_empty_table or CHANGE in fields:
                return None
            layout += batch.schema, min(len(batch.records), 2), tuple(fields)
            if index < len(self._transforms) and self._reaches_nested[index]:
                layout.append(tuple(self._transforms[index].list_received_fields(batch)))
        return tuple(layout)

    def _bind_names(self, traces: Sequence[Sequence[Batch]]) -> BoundNames | None:
        """Bind the names with the code of a shard. Returns `_UNBOUND` if that fails, or has something to say."""
        notices: list[NoticeText] = []
        binder = self._plugins.create_binder(notices.append)
        try:
            for batch, *steps in traces:
                _AppliedTransforms(self._plugins, self._transforms, steps, binder).apply(batch, _NO_LETTERS)
        except CollectError:  # a name has no match
            return _UNBOUND
        return _UNBOUND if notices else self._plugins.binder.found.add(binder.found) or None

    def apply_steps(self, batches: Sequence[Batch]) -> Sequence[StepResults | None]:
        """Send row batches through all transforms, and return the results for each. Errors are not caught.

        If a transform would report a notice about any of the row batches, the result is None for all of them.
        """
        steps: list[StepResults] = [[] for _ in batches]
        for transform in self._steps:
            given = [msgspec.structs.replace(batch, rejected=(), dropped=()) for batch in batches]
            results = transform.apply_to_many(given)
            if results is None:
                return [None] * len(batches)

            for own, result in zip(steps, results, strict=True):
                own.append(result)
            batches = results
        return steps

    async def apply_in_thread(self, batches: Sequence[Batch]) -> Sequence[StepResults | None]:
        """Run `apply_steps` in a thread. After an error no row batch has a result, and each task transforms its own."""
        with suppress_shortcut_error(self._plugins.notices.log_event):
            return await TransformThread(self._shared).run(lambda: self.apply_steps(batches))
        return [None] * len(batches)


def _build_result(trace: Sequence[Batch]) -> Batch:
    """Return the last result of a row batch. Its `dropped` is what the transforms left out, not the source."""
    return msgspec.structs.replace(trace[-1], dropped=[drop for step in trace[1:] for drop in step.dropped])


def _describe_transform(transform: Transform, reads_clock: bool) -> Hashable:  # noqa: FBT001 -- a value, not a mode
    """Return all that the results of a transform depend on. Its options include the value of a mask key."""
    context = transform.context
    run = (context.internal.run, context.internal.load_time) if reads_clock else None
    return type(transform), msgspec.json.encode(context.options), context.internal.time_zone, run


_NO_LETTERS = DeadLetters("", secrets=set())


class _AppliedTransforms(ShardTransforms):
    """The transforms of one small task, whose results for its row batch are known already."""

    def __init__(
        self, plugins: JobPlugins, transforms: list[Transform], results: StepResults, binder: NameBinder
    ) -> None:
        super().__init__(plugins)
        self._transforms = transforms
        self._results = results
        self._binder = binder

    def _get_binder(self) -> NameBinder:
        return self._binder

    def _apply_step(self, index: int, batch: Batch, letters: DeadLetters) -> Batch:  # noqa: ARG002 -- the parent's
        return self._results[index]


class _Request(NamedTuple):
    batch: Batch
    results: "asyncio.Future[StepResults | None]"


class _TransformQueue:
    """A queue of row batches that wait for equal transforms. It stays in `shared` under `key` until it is empty."""

    def __init__(self, transforms: SharedTransforms, shared: dict[Hashable, Any], key: Hashable) -> None:
        self._transforms = transforms
        self._shared = shared
        self._key = key
        self._waiting: list[_Request] = []
        self._task = asyncio.create_task(self._drain_queue())

    def add_batch(self, batch: Batch) -> "asyncio.Future[StepResults | None]":
        self._waiting.append(_Request(batch, asyncio.Future()))
        return self._waiting[-1].results

    async def _drain_queue(self) -> None:
        try:
            while self._waiting:
                next_call_at = time.monotonic() + CALL_INTERVAL
                await self._answer_first_requests()
                await asyncio.sleep(next_call_at - time.monotonic())
        finally:
            del self._shared[self._key]
            self._answer_requests([None] * len(self._waiting))

    async def _answer_first_requests(self) -> None:
        batches = (request.batch for request in self._waiting)
        first = next(chunk_by_size(batches, lambda batch: len(batch.records), MAX_CALL_RECORDS))
        self._answer_requests(await self._transforms.apply_in_thread(first))

    def _answer_requests(self, answers: Sequence[StepResults | None]) -> None:
        """Answer the oldest requests, one for each answer."""
        for request, results in zip(self._waiting, answers, strict=False):
            if not request.results.cancelled():
                request.results.set_result(results)
        del self._waiting[: len(answers)]
