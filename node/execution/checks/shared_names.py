"""Checks the names that a task gives for several tables or shards, before any is read. `binding` has the rules.

A name for several tables must match in at least one. The mesh remembers the match, so later runs read no sample.
"""

import contextlib
from collections.abc import AsyncGenerator, Sequence

from msgspec.structs import replace

from collect_node._plugin.changes import ChangeContext
from collect_node.grouping import group_pairs
from collect_node.plugin import Batch, CollectContext, CollectRequest, FollowsLog, Permanent, Schema, ShardPlan, Source
from collect_node.schema.spec import PluginTable
from node.execution.host.binding import SINK, FieldUse, explain_missing_field, has_match, suggest_name
from node.execution.host.job_info import list_table_transforms
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream
from node.execution.pipeline.transforms import ShardTransforms, check_batch_type
from node.spec import streams
from node.spec.stream_patterns import is_stream_pattern
from plugins.shared.tables.names import matches_name

MAX_SAMPLED_SHARDS = 16
_TABLES = "\0tables"
"""The key of `BoundNames.bound` under which the names of tables are kept. No stream has this name."""


async def bind_shared_names(plugins: JobPlugins, tables: Sequence[str] | None = None) -> None:
    """Match the names that a task gives for several tables with the source, and record the matches in `plugins.binder`.

    It may read samples. Raises Permanent for a name that matches in no table. `tables` are the tables that the source
    selects, if they are known.
    """
    if plugins.info.job.replay:
        return
    search = _NameSearch(plugins)
    async with contextlib.AsyncExitStack() as search.stack:
        await search.bind_excluded_tables()
        await search.bind_followed_patterns()
        if plugins.binder.has_several_streams and (tables is not None or not search.has_bound_all()):
            listed = await search.list_tables() if tables is None else tables
            search.bind_named_tables(listed)
            await search.bind_fields(listed)


