"""Sends each row, or each Arrow batch, through a plain Python function.

Code. A node runs only the functions in `[exec] functions` of its node.toml, and offers each with the digest of its
code. A submit writes that digest into the task. So edited code is an edit of the task, and a node with other code does
not run it. A node with `--accept-code` also runs code that was sent with the task; see `sent_code`.

Key. The transform promises that the primary key survives, and checks that on every row. If the function changes the key
or repeats it, a task that upserts by this key stops. Any other task goes on without a primary key.
"""

import asyncio
import contextlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

from msgspec.structs import replace

from collect_node._plugin.data import TransformNames
from collect_node._plugin.functions import (
    SOCKET_SUFFIX,
    FunctionFault,
    InputKind,
    InvalidFunction,
    LocalFunction,
    receive_message,
    send_message,
)
from collect_node._plugin.options import InvalidOption, about
from collect_node._plugin.remedies import SET_KEY
from collect_node.platform.sockets import connect_privately
from collect_node.plugin import (
    Batch,
    Permanent,
    PluginContext,
    PluginOptions,
    Record,
    Rejected,
    Retryable,
    Schema,
    Transform,
    Type,
)
from plugins.catalog.capabilities import DisposableState, DisposesState
from plugins.transforms.disposable_code import is_self_contained, prepare_private_copy
from plugins.transforms.function_code import CALLER, REFERENCE, REFERENCE_FORMS, get_allowed_folder
from plugins.transforms.function_output import FunctionOutput
from plugins.transforms.function_threads import CLOSE_SECONDS, abandon_call, has_cut_call, submit_call, take_turn
from plugins.transforms.sent_code import find_code

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")

_OWN_KEY = "to the fields that identify a row afterwards"


class PythonOptions(PluginOptions, kw_only=True):
    function: Annotated[
        str,
        about(
            "The function, as `path/file.py:name` or `module:name`. It is sent, or listed in `[exec] functions`.",
            "transforms.py:clean",
        ),
    ]
    masks: Annotated[
        bool,
        about(
            "The function hides sensitive values. Dead letters and errors then do not show the rows that it gets, and "
            "new columns are held back, as for a mask.",
            True,
        ),
    ] = False
    digest: Annotated[
        str, about("Identifies the code of the function. It is set when the task is submitted.", "5f0c1d2e3a4b6978")
    ] = ""
    code: Annotated[str, about("Identifies the files that were sent. The command sets it.", "5f0c1d2e" * 8)] = ""

    def __post_init__(self) -> None:
        if not (REFERENCE.fullmatch(self.function) or self.function.startswith(f"{CALLER}:")):
            raise InvalidOption("function", "does not name a function", allowed=REFERENCE_FORMS)


class CallerFunction:
    """A `LocalFunction` of the process that has called `collect_node.copy`. See `collect_node.client.functions`."""

    def __init__(self, address: str) -> None:
        self._address = address
        description: tuple[str, InputKind, bool] = self._send_request(None)
        self.name, self.takes, self.is_generator = description

    def call_with_rows(self, rows: Iterable[Record]) -> list[list[Record] | FunctionFault]:
        return list(self._send_request(list(rows)))

    def call_with_table(self, table: "pa.Table") -> "pa.Table | FunctionFault | None":
        return self._send_request(table)

    def _send_request(self, argument: Any) -> Any:
        try:
            with connect_privately(self._address) as connection:
                send_message(connection, argument)
                return receive_message(connection)
        except TypeError as error:
            raise Permanent(f"a row cannot be passed to {self.name}: {error}", code="function") from None
        except (OSError, ValueError):
            raise Retryable("the Python process with the function does not answer", code="connection") from None


