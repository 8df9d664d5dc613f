"""Decides when two jobs read the same source, and so share a bookmark in their sink.

A source is its server, database and table or query, or else its absolute path or URL, together with its transforms and
its cursor field. It does not matter how a job connects, or which other tables it copies. Two accounts of an API can
share a URL, so their credentials count too, unless the user has named the job.
"""

import functools
import hashlib
from collections.abc import Sequence
from typing import Any

from collect_node._data import ordering
from collect_node.plugin import Source
from collect_node.schema.spec import TaskSpec
from node.base.systems import find_table_option
from node.core.protocol.jobs import BookmarkDraft
from node.execution.checks.replaced_server import needs_server_id
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.bookmarks import hash_parts
from node.spec.connections import CONNECTION_KEYS
from node.spec.effective import drop_operational_options, keeps_rows
from node.spec.functions import get_function_name
from node.spec.masks import hides_cursor, hides_field, hides_values
from node.spec.model import split_path
from node.spec.stream_sources import has_endpoints
from node.spec.streams import choose_cursor_field, merge_stream_rules
from node.spec.write_modes import hash_filter
from plugins.catalog.capabilities import IdentifiesServer, ServerIdentity
from plugins.catalog.registry import PluginRegistry
from plugins.catalog.traits import get_traits
from plugins.shared.tables.names import ALL_SCHEMAS, split_name
from plugins.transforms.function_code import locate_function

_ITERATIONS = 20_000
"""The number of PBKDF2 iterations (RFC 8018), so that the digest in a sink does not help to guess a password."""


def can_keep_bookmarks(spec: TaskSpec, registry: PluginRegistry) -> bool:
    """Check whether the state of a task can be stored as bookmarks in its sink.

    Among others, that excludes a change stream, whose position is in its checkpoints, and a crawl, whose pages are in
    the cache of the node.
    """
    source = registry.get_source(spec.source["plugin"])
    if len(spec.sink) != 1 or spec.limit or spec.mode == "range" or spec.has_one_result:
        return False
    if source.captures_changes or source.compares_runs:
        return False
    return registry.get_sink(spec.sink[0]["plugin"]).keeps_bookmarks


async def draft_bookmarks(
    plugins: JobPlugins, source: Source, streams: Sequence[JobPlugins], *, is_named: bool, is_piped: bool
) -> dict[str, BookmarkDraft]:
    """Return a bookmark draft for each stream, by name. A draft identifies the source of its stream.

    Args:
        plugins: The plugins of the job.
        source: The open source.
        streams: The plugins of the job, narrowed to each stream.
        is_named: Whether the user has named the job. The credentials are then no part of the source's identity.
        is_piped: Whether the input comes from a pipe. Its path is then temporary, and is ignored.

    """
    if not has_endpoints(plugins.info.spec):
        return await _draft_for_source(plugins, source, streams, is_named=is_named, is_piped=is_piped)

    drafts: dict[str, BookmarkDraft] = {}
    for stream in streams:  # each endpoint is a source of its own
        async with stream.open_source() as endpoint:
            drafts |= await _draft_for_source(stream, endpoint, [stream], is_named=is_named, is_piped=is_piped)
    return drafts


