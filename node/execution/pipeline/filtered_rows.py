"""Finds the rows that have left the filter of an incremental task, so that they also leave its keyed copies.

An incremental run reads the new version of each changed row, but not the old one. So it cannot know whether a row that
the transforms drop has passed them before, and asks the sink to remove every such key. A first run has nothing stored
but what it writes itself, so it removes only those keys.

The key of a dropped row is found by applying the transforms without their filters. An opaque transform, such as a
Python function, is taken to leave the key as it is. Once it is seen to change one, the task remembers that, removes
nothing any more, and warns instead. A row that a transform rejects keeps its earlier version.

A source without a primary key may repeat a key, and then its latest version decides. If the source has another primary
key, several of its rows may share the key of the sink. A row that has passed is then never removed by the same shard.
"""

import contextlib
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from collect_node.plugin import Batch, Record, Schema, Stream
from collect_node.plugin.data import list_batch_fields
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.traced_transforms import (
    Identity,
    TracedTransforms,
    collect_identities,
    identify_record,
    narrow_batch,
    select_fields,
    take_records,
)
from node.execution.pipeline.versions import MAX_REMEMBERED_KEYS, is_older, list_values, parse_version
from node.spec import streams
from node.spec.effective import keeps_rows

_CHANGED_KEY = "(a transform changes the key)"
"""The name by which `BoundNames` remembers that for a stream."""


