"""Reading a destination back and repairing it: what `collect diff` exchanges with a sink.

A *copy* is the logical content of a destination for one stream: the rows that a user would expect to equal the source.
It has only published rows. It lacks the rows that are marked as deleted, and the columns that the sink itself adds.

A sink inherits `Comparable` or `Repairable`. If a source plugin can read the destination, `base.read_source` does the
work of `read_copy`.
"""

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any, Literal

import msgspec

from collect_node._plugin.data import Batch
from collect_node._plugin.exact_json import to_json
from collect_node._plugin.time_zones import UTC_ZONES, TableZones
from collect_node._plugin.types import Schema, TimeUnit
from collect_node._plugin.values import to_json_value

BATCH_RECORDS = 50_000
BATCH_BYTES = 4 << 20
"""A good size for the batches of `Comparable.read_copy`."""
HISTORY_OBSTACLE = "it holds a history of changes, not the rows of the source; compare a sink that holds a mirror"


class CopyContext(msgspec.Struct, frozen=True, kw_only=True):
    """The copy of one stream, as the task with the id `task` writes it.

    Attributes:
        stream: Stands for `{stream}` in the sink's `stream_options`.
        key: The fields that identify a record; empty if there are none.
        mode: "upsert", "replace" if each run replaces the earlier ones, or "append" if it adds to them.
        changes: The source `captures_changes`. Unless the mode is "upsert", the destination then holds a history.
        count_limit: `count_copy` may stop when it has counted this many rows.

    """

    task: str
    stream: str = ""
    key: Sequence[str] = ()
    mode: str = "replace"
    changes: bool = False
    count_limit: int | None = None


class RowSelection(msgspec.Struct, frozen=True, kw_only=True):
    """The rows to read; by default all. A sink may yield further rows, because the caller selects them again.

    Attributes:
        above, up_to: Select `above < value <= up_to` in the first field of the key, which holds integers. None: no
            limit on that side. A value that is not an integer belongs to the range without `up_to`.
        keys: Select the rows with these keys. Each has the JSON form of one value for each field of the key.

    """

    above: int | None = None
    up_to: int | None = None
    keys: Sequence[Sequence[Any]] | None = None


ALL_ROWS = RowSelection()


class StoredCopy(msgspec.Struct, frozen=True, kw_only=True):
    """What a comparison must know about a copy besides its rows.

    Attributes:
        schema: The types of the columns that the task writes. Empty if each value has its own type, as in JSON.
        has_columns: `schema` lists all columns, so a field that it lacks cannot be stored.
        system: As in `Field.native`, if each value from a source of that system keeps its own type.
        ignores_case: The name of a column may differ in case from that of its field.
        seeks: `read_copy` reads only the selected rows. Otherwise each call reads the whole copy.
        keeps_old_rows: Rows that the source has deleted, or earlier versions of rows, stay without a mark. So a row
            that only the copy has is not a difference.
        merges_keys: The sink keeps one row for each key, even if the source has several.
        added_fields: The destination adds these fields to records that lack them.
        is_shared: The destination also has rows from elsewhere, so a repair must not delete any.
        null_text: The format has only text, and writes null as this text. It cannot tell the two apart.
        time_unit: The sink cuts dates with a time to this unit, and tells the user so.
        nulled_values: The sink stores null for a "zero date", or for a "decimal" that is not finite, and says so.
        binary_json_columns: These columns store JSON parsed, so they keep only the last value of a repeated key.
        repair_obstacle: Why `repair_copy` would refuse, and what to do instead; "" if it would not.
        repeats_rows: Each run appends all rows again, so equal rows are not duplicates. The node sets it.
        zones: The sink has converted times in these zones.

    """

    schema: Schema = Schema()
    has_columns: bool = False
    system: str = ""
    ignores_case: bool = False
    seeks: bool = False
    keeps_old_rows: bool = False
    merges_keys: bool = False
    added_fields: tuple[str, ...] = ()
    is_shared: bool = False
    null_text: str | None = None
    time_unit: TimeUnit = "ns"
    nulled_values: tuple[Literal["zero date", "decimal"], ...] = ()
    binary_json_columns: tuple[str, ...] = ()
    repair_obstacle: str = ""
    repeats_rows: bool = False
    zones: TableZones = UTC_ZONES


class Repair(msgspec.Struct, frozen=True, kw_only=True):
    """Rows to rewrite, on the condition that the task has not written them since they were compared.

    Attributes:
        rows: The records to upsert, as `Sink.write` gets them. Other rows with their keys must not remain.
        deleted: The keys of the rows to delete, or to mark as deleted.
        selection: The keys of all these rows.
        digest: `digest_rows` of what `read_copy` gave for `selection`, before `rows` were read from the source.

    """

    rows: Batch
    deleted: Sequence[Sequence[Any]]
    selection: RowSelection
    digest: int


def digest_rows(batches: Iterable[Batch]) -> int:
    """Return a digest of records that ignores their order, and nulls."""
    records = (record for batch in batches for record in batch.records)
    filled = ({name: value for name, value in record.items() if value is not None} for record in records)
    return sum(int.from_bytes(blake2b(to_json(to_json_value(record)), digest_size=8).digest()) for record in filled)
