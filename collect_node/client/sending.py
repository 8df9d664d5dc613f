"""Reads the caller's data once, and sends it to the child.

The data is read in the caller's thread, so its exceptions reach the caller as they are. The child keeps the rows on
disk, and starts its run only after the END frame. So a failure here changes no destination, not even one that upserts,
and a retry in the child reads the disk, never the iterable. For a copy with a limit, see `ReceivingCopier`.
"""

import asyncio
import collections
import contextlib
import importlib.util
import inspect
import threading
from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator, Mapping, Sized
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node._data.types import Schema
from collect_node._plugin.data import Record
from collect_node._plugin.evolution import MAX_FIELDS, transpose_records
from collect_node._plugin.packing import ValueCodec
from collect_node.client.child import ChannelClosed, CopyProcess
from collect_node.client.errors import InvalidInput
from collect_node.client.profiles import ColumnProfile
from collect_node.client.rows import is_frame, normalize_field, normalize_row, to_mapping
from collect_node.schema.channel import FrameKind
from collect_node.schema.copy import CopyResult

if TYPE_CHECKING:
    from collect_node.client.frames import Piece

CHUNK_ROWS = 2000
CHUNK_BYTES = 1 << 20
MIN_FILTERED_ROWS = 200
"""The sample against which the names in the filter of a copy with a limit are checked."""
MAX_ROWS_AHEAD = 10_000
POLL_INTERVAL = 0.2
"""Seconds after which a caller that waits for an asynchronous generator checks the child again."""
_ACCEPTED = "an iterable of dicts, a DataFrame of pandas or Polars, or an object with the Arrow stream interface"
_VALUES = ValueCodec()
_spent = collections.deque[object](maxlen=16)
"""The iterators from which failed copies have taken rows. Most iterators do not support weak references."""


def check_data(data: object, sink: object) -> None:
    """Raise InvalidInput unless this can be the source of a copy. It reads nothing."""
    if sink is None:
        raise InvalidInput('name a sink after the data, as in copy(rows, "orders.parquet")')
    if isinstance(data, Mapping):
        raise InvalidInput(f"source: a single dict is not a table; pass [row] for one row, or {_ACCEPTED}")
    if isinstance(data, bytes | bytearray) or not (is_frame(data) or isinstance(data, Iterable | AsyncIterable)):
        hint = "call the function" if callable(data) else f"pass a path, a URL, {_ACCEPTED}"
        raise InvalidInput(f"source: an object of the class {type(data).__name__} cannot be copied; {hint}")

    is_finished_generator = inspect.isgenerator(data) and data.gi_frame is None
    is_finished_async_generator = inspect.isasyncgen(data) and data.ag_frame is None
    if is_finished_generator or is_finished_async_generator or any(data is iterator for iterator in _spent):
        raise InvalidInput("source: this iterator has been read before, so its rows would be missing; create it again")


def send_data(child: CopyProcess, data: object, *, limit: int | None, is_filtered: bool) -> CopyResult:
    """Send the data, and return the result. Raises InvalidInput, and whatever the data raises.

    `limit`: the rows that the copy writes at most. `is_filtered`: it may have to read more for that.
    """
    if limit is not None and is_filtered:
        limit = None if isinstance(data, Sized) else max(limit, MIN_FILTERED_ROWS)
    sender = _DataSender(child, data, pause_at=limit)
    try:
        with contextlib.suppress(ChannelClosed):
            sender.send_all()
        result = child.wait("call copy() again with all of the data")
    except BaseException:
        sender.mark_failed()
        raise
    if result.state != "succeeded":
        sender.mark_failed()
    return result