class FilteredRows:
    """Follows one key, which the sinks with these `indexes` upsert by."""

    def __init__(self, plugins: JobPlugins, key: Sequence[str], indexes: Sequence[int], *, is_resumed: bool) -> None:
        job = plugins.job
        self.indexes = indexes
        self._plugins = plugins
        self._key = plugins.drop_site_field(key)
        self._steps = [streams.bind_transform(plugins.registry, table) for table in plugins.spec.transform]
        self._transforms = TracedTransforms(plugins)
        self._is_unordered = plugins.registry.get_source(plugins.source).repeats_keys
        self._starts_empty = (job.replaces or (job.is_first_run and job.cursor is None)) and not is_resumed
        self._passed: set[Identity] = set()
        """The keys that this shard has written, where they matter."""

    async def open(self) -> None:
        await self._transforms.open()

    def find_removals(self, batch: Batch, result: Batch, rejected: int) -> tuple[Batch, Batch | None]:
        """Return the result without the earlier versions of removed rows, and the batch that removes them.

        `batch`: as it was read. `rejected`: how many of its records the transforms have rejected.
        """
        drops_rows = len(result.records) + rejected != len(batch.records)
        has_key = bool(batch.schema.key) and not self._is_unordered
        is_primary = has_key and self._is_primary_key(batch)
        is_opaque = self._is_opaque(batch)
        is_complete = self._starts_empty and has_key
        if not batch.records or (not is_opaque and (is_complete or (is_primary and not drops_rows))):
            return result, None
        self._spell_key(result)
        stored = collect_identities(result.records, self._key)
        if not is_primary:
            self._remember_keys(stored)
        if not (drops_rows or is_opaque):
            return result, None
        if (keys := self._map_keys(batch, stored)) is None:
            if drops_rows and not self._starts_empty:
                self._warn_of_stale_rows("the key of such a row is unknown, because a transform computes it")
            return result, None
        if is_complete or not drops_rows:
            return result, None
        gone = self._find_gone_rows(batch, keys, stored, may_repeat=not has_key, has_rejected=bool(rejected))
        if self._starts_empty:
            gone = {identity: index for identity, index in gone.items() if identity in self._passed}
        elif has_key:
            gone = {identity: index for identity, index in gone.items() if identity not in self._passed}
        if not gone:
            return result, None
        return self._drop_earlier_versions(result, gone.keys() & stored), self._build_removal(
            batch, keys, gone.values()
        )

    def _is_primary_key(self, batch: Batch) -> bool:
        traced, _ = streams.trace_source_key(Stream(name=batch.stream, schema=batch.schema), self._steps)
        return {*map(str.casefold, traced)} == {*map(str.casefold, self._key)}

    def _is_opaque(self, batch: Batch) -> bool:
        if not self._transforms.is_opaque:
            self._transforms.map_keys(replace(batch, records=[], schema=Schema()), probes=False)
        return self._transforms.is_opaque

    def _spell_key(self, result: Batch) -> None:
        """Many sinks ignore the case of a key."""
        names = list_batch_fields(result)
        spellings = {name.casefold(): name for name in names}
        self._key = [name if name in names else spellings.get(name.casefold(), name) for name in self._key]

    def _remember_keys(self, stored: set[Identity]) -> None:
        if len(self._passed) < MAX_REMEMBERED_KEYS:
            self._passed |= stored
        else:
            self._starts_empty = False

    def _map_keys(self, batch: Batch, stored: set[Identity]) -> Batch | None:
        """Return the key of each record after the transforms, with `origins`. None: it is unknown."""
        binder = self._plugins.binder
        stream = self._plugins.stream_name or batch.stream
        if self._transforms.is_opaque and binder.is_bound(stream, _CHANGED_KEY):
            return None
        keys = self._transforms.map_keys(narrow_batch(batch, self._list_source_fields(batch)), probes=False).batch
        if not {*self._key} <= {*list_batch_fields(keys)}:
            keys = self._transforms.map_keys(batch, probes=False).batch
        if self._transforms.is_opaque and not self._transforms.has_kept_keys(batch, keys, stored, self._key):
            binder.record_match(stream, _CHANGED_KEY)
            return None
        return keys if {*self._key} <= {*list_batch_fields(keys)} or not keys.records else None

    def _list_source_fields(self, batch: Batch) -> set[str]:
        """List the fields that the key is probably made of. Another field may have a value that a cast rejects."""
        names = {*self._key}
        for plugin, options in reversed(self._steps):
            for name in [*names]:
                with contextlib.suppress(LookupError):
                    names.add(plugin.source_field(options, name))
        return names | {*batch.schema.key}

    def _find_gone_rows(
        self, batch: Batch, keys: Batch, stored: set[Identity], *, may_repeat: bool, has_rejected: bool
    ) -> dict[Identity, int]:
        """Return the keys whose latest records were dropped, each with its index in `keys`."""
        origins = keys.origins or ()
        versions = [*map(parse_version, self._list_versions(batch))] if self._is_unordered else []
        latest: dict[Identity, int] = {}
        repeated = set()
        for index, record in enumerate(keys.records):
            if any(record.get(name) is None for name in self._key):
                continue
            earlier = latest.setdefault(identity := identify_record(record, self._key), index)
            if earlier != index and may_repeat:
                repeated.add(identity)
                is_late = versions and is_older(versions[origins[index]], versions[origins[earlier]])
                latest[identity] = earlier if is_late else index
        gone = {identity: index for identity, index in latest.items() if identity not in stored or identity in repeated}
        unclear = [identity for identity in gone if has_rejected or identity in stored]
        if unclear:
            records = take_records(batch.records, [origins[gone[identity]] for identity in unclear])
            again = self._transforms.apply_traced(replace(batch, records=records), DeadLetters("", secrets=set()))
            for number in {*(again.batch.origins or ()), *again.rejected}:
                del gone[unclear[number]]
        return gone

    def _list_versions(self, batch: Batch) -> Sequence[object]:
        section = self._plugins.spec.incremental
        return list_values(batch.records, section.field) if section else ()

    def _drop_earlier_versions(self, result: Batch, gone: set[Identity]) -> Batch:
        if not gone:
            return result
        keys = enumerate(select_fields(result.records, self._key))
        kept = [index for index, record in keys if identify_record(record, self._key) not in gone]
        return replace(result, records=take_records(result.records, kept))

    def _build_removal(self, batch: Batch, keys: Batch, indexes: Collection[int]) -> Batch:
        """Each key comes with its version, so that an old record does not remove a newer row; see `versions`."""
        narrowed = narrow_batch(keys, self._key)
        records: list[Record] = [narrowed.records[index] for index in indexes]
        section = self._plugins.spec.incremental
        if section and self._is_unordered:
            versions = self._list_versions(batch)
            origins = [(keys.origins or ())[index] for index in indexes]
            field = self._plugins.trace_cursor_field() or section.field
            records = [{field: versions[origin]} | key for origin, key in zip(origins, records, strict=True)]
        schema = Schema(narrowed.schema.fields, tuple(self._key))
        return Batch(batch.stream, records, batch.start, batch.start, schema=schema, removes=True)

    def _warn_of_stale_rows(self, reason: str) -> None:
        self._plugins.warn(
            f"a row that the transforms now drop keeps its earlier version in the copy: {reason}; compute the key with "
            'the transform `fields`, or set on_delete = "keep" in the sink'
        )


def follow_filtered_rows(plugins: JobPlugins, *, is_resumed: bool) -> list[FilteredRows]:
    """Return one object for each key of the sinks; none unless the job is an incremental upsert that may drop rows.

    `is_resumed`: a sink has committed records of this shard.
    """
    spec = plugins.spec
    if plugins.job.mode != "incremental" or plugins.job.letters or plugins.follows_log:
        return []
    steps = [streams.bind_transform(plugins.registry, table) for table in spec.transform]
    if all(plugin.describe_names(options).keeps_rows for plugin, options in steps):
        return []
    indexes: dict[tuple[str, ...], list[int]] = {}
    for index, table in enumerate(spec.sink):
        if table.get("mode") == "upsert" and table.get("key") and not keeps_rows(table):
            indexes.setdefault(tuple(table["key"]), []).append(index)
    return [FilteredRows(plugins, key, own, is_resumed=is_resumed) for key, own in indexes.items()]
