"""Applies the transforms and the key of each table to the batches of a source that `captures_changes`.

A history gets whatever the transforms make of its records. A mirror needs more care. A delete has only the key, so a
filter would drop it. And a row that an update takes out of a filter must leave the mirror.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Batch, Columns, Permanent, Record, Schema
from collect_node.plugin.changes import CHANGE, CHANGED_AT, PREVIOUS_KEY, SEQUENCE, TABLE, UNCHANGED
from collect_node.plugin.types import NULL
from collect_node.plugin.values import to_json_value
from node.execution.host.change_rules import holds_mirror
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import list_first_records
from node.execution.pipeline.transforms import ShardTransforms
from node.spec import streams
from state.facts import Fields

_MARKER_FIELDS = frozenset({CHANGE, CHANGED_AT, TABLE, SEQUENCE})


def create_transforms(plugins: JobPlugins) -> ShardTransforms:
    """Return the transforms for the kind of source that the job has."""
    return ChangeTransforms(plugins) if plugins.follows_log else ShardTransforms(plugins)


class ChangeTransforms(ShardTransforms):
    """The transforms of all tables. Those of a table are created with its first batch."""

    def __init__(self, plugins: JobPlugins) -> None:
        super().__init__(plugins)
        self._mirrors = holds_mirror(plugins.spec, plugins.registry)
        self._tables: dict[str, tuple[JobPlugins, ShardTransforms]] = {}
        self._checked: set[str] = set()
        self.needed = bool(self.needed or plugins.spec.streams or any(table.get("key") for table in plugins.spec.sink))

    async def open(self, stream: str = "") -> None:  # noqa: ARG002 -- each table has its own
        self._tables = {}

    @property
    def new_fields(self) -> Fields:
        return {name: fields for _, steps in self._tables.values() for name, fields in steps.new_fields.items()}

    async def transform_batch(self, batch: Batch, letters: DeadLetters) -> Batch:
        if all(field.name in _MARKER_FIELDS for field in batch.schema.fields) and not _has_rows(batch):
            return batch
        if batch.stream not in self._tables:
            spec = self._plugins.spec
            job = self._plugins.job
            steps = [*spec.transform, *streams.merge_stream_rules(spec, batch.stream).transform]
            plugins = self._plugins.derive_plugins(
                replace(job, spec=msgspec.json.encode(replace(spec, transform=steps)))
            )
            self._tables[batch.stream] = plugins, ShardTransforms(plugins)
            await self._tables[batch.stream][1].open(batch.stream)
        plugins, transforms = self._tables[batch.stream]
        if not self._mirrors:
            if plugins.spec.transform and not _is_page(batch):
                _hide_previous_keys(plugins, batch)
            await self._warn_about_lost_field(batch, result := transforms.apply(batch, letters))
            return result
        traced = _trace_key(plugins, batch)
        if not plugins.spec.transform or _is_page(batch):
            result = transforms.apply(batch, letters)
        else:
            result = _transform_changes(transforms, batch, traced, letters)
        key = _choose_key(plugins, batch, result.schema, traced)
        if key != batch.schema.key and not _is_page(batch) and any(UNCHANGED in record for record in result.records):
            _drop_previous_keys(result.records, key)
        fields = tuple(replace(field, nullable=field.name not in key) for field in result.schema.fields)
        return replace(result, schema=Schema(fields, key), change=batch.change)

    async def _warn_about_lost_field(self, given: Batch, result: Batch) -> None:
        """Raise one alert for each table whose transforms remove `_change`. They may rename it."""
        if given.stream in self._checked or not result.records:
            return
        self._checked.add(given.stream)
        [first] = list_first_records(result.records, 1)
        if CHANGE not in first and not any(value in ("read", "insert", "update", "delete") for value in first.values()):
            await self._plugins.raise_alert(
                f"table {given.stream}: a transform removes the field {CHANGE}, so a deleted row looks like any other "
                f"in the history; keep {CHANGE} and {SEQUENCE}"
            )


def _has_rows(batch: Batch) -> bool:
    """Tell a batch of a table without declared fields from one that only has an action."""
    return isinstance(batch.records, Columns) or any(record.keys() - _MARKER_FIELDS for record in batch.records[:1])


def _is_page(batch: Batch) -> bool:
    return isinstance(batch.records, Columns) or not batch.records or batch.records[0].get(CHANGE) == "read"


def _drop_previous_keys(records: Sequence[Record], key: Sequence[str]) -> None:
    """Forget changes of the source's key where the mirror has another one."""
    for record in records:
        if not {*key} <= record.get(PREVIOUS_KEY, {}).keys():
            record.pop(PREVIOUS_KEY, None)


