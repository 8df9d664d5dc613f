"""Shortens or leaves out the changes that are too large for their topic, so that the later ones can be sent."""

from collections.abc import Collection, Sequence

from collect_node._plugin.changes import CHANGE, LOG_POSITION, OLD_ROW, UNCHANGED
from collect_node.plugin import Record
from plugins.kafka.messages import Messages

MAX_OLD_VALUE_LENGTH = 256
"""A shortened old row keeps the values of up to this many characters, such as numbers, times and names."""


def find_large_records(messages: Messages, max_bytes: int) -> dict[int, int]:
    """Map the index of each record whose message is too large to the size of that message."""
    origins = messages.origins or range(len(messages.values))
    return {origin: size for origin, size in zip(origins, messages.list_sizes(), strict=True) if size > max_bytes}


def shorten_change(record: Record, key: Sequence[str]) -> Record:
    """Omit the large values of the old row.

    Without a key, only the whole old row tells which one is meant. An update then becomes a delete and an insert.
    """
    if not key:
        return {name: value for name, value in record.items() if name != LOG_POSITION}
    if record.get(CHANGE) == "delete":
        return _omit_large_values({name: value for name, value in record.items() if name != OLD_ROW}, key)
    return record | {OLD_ROW: _omit_large_values(record[OLD_ROW], key)} if OLD_ROW in record else record


def _omit_large_values(row: Record, key: Collection[str]) -> Record:
    kept = {name: value for name, value in row.items() if name in key or len(str(value)) <= MAX_OLD_VALUE_LENGTH}
    return kept | {UNCHANGED: [name for name in row if name not in kept]}


def drop_large_messages(messages: Messages, max_bytes: int) -> Messages:
    """Return the messages that fit. A tombstone stays even if its delete does not."""
    kept = [index for index, size in enumerate(messages.list_sizes()) if size <= max_bytes]
    headers = {new: messages.headers[old] for new, old in enumerate(kept) if old in messages.headers}
    return messages._replace(
        keys=[messages.keys[index] for index in kept],
        values=[messages.values[index] for index in kept],
        headers=headers,
        origins=(),
    )
