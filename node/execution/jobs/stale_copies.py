"""Finds the copies of tables that the source no longer has. They are never dropped unasked, so the user must be told.

A full `collect copy` keeps no state between calls. So the sink is asked which tables or folders the task has written.
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterator
from urllib.parse import unquote

from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import CollectError
from node.base.systems import find_table_option
from node.core.protocol.streams import narrow_job
from node.execution.host.plugins import JobPlugins
from node.spec import streams
from plugins.catalog.capabilities import ListsCopies, require_capability
from plugins.files.stores.address import open_store
from state.facts import StreamPlan


async def find_stale_copies(
    plugins: JobPlugins, index: int, *, present: Collection[str], stored: Collection[str] | None
) -> list[str]:
    """Return the streams that the task selects, and that have rows in one sink but are not `present` in the source.

    `stored`: the tables of the sink, if they are known. The sink is then not asked unless one of them may be stale.
    """
    table = streams.add_subfolder(plugins.info.spec.sink[index], plugins.info.registry)
    # A stream whose name differs from another only in case may be stored with a hash; see `assign_stream_labels`.
    known = {*present, *(f"{name}_{streams.hash_stream_name(name)}" for name in present)}

    if issubclass(plugins.read_sink_options(index)[0], ListsCopies):
        pattern = str(table.get(find_table_option(table["plugin"])))
        may_be_stale = stored is None or not known.issuperset(_extract_stream_names(pattern, stored))
        copies = await _list_copies(plugins, index) if STREAM_PLACEHOLDER in pattern and may_be_stale else ()
        names = set(_extract_stream_names(pattern, copies)) - known
    elif str(table.get("path")).rstrip("/").endswith(f"/{STREAM_PLACEHOLDER}"):
        folders = await _list_folders(plugins, index, str(table["path"]).rstrip("/").rpartition("/")[0])
        expected = {streams.name_stream_folder(table, name) for name in known}
        escape = streams.name_stream_folder(table, "/")[0]  # "/" becomes "%2F", or "~2F" in Delta Lake
        names = {unquote(folder.replace(escape, "%")) for folder in folders if folder not in expected}
    else:
        return []

    selected = [name for name in sorted(names) if not streams.merge_stream_rules(plugins.info.spec, name).skip]
    return [name for name in selected if await _has_own_rows(plugins, index, name)]


def _extract_stream_names(pattern: str, tables: Collection[str]) -> Iterator[str]:
    prefix, placeholder, suffix = pattern.partition(STREAM_PLACEHOLDER)
    for table in tables:
        if placeholder and table.startswith(prefix) and table.endswith(suffix):
            yield table.removeprefix(prefix).removesuffix(suffix)


async def _list_copies(plugins: JobPlugins, index: int) -> Collection[str]:
    async with plugins.open_sink(index) as sink:
        return await require_capability(sink, ListsCopies).list_copies(plugins.info.job.key.task)


async def _list_folders(plugins: JobPlugins, index: int, path: str) -> list[str]:
    with contextlib.suppress(CollectError, OSError):  # the task may be allowed to use only its own folders
        store = await open_store(plugins.prepare_sink(index)[1], path)
        with contextlib.closing(store):
            return await asyncio.to_thread(store.list_folders)
    return []


async def _has_own_rows(plugins: JobPlugins, index: int, name: str) -> bool:
    with contextlib.suppress(CollectError):  # the destination is of another kind, so it is not the task's
        narrowed = plugins.derive_plugins(narrow_job(plugins.info.job, StreamPlan(name), None))
        content = await narrowed.read_sink_content(index)
        return content.has_records and not content.is_foreign
    return False
