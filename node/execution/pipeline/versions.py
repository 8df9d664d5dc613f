"""Keeps an upsert from replacing a row by an older version of it, as the cursor field orders them.

A source of files delivers every line of a new file, whatever its cursor. So a late file, or a file that is not sorted,
may bring an older version of a key after a newer one. The sink keeps the last record, so older ones are left out.

Only numbers and times are compared. Records with equal or other values keep the order of their lines. A refresh and a
reload have no cursor yet, so they never compare their records with stored rows.
"""

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from collect_node._data import ordering, types
from collect_node._data.values import convert_value, infer_type, to_json_value
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.notices import as_note
from collect_node.grouping import group_pairs
from collect_node.plugin import Batch, Columns, Comparable, Record, Type
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.stored_rows import read_rows_by_key
from plugins.catalog.capabilities import LooksUpValues, require_capability
from plugins.transforms.exact_values import describe_field

if TYPE_CHECKING:
    from node.execution.pipeline.spilled_versions import SpilledVersions

MAX_REMEMBERED_KEYS = 2_000_000
"""Keys whose versions one shard keeps in memory. They take about 400 MB; further ones go into a temporary file."""
ID_FIELDS = ("id", "_id", "uuid")
"""The usual names of a key, in lower case. An edit does not raise the value of such a field."""
RowKey = tuple[str, ...]
"""The values of the key columns of one row, as texts."""
_RESPELLED_KINDS = ("date", "datetime", "timestamp", "time", "decimal", "uuid")


class VersionFilter:
    """Leaves out the records of one shard that are older, by their cursor value, than the row with their key.

    It serves one sink. `dropped` counts these records.
    """

    def __init__(self, plugins: JobPlugins, index: int, field: str) -> None:
        self._plugins = plugins
        self._index = index
        self._field = field
        key = plugins.info.spec.sink[index]["key"]
        self._key = plugins.info.drop_site_field(key) if plugins.info.scope else key
        self._stored_limit = parse_version(plugins.info.job.cursor)
        """The version in the job's cursor. No row of an earlier run has a higher one."""
        self._newest: dict[RowKey, ordering.SortKey | None] = {}
        self._spilled: SpilledVersions | None = None
        self.dropped = 0

    async def drop_older_records(self, batch: Batch) -> Batch:
        """Return the row batch without the records that are older than an earlier one, or than the stored row."""
        keys, versions = self._list_versions(batch)
        late = [index for index, version in enumerate(versions) if is_older(version, self._stored_limit)]
        stored = await self._read_stored_versions(batch, keys, late) if late else {}
        row_keys = list(map(_spell_key, keys))
        further = self._spilled.read_versions(row_keys) if self._spilled else {}

        kept = []
        for index, (row_key, version) in enumerate(zip(row_keys, versions, strict=True)):
            fits_memory = len(self._newest) < MAX_REMEMBERED_KEYS or row_key in self._newest
            newest = self._newest if fits_memory else further
            if not (is_older(version, newest.get(row_key)) or is_older(version, stored.get(row_key))):
                kept.append(index)
                newest[row_key] = version
        if further:
            self._spill_versions(further)

        if len(kept) == len(keys):
            return batch
        self.dropped += len(keys) - len(kept)
        if isinstance(batch.records, Columns) and kept:
            return replace(batch, records=Columns(batch.records.table.take(kept)))
        return replace(batch, records=[batch.records[index] for index in kept])

    def _spill_versions(self, versions: dict[RowKey, ordering.SortKey | None]) -> None:
        from node.execution.pipeline.spilled_versions import SpilledVersions  # few runs have that many keys

        self._spilled = self._spilled or SpilledVersions()
        self._spilled.write_versions(versions)

    def _note_unknown_order(self) -> None:
        self._plugins.notices.report(
            as_note(
                f"rows did not arrive in the order of {self._field}, and the sink cannot be read, so an older version "
                "of a row may have replaced a newer one; deliver the files and their lines in that order"
            )
        )

    def _list_versions(self, batch: Batch) -> tuple[list[tuple[Any, ...]], list[ordering.SortKey | None]]:
        *key, field = spell_names(batch, [*self._key, self._field])
        keys = list(zip(*(list_values(batch.records, name) for name in key), strict=True))
        return keys, list(map(parse_version, list_values(batch.records, field)))

    async def _read_stored_versions(
        self, given: Batch, keys: Sequence[Sequence[Any]], late: Sequence[int]
    ) -> dict[RowKey, ordering.SortKey | None]:
        """Return the versions that the sink has for the records at the indexes `late`. `keys` has all their keys."""
        info = self._plugins.info
        traits = info.get_sink_traits(self._index)
        if traits.has(Comparable):
            return await self._read_copied_versions(given, [keys[index] for index in late])
        if not traits.has(LooksUpValues) or info.is_sink_remote(self._index):
            self._note_unknown_order()
            return {}

        (field,) = spell_names(given, [self._field])
        async with self._plugins.open_sink(self._index) as sink:
            records = [given.records[index] for index in late]
            values = await require_capability(sink, LooksUpValues).look_up_values(records, field)
        return {_spell_key(keys[index]): parse_version(value) for index, value in zip(late, values, strict=True)}

    async def _read_copied_versions(
        self, given: Batch, keys: Sequence[Sequence[Any]]
    ) -> dict[RowKey, ordering.SortKey | None]:
        wanted = {_spell_key(key): to_json_value(key) for key in keys if None not in key}
        stored = {}
        asked: dict[tuple[Type | None, ...], dict[tuple[Any, ...], list[RowKey]]] = {}
        (field,) = spell_names(given, [self._field])
        sample = next(value for value in list_values(given.records, field) if parse_version(value))
        batches = read_rows_by_key(self._plugins, self._index, given.stream, list(wanted.values()), {field: sample})
        async with contextlib.aclosing(batches):
            async for batch in batches:
                targets = tuple(_find_key_type(batch, name) for name in spell_names(batch, self._key))
                if targets not in asked:
                    asked[targets] = _group_keys(keys, targets)
                for key, version in zip(*self._list_versions(batch), strict=True):
                    for row_key in asked[targets].get(_convert_key(key, targets), ()):
                        stored[row_key] = version
        return stored


