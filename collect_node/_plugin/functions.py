"""Calls a user's function for the transform `python`, and checks what it returns.

The function runs in a worker, or in the process that has called `collect_node.copy`. Both use `LocalFunction`. Its
results hold only classes of the standard library and of Arrow, so `send_message` can pass them to another process.
"""

import copy
import dataclasses
import datetime as dt
import dis
import enum
import functools
import inspect
import re
import socket
import sysconfig
import traceback
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from pathlib import Path
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Literal

from msgspec.msgpack import Ext

from collect_node._data.exact_json import JsonText
from collect_node._plugin.data import Record
from collect_node._plugin.packing import FIRST_FREE_CODE, ValueCodec
from collect_node.platform.installation import INTERNAL_ROOT

if TYPE_CHECKING:
    import pyarrow as pa

InputKind = Literal["row", "table", "record batch"]
SOCKET_SUFFIX = ".sock"
"""In the value of `collect copy --transform`, it marks the socket of a function that the calling process serves."""
LIBRARY_FOLDERS = (*{sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")}, "<frozen")
"""The beginnings of the file names of code that the user has not written."""
_OWN_FOLDERS = (str(Path(__file__).parents[1] / "client"), str(Path(INTERNAL_ROOT, "plugins", "python")))
_IMPORTER = str(Path(INTERNAL_ROOT, "plugins", "transforms", "sent_code.py"))
MAX_MESSAGE_LENGTH = 300
"""Characters of an exception's text."""
_STORABLE_CLASSES = frozenset({
    str, int, float, bool, bytes, type(None), Decimal, dt.date, dt.datetime, dt.time, dt.timedelta, uuid.UUID, JsonText,
})  # fmt: skip
_FATAL_ERRORS = (NameError, ImportError, MemoryError, SystemExit)
"""They say nothing about the row, so another row would raise them too."""
_ANNOTATION = re.compile(r"(?:^|\.)(Table|RecordBatch|DataFrame|LazyFrame)\b")
_FAULT, _TABLE = range(FIRST_FREE_CODE, FIRST_FREE_CODE + 2)
_TABLE_HINT = "the function gets a dict; for an Arrow batch, annotate its parameter with pyarrow.Table"
_DECIMAL_HINT = 'exact numbers are Decimal, so write a factor as Decimal("1.19")'


class InvalidFunction(ValueError):
    """The function cannot be used. The text says what to change."""


class MissingCode(InvalidFunction):
    """This host lacks the code of the function, or has another version of it."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class FunctionFault:
    """Why a call has no result.

    Attributes:
        summary: What happened, and in which file and line. It has no value of a row.
        detail: The text of the exception, which may have such values.
        is_fatal: The function is wrong whatever the row is, so the run must stop.

    """

    summary: str
    detail: str = ""
    is_fatal: bool = False

    def describe(self, *, hides_values: bool) -> str:
        """Return the message. An exception may spell a value in any way, so its text is left out if one is masked."""
        if self.detail and hides_values:
            return f"{self.summary}; its message is not shown, because it may contain a masked value"
        return f"{self.summary}: {self.detail}" if self.detail else self.summary


class _MessageCodec(ValueCodec):
    """Also encodes faults and Arrow tables."""

    def pack_other(self, value: Any) -> Any:
        if isinstance(value, FunctionFault):
            return Ext(_FAULT, self.encode(vars(value)))
        if hasattr(value, "__arrow_c_stream__"):
            from collect_node._data.arrow import serialize_table

            return Ext(_TABLE, serialize_table(value))
        return super().pack_other(value)

    def unpack_value(self, code: int, data: memoryview) -> Any:
        if code == _TABLE:
            import pyarrow as pa

            return pa.ipc.open_stream(bytes(data)).read_all()
        return FunctionFault(**self.decode(data)) if code == _FAULT else super().unpack_value(code, data)


def send_message(connection: socket.socket, message: Any) -> None:
    """Send the only message in this direction: an argument or a result. Raises OSError, TypeError."""
    connection.sendall(_MessageCodec().encode(message))
    connection.shutdown(socket.SHUT_WR)


def receive_message(connection: socket.socket) -> Any:
    """Receive the only message from the other side. Raises OSError, and ValueError if it is incomplete."""
    with connection.makefile("rb") as stream:
        return _MessageCodec().decode(stream.read())


def describe_exception(
    error: BaseException, subject: str, *, is_fatal: bool = False, has_row: bool = True
) -> FunctionFault:
    """Describe an exception of the user's code by its innermost line that is not part of a library."""
    frame = _find_user_frame(error, subject)
    place = "" if frame is None else f" in {frame.filename}, line {frame.lineno}"
    detail = " ".join(str(traceback.TracebackException.from_exception(error)).split())[:MAX_MESSAGE_LENGTH]

    hint = ""
    if has_row and isinstance(error, AttributeError) and detail.startswith("'dict' object"):
        hint = f" ({_TABLE_HINT})"
    elif isinstance(error, TypeError) and "'decimal.Decimal'" in detail and "'float'" in detail:
        hint = f" ({_DECIMAL_HINT})"

    return FunctionFault(
        summary=f"{subject} raised {type(error).__name__}{place}{hint}",
        detail=detail,
        is_fatal=is_fatal or isinstance(error, _FATAL_ERRORS),
    )


def _find_user_frame(error: BaseException, function_name: str) -> traceback.FrameSummary | None:
    """Return the line of a traceback to show to the user; None if it has only our own frames."""
    callers = (__file__, _IMPORTER, *_OWN_FOLDERS)
    frames = [
        frame for frame in traceback.extract_tb(error.__traceback__)[1:] if not frame.filename.startswith(callers)
    ]
    if outside_libraries := [frame for frame in frames if not _is_library_file(frame.filename)]:
        return outside_libraries[-1]

    # The function is itself part of an installed package.
    if in_function := [frame for frame in frames if frame.name == function_name]:
        return in_function[-1]
    return frames[0] if frames else None


def _is_library_file(name: str) -> bool:
    return name.startswith(LIBRARY_FOLDERS) or name.endswith((".pyx", ".pxi"))  # Cython gives relative names


def _unwrap_function(function: Any) -> Any:
    """Return the plain function behind a decorator, a partial, a method or a callable object, if there is one."""
    function = inspect.unwrap(function)
    if isinstance(function, functools.partial):
        return _unwrap_function(function.func)
    if inspect.ismethod(function):
        return _unwrap_function(function.__func__)
    call = inspect.getattr_static(type(function), "__call__", None)
    return call if isinstance(call, FunctionType) and not inspect.isclass(function) else function


class LocalFunction:
    """A function of this process. Raises InvalidFunction.

    `takes`: its argument, as the annotation of its parameter says. `is_generator`: it yields its rows.
    """

    def __init__(self, function: Callable[[Any], Any]) -> None:
        if not callable(function):
            raise InvalidFunction(f"a {type(function).__name__} is not a function")
        self._function = function
        plain = _unwrap_function(function)
        code = plain.__code__ if isinstance(plain, FunctionType) else None
        self.name = code.co_name if code else type(function).__name__
        self._label = f"{self.name} in {code.co_filename}, line {code.co_firstlineno}," if code else self.name
        self.is_generator = inspect.isgeneratorfunction(plain)

        if inspect.iscoroutinefunction(plain) or inspect.isasyncgenfunction(plain):
            raise InvalidFunction(f"{self._label} is an `async def`; write a plain `def`")
        is_unwrapped = plain is function  # otherwise a wrapper may return what the function does not
        if code and is_unwrapped and not self.is_generator and not _returns_value(code):
            raise InvalidFunction(f"{self._label} returns nothing, which would drop every row; add `return row`")
        self.takes = self._choose_input()

    def _choose_input(self) -> InputKind:
        try:
            signature = inspect.signature(self._function)
            (name, *_) = signature.bind(None).arguments
        except TypeError:
            raise InvalidFunction(f"{self._label} must take one argument: a row, or an Arrow batch") from None
        except ValueError:  # a function written in C may have no signature
            return "row"

        annotation = signature.parameters[name].annotation
        match = _ANNOTATION.search(str(getattr(annotation, "__name__", annotation)).strip("'\""))
        if match and match[1] not in ("Table", "RecordBatch"):
            raise InvalidFunction(
                f"{self._label} takes a {match[1]}; "
                "annotate its parameter with pyarrow.Table, and convert that in the function"
            )
        if match is None:
            return "row"
        return "table" if match[1] == "Table" else "record batch"

    def call_with_rows(self, rows: Iterable[Record]) -> list[list[Record] | FunctionFault]:
        """Return what becomes of each row. The list ends at a fatal fault. The given rows stay as they are."""
        outcomes: list[list[Record] | FunctionFault] = []
        for row in rows:
            outcome = self._call_with_row(row)
            outcomes.append(outcome)
            if isinstance(outcome, FunctionFault) and outcome.is_fatal:
                break
        return outcomes

    def _call_with_row(self, row: Record) -> list[Record] | FunctionFault:
        argument = dict(row) if _STORABLE_CLASSES.issuperset(map(type, row.values())) else copy.deepcopy(row)
        try:
            result = self._function(argument)
            if result is None and self.name == "<lambda>" and argument != row:
                raise InvalidFunction("changes its row and returns None, which would drop it; return {**row, ...}")
            # A generator may yield the same dict again, so each row is copied before the next one is made.
            return [_copy_row(item) for item in _iter_rows(result)]
        except InvalidFunction as error:
            return FunctionFault(summary=f"{self._label} {error}", is_fatal=True)
        except _UnstorableValue as error:
            return FunctionFault(summary=f"{self._label} {error}")
        except (Exception, SystemExit) as error:  # noqa: BLE001 -- the user's code may raise anything
            return describe_exception(error, self.name)

    def call_with_table(self, table: "pa.Table") -> "pa.Table | FunctionFault | None":
        """Return what becomes of a batch; None if the function drops it. Each fault is fatal."""
        import pyarrow as pa

        argument = table
        if self.takes == "record batch":
            argument = pa.record_batch([column.combine_chunks() for column in table.columns], schema=table.schema)

        try:
            result = self._function(argument)
            if isinstance(result, list | Iterator):
                parts = [pa.table(part) for part in result]
                return pa.concat_tables(parts, promote_options="permissive") if parts else None
            if result is None or hasattr(result, "__arrow_c_stream__"):
                return None if result is None else pa.table(result)
        except (Exception, SystemExit) as error:  # noqa: BLE001 -- the user's code may raise anything
            return describe_exception(error, self.name, is_fatal=True)
        summary = f"{self._label} returned a {type(result).__name__}; return an Arrow table or record batch, or None"
        return FunctionFault(summary=summary, is_fatal=True)


def _returns_value(code: CodeType) -> bool:
    """Check whether a function can return anything but None. One that only raises counts as such."""
    instructions = list(dis.get_instructions(code))
    returns_none = []
    for previous, instruction in zip([instructions[0], *instructions], instructions, strict=False):
        if instruction.opname == "RETURN_CONST":
            returns_none.append(instruction.argval is None)
        elif instruction.opname == "RETURN_VALUE":
            is_none = previous.opname == "LOAD_CONST" and previous.argval is None
            returns_none.append(is_none and not instruction.is_jump_target)
    return not returns_none or not all(returns_none) or code.co_name == "<lambda>"


class _UnstorableValue(Exception):
    """A row of the result has a value that no sink can store."""


def _iter_rows(result: Any) -> Iterator[Mapping[Any, Any]]:
    if result is None:
        return
    is_several = isinstance(result, list | tuple | Iterator)
    for item in result if is_several else [result]:
        if isinstance(item, Mapping):
            yield item
        elif item is not None:
            raise InvalidFunction(
                f"returned {'a row' if is_several else 'an object'} of the class {type(item).__name__}; "
                "return a dict, a list of dicts, or None to drop the row"
            )


def _copy_row(row: Mapping[Any, Any]) -> Record:
    if not {str}.issuperset(map(type, row)) and not all(isinstance(name, str) for name in row):
        raise InvalidFunction("returned a row with a field name that is not a str")
    if _STORABLE_CLASSES.issuperset(map(type, row.values())):
        return dict(row)
    return {name: _to_storable_value(value, name) for name, value in row.items()}


def _to_storable_value(value: Any, name: str) -> Any:
    """Convert the values of enums, NumPy and pandas, and other subclasses. Raises _UnstorableValue."""
    if type(value) in _STORABLE_CLASSES:
        return value
    if isinstance(value, enum.Enum):
        return _to_storable_value(value.value, name)
    if isinstance(value, Mapping):
        return {key: _to_storable_value(item, name) for key, item in value.items()}
    if isinstance(value, list | tuple):
        items = [_to_storable_value(item, name) for item in value]
        return tuple(items) if type(value) is tuple else items

    if isinstance(value, dt.date | dt.timedelta):
        return _to_storable_time(value, name)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)

    if base := next((base for base in (str, int, float, Decimal) if isinstance(value, base)), None):
        return base(value)
    # These kinds of NumPy are booleans, integers, floats, texts, bytes and objects.
    if type(value).__module__ == "numpy" and value.dtype.kind in "biufUSO":
        return _to_storable_value(value.tolist(), name)
    raise _UnstorableValue(f"returned a {type(value).__name__} in the field {name!r}; convert it to a text or a list")


def _to_storable_time(value: dt.date | dt.timedelta, name: str) -> dt.date | dt.timedelta | None:
    if value != value:  # noqa: PLR0124 -- NaT of pandas is null
        return None
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
        raise _UnstorableValue(f"returned nanoseconds in the field {name!r}; round them, or return a text")
    return value
