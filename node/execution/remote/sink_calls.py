"""The messages between a `RemoteSink` and the job that runs the real sink: one `SinkReply` for each `SinkRequest`.

The type hints of `Sink` and its capabilities decide how the arguments and the result of each method are decoded.
"""

import datetime as dt
import functools
import inspect
import uuid
from decimal import Decimal
from typing import Any, get_type_hints

import msgspec
from msgspec.structs import replace

from collect_node._plugin.blocking import is_asynchronous
from collect_node._plugin.capabilities import Capability
from collect_node._plugin.faults import NO_FAULT, Fault
from collect_node.plugin import Batch, Comparable, Erasable, Flushable, Repairable, Sink, Verifiable
from node.core.protocol.jobs import JobCounts
from plugins.catalog.capabilities import HasReferences, RunsSql, TracksNewestRows
from plugins.shared.encoding.batches import decode_batch, decode_builtins, encode_batch, encode_builtins
from plugins.shared.encoding.encoded import EncodedBatch

MAX_MESSAGE_BYTES = (1 << 32) - 1
"""Members of a mesh trust each other, so this is only what the length of a frame can express."""
CREATE = "create"
NEXT_BATCH = "next_batch"
END_READING = "end_reading"
"""Requests that are not methods of `Sink`. The first returns its `SinkTraits`. The others continue `read_copy`."""
FORWARDED_CAPABILITIES: tuple[type[Capability], ...] = (
    Verifiable, Repairable, Comparable, Erasable, Flushable, RunsSql, HasReferences, TracksNewestRows,
)  # fmt: skip
"""A subclass stands before its base. The other capabilities have only class methods, or work within one process."""
FORWARDED_METHODS = {
    name: method
    for contract in (Sink, *FORWARDED_CAPABILITIES)
    for name, method in vars(contract).items()
    if inspect.isfunction(method) and (is_asynchronous(method) or name == "read_copy")
}
"""The declarations of the methods that a request may name."""
_KEPT_TYPES = (bytes, Decimal, dt.datetime, dt.date, dt.time, dt.timedelta, uuid.UUID)
"""A position, a cursor or a key keeps its class."""


class SentBatch(msgspec.Struct, array_like=True):
    """A batch on its way to or from a remote sink.

    `extent`: the encoded `start`, `end`, `bytes` and `max_cursor`.
    """

    content: EncodedBatch
    extent: bytes

    @classmethod
    def from_batch(cls, batch: Batch) -> "SentBatch":
        return cls(encode_batch(batch), encode_value([batch.start, batch.end, batch.bytes, batch.max_cursor]))

    def to_batch(self) -> Batch:
        start, end, size, cursor = decode_builtins(self.extent)
        batch = decode_batch(self.content, 1, max_bytes=MAX_MESSAGE_BYTES)
        return replace(batch, start=start, end=end, bytes=size, max_cursor=cursor)


class SinkRequest(msgspec.Struct, array_like=True):
    """A call of one method of a remote sink.

    `number` rises with each request. `arguments`: an encoded dict. A batch among them travels as `batch`.
    """

    number: int
    method: str
    arguments: bytes
    batch: SentBatch | None = None


class RefusedRecord(msgspec.Struct, array_like=True):
    """A record that a remote sink has refused.

    `request`: the number of the request that carried the record; 0 if none did. `index`: its place in that batch.
    """

    request: int
    index: int
    reason: str
    code: str


class SinkFailure(msgspec.Struct):
    """An error of a remote sink; `FailedReport` describes the fields. `table`: the table of a `TableError`."""

    error: str
    code: str
    retryable: bool
    after: float | None = None
    give_up_after: float | None = None
    table: str = ""
    fault: Fault = NO_FAULT


class SinkReply(msgspec.Struct):
    """The answer to a `SinkRequest`.

    `value`: the encoded result, or the sink's position if it `has_moved`. `batch`: a result of `read_copy`.
    """

    value: bytes = b""
    batch: SentBatch | None = None
    has_moved: bool = False
    refused: list[RefusedRecord] = []
    failure: SinkFailure | None = None
    needs_commit: bool = False
    notices: JobCounts | None = None


def encode_value(value: Any) -> bytes:
    return encode_builtins(msgspec.to_builtins(value, builtin_types=_KEPT_TYPES, enc_hook=_convert_other_value))


def _convert_other_value(value: Any) -> Any:
    if isinstance(value, str):
        return "".join(value)
    return dict(value) if hasattr(value, "keys") else list(value)


def convert_value(method: str, name: str, value: Any) -> Any:
    """Give a decoded argument of a method its declared type. The name "return" stands for the result."""
    return msgspec.convert(value, _read_type_hints(method)[name])


@functools.cache
def _read_type_hints(method: str) -> dict[str, Any]:
    return get_type_hints(FORWARDED_METHODS[method])
