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

from collect_node._data.exact_json import to_json
from collect_node._data.types import Schema, TimeUnit
from collect_node._data.values import to_json_value
from collect_node._plugin.data import Batch
from collect_node._plugin.time_zones import UTC_ZONES, TableZones

BATCH_RECORDS = 50_000
BATCH_BYTES = 4 << 20
"""A good size for the batches of `Comparable.read_copy`."""
HISTORY_OBSTACLE = "it holds a history of changes, not the rows of the source; compare a sink that holds a mirror"


class CopyContext(msgspec.Struct, frozen=True, kw_only=True):
    """Names the copy of one table that a `Comparable` sink is asked about, and says how its task writes it.

    Attributes:
        task: The id of the task.
        stream: The name of the table. A sink that replaces `{stream}` in its options itself uses this name.
        key: The names of the fields that identify a row. It is empty if there are none.
        mode: `"upsert"`, `"replace"` if each run replaces the earlier ones, or `"append"` if it adds to them.
        changes: Whether the rows come from change data capture. Unless the mode is `"upsert"`, the destination then
            holds a history of changes.
        count_limit: The number of rows at which `Comparable.count_copy` may stop counting, or `None` for no limit.

    """

    task: str
    stream: str = ""
    key: Sequence[str] = ()
    mode: str = "replace"
    changes: bool = False
    count_limit: int | None = None


class RowSelection(msgspec.Struct, frozen=True, kw_only=True):
    """The rows of a table that a comparison needs, by their key. By default it selects all rows.

    Attributes:
        above: Selects the rows in which the first field of the key is above this integer. `None` means no lower limit.
        up_to: Selects the rows in which that field is at most this integer. `None` means no upper limit, and also
            selects the values that are not integers.
        keys: If it is not `None`, it selects the rows with these keys. Each key is a list with one value for each of
            its fields, in JSON form.

    """

    above: int | None = None
    up_to: int | None = None
    keys: Sequence[Sequence[Any]] | None = None


ALL_ROWS = RowSelection()


class StoredCopy(msgspec.Struct, frozen=True, kw_only=True):
    """How a sink stores the copy of a table, as `Comparable.describe_copy` returns it.

    Attributes:
        schema: The types of the columns that the task writes. It is empty if each value has its own type, as in JSON.
        has_columns: Whether `schema` lists all columns, so that a field which it lacks cannot be stored.
        system: The name of the system as in `Field.native`, if values from a source of the same system keep their own
            types.
        ignores_case: Whether the name of a column may differ in case from the name of its field.
        seeks: Whether `read_copy` reads only the selected rows. Otherwise each call reads the whole copy.
        keeps_old_rows: Whether deleted rows, or earlier versions of rows, stay in the copy without a mark. A row that
            only the copy has is then not a difference.
        merges_keys: Whether the sink keeps one row for each key, even if the source has several.
        added_fields: The names of the fields that the destination adds to rows that lack them.
        is_shared: Whether the destination also has rows from elsewhere, so that a repair must not delete any.
        null_text: In a format that has only text, the text that stands for null, and cannot be told apart from it.
        time_unit: The unit to which the sink cuts timestamps, which is `"s"`, `"ms"`, `"us"` or `"ns"`.
        repair_obstacle: Why `repair_copy` would refuse, and what the user can do instead. It is empty if a repair is
            possible.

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
    """Internal. The sink stores null for a "zero date", or for a "decimal" that is not finite, and says so."""
    binary_json_columns: tuple[str, ...] = ()
    """Internal. These columns store JSON parsed, so they keep only the last value of a repeated key."""
    escapes_formulas: bool = False
    """Internal. The sink escapes formulas, and `read_copy` removes the apostrophe before each, whoever has put it."""
    repair_obstacle: str = ""
    repeats_rows: bool = False
    """Internal. Each run appends all rows again, so equal rows are not duplicates. The node sets it."""
    zones: TableZones = UTC_ZONES
    """Internal. The sink has converted times in these zones."""


class Repair(msgspec.Struct, frozen=True, kw_only=True):
    """The rows that `Repairable.repair_copy` must rewrite, unless the task has changed them since they were compared.

    Attributes:
        rows: The rows to upsert, in the form in which `Sink.write` gets them. No other row with one of their keys may
            remain.
        deleted: The keys of the rows to delete, or to mark as deleted. Each key is a list with one value for each of
            its fields.
        selection: The keys of all these rows.
        digest: `digest_rows` of what `read_copy` gave for `selection`, before `rows` were read from the source.

    """

    rows: Batch
    deleted: Sequence[Sequence[Any]]
    selection: RowSelection
    digest: int


def digest_rows(batches: Iterable[Batch]) -> int:
    """Compute a checksum of rows, to notice whether they have changed.

    Args:
        batches: The rows, as `Comparable.read_copy` yields them.

    Returns:
        A number that does not depend on the order of the rows, or on fields whose value is null.

    """
    records = (record for batch in batches for record in batch.records)
    filled = ({name: value for name, value in record.items() if value is not None} for record in records)
    return sum(int.from_bytes(blake2b(to_json(to_json_value(record)), digest_size=8).digest()) for record in filled)
