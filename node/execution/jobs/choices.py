"""Finds the options that a source chooses by itself, so that the task written by `--save` can continue the command.

The saved task states options that the command has left open, so it would count as another source. It continues the
command's bookmark if the source, without these options, chooses exactly them. The bookmark then remembers that.
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.bookmarks import decode_bookmarks
from collect_node.plugin import CollectContext, Permanent, SinkHistory
from collect_node.schema.spec import PluginTable
from node.core.protocol.jobs import BookmarkDraft
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.planning import RunPlanner, StreamFailure, collects_several_streams, narrow_to_stream
from node.execution.jobs.source_identity import draft_bookmarks
from node.execution.pipeline.bookmarks import find_bookmark_key
from plugins.catalog.capabilities import ChoosesOptions, require_capability


def add_choices(table: PluginTable, chosen: dict[str, Any]) -> PluginTable:
    """Return the options of a source together with its `chosen_options`."""
    merged = dict(table)
    for name, value in chosen.items():
        merged[name] = table.get(name, {}) | value if isinstance(value, dict) else value
    return merged


async def read_stream_choices(plugins: JobPlugins) -> dict[str, dict[str, Any]]:
    """Return the chosen options of each stream. The only stream of a task has the name ""."""
    streams = [plugins]
    async with plugins.open_source() as source:
        if collects_several_streams(plugins.info, source):
            planner = RunPlanner(plugins, JobControl(), lambda error, _: StreamFailure(str(error)))
            plans = await planner.choose_streams(source)
            streams = [narrow_to_stream(plugins, plan) for plan in plans if not plan.status]
    return {stream.info.stream_name: await _read_choices(stream) for stream in streams}


async def _read_choices(plugins: JobPlugins) -> dict[str, Any]:
    request = plugins.build_request()
    async with plugins.open_source() as source:
        chooser = require_capability(source, ChoosesOptions)
        if shards := await source.plan(request):
            await chooser.make_choices(CollectContext(request=request, shard=shards[0], is_preview=True))
        return chooser.chosen_options


async def adopt_open_bookmark(
    stream: JobPlugins, draft: BookmarkDraft, history: SinkHistory, *, is_named: bool
) -> BookmarkDraft:
    """Return the bookmark draft with which a saved task continues the command that it was saved from.

    The task states source options that the command left for the source to choose, so their bookmarks have different
    keys. If the sink has no bookmark of such a command, `draft` is returned unchanged.
    """
    info = stream.info
    plugin = info.source_class
    bookmarks = decode_bookmarks(history.bookmarks)
    if not issubclass(plugin, ChoosesOptions) or not bookmarks or draft.source in bookmarks:
        return draft

    aliases = (draft.source,)
    adopted = find_bookmark_key(history, replace(draft, aliases=aliases))
    for table in plugin.list_open_forms(info.spec.source):
        spec = replace(info.spec, source=table, streams={})
        command = stream.derive_plugins(replace(info.job, spec=msgspec.json.encode(spec), stream=None))
        try:
            async with command.open_source() as source:
                drafts = await draft_bookmarks(command, source, [stream], is_named=is_named, is_piped=False)
            earlier = drafts[info.stream_name]
            if earlier.source not in bookmarks:
                continue
            if earlier.source == adopted or add_choices(table, await _read_choices(command)) == info.spec.source:
                return replace(earlier, aliases=aliases)
        except Permanent:  # the source does not work without these options
            continue
    return draft