class _NameSearch:
    """Searches the tables of a source for names that have not matched yet. It opens its own source, if it needs one."""

    stack: contextlib.AsyncExitStack

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self._info = plugins.info
        self._binder = plugins.binder
        self._source: Source | None = None
        self._tables: list[str] | None = None

    async def _open_source(self) -> Source:
        if self._source is None:
            self._source = await self.stack.enter_async_context(self._plugins.open_source())
        return self._source

    async def list_tables(self) -> list[str]:
        if self._tables is None:
            source = await self._open_source()
            if isinstance(source, FollowsLog):
                self._tables = list((await source.preview_changes(self._build_change_context())).keys)
            else:
                self._tables = await source.list_streams()
        return self._tables

    def _build_change_context(self) -> ChangeContext:
        source = self._info.source_class
        return replace(self._plugins.build_collect_context(source, None).changes, refuses_tables=False)

    def has_bound_all(self) -> bool:
        """Check whether every name has matched already, so that the tables need not be listed."""
        binder = self._binder
        known = [name for name in binder.list_bound_streams() if name != _TABLES]
        tables = [*self._list_hiding_patterns(), *(names.stream for names in binder.transforms if names.stream)]
        has_tables = all(binder.is_bound(_TABLES, name) for name in tables)
        return has_tables and not self._find_unbound_uses([*known, *binder.spec.streams, ""])

    async def bind_excluded_tables(self) -> None:
        """Raise Permanent if `exclude` names an unknown table, because a misspelt name would let its table be copied.

        Each match is recorded, so that the table may disappear later.
        """
        binder = self._binder
        _, excluded = streams.list_stream_filters(binder.spec.source, self._info.source_class)
        unbound = [name for name in excluded if not (is_stream_pattern(name) or binder.is_bound(_TABLES, name))]
        if not unbound:
            return
        source = await self._open_source()
        existing = await source.list_all_streams()
        if existing is None:
            return

        for name in unbound:
            if name not in existing:
                remedy = f'For a table that comes later, use a wildcard: "{name}*"'
                message = f"has no table {name!r}, which exclude names; {suggest_name(name, existing)} {remedy}"
                raise Permanent(message, code="options")
            binder.record_match(_TABLES, name)

    async def bind_followed_patterns(self) -> None:
        """Record the table patterns of a change stream that match a table, and raise Permanent for one that does not.

        Other sources check their patterns when a run is planned.
        """
        binder = self._binder
        source = self._info.source_class
        if not source.captures_changes:
            return
        wanted, _ = streams.list_stream_filters(binder.spec.source, source)
        # An explicit `skip = false` selects tables too. `collect copy --table` writes its patterns that way.
        wanted += [name for name, rule in binder.spec.streams.items() if rule.skip is False]
        unbound = [name for name in wanted if is_stream_pattern(name) and not binder.is_bound(_TABLES, name)]
        if not unbound:
            return
        plugin = await self._open_source()
        existing = await plugin.list_all_streams()
        # The source cannot tell which tables exist.
        if existing is None:
            return

        for pattern in unbound:
            if not any(matches_name(pattern, name) for name in existing):
                raise Permanent(f"has no table {pattern!r}; {suggest_name(pattern, existing)}", code="options")
            binder.record_match(_TABLES, pattern)

    def _list_hiding_patterns(self) -> list[str]:
        def hides_fields(table: PluginTable) -> bool:
            plugin, options = streams.bind_transform(self._info.registry, table)
            return plugin.describe_names(options).hides

        rules = self._binder.spec.streams.items()
        return [name for name, rule in rules if is_stream_pattern(name) and any(map(hides_fields, rule.transform))]

    def bind_named_tables(self, tables: Sequence[str]) -> None:
        """Raise Permanent if a transform's `stream`, or a pattern in `[streams]` that hides a field, matches no table.

        The matches are recorded. A pattern that has matched before need not match again.
        """
        binder = self._binder
        for name in filter(None, (names.stream for names in binder.transforms)):
            if name not in tables:
                raise Permanent(
                    f"has no table {name!r}, which `stream` of a transform names; {suggest_name(name, tables)}",
                    code="options",
                )
            binder.record_match(_TABLES, name)
        for pattern in self._list_hiding_patterns():
            if any(matches_name(pattern, name) for name in tables):
                binder.record_match(_TABLES, pattern)
            elif not binder.is_bound(_TABLES, pattern):
                raise Permanent(
                    f"no table matches {pattern!r}, whose fields [streams] hides; {suggest_name(pattern, tables)}",
                    code="options",
                )

    def _find_unbound_uses(self, tables: Sequence[str]) -> dict[tuple[str, str], list[tuple[str, FieldUse]]]:
        """Map each option and name that has matched in none of these tables to its uses, with their tables."""
        uses = group_pairs(
            ((use.option, use.name), (table, use))
            for table in tables
            for use in self._binder.describe_stream(table).uses
            if use.is_shared
        )
        return {
            key: places
            for key, places in uses.items()
            if not any(self._binder.is_bound(table, use.name) for table, use in places)
        }

    async def bind_fields(self, tables: Sequence[str]) -> None:
        spec = self._binder.spec
        selected = [name for name in tables if not streams.merge_stream_rules(spec, name).skip]
        samples: dict[str, dict[int, list[str]]] = {}
        for (_, name), places in self._find_unbound_uses(selected).items():
            seen: set[str] = set()
            for table, use in places:
                if table not in samples:
                    samples[table] = await self._list_step_fields(table)
                fields = samples[table].get(use.step, ())
                seen.update(fields)
                if has_match(use, fields):
                    self._binder.record_match(table, name)
                    break
            else:
                if seen:  # empty collections prove nothing
                    raise explain_missing_field(places[0][1], "no table has", seen)

    async def _list_step_fields(self, table: str) -> dict[int, list[str]]:
        """Map the index of each transform of a table to the fields that it gets, and `SINK` to the final fields."""
        try:
            sample = await self._read_sample(table)
        except Permanent:  # the run of this table reports it
            return {}
        if sample is None:
            return {}
        spec = self._binder.spec
        transforms = ShardTransforms(
            self._plugins.derive_for_spec(replace(spec, transform=list_table_transforms(spec, table)))
        )
        await transforms.open()
        *received, result = await transforms.list_step_fields(sample)
        return {**dict(enumerate(received)), SINK: result}

    async def _read_sample(self, table: str) -> Batch | None:
        """Return the schema of a table if that is enough, or else its first records. None: it has neither."""
        await self.list_tables()
        source = await self._open_source()
        if isinstance(source, FollowsLog):
            context = CollectContext(
                request=self._plugins.build_request(),
                shard=ShardPlan(key="0"),
                changes=self._build_change_context(),
                is_preview=True,
            )
            pages = [page async for page in source.preview_table(table, context)]
            return pages[0] if pages and (pages[0].records or source.declares_fields) else None
        schema = (await source.describe_stream(table)).schema
        if all(self._binder.has_closed_schema(table, use, schema) for use in self._binder.describe_stream(table).uses):
            return Batch(table, [], None, None, schema=schema)
        return await read_first_records(self._plugins, source, table) or Batch(table, [], None, None, schema=schema)


