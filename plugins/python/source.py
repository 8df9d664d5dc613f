"""Reads the rows that a Python function yields. Its code is allowed and pinned like that of a transform."""

import asyncio
import contextlib
import copy
import functools
import time
from collections.abc import AsyncGenerator, AsyncIterator, Hashable
from typing import Annotated, Any, NamedTuple

from collect_node._plugin.faults import Fault
from collect_node._plugin.functions import InvalidFunction, describe_exception
from collect_node._plugin.local_faults import may_be_local
from collect_node._plugin.options import AnySecret, InvalidOption, about
from collect_node._plugin.outcomes import REPEATED_RUN
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectError,
    Permanent,
    PluginContext,
    PluginOptions,
    Position,
    Retryable,
    Source,
)
from plugins.python.call import FunctionCall, select_arguments
from plugins.python.segments import ROWS_DIFFER, RowsDiffer, RowSegments
from plugins.shared.open_calls import open_calls
from plugins.shared.reading.states import ProgramCheckpoint, load_checkpoint
from plugins.shared.records.added_fields import AddedFields, add_fields
from plugins.shared.records.json_batches import convert_inferred_fields
from plugins.transforms.function_code import REFERENCE, REFERENCE_FORMS
from plugins.transforms.function_output import FunctionOutput
from plugins.transforms.function_threads import submit_call
from plugins.transforms.sent_code import find_code

CHECKPOINT_SECONDS = 1.0
"""How long a checkpoint waits for its commit at first. A commit may create a file, so a long run commits less often."""
REUSE_SECONDS = 1.0
"""For so long, the tasks of a batch do not read the files of their function again to compare them with its digest."""


class _LoadedFunction(NamedTuple):
    key: Hashable
    function: Any
    expires_at: float


class PythonSourceOptions(PluginOptions, kw_only=True):
    function: Annotated[
        str,
        about(
            "The generator, as `path/file.py:name` or `module:name`. It is sent, or listed in `[exec] functions`.",
            "meters.py:read",
        ),
    ]
    config: Annotated[
        dict[str, AnySecret],
        about("What the function gets as `config`.", {"host": "meter-7", "token": {"secret": "API_TOKEN"}}),
    ] = {}
    add_fields: AddedFields = {}
    timeout: Annotated[float, about("Fail if the function yields nothing for this many seconds.", 60, gt=0)] = 600.0
    digest: Annotated[
        str, about("Identifies the code of the function. It is set when the task is submitted.", "5f0c1d2e3a4b6978")
    ] = ""
    code: Annotated[str, about("Identifies the files that were sent. The command sets it.", "5f0c1d2e" * 8)] = ""

    def __post_init__(self) -> None:
        if not REFERENCE.fullmatch(self.function):
            raise InvalidOption("function", "does not name a function", allowed=REFERENCE_FORMS)


