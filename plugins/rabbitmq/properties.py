"""Reads the properties of any message, and copies them unchanged.

RabbitMQ passes on whatever a publisher has sent: a `message_id` of raw bytes, or a timestamp in nanoseconds. The
driver's codec, pamqp, raises an error for these, and the driver then closes the connection. The message would come
first again after each reconnect. pamqp has no option for this, so `install_decoders` replaces entries of its tables.
"""

import functools
from collections.abc import Collection, Iterator
from typing import Any

from pamqp import decode, encode
from pamqp.commands import Basic
from pamqp.common import FieldTable, FieldValue

_SIZE_BYTES = 4
"""A field table begins with its size."""
_TIMESTAMP_BYTES = 8


@functools.cache
def install_decoders() -> None:
    """Let pamqp decode the properties of any message, and keep their bytes for `CopiedProperties`."""
    decode.METHODS["shortstr"] = _decode_short_string
    decode.METHODS["timestamp"] = decode.TABLE_MAPPING[b"T"] = _decode_timestamp
    decode.METHODS["table"] = decode.TABLE_MAPPING[b"F"] = _decode_table
    unmarshal = Basic.Properties.unmarshal

    def keep_and_unmarshal(self: Any, flags: int, data: bytes) -> None:
        self.received = (flags, data)
        unmarshal(self, flags, data)

    Basic.Properties.unmarshal = keep_and_unmarshal  # type: ignore[method-assign]  # see the module's docstring


class CopiedProperties(Basic.Properties):
    """The properties of a received message, to publish it again.

    They keep their bytes, because decoding and encoding would round timestamps and floats, and change binary ids.

    Args:
        original: The properties of the received message.
        names: The properties to copy.
        headers: Headers to add or replace. The value None removes a header.

    """

    def __init__(self, original: Basic.Properties, *, names: Collection[str], headers: FieldTable) -> None:
        super().__init__()
        self._encoded = {name: data for name, data in _split_properties(original) if name in names}
        for name in self._encoded:
            setattr(self, name, getattr(original, name))

        entries = [data for key, _, data in _split_table(self._encoded.get("headers", b"")) if key not in headers]
        added: FieldTable = {key: value for key, value in headers.items() if value is not None}
        table = b"".join(entries) + encode.field_table(added)[_SIZE_BYTES:]
        self._encoded["headers"] = len(table).to_bytes(_SIZE_BYTES) + table
        self.headers = added

    def encode_property(self, name: str, value: FieldValue) -> bytes:
        return self._encoded.get(name) or super().encode_property(name, value)


def _split_properties(properties: Any) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the bytes of each property that a received message has."""
    flags, data = properties.received
    for name, flag in properties.flags.items():
        if flags & flag:
            size, _ = decode.by_type(data, properties.amqp_type(name))
            yield name, data[:size]
            data = data[size:]


def _split_table(data: bytes) -> Iterator[tuple[str, FieldValue, bytes]]:
    """Yield the key, the value and the bytes of each entry of the field table with which `data` begins."""
    entries = data[_SIZE_BYTES : _measure_table(data)]
    while entries:
        key_size, key = _decode_short_string(entries)
        value_size, value = decode.embedded_value(entries[key_size:])
        yield key, value, entries[: key_size + value_size]
        entries = entries[key_size + value_size :]


def _measure_table(data: bytes) -> int:
    return _SIZE_BYTES + int.from_bytes(data[:_SIZE_BYTES])


def _decode_table(data: bytes) -> tuple[int, FieldTable]:
    return _measure_table(data), {key: value for key, value, _ in _split_table(data)}


def _decode_short_string(data: bytes) -> tuple[int, str]:
    r"""Decode a text. Bytes that are not UTF-8 become escapes such as `\xc8`, so that different ids stay different."""
    size = 1 + data[0]
    return size, data[1:size].decode(errors="backslashreplace")


def _decode_timestamp(data: bytes) -> tuple[int, FieldValue]:
    """Decode a timestamp. It stays a number if it is too large for seconds and for milliseconds."""
    try:
        return decode.timestamp(data)
    except (ValueError, OverflowError, OSError):
        return _TIMESTAMP_BYTES, int.from_bytes(data[:_TIMESTAMP_BYTES])