def _hide_previous_keys(plugins: JobPlugins, batch: Batch) -> None:
    """Remove the earlier keys if the transforms mask or drop a field of the key. They do not reach into that field."""
    if (moved := [record for record in batch.records if PREVIOUS_KEY in record]) and _trace_key(plugins, batch) is None:
        for record in moved:
            del record[PREVIOUS_KEY]


def _trace_key(plugins: JobPlugins, batch: Batch) -> dict[str, str] | None:
    """Return the names of the source's key fields after the transforms; None if they may change their values."""
    fields = batch.schema.index_fields()
    names = {name: name for name in batch.schema.key}
    for table in plugins.spec.transform:
        plugin, options = streams.bind_transform(plugins.registry, table)
        names = {
            old: new and plugin.trace_key(options, batch.stream, new, fields[old].type if old in fields else NULL)
            for old, new in names.items()
        }
    return names if all(names.values()) else None


def _choose_key(plugins: JobPlugins, batch: Batch, result: Schema, traced: dict[str, str] | None) -> tuple[str, ...]:
    """Choose the key of `[streams]`, that of the sink if the table has its fields, or else that of the source."""
    own = plugins.spec.sink[0].get("key", ())
    declared = result.index_fields().keys()
    fits = own and ({*own} <= declared or plugins.spec.source.get("table") or not {*batch.schema.key} <= declared)
    if key := streams.merge_stream_rules(plugins.spec, batch.stream).key or (own if fits else ()):
        return tuple(key)
    if traced is None:
        raise Permanent(
            f"table {batch.stream}: a transform may drop or change its primary key; set key to the fields that "
            "identify a row after the transforms",
            code="key",
        )
    return tuple(traced.values())


def _transform_changes(
    transforms: ShardTransforms, batch: Batch, traced: dict[str, str] | None, letters: DeadLetters
) -> Batch:
    """Return the deletes of a batch followed by its rows, with only the last change of each key."""
    key = batch.schema.key
    records = batch.records
    last = [*{_format_key(record, key): record for record in records}.values()] if key else records
    deletes = [record for record in last if record.get(CHANGE) == "delete"]
    rows = [record for record in last if record.get(CHANGE) != "delete"]
    rejected = letters.count
    result = transforms.apply(replace(batch, records=rows), letters)
    is_filtered = len(result.records) + letters.count - rejected < len(rows)
    if traced:
        kept = {_format_key(record, [*traced.values()]) for record in result.records}
        deletes += [record for record in rows if is_filtered and _format_key(record, key) not in kept]
        removed = [
            {new: record[old] for old, new in traced.items()} | {CHANGED_AT: record.get(CHANGED_AT)}
            for record in deletes
        ]
    else:
        removed = [*transforms.apply(replace(batch, records=deletes), letters).records]
        if key and (is_filtered or len(removed) != len(deletes)):
            raise Permanent(
                f"table {batch.stream}: the transforms both change its key and filter its rows, so rows could not be "
                "deleted from the mirror; leave the key as it is, or remove the filter",
                code="key",
            )
    removed = [{**record, CHANGE: "delete"} for record in removed]
    return replace(result, records=[*removed, *result.records] if key else [*result.records, *removed])


def _format_key(record: Record, key: Sequence[str]) -> tuple[Any, ...]:
    """Return the key of a record as texts, which a cast does not change."""
    return tuple(str(to_json_value(record.get(name))) for name in key)