async def _draft_for_source(
    plugins: JobPlugins, source: Source, streams: Sequence[JobPlugins], *, is_named: bool, is_piped: bool
) -> dict[str, BookmarkDraft]:
    table = plugins.info.undated.spec.source
    options = drop_operational_options(type(source), table)
    options = {name: value for name, value in options.items() if name not in (*CONNECTION_KEYS, *source.stream_filters)}
    if is_piped:
        options |= {"path": "", "folder": ""}
    elif function := get_function_name(table):
        options["function"] = locate_function(function, source.context.internal.functions)
    elif "path" in options and "://" not in str(options["path"]):
        # A link keeps its name, because it may lead to another file each day.
        root, relative = split_path(str(options["path"]))
        options["path"] = ascii((plugins.process_host.roots.folders[root] / relative).as_posix())

    connection = plugins.credentials.read_connection(table)
    tunnel = (connection and connection.info.ssh) or ""
    address = hash_parts(options.pop("url", ""), tunnel.rpartition("@")[2])
    server = await source.identify_server() if isinstance(source, IdentifiesServer) else ServerIdentity()
    common = [server.database or address, "" if is_named else _hash_account(table, source, address)]

    drafts = {}
    for stream in streams:
        place, steps, *reading = _describe_stream(stream, options, server.schema)
        spec = stream.info.undated.spec
        own_filter = hash_filter(spec) if keeps_rows(spec.sink[0]) else ""  # it leaves the other rows alone
        by_server = hash_parts(common, [place, steps, *reading])
        by_address = hash_parts(address, [place, steps, *reading])
        outlives_server = is_named and server.database and needs_server_id(stream.info)
        drafts[stream.info.stream_name] = BookmarkDraft(
            source=by_server,
            aliases=(by_server, by_address) if outlives_server else (),
            rows=hash_parts(common, place, own_filter) if spec.sink[0].get("mode") == "upsert" else "",
            transforms=hash_parts(steps),
            places=(address, hash_parts(server.instance)),
            is_hidden=await may_reveal_values(stream, source),
        )
    return drafts


def _describe_stream(stream: JobPlugins, options: dict[str, Any], default_schema: str) -> list[object]:
    """Return the settings that identify a stream, in the same form whether it is copied alone or with others.

    They are `[source options, transforms, mode, cursor field, start, stream filters]`.
    """
    info = stream.info.undated
    if info.stream_name:
        options = options | {find_table_option(info.source) or "stream": info.stream_name}
    if default_schema:
        place = (options.get("schema") or default_schema, options.get("table", ""))
        schema, table = split_name(place[1], default_schema) if place[0] == ALL_SCHEMAS else place
        options = options | {"schema": schema, "table": table}

    spec = info.task_spec
    field = choose_cursor_field(spec, merge_stream_rules(spec, info.stream_name))
    find = info.registry.get_transform
    steps = [drop_operational_options(find(step["plugin"]), step) for step in info.spec.transform]
    filters = [] if info.stream_name else [spec.streams, *map(spec.source.get, info.source_class.stream_filters)]
    start = spec.incremental and ordering.to_canonical(spec.incremental.start)
    return [options, steps, spec.mode, field, start, list(filter(None, filters))]


def _hash_account(table: dict[str, Any], source: Source, salt: str) -> str:
    is_http = str(table.get("url") or table.get("path")).startswith(("http://", "https://"))
    account = [sorted(source.context.internal.secrets), table.get("headers"), table.get("auth")]
    if not ((is_http or get_traits(table).runs_program or get_function_name(table)) and any(account)):
        return ""
    return hashlib.pbkdf2_hmac("sha256", hash_parts(account).encode(), salt.encode(), _ITERATIONS).hex()


async def may_reveal_values(stream: JobPlugins, source: Source) -> bool:
    """Check whether a stream's state may hold a masked or dropped value. File lists and offsets hold no row values."""
    info = stream.info
    spec = info.task_spec
    if not hides_values(spec) or info.spec.mode == "full" or (source.tracks_changes and not spec.incremental):
        return False
    if hides_cursor(spec, info.stream_name):
        return True
    # Besides the cursor, a source that `deduplicates_overlap` may save the keys of the rows near it, so that it does
    # not deliver them twice. If the sink merges rows by key, it notes no hidden key.
    if not source.deduplicates_overlap or info.may_repeat_rows:
        return False

    key = spec.source.get("key") or (await source.describe_stream(info.stream_name)).schema.key  # see `BoundaryState`
    is_hidden = functools.partial(hides_field, spec, info.stream_name)
    return not key or any(map(is_hidden, [key] if isinstance(key, str) else key))
