"""The Arrow stream that `collect_node.read` returns.

Invariant: the stream ends only after the child has sent END and has reported success. Anything else raises, also if the
stream is read a second time, where a plain `pyarrow.RecordBatchReader` would look empty.
"""

import collections
import contextlib
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Self

from collect_node.client.child import ChannelClosed, CopyProcess
from collect_node.client.errors import CopyFailed, InvalidInput
from collect_node.schema.channel import FrameKind
from collect_node.schema.copy import CopyFailure, CopyResult

if TYPE_CHECKING:
    import pyarrow as pa


class ArrowStream:
    """The rows that `read` returns, as a stream of Arrow record batches that can be read once.

    Iterate over it, call one of its methods, or pass it to a library that takes the Arrow stream interface, such as
    Polars or DuckDB. It stops its child process at its end, on `close`, at the end of a `with` block, or when it is
    garbage collected.

    Attributes:
        schema (pyarrow.Schema): The columns of all batches.
        result (CopyResult | None): The counts, warnings and dead letters. It is `None` until the stream has ended.

    """

    def __init__(self, child: CopyProcess, stack: contextlib.ExitStack, finish: Callable[[], CopyResult]) -> None:
        """Wait for the schema. `stack` stops the child. `finish` waits for it, and raises if it has failed."""
        self._child = child
        self._finish = finish
        self._close = weakref.finalize(self, stack.close)
        self._batches: collections.deque[pa.RecordBatch] = collections.deque()
        self._reader: object = None
        self._lock = threading.Lock()
        self.result: CopyResult | None = None
        table = self._receive_table()
        assert table is not None
        self.schema: pa.Schema = table.schema

    def __repr__(self) -> str:
        return f"<ArrowStream: {', '.join(f'{field.name} {field.type}' for field in self.schema)}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop reading the source, and remove all temporary files."""
        self._batches.clear()
        self._close()

    def __iter__(self) -> "Iterator[pa.RecordBatch]":
        """Yield all batches. Raises CopyFailed, and InvalidInput if the stream has been read before."""
        reader = object()
        while (batch := self._take_batch(reader)) is not None:
            yield batch

    def read_next_batch(self) -> "pa.RecordBatch":
        """Read the next batch of rows.

        Returns:
            A `pyarrow.RecordBatch` with the columns of `schema`.

        Raises:
            StopIteration: The stream has ended.
            CopyFailed: The source has failed, or rows were rejected.
            InvalidInput: The stream is closed, or has been read in another way.

        """
        if (batch := self._take_batch("read_next_batch")) is None:
            raise StopIteration
        return batch

    def read_all(self) -> "pa.Table":
        """Read all rows into memory, as an Arrow table.

        Returns:
            A `pyarrow.Table` with the columns of `schema`.

        Raises:
            CopyFailed: The source has failed, or rows were rejected.
            InvalidInput: The stream is closed, or has been read before.

        """
        import pyarrow as pa

        return pa.Table.from_batches(list(self), self.schema)

    def read_pandas(self, **options: Any) -> Any:
        """Read all rows into memory, as a DataFrame of pandas.

        Args:
            **options: The options of `pyarrow.Table.to_pandas`.

        Returns:
            A `pandas.DataFrame` with the columns of `schema`.

        Raises:
            CopyFailed: The source has failed, or rows were rejected.
            InvalidInput: The stream is closed, or has been read before.

        """
        return self.read_all().to_pandas(**options)

    def __arrow_c_schema__(self) -> object:
        return self.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Export the stream. It counts as read only when a batch is taken, since DuckDB exports it several times."""
        import pyarrow as pa

        return pa.RecordBatchReader.from_batches(self.schema, iter(self)).__arrow_c_stream__(requested_schema)

    def _take_batch(self, reader: object) -> "pa.RecordBatch | None":
        with self._lock:
            self._reader = self._reader or reader  # only the first reader gets batches
            was_closed_early = not self._close.alive and self.result is None
            if self._reader != reader or was_closed_early:
                raise InvalidInput("this stream is closed or has been read before; call read() again")
            while not self._batches and self.result is None:
                if (table := self._receive_table()) is not None:
                    self._batches += table.to_batches()
            return self._batches.popleft() if self._batches else None

    def _receive_table(self) -> "pa.Table | None":
        """Return the next table; None at the end."""
        import pyarrow as pa

        try:
            try:
                kind, payload = self._child.receive_frame()
            except ChannelClosed:
                kind = None
            if kind is FrameKind.TABLE:
                return pa.ipc.open_stream(pa.py_buffer(payload)).read_all()

            result = self._finish()
            if kind is None:  # the channel has closed before END, although the child reports no failure
                result.state = "failed"
                result.error = CopyFailure(code="timeout", message="the time was up before all rows were taken")
                raise CopyFailed(result)
        except BaseException:
            self.close()
            raise
        self.result = result
        self.close()
        return None
