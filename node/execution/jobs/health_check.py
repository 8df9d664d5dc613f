"""Sends the first request of a task again, to see whether its server is up; see `node.core.scheduling.health_checks`.

The request obeys the rate limits and the network rules of its task. It bypasses caches, and its answer reaches no
transform and no sink.
"""

from collections.abc import Mapping
from typing import Any

from collect_node.plugin import CollectContext, Source
from collect_node.schema.spec import PluginTable
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream
from plugins.catalog.capabilities import ChecksFirstRequest, VisitsSites
from plugins.catalog.traits import get_traits, is_download

_NO_CACHE_HEADER = {"Cache-Control": "no-cache"}
"""Asks a proxy or a CDN to consult the server itself (RFC 9111, section 5.2.1.4)."""


def build_check_source(source: PluginTable) -> PluginTable:
    """Return the options with which a source reads as little as possible, and nothing from a cache."""
    options = _remove_cache(source)
    headers = options.get("headers", {})
    if "cache-control" not in map(str.lower, headers):
        options["headers"] = headers | _NO_CACHE_HEADER
    if get_traits(source).saves_downloads:
        options["max_pages"] = 1
    return options


def _remove_cache(endpoint: Mapping[str, Any]) -> dict[str, Any]:
    options = {name: value for name, value in endpoint.items() if name != "cache"}
    parent = options.get("parent")
    if isinstance(parent, list):
        options["parent"] = [_remove_cache(request) for request in parent]
    elif parent:
        options["parent"] = _remove_cache(parent)
    return options


async def run_health_check(plugins: JobPlugins) -> None:
    """Carry out a job that is a health check. Raises the error of the source."""
    async with plugins.open_source() as source:
        if isinstance(source, VisitsSites):
            source.join_list({})  # so it keeps no state, and the failure of its first page is an error
        await send_first_request(plugins, source)


async def send_first_request(plugins: JobPlugins, source: Source) -> None:
    """Request the first page from a source with the options of `build_check_source`. Raises its error."""
    options = plugins.info.spec.source
    request = plugins.build_request()
    shards = await source.plan(request)
    if not shards or is_download(options):  # the plan of a file has requested its first bytes
        return

    context = CollectContext(request=request, shard=shards[0], batch_records=1, is_preview=True)
    # With a parent, the first request would say nothing about the endpoint that has the rows.
    if isinstance(source, ChecksFirstRequest) and not options.get("parent"):
        await source.check_first_request(context)
        return

    batches = source.collect(context)
    try:
        await anext(batches, None)
    finally:
        await close_stream(batches)
