"""Lists the keys of all rows of a source, as they are after the transforms.

The cursor, `incremental.start` and all filters are ignored, so that `on_delete` keeps a row which the source still has
but a filter, such as one for the last 30 days, no longer selects.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Callable, Collection, Sequence

from msgspec.structs import replace

from collect_node._plugin.copies import BATCH_RECORDS
from collect_node._plugin.data import list_batch_fields
from collect_node.plugin import Batch, CollectContext, Columns, Permanent, Source
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.bookmarks import hash_parts
from node.execution.pipeline.traced_transforms import TracedTransforms, narrow_batch
from node.execution.pipeline.versions import spell_names
from node.spec.connections import strip_connection_url
from node.spec.effective import deletes_rows, drop_operational_options
from plugins.catalog.capabilities import ListsKeys, require_capability

ReadRows = Callable[[Collection[str] | None, CollectContext], AsyncGenerator[Batch, None]]
"""A function that reads the given fields of all rows of one table, like `ListsKeys.read_fields`."""


class _UnknownKey(Permanent):
    """The key does not follow from the fields that were read."""


async def identify_source_server(plugins: JobPlugins, source: Source) -> None:
    """If a sink has `on_delete`, note digests of the source's server in `SourceFindings.server`.

    By them a later run notices that it reads from another server, and then deletes nothing.
    """
    info = plugins.info
    if isinstance(source, ListsKeys) and any(map(deletes_rows, info.spec.sink)):
        server = await source.identify_origin(info.stream_name)
        options = drop_operational_options(info.source_class, strip_connection_url(info.spec.source))
        parts = (server.database, options.get("url", ""), server.instance)
        plugins.source_findings.server = tuple(part and hash_parts(part) for part in parts)


async def read_source_keys(
    plugins: JobPlugins, source: Source, key: Sequence[str], read_rows: ReadRows | None = None
) -> AsyncGenerator[Batch, None]:
    """Yield row batches that have only the fields of the sink's key. A key may come twice.

    `read_rows` reads the table. By default, the stream of the job is read.

    Raises:
        Permanent: The key of some row is unknown, so the list is incomplete.

    """
    if read_rows is None:
        read_rows = functools.partial(require_capability(source, ListsKeys).read_fields, plugins.info.stream_name)
    read_keys = functools.partial(_read_keys, plugins, source, key, read_rows)

    try:
        async with contextlib.aclosing(read_keys(_list_inputs(plugins, key))) as batches:
            async for batch in batches:
                yield batch
    except _UnknownKey:  # a transform such as `flatten` does not tell which fields it needs
        async with contextlib.aclosing(read_keys(None)) as batches:
            async for batch in batches:
                yield batch


def _list_inputs(plugins: JobPlugins, key: Sequence[str]) -> set[str]:
    """List the names that the fields of the key and their inputs have at any step."""
    names = set(key)
    for plugin, options in reversed(plugins.info.bind_transforms()):
        computed = plugin.describe_names(options).computed
        for name in list(names):
            names.update(computed.get(name, ()))
            with contextlib.suppress(LookupError):
                names.add(plugin.source_field(options, name))
    return names - {""}


def build_full_context(plugins: JobPlugins, source: Source) -> CollectContext:
    """Build the context in which the source reads all rows, whatever the cursor of the job."""
    context = plugins.build_collect_context(type(source), None)
    request = replace(context.request, mode="full", since=None)
    return replace(context, request=request, batch_records=BATCH_RECORDS)


async def _read_keys(
    plugins: JobPlugins, source: Source, key: Sequence[str], read_rows: ReadRows, fields: Collection[str] | None
) -> AsyncGenerator[Batch, None]:
    transforms = TracedTransforms(plugins)
    await transforms.open()
    async with contextlib.aclosing(read_rows(fields, build_full_context(plugins, source))) as batches:
        async for batch in batches:
            if batch.rejected:
                raise Permanent("the key of a row in the source cannot be read; correct that row", code="key")
            if not batch.records:
                continue

            keys = batch
            if plugins.info.spec.transform:
                keys = await transforms.run_steps(functools.partial(_transform_keys, transforms, batch))
            names = spell_names(keys, key)
            # A document without the key was never stored, unless a transform gives it one.
            may_lack_key = not (source.declares_fields or plugins.info.spec.transform)
            if not (may_lack_key or _has_fields(keys, names)):
                raise _UnknownKey(
                    f"the key {', '.join(key)} does not follow from each row of the source; choose another key",
                    code="key",
                )
            yield narrow_batch(keys, names)


def _transform_keys(transforms: TracedTransforms, batch: Batch) -> Batch:
    keys = transforms.map_keys(batch, probes=False).batch
    if transforms.is_opaque:
        raise Permanent(
            "a function may change the key; use the transform `fields`, or set on_delete in a run without a cursor",
            code="key",
        )
    if len(set(keys.origins or ())) < len(batch.records):
        raise Permanent("a transform rejects the key of a row in the source; correct that row", code="key")
    return keys


def _has_fields(batch: Batch, names: Sequence[str]) -> bool:
    wanted = set(names)
    if isinstance(batch.records, Columns):
        return wanted <= set(list_batch_fields(batch))
    return all(wanted <= record.keys() for record in batch.records)
