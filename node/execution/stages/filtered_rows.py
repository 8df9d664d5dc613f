"""Finds the rows that have left the filter of an incremental task, so that they also leave its keyed copies.

An incremental run reads the new version of each changed row, but not the old one. So it cannot know whether a row that
the transforms drop has passed them before, and asks the sink to remove every such key. A first run has nothing stored
but what it writes itself, so it removes only those keys.

The key of a dropped row is found by applying the transforms without their filters. An opaque transform, such as a
Python function, is taken to leave the key as it is. Once it is seen to change one, the task remembers that, removes
nothing any more, and reports a gap instead. A row that a transform rejects keeps its earlier version.

A source without a primary key may repeat a key, and then its latest version decides. If the source has another primary
key, several of its rows may share the key of the sink. A stored row is then only removed if it has the primary key of a
dropped row. The run stops before it removes a key that several rows of a table were seen to share.
"""

import contextlib
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING
from uuid import UUID

from msgspec.structs import replace

from collect_node._data.values import to_json_value
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import KEY_COLLISION, UNAPPLIED_DELETES
from collect_node.grouping import group_pairs
from collect_node.plugin import Batch, Comparable, Permanent, Record, Schema, SinkHistory, Stream
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.sink_check import read_sink_history
from node.execution.pipeline.stored_rows import read_rows_by_key
from node.execution.pipeline.task_identity import decode_identity
from node.execution.pipeline.traced_transforms import (
    RowKey,
    TracedTransforms,
    collect_row_keys,
    extract_row_key,
    narrow_batch,
    select_fields,
    take_records,
)
from node.execution.pipeline.versions import (
    MAX_REMEMBERED_KEYS,
    is_older,
    list_values,
    may_read_edits,
    parse_version,
    spell_names,
)
from node.spec import streams
from node.spec.effective import deletes_rows, keeps_rows

if TYPE_CHECKING:
    from node.execution.stages.stored_filters import StoredFilters

_CHANGED_KEY = "(a transform changes the key)"
"""The name under which `BoundNames` remembers that a transform changes the key of a stream."""
_REPEATED_KEY = "(several rows have the same {})"
"""The name under which `BoundNames` remembers that several rows of a stream share a key.

It has the fields of the key, so that choosing another key ends the stop.
"""
_PLAIN_CLASSES = (int, str, UUID)
"""The classes of values that every sink returns exactly as they were written."""