class _DataSender:
    """Sends one source. `pause_at`: after this many rows, read more only when the child asks for them."""

    def __init__(self, child: CopyProcess, data: Any, *, pause_at: int | None) -> None:
        self._child = child
        self._data = data
        self._pause_at = pause_at
        self._profiles: dict[str, ColumnProfile] = {}
        self._rows: list[Record] = []
        """The queued rows whose values the profiles have not seen yet."""
        self._encoded: list[msgspec.Raw] = []
        self._size = 0
        self._count = 0
        self._has_begun = False

    def send_all(self) -> None:
        """Send all rows and their schema. Raises ChannelClosed, InvalidInput, and whatever the data raises."""
        self._child.receive_frame()  # READY
        self._has_begun = True
        if is_frame(self._data):
            self._add_frame(self._data)
        elif isinstance(self._data, Iterable):
            for item in self._data:
                self._add_item(item)
        else:
            self._read_in_thread()
        self._send_schema(FrameKind.END)

    def _send_schema(self, kind: FrameKind) -> None:
        self._send_rows()
        schema = Schema(tuple(profile.choose_field(name) for name, profile in self._profiles.items()))
        self._child.send_frame(kind, msgspec.json.encode(schema))

    def mark_failed(self) -> None:
        """Keep another call from copying only the rest of an iterator."""
        if self._has_begun and isinstance(self._data, Iterator | AsyncIterator):
            if inspect.isgenerator(self._data):
                with contextlib.suppress(Exception):  # the caller gets the first error
                    self._data.close()
            else:
                _spent.append(self._data)

    # ---- asynchronous iterables

    def _read_in_thread(self) -> None:
        """Use an event loop in another thread, because one may be running in this thread."""
        loop = asyncio.new_event_loop()
        errors: list[BaseException] = []
        task = loop.create_task(self._read_items(errors))
        has_ended = threading.Event()

        def run_loop() -> None:
            with contextlib.closing(loop), contextlib.suppress(asyncio.CancelledError):
                try:
                    loop.run_until_complete(task)
                    loop.run_until_complete(loop.shutdown_asyncgens())
                finally:
                    has_ended.set()

        threading.Thread(target=run_loop, name="collect_node.copy", daemon=True).start()
        try:
            while not has_ended.wait(POLL_INTERVAL):
                self._child.check_running()
        except BaseException:
            with contextlib.suppress(RuntimeError):  # the loop has just closed
                loop.call_soon_threadsafe(task.cancel)
            raise
        if errors:
            raise errors[0]

    async def _read_items(self, errors: list[BaseException]) -> None:
        try:
            async for item in self._data:
                self._add_item(item)
        except BaseException as error:  # noqa: BLE001 -- the caller's thread raises it
            errors.append(error)

    # ---- rows

    def _add_item(self, item: Any) -> None:
        """Add a row, a page of rows or a frame."""
        self._child.check_running()
        if type(item) is dict:
            self._add_row(item)
        elif is_frame(item):
            self._add_frame(item)
        else:
            for row in item if isinstance(item, list) else [item]:
                self._add_row(self._read_fields(row))

    def _read_fields(self, row: object) -> Mapping[Any, Any]:
        try:
            fields = to_mapping(row)
        except ValueError as error:
            raise self._build_row_error(str(error)) from None
        if fields is None:
            raise self._build_row_error(f"it is of the class {type(row).__name__}; give a dict for each row")
        return fields

    def _add_row(self, row: Mapping[Any, Any]) -> None:
        try:
            plain = normalize_row(row)
        except ValueError as error:
            raise self._build_row_error(str(error)) from None
        self._rows.append(plain)
        self._queue_row(plain)

    def _queue_row(self, row: Record) -> None:
        data = self._encode_row(row)
        self._encoded.append(msgspec.Raw(data))
        self._size += len(data)
        if len(self._encoded) >= CHUNK_ROWS or self._size >= CHUNK_BYTES:
            self._send_rows()
        self._count_rows(1)

    def _encode_row(self, row: Record) -> bytes:
        with contextlib.suppress(OverflowError, UnicodeEncodeError, TypeError):
            return msgspec.msgpack.encode(_VALUES.pack_record(row))
        try:
            return _VALUES.encode(row)
        except TypeError as error:
            raise self._build_row_error(str(error)) from None

    def _find_profile(self, name: str) -> ColumnProfile:
        if name not in self._profiles:
            if len(self._profiles) == MAX_FIELDS:
                raise InvalidInput(
                    f"source: it has more than {MAX_FIELDS} fields; put those with changing names into one dict"
                )
            self._profiles[name] = ColumnProfile()
        return self._profiles[name]

    def _send_rows(self) -> None:
        for name, values in transpose_records(self._rows).items():
            self._find_profile(name).add_values(values)
        if self._encoded:
            self._child.send_frame(FrameKind.ROWS, msgspec.msgpack.encode(self._encoded), len(self._encoded))
        self._rows = []
        self._encoded = []
        self._size = 0

    def _count_rows(self, count: int) -> None:
        self._count += count
        if self._pause_at is not None and self._count >= self._pause_at:
            self._send_schema(FrameKind.PAUSE)
            self._child.receive_frame()
            self._pause_at = self._count + min(self._count, MAX_ROWS_AHEAD)

    def _build_row_error(self, problem: str) -> InvalidInput:
        return InvalidInput(f"source: row {self._count + 1:,}: {problem}")

    # ---- frames

    def _add_frame(self, frame: Any) -> None:
        if importlib.util.find_spec("pyarrow") is None:
            raise InvalidInput("source: a DataFrame needs pyarrow; install it with `pip install pyarrow`")
        from collect_node.client.frames import cut_frame

        self._send_rows()
        for piece in cut_frame(frame):
            self._child.check_running()
            self._add_piece(piece)

    def _add_piece(self, piece: "Piece") -> None:
        import pyarrow as pa

        from collect_node._data import arrow

        objects = {}
        arrays = {}
        for name, column in piece.columns.items():
            profile = self._find_profile(name)
            if isinstance(column, list):
                objects[name] = _normalize_column(name, column)
                profile.add_values(objects[name])
            else:
                arrays[name] = column.array
                profile.add_type(column.type, piece.rows - column.array.null_count)
        if objects:  # Arrow has no type for them, so the whole piece is sent as rows
            objects |= {name: arrow.list_python_values(array) for name, array in arrays.items()}
            for values in zip(*(objects[name] for name in piece.columns), strict=True):
                self._queue_row(dict(zip(piece.columns, values, strict=True)))
            self._send_rows()
        elif piece.rows:
            if not arrays:
                raise InvalidInput("source: it has rows, but no columns; select at least one")
            self._child.send_frame(FrameKind.TABLE, arrow.serialize_table(pa.table(arrays)), piece.rows)
            self._count_rows(piece.rows)


def _normalize_column(name: str, values: list[Any]) -> list[Any]:
    try:
        return [normalize_field(name, value) for value in values]
    except ValueError as error:
        raise InvalidInput(f"source: {error}") from None