class PythonSource(Source[PythonSourceOptions]):
    """The rows that a Python function yields."""

    modes = frozenset({"full", "incremental"})
    resumes_last_run = True
    deterministic = False
    defining_options = frozenset({"function", "config", "add_fields"})
    operational_options = frozenset({"code", "digest", "timeout"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._output = FunctionOutput(context, self.options.function)
        self._function = await self._ensure_function()
        self._began_at = self._committed_at = time.monotonic()
        self._has_ended = False

    async def _ensure_function(self) -> Any:
        """Load the function, unless another task of the same batch has just done so in this process."""
        context = self.context
        if not context.internal.task_batch or context.shared is None:
            return await self._load_function()

        options = self.options
        key = (
            context.internal.task_batch,
            options.function,
            options.digest,
            context.internal.sent_code,
            *context.internal.functions.items(),
        )
        recent: _LoadedFunction | None = context.shared.get(_LoadedFunction)
        if recent is None or recent.key != key or time.monotonic() > recent.expires_at:
            function = await self._load_function()
            recent = context.shared[_LoadedFunction] = _LoadedFunction(key, function, time.monotonic() + REUSE_SECONDS)
        return recent.function

    async def _load_function(self) -> Any:
        try:
            code = find_code(self.options.function, self.options.digest, self.context)
            thread_key = code.choose_thread([self.options.function])
            with self._output.capture():
                return await asyncio.wrap_future(submit_call(thread_key, code.load_function))
        except InvalidFunction as error:
            raise Permanent(str(error), code="function") from None

    @property
    def needs_commit(self) -> bool:
        interval = max(CHECKPOINT_SECONDS, (self._committed_at - self._began_at) / 10)
        return not self._has_ended and time.monotonic() - self._committed_at >= interval * 0.9  # timers are not exact

    async def acknowledge(self, position: Position) -> None:  # noqa: ARG002 -- the contract's
        self._committed_at = time.monotonic()

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        checkpoint = load_checkpoint(context)
        if context.request.all_sinks_upsert:
            checkpoint.rows = 0
        while not checkpoint.done:
            try:
                async with self._take_turn(), contextlib.aclosing(self._read_batches(context, checkpoint)) as batches:
                    async for batch in batches:
                        yield batch
                checkpoint.done = True
            except RowsDiffer:
                if context.request.mode == "full":  # the next run starts over; an incremental one would continue here
                    raise
                problem = f"up to {checkpoint.rows:,} rows would be stored twice, because {ROWS_DIFFER}"
                remedy = "let it yield the same rows in the same order, and yield its state more often"
                self.context.report(REPEATED_RUN.attach(problem, remedy))
                checkpoint.rows = 0

    @contextlib.asynccontextmanager
    async def _take_turn(self) -> AsyncIterator[None]:
        """Count one call of the function as one request of the task's `rate_key`, if it has one."""
        if self.context.permit is None:
            yield
            return
        async with self.context.permit() as permit:
            self._began_at = self._committed_at = time.monotonic()  # the wait must not make a commit due
            yield
            permit.outcome = time.monotonic() - self._began_at, False

    async def _read_batches(self, context: CollectContext, start: ProgramCheckpoint) -> AsyncGenerator[Batch, None]:
        segments = RowSegments(context, start)
        offered = {"config": copy.deepcopy(self.options.config), "state": segments.state}
        arguments = select_arguments(self._function, offered)
        calls = open_calls.get()
        await calls.begin_call(segments)
        call = FunctionCall(functools.partial(self._function, **arguments), segments, self._output)

        timeout = self.options.timeout
        try:
            while True:
                segments.is_finishing = calls.closed_at is not None
                await call.advance(min(CHECKPOINT_SECONDS, timeout))
                self._has_ended = call.has_ended
                # A planned stop waits for the function's end or its next state, but no longer than its timeout.
                is_overdue = calls.closed_at is not None and time.monotonic() - calls.closed_at >= timeout
                may_stop = segments.is_finished or is_overdue
                if batch := segments.take_batch():
                    yield add_fields(self._convert_values(batch, context), self.options.add_fields)
                elif not self._has_ended and time.monotonic() - call.active_at >= timeout:
                    message = f"the function has yielded nothing for {timeout:g} s; check it, or raise `timeout`"
                    raise Retryable(message, code="timeout")
                if self._has_ended:
                    break
                if may_stop:
                    calls.end_call(segments)
                    await calls.wait_for_stop()
        finally:
            calls.end_call(segments)
            await call.close()

        if call.error is not None:
            raise self._convert_exception(call.error)

    def _convert_values(self, batch: Batch, context: CollectContext) -> Batch:
        if not (context.accepts_columns or context.is_preview):
            names = {name for row in batch.records for name in row}.difference(batch.schema.index_fields())
            convert_inferred_fields(batch.records, names, self.context.count_changed_values)
        return batch

    def _convert_exception(self, error: BaseException) -> CollectError:
        """Return the error for an exception of the function. It may raise `Permanent` or `Retryable` itself."""
        if isinstance(error, Permanent | Retryable):
            return error
        fault = describe_exception(error, self.options.function.rpartition(":")[2], has_row=False)
        text = fault.describe(hides_values=self.context.internal.hides_values)
        converted = Permanent(text, code="function") if fault.is_fatal else Retryable(text, code="exception")
        converted.fault = Fault(may_be_local=may_be_local(error))
        return converted