class FilteredRows:
    """Finds the rows that the transforms now drop, for the sinks at `indexes`, which all upsert by the same `key`."""

    def __init__(self, plugins: JobPlugins, key: Sequence[str], indexes: Sequence[int], *, is_resumed: bool) -> None:
        info = plugins.info
        job = info.job
        self.indexes = indexes
        self._plugins = plugins
        self._info = info
        self._key = info.drop_site_field(key)
        self._repeated_key = _REPEATED_KEY.format(", ".join(self._key))
        self._steps = info.bind_transforms()
        self._transforms = TracedTransforms(plugins)
        source = info.source_class
        self._is_unordered = source.repeats_keys
        self._reads_tables = source.reads_tables
        self._asks_for_deletes = all(deletes_rows(info.spec.sink[index]) for index in indexes)
        self._starts_empty = (job.replaces or (job.is_first_run and job.cursor is None)) and not is_resumed
        self._passed: set[RowKey] = set()
        """The keys that this shard has written. They are tracked only if they may not be unique in the source."""
        self._is_shared: bool | None = None
        self._stored_filters: StoredFilters | None = None

    async def open(self) -> None:
        await self._transforms.open()
        if self._info.job.replaces:
            histories = [await read_sink_history(self._plugins, index) for index in self.indexes]
            buffer = self._plugins.buffer_status
            if buffer.is_reload or buffer.is_unpublished or any(map(self._may_have_rows, histories)):
                self._starts_empty = False

    def _may_have_rows(self, history: SinkHistory) -> bool:
        """Check whether the sink may hold rows of an earlier, unpublished run, which this refresh does not replace.

        The run in the identity is compared too, because in a small run the sink may still have the earlier identity.
        """
        identity = None if history.run else decode_identity(history.identity)
        return identity is not None and (identity.has_stale_rows or identity.run != self._info.job.sink_run)

    async def find_removals(
        self, batch: Batch, result: Batch, rejected: int, unique_keys: Sequence[tuple[str, ...]]
    ) -> tuple[Batch, Batch | None]:
        """Find the rows that the sinks must remove because the transforms have dropped their new versions.

        Args:
            batch: The row batch as it was read.
            result: The row batch after the transforms.
            rejected: The number of records that the transforms have rejected.
            unique_keys: The unique keys of the source, besides its primary key.

        Returns:
            The result without the earlier versions of removed rows, and the row batch that removes them, if any.

        """
        if not batch.records:
            return result, None

        drops_rows = len(result.records) + rejected != len(batch.records)
        has_key = bool(batch.schema.key) and not self._is_unordered
        is_unique = has_key and any(self._is_covered(batch, key) for key in (batch.schema.key, *unique_keys))
        is_opaque = self._is_opaque(batch)
        # If the sink began empty and each row comes once, a dropped row has no earlier version there.
        may_remove = drops_rows and not (self._starts_empty and has_key)
        # An opaque transform is watched even if nothing is removed, to notice that it changes a key.
        needs_keys = may_remove or is_opaque
        if is_unique and not needs_keys:
            return result, None

        self._key = spell_names(result, self._key)
        stored = collect_row_keys(result.records, self._key)
        unwritten = stored - self._passed
        if not is_unique:
            self._track_shared_keys(batch, result, stored, has_key=has_key)
        if not needs_keys:
            return result, None

        keys = await self._transforms.run_steps(lambda: self._map_keys(batch, stored))
        if keys is None and drops_rows and not self._starts_empty and may_read_edits(self._info):
            self._report_stale_rows()
        if keys is None or not may_remove:
            return result, None

        gone = await self._find_gone_rows(batch, keys, stored, may_repeat=not has_key, has_rejected=bool(rejected))
        gone = await self._select_removable_keys(batch, keys, gone, has_key=has_key, is_unique=is_unique)
        if not gone:
            return result, None
        is_only_version = is_unique or not self._may_have_written(gone.keys() - unwritten)
        removal = replace(self._build_removal(batch, keys, gone.values()), is_only_version=is_only_version)
        if is_only_version and await self._has_only_other_rows(batch, removal):
            removal = replace(removal, hits_only_other_rows=True)
        return self._drop_earlier_versions(result, gone.keys() & stored), removal

    def _may_have_written(self, keys: set[RowKey]) -> bool:
        return len(self._passed) >= MAX_REMEMBERED_KEYS or not self._passed.isdisjoint(keys)

    async def _has_only_other_rows(self, batch: Batch, removal: Batch) -> bool:
        """Check that no stored row with one of these keys passes the filter, so that this job has written none of them.

        That is so if several jobs split one source by their filters. If it cannot be told, the answer is False, and a
        shared table reports a gap.
        """
        from node.execution.stages.stored_filters import StoredFilters

        filters = self._stored_filters or StoredFilters(self._plugins, self._transforms, self._name_stream(batch))
        self._stored_filters = filters
        try:
            if not (filters.can_judge_rows and await self._reads_shared_table()):
                return False
            keys = (record[name] for record in removal.records for name in self._key)
            if not all(isinstance(value, _PLAIN_CLASSES) for value in keys):
                return False

            (index,) = self.indexes
            wanted = [[to_json_value(record[name]) for name in self._key] for record in removal.records]
            async with contextlib.aclosing(read_rows_by_key(self._plugins, index, batch.stream, wanted)) as batches:
                async for rows in batches:
                    if rows.records and not await filters.drop_all_rows(rows):
                        return False
        except Permanent:  # the table cannot be read, for example because it does not exist yet
            return False
        return True

    async def _reads_shared_table(self) -> bool:
        """Check that there is one sink, that this node can read it, and that it has rows from elsewhere."""
        if self._is_shared is None:
            index, *others = self.indexes
            is_readable = self._info.get_sink_traits(index).has(Comparable) and not self._info.is_sink_remote(index)
            self._is_shared = is_readable and not others and (await self._plugins.read_sink_content(index)).is_foreign
        return self._is_shared

    def _track_shared_keys(self, batch: Batch, result: Batch, stored: set[RowKey], *, has_key: bool) -> None:
        """Remember the keys that are written, and whether several rows of the source were seen to share one."""
        has_distinct_rows = has_key or self._reads_tables
        if has_distinct_rows and (len(stored) < len(result.records) or stored & self._passed):
            self._plugins.binder.record_match(self._name_stream(batch), self._repeated_key)
        self._remember_keys(stored)

    async def _select_removable_keys(
        self, batch: Batch, keys: Batch, gone: dict[RowKey, int], *, has_key: bool, is_unique: bool
    ) -> dict[RowKey, int]:
        """Narrow the keys of dropped rows to those that the sinks must remove. Raises Doubt if rows share them.

        `has_key`: the source has a primary key. `is_unique`: the key of the sink is unique in the source.
        """
        if self._starts_empty:  # only what this shard has written can be stored
            gone = {row_key: index for row_key, index in gone.items() if row_key in self._passed}
        elif has_key:  # a key that this shard has written belongs to another row, which has passed the filter
            gone = {row_key: index for row_key, index in gone.items() if row_key not in self._passed}
        if not gone or is_unique:
            return gone

        if has_key:
            return await self._spare_other_rows(batch, keys, gone)
        if self._is_key_repeated(batch) and not self._asks_for_deletes:
            self._report_shared_key()
        return gone

    def _name_stream(self, batch: Batch) -> str:
        return self._info.stream_name or batch.stream

    def _is_key_repeated(self, batch: Batch) -> bool:
        return self._plugins.binder.is_bound(self._name_stream(batch), self._repeated_key)

    def _trace_fields(self, batch: Batch, names: tuple[str, ...]) -> list[str]:
        """Return the names of some fields after the transforms; `[]` if they may drop or change one."""
        stream = Stream(name=batch.stream, schema=Schema(batch.schema.fields, names))
        return streams.trace_source_key(stream, self._steps)[0]

    def _is_covered(self, batch: Batch, source_key: tuple[str, ...]) -> bool:
        """Check whether the key of the sink has all fields of a key of the source."""
        traced = set(map(str.casefold, self._trace_fields(batch, source_key)))
        return bool(traced) and traced <= set(map(str.casefold, self._key))

    async def _spare_other_rows(self, batch: Batch, keys: Batch, gone: dict[RowKey, int]) -> dict[RowKey, int]:
        """Return `gone` without the keys whose stored row is the copy of another source row than the dropped one.

        It reads those rows from the sink. If it cannot, it returns all of `gone`. Raises Doubt if keys are shared.
        """
        primary = self._trace_fields(batch, batch.schema.key)
        owners = await self._read_owners(batch.stream, keys, gone, primary)
        if owners is None:
            if self._is_key_repeated(batch):
                self._report_shared_key()
            elif not self._transforms.derives_key(batch, batch.schema.key, self._key):
                note = f"the key {', '.join(self._key)} has no unique index in the source, and is taken to be unique"
                self._plugins.notices.report(as_note(note))
            return gone

        dropped = collect_row_keys(keys.records, [*self._key, *primary])
        own = {row_key for row_key, owner in owners.items() if (*row_key, *owner) in dropped}
        if own and self._is_key_repeated(batch):
            self._report_shared_key()
        # A key without an owner has no stored row, so its removal cannot hit the copy of another row.
        return {row_key: index for row_key, index in gone.items() if row_key in own or row_key not in owners}

    async def _read_owners(
        self, stream: str, keys: Batch, gone: dict[RowKey, int], primary: Sequence[str]
    ) -> dict[RowKey, RowKey] | None:
        """Read the sink's rows with the keys in `gone`, and map each key to its row's primary key in the source.

        Returns None if no sink can be read, or if the primary keys are unknown or cannot be compared exactly.
        """
        names = [*self._key, *primary]
        records = take_records(keys.records, list(gone.values()))
        readable = [index for index in self.indexes if self._info.get_sink_traits(index).has(Comparable)]
        is_plain = all(isinstance(record.get(name), _PLAIN_CLASSES) for record in records for name in names)
        if not (primary and readable and is_plain):
            return None

        wanted = [[to_json_value(record[name]) for name in self._key] for record in records]
        owners = {}
        async with contextlib.aclosing(read_rows_by_key(self._plugins, readable[0], stream, wanted)) as batches:
            async for batch in batches:
                stored_key = spell_names(batch, self._key)
                stored_primary = spell_names(batch, primary)
                for row in select_fields(batch.records, [*stored_key, *stored_primary]):
                    if (row_key := extract_row_key(row, stored_key)) in gone:
                        if not all(isinstance(row.get(name), _PLAIN_CLASSES) for name in stored_primary):
                            return None
                        owners[row_key] = extract_row_key(row, stored_primary)
        return owners

    def _is_opaque(self, batch: Batch) -> bool:
        if not self._transforms.is_opaque:
            self._transforms.map_keys(replace(batch, records=[], schema=Schema()), probes=False)
        return self._transforms.is_opaque

    def _remember_keys(self, stored: set[RowKey]) -> None:
        if len(self._passed) < MAX_REMEMBERED_KEYS:
            self._passed |= stored
        else:
            self._starts_empty = False

    def _map_keys(self, batch: Batch, stored: set[RowKey]) -> Batch | None:
        """Return a row batch with the key that each record has after the transforms, ignoring their filters.

        Its `origins` are the indexes of the records in `batch`. Returns None if the keys are unknown. If a Python
        function or another opaque transform has changed a key, that is recorded for later runs.
        """
        binder = self._plugins.binder
        stream = self._name_stream(batch)
        if self._transforms.is_opaque and binder.is_bound(stream, _CHANGED_KEY):
            return None

        keys = self._transforms.map_keys(narrow_batch(batch, self._list_source_fields(batch)), probes=False).batch
        if not set(self._key) <= set(list_batch_fields(keys)):
            keys = self._transforms.map_keys(batch, probes=False).batch

        if self._transforms.is_opaque and not self._transforms.has_kept_keys(batch, keys, stored, self._key):
            binder.record_match(stream, _CHANGED_KEY)
            return None
        return keys if set(self._key) <= set(list_batch_fields(keys)) or not keys.records else None

    def _list_source_fields(self, batch: Batch) -> set[str]:
        """List the source fields that the key is probably made of.

        Only these are transformed to find the key, because another field may have a value that a cast rejects.
        """
        names = set(self._key)
        for plugin, options in reversed(self._steps):
            for name in list(names):
                with contextlib.suppress(LookupError):
                    names.add(plugin.source_field(options, name))
        return names | set(batch.schema.key)

    async def _find_gone_rows(
        self, batch: Batch, keys: Batch, stored: set[RowKey], *, may_repeat: bool, has_rejected: bool
    ) -> dict[RowKey, int]:
        """Return the keys whose latest records were dropped, each with its index in `keys`."""
        origins = keys.origins or ()
        versions = list(map(parse_version, self._list_versions(batch))) if self._is_unordered else []
        latest: dict[RowKey, int] = {}
        repeated = set()
        for index, record in enumerate(keys.records):
            if any(record.get(name) is None for name in self._key):
                continue
            row_key = extract_row_key(record, self._key)
            earlier = latest.setdefault(row_key, index)
            if earlier != index and may_repeat:
                repeated.add(row_key)
                is_late = versions and is_older(versions[origins[index]], versions[origins[earlier]])
                latest[row_key] = earlier if is_late else index

        gone = {row_key: index for row_key, index in latest.items() if row_key not in stored or row_key in repeated}

        # These records may have passed or have been rejected. Transforming them again tells which were dropped.
        unclear = [row_key for row_key in gone if has_rejected or row_key in stored]
        if unclear:
            records = take_records(batch.records, [origins[gone[row_key]] for row_key in unclear])
            again = await self._transforms.run_steps(
                lambda: self._transforms.apply_traced(replace(batch, records=records), DeadLetters("", secrets=set()))
            )
            for number in {*(again.batch.origins or ()), *again.rejected}:
                del gone[unclear[number]]
        return gone

    def _list_versions(self, batch: Batch) -> Sequence[object]:
        section = self._info.spec.incremental
        return list_values(batch.records, section.field) if section else ()

    def _drop_earlier_versions(self, result: Batch, gone: set[RowKey]) -> Batch:
        if not gone:
            return result
        keys = enumerate(select_fields(result.records, self._key))
        kept = [index for index, record in keys if extract_row_key(record, self._key) not in gone]
        return replace(result, records=take_records(result.records, kept))

    def _build_removal(self, batch: Batch, keys: Batch, indexes: Collection[int]) -> Batch:
        """Build the row batch that removes these keys.

        If the source may repeat keys, each comes with its version, so that an old record does not remove a newer row.
        """
        narrowed = narrow_batch(keys, self._key)
        records: list[Record] = [narrowed.records[index] for index in indexes]
        section = self._info.spec.incremental
        if section and self._is_unordered:
            versions = self._list_versions(batch)
            origins = [(keys.origins or ())[index] for index in indexes]
            field = self._info.trace_cursor_field() or section.field
            records = [{field: versions[origin]} | key for origin, key in zip(origins, records, strict=True)]
        return Batch(
            batch.stream,
            records,
            batch.start,
            batch.start,
            schema=Schema(narrowed.schema.fields, tuple(self._key)),
            removes=True,
        )

    def _report_shared_key(self) -> None:
        problem = (
            f"the key {', '.join(self._key)} is not unique in the source, and a row that the transforms now drop may "
            "remove the copy of another row"
        )
        remedy = 'choose a unique key, or set on_delete = "keep" in the sink'
        self._plugins.notices.report(KEY_COLLISION.attach(problem, remedy))

    def _report_stale_rows(self) -> None:
        problem = (
            "a row that the transforms now drop keeps its earlier version in the copy: the key of such a row is "
            "unknown, because a transform computes it"
        )
        remedy = 'compute the key with the transform `fields`, or set on_delete = "keep" in the sink'
        self._plugins.notices.report(UNAPPLIED_DELETES.attach(problem, remedy))


def follow_filtered_rows(plugins: JobPlugins, *, is_resumed: bool) -> list[FilteredRows]:
    """Return a `FilteredRows` for each distinct key of the sinks that upsert and may remove rows.

    It is `[]` unless the job is incremental and a transform may drop rows. `is_resumed` says that a sink has committed
    records of this shard.
    """
    info = plugins.info
    # A replay reads no new versions of rows, and a change stream makes its deletes in `change_transforms`.
    if info.job.mode != "incremental" or info.job.replay or info.follows_log:
        return []
    steps = info.bind_transforms()
    if all(plugin.describe_names(options).keeps_rows for plugin, options in steps):
        return []

    upserts = [(index, table) for index, table in enumerate(info.spec.sink) if table.get("mode") == "upsert"]
    indexes = group_pairs(
        (tuple(table["key"]), index) for index, table in upserts if table.get("key") and not keeps_rows(table)
    )
    return [FilteredRows(plugins, key, own, is_resumed=is_resumed) for key, own in indexes.items()]