def create_version_filter(plugins: JobPlugins, index: int) -> VersionFilter | None:
    """Create the filter that keeps an older version of a row from replacing a newer one in the sink `index`.

    Returns None unless an incremental task upserts by key, and its source may deliver records below the cursor.
    """
    info = plugins.info
    section = info.spec.incremental
    table = info.spec.sink[index]
    if section is None or info.job.replay or table.get("mode") != "upsert" or not table.get("key"):
        return None
    is_unordered = info.source_class.repeats_keys
    return VersionFilter(plugins, index, info.trace_cursor_field() or section.field) if is_unordered else None


def may_read_edits(info: JobInfo) -> bool:
    """Check whether an incremental run may get a new version of a row. It does not if its cursor is an id."""
    since = info.job.since
    return info.source_class.repeats_keys or not (since and since.field.casefold() in ID_FIELDS)


def list_values(records: Sequence[Record], name: str) -> list[Any]:
    if isinstance(records, Columns) and name in records.table.column_names:
        return records.list_values(name)
    return ordering.get_column(records, name)


def spell_names(batch: Batch, names: Sequence[str]) -> list[str]:
    """Return the names as the row batch spells them, because many sinks ignore their case."""
    fields = list_batch_fields(batch)
    spellings = {field.casefold(): field for field in fields}
    return [name if name in fields else spellings.get(name.casefold(), name) for name in names]


def _find_key_type(stored: Batch, name: str) -> Type | None:
    """Return the type of a stored column, if a file can spell one of its values in several ways."""
    field = describe_field(stored.schema, name)
    target = infer_type(list_values(stored.records, name)) if field.type == types.NULL else field.type
    return target if target.kind in _RESPELLED_KINDS else None


def _group_keys(keys: Sequence[Sequence[Any]], targets: Sequence[Type | None]) -> dict[tuple[Any, ...], list[RowKey]]:
    """Map each key, as columns of these types store it, to its spellings in the records."""
    return group_pairs((_convert_key(key, targets), _spell_key(key)) for key in keys if None not in key)


def _convert_key(key: Sequence[Any], targets: Sequence[Type | None]) -> tuple[Any, ...]:
    """Return the values of a key in these types. A value without a type, or one that does not fit, becomes text."""
    values: list[Any] = list(_spell_key(key))
    for index, target in enumerate(targets):
        if target is not None:
            with contextlib.suppress(ValueError):
                values[index] = convert_value(key[index], target)
    return tuple(values)


def _spell_key(key: Sequence[Any]) -> RowKey:
    """Spell a key as text, because a file may have "7" for the stored 7."""
    return tuple(map(str, key))


def parse_version(value: Any) -> ordering.SortKey | None:
    version = ordering.to_sort_key(value)
    return None if version is None or version[0] == ordering.STRING else version


def is_older(version: ordering.SortKey | None, other: ordering.SortKey | None) -> bool:
    return version is not None and other is not None and version[0] == other[0] and version < other
