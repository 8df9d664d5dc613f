"""The messages that the sink makes of a batch, and their encoding as plain JSON."""

from collections.abc import Sequence
from typing import NamedTuple

from collect_node._data.exact_json import to_json
from collect_node.plugin import Record, RecordError, RecordsRefused

MESSAGE_OVERHEAD = 128
"""Bytes that the protocol adds to a message which is alone in its batch."""
Headers = list[tuple[str, bytes]]
_ENCODING_ERRORS = (TypeError, ValueError, OverflowError, RecursionError)


class Messages(NamedTuple):
    """Messages for one topic, in order.

    Attributes:
        keys: None for a message without a key.
        values: None for a tombstone.
        headers: By the index of a message. Most messages have none.
        to_all_partitions: Send each message to every partition, as for a truncation.
        origins: For each message, the index of its record. Empty if each record has one message.

    """

    topic: str
    keys: Sequence[bytes | None]
    values: Sequence[bytes | None]
    headers: dict[int, Headers] = {}
    to_all_partitions: bool = False
    origins: Sequence[int] = ()

    def list_sizes(self) -> list[int]:
        """Return the bytes of each message: its key, its value, its headers and the overhead."""
        pairs = zip(self.keys, self.values, strict=True)
        sizes = [len(key or b"") + len(value or b"") + MESSAGE_OVERHEAD for key, value in pairs]
        for index, headers in self.headers.items():
            sizes[index] += sum(len(name) + len(value) for name, value in headers)
        return sizes


def encode_plain_messages(
    topic: str, records: Sequence[Record], originals: Sequence[Record], key: Sequence[str]
) -> Messages:
    """Encode each record as one JSON object. Raises RecordsRefused with the `originals` that cannot be encoded.

    Args:
        topic: The topic of the messages.
        records: The `originals` with their values in JSON form.
        originals: The records of the batch.
        key: The fields of the message key. One field gives its value as text, and several give a JSON object.

    """
    try:
        values = list(map(to_json, records))
    except _ENCODING_ERRORS:
        errors = [
            RecordError(original, f"cannot be written as JSON: {problem}", code="json")
            for record, original in zip(records, originals, strict=True)
            if (problem := _explain_encoding_error(record))
        ]
        raise RecordsRefused(errors) from None
    keys = [_encode_key(record, key) for record in records] if key else [None] * len(values)
    return Messages(topic, keys, values)


def _explain_encoding_error(record: Record) -> str:
    try:
        to_json(record)
    except _ENCODING_ERRORS as error:
        return str(error)
    return ""


def _encode_key(record: Record, key: Sequence[str]) -> bytes | None:
    """Return None if no field of the key has a value."""
    if len(key) > 1:
        parts = {name: record.get(name) for name in key}
        return to_json(parts) if any(part is not None for part in parts.values()) else None
    value = record.get(key[0])
    if isinstance(value, str):
        return value.encode()
    return None if value is None else to_json(value)