class PythonTransform(Transform[PythonOptions], DisposesState):
    """Changes, drops or splits rows with a Python function."""

    defining_options = frozenset({"function", "digest"})
    operational_options = frozenset({"code", "masks"})
    tracks_origins = True
    runs_in_thread = True
    _disposable: DisposableState | None = None

    @staticmethod
    def trace_key(_options: PythonOptions, _stream: str, field: str, _: Type, /) -> str:
        return field

    @staticmethod
    def describe_names(options: PythonOptions, /) -> TransformNames:
        return TransformNames(hides=options.masks)

    @staticmethod
    def can_dispose_state(context: PluginContext) -> bool:
        options = context.options
        if options.function.startswith(CALLER):  # its variables are those of the calling program
            return False
        try:
            return is_self_contained(find_code(options.function, options.digest, context).to_bundle())
        except (InvalidFunction, Retryable):  # a shard loads it as usual, and reports any error
            return False

    def confine_state(self, state: DisposableState) -> None:
        self._disposable = state

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._output = FunctionOutput(context, self.options.function)
        try:
            self._thread_key, load = self._find_function()
            with self._output.capture():
                self._function = await asyncio.wrap_future(submit_call(self._thread_key, load))
        except InvalidFunction as error:
            raise Permanent(str(error), code="function") from None
        self._has_lost_key = self._function.is_generator and not context.internal.needs_source_key
        if self._function.takes != "row":
            self.typed = True  # type: ignore[misc]  # it depends on the function
            self.tracks_origins = False  # type: ignore[misc]

    def _find_function(self) -> tuple[Hashable, Callable[[], LocalFunction | CallerFunction]]:
        """Return the key of the function's thread, and the call that loads the function there."""
        reference = self.options.function
        if reference.startswith(CALLER):
            folder = get_allowed_folder(reference, self.context.internal.functions)
            return CALLER, lambda: CallerFunction(f"{folder}/{reference.partition(':')[2]}{SOCKET_SUFFIX}")
        code = find_code(reference, self.options.digest, self.context)
        load = prepare_private_copy(code.to_bundle(), self._disposable) if self._disposable else code.load_function
        return code.choose_thread(self.context.internal.functions), lambda: LocalFunction(load())

    def _call_in_thread(self, call: Callable[[], T]) -> T:
        def call_unless_cancelled() -> T:
            if self.is_cancelled:
                raise CancelledError
            return call()

        future = submit_call(self._thread_key, call_unless_cancelled)
        while not future.done():
            was_cancelled = self.is_cancelled
            with contextlib.suppress(TimeoutError):
                future.exception(CLOSE_SECONDS)
            if was_cancelled and future.running():
                abandon_call(future)
                break
        return future.result()

    def _iter_outcomes(self, records: Sequence[Record]) -> Iterator[list[Record] | FunctionFault]:
        rows = iter(records)
        remaining = len(records)
        while remaining:
            outcomes = self._call_in_thread(lambda: self._function.call_with_rows(take_turn(rows)))
            remaining -= len(outcomes)
            yield from outcomes

    def apply(self, batch: Batch) -> Batch:
        with self._output.capture():
            result = self._apply_to_rows(batch) if self._function.takes == "row" else self._apply_to_table(batch)
        return replace(result, schema=Schema(result.schema.fields)) if self._has_lost_key else result

    def _apply_to_rows(self, batch: Batch) -> Batch:
        records: list[Record] = []
        origins: list[int] = []
        rejected = []
        for index, outcome in enumerate(self._iter_outcomes(batch.records)):
            if not isinstance(outcome, FunctionFault):
                self._check_row_key(batch.schema.key, batch.records[index], outcome)
                records += outcome
                origins += [index] * len(outcome)
                continue
            has_cut_call.set()
            if outcome.is_fatal:
                raise Permanent(self._describe_fault(outcome), code="function")
            rejected.append(Rejected(batch.records[index], self._describe_fault(outcome), "function"))
        return replace(batch, records=records, rejected=rejected, origins=origins)

    def _check_row_key(self, key: Sequence[str], given: Record, rows: Sequence[Record]) -> None:
        """Check the rows that the function has made of one row against the source's key, and against the task's."""
        for name in key:
            for row in rows:
                if name not in row:
                    self._give_up_key(f"drops the column {name!r} of the primary key")
                elif row[name] != given.get(name) or type(row[name]) is not type(given.get(name)):
                    self._give_up_key(f"changes the column {name!r} of the primary key")
        if len(rows) <= 1:
            return

        if key:
            self._give_up_key(f"returns several rows with the same primary key ({', '.join(key)})")
        own = self.context.internal.task_key  # the key by which a sink upserts, if the task names one
        if not own:
            return
        keys = [repr([row[name] for name in own]) for row in rows if row.keys() >= set(own)]
        if len(set(keys)) < len(keys):
            raise Permanent(
                f"{self._function.name} makes several rows with the same key ({', '.join(own)}) of one row, "
                f"so only one would be stored; {SET_KEY} {_OWN_KEY}",
                code="key",
            )

    def _give_up_key(self, reason: str) -> None:
        if self.context.internal.needs_source_key:
            raise Permanent(
                f"{self._function.name} {reason}, by which the sink updates its rows; "
                f"leave the key as it is, or {SET_KEY} {_OWN_KEY}",
                code="key",
            )
        self._has_lost_key = True

    def _apply_to_table(self, batch: Batch) -> Batch:
        from plugins.transforms.arrow_batches import ArrowBatch

        given = ArrowBatch(batch)
        table = None
        if given.table.num_columns:
            table = self._call_in_thread(lambda: self._function.call_with_table(given.table))
        if isinstance(table, FunctionFault) and given.table.num_rows:
            raise Permanent(self._describe_fault(table), code="function")
        if table is None or isinstance(table, FunctionFault):  # a function need not expect an empty batch
            return replace(batch, records=[], rejected=given.rejected, schema=Schema((), batch.schema.key))

        try:
            records, schema = given.restore_types(table)
        except ValueError as error:
            raise Permanent(f"the result of {self._function.name} cannot be stored: {error}", code="function") from None
        reason = "" if self._has_lost_key else given.explain_lost_key(table)
        if reason:
            self._give_up_key(reason)
        return replace(batch, records=records, rejected=given.rejected, schema=schema)

    def _describe_fault(self, fault: FunctionFault) -> str:
        return fault.describe(hides_values=self.context.internal.hides_values)