async def read_first_records(plugins: JobPlugins, source: Source, table: str) -> Batch | None:
    key = plugins.info.job.key
    request = CollectRequest(task=key.task, run=key.run, stream=table, hints={"shards": 1})
    for shard in await source.plan(request):
        if batch := await _read_first_batch(source, replace(request, schema=source.schema), shard):
            return batch
    return None


async def _read_first_batch(source: Source, request: CollectRequest, shard: ShardPlan) -> Batch | None:
    context = CollectContext(request=request, shard=replace(shard, snapshot=None), is_preview=True)
    async with contextlib.AsyncExitStack() as stack:
        batches = source.collect(context)
        stack.push_async_callback(close_stream, batches)
        async for batch in batches:
            check_batch_type(batch)
            if batch.records:
                return batch
    return None


async def bind_sampled_names(plugins: JobPlugins, shards: Sequence[ShardPlan], schema: Schema) -> None:
    """Match the task's field names with a sample from several shards, because one small shard may lack a field.

    Matches are recorded in `plugins.binder`. Raises Permanent for a required name that no sampled record has. `schema`
    is what the plan has inferred; records are read only for the names that it lacks, such as nested ones.
    """
    binder = plugins.binder
    if not (binder.is_needed and schema.fields):
        return
    stream = plugins.info.stream_name or plugins.info.stream_label
    missing = {use: set[str]() for use in binder.list_sampled_uses(stream, schema)}
    if not missing:
        return

    transforms = ShardTransforms(plugins)
    await transforms.open()
    has_records = False
    async with contextlib.aclosing(_iter_samples(plugins, stream, shards, schema)) as samples:
        async for sample in samples:
            has_records = has_records or bool(sample.records)
            fields = await transforms.list_step_fields(sample)
            for use in list(missing):
                missing[use].update(fields[use.step])
                if has_match(use, missing[use]):
                    binder.bind_field(stream, use, missing.pop(use))
            if not missing:
                return

    # An empty source does not prove that a field is absent. Otherwise this raises for the names that must match.
    if has_records:
        for use, seen in missing.items():
            binder.bind_field(stream, use, seen)


async def _iter_samples(
    plugins: JobPlugins, stream: str, shards: Sequence[ShardPlan], schema: Schema
) -> AsyncGenerator[Batch, None]:
    """Yield the schema alone, and then the first records of some shards."""
    yield Batch(stream, [], None, None, schema=schema)
    request = replace(plugins.build_request(), schema=schema)
    async with plugins.open_source() as source:
        for shard in shards[:: 1 + len(shards) // MAX_SAMPLED_SHARDS]:
            if batch := await _read_first_batch(source, request, shard):
                yield batch
