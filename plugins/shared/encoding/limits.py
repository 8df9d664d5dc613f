"""Counts the values in what a site sends, before they are decoded.

The size alone is no limit. One byte of MessagePack can become a dict of 64 bytes, and Arrow needs no bytes for nulls.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pyarrow as pa

MAX_BATCH_BYTES = 64 << 20
"""The largest batch that a site may send, before compression."""
MAX_VALUES = 2_000_000
"""The most values in one batch or message of a site. Decoding them takes a second and 150 MB at most."""
_OBJECT_BYTES = 64
_NOT_CONTAINERS = bytes(set(range(256)) - {*range(0x80, 0xA0), *range(0xDC, 0xE0)})
_STEPS = {
    **{first: 1 + first - 0xA0 for first in range(0xA0, 0xC0)},
    **dict(zip(range(0xCA, 0xD9), (5, 9, 2, 3, 5, 9, 2, 3, 5, 9, 3, 4, 6, 10, 18), strict=True)),
    **dict(zip(range(0xDC, 0xE0), (3, 5, 3, 5), strict=True)),
}
"""The first byte of a MessagePack value -> the bytes up to the next value, if that is not 1."""
_LENGTHS = {first + index: 1 << index for first in (0xC4, 0xC7, 0xD9) for index in range(3)}
"""The first byte of a binary, an extension or a text -> the bytes of its length."""


def count_packed_values(data: bytes | bytearray) -> int:
    """Count the values in MessagePack. Raises ValueError above `MAX_VALUES`."""
    count = offset = 0
    while offset < len(data) and count <= MAX_VALUES:
        count += 1
        first = data[offset]
        if width := _LENGTHS.get(first):
            length = int.from_bytes(data[offset + 1 : offset + 1 + width])
            is_extension = 0xC7 <= first <= 0xC9
            offset += 1 + width + is_extension + length
            if is_extension:  # JSON or BSON, which a sink may decode
                count += length // 16
        else:
            offset += _STEPS.get(first, 1)
    return check_value_count(count)


def weigh_packed_records(data: bytes) -> int:
    """Estimate the bytes that the records take in memory. Raises ValueError above `MAX_VALUES`."""
    containers = len(data.translate(None, _NOT_CONTAINERS))  # too high, but much faster than an exact count
    if len(data) <= MAX_VALUES and containers <= len(data) // 4:
        return 8 * len(data) + _OBJECT_BYTES * containers
    return len(data) + _OBJECT_BYTES * count_packed_values(data)


def weigh_table(table: "pa.Table") -> int:
    """Estimate the bytes that a table takes in the memory of a sink. Raises ValueError above `MAX_VALUES`."""
    count = 0
    arrays = [chunk for column in table.columns for chunk in column.chunks]
    while arrays:
        array = arrays.pop()
        count = check_value_count(count + max(1, len(array)))
        if hasattr(array, "storage"):
            arrays.append(array.storage)
        elif hasattr(array, "field"):
            arrays += map(array.field, range(array.type.num_fields))
        elif array.type.num_fields:
            arrays.append(_get_items(array))
    return int(table.nbytes + 4 * count + _OBJECT_BYTES * table.num_rows)


def _get_items(lists: "pa.Array") -> "pa.Array":
    """Return the items of lists or maps. `values` would include those of the rows before and after a slice."""
    if not len(lists):
        return lists.values[:0]
    if hasattr(lists, "offsets"):
        return lists.values[lists.offsets[0].as_py() : lists.offsets[-1].as_py()]
    return lists.values.slice(lists.offset * lists.type.list_size, len(lists) * lists.type.list_size)


def check_value_count(count: int) -> int:
    if count > MAX_VALUES:
        raise ValueError(f"it has more than {MAX_VALUES:,} values")
    return count
