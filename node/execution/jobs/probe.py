"""Tests a named connection: connects, signs in, and lists the tables, collections or files. It reads no records."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, cast

import msgspec
from msgspec.structs import replace

from collect_node._data.types import INTEGER_RANGES
from collect_node._plugin.changes import ChangeContext
from collect_node.plugin import CollectError, FollowsLog, Permanent, PluginContext, Stream, Verifiable
from collect_node.schema.connections import ConnectionInfo, ConnectionStream, ConnectionTest
from collect_node.schema.spec import PluginTable, TaskSpec
from node.core.protocol.jobs import CONNECTION_TEST, Job, JobKey, JobKind
from node.execution.host.plugins import JobPlugins
from node.spec.addresses import choose_change_source
from node.spec.connections import PROXY_PROBE_URL, build_probe_table, choose_probe_role
from plugins.catalog.capabilities import require_capability
from plugins.catalog.traits import TRAITS
from plugins.shared.reading.row_security import HIDDEN_ROWS

if TYPE_CHECKING:
    from plugins.sql.reading.source import SqlSource

PROBE_TIMEOUT = 15.0
"""The seconds that a connection test may take. The answer must come before a client gives up."""
CHANGES_TIMEOUT = 2.0
MAX_STREAMS = 5000
LIST = "list-streams"
"""The `shard` in the key of a job of the kind "try" that also lists the streams of a connection."""
FIND_TLS = "find-tls"
"""The `shard` in the key of a job of the kind "try" that only finds the strongest `tls` of a database."""
TLS_TIMEOUT = 5.0
"""The seconds that such a job may take. The user who adds a connection waits for it."""
MAX_CURSORS = 12
MAX_COUNTED_ROWS = 1_000_000
COUNT_TIMEOUT = 4.0
_UNREADABLE = {"permission": "the user may not read it", HIDDEN_ROWS: "row-level security hides some of its rows"}
_CHANGE_TIME = re.compile(
    r"(last|date|time|row|system)*(updated?|modified|changed|modstamp|mtime)(at|on|date|time|timestamp|ts|utc)*"
)
"""Names such as `updated_at` and `LastModifiedDate`, in lower case and without underscores."""


def build_probe_job(
    info: ConnectionInfo, run: str = "try", *, isolated: bool = False, streams: bool, schema: str = ""
) -> Job:
    table = build_probe_table(info, schema)
    role = choose_probe_role(info)
    job = build_table_probe_job(table, role, run=run, tenant=info.tenant, isolated=isolated)
    return replace(job, key=JobKey("try", run, JobKind.TRY, LIST)) if streams else job


def build_tls_probe_job(info: ConnectionInfo, run: str = "try", *, isolated: bool = False) -> Job:
    job = build_probe_job(info, run, isolated=isolated, streams=False)
    return replace(job, key=JobKey("try", run, JobKind.TRY, FIND_TLS))


def build_table_probe_job(table: PluginTable, role: str, *, run: str, tenant: str, isolated: bool) -> Job:
    """Build the job that tests the connection of a plugin with these options. `role` is "source" or "sink"."""
    spec = TaskSpec(source=table, sink=[], tenant=tenant, isolated=isolated)
    if role == "sink":
        spec = replace(spec, source={"plugin": "bench"}, sink=[table])
    return Job(
        key=JobKey("try", run, JobKind.TRY, CONNECTION_TEST),
        tenant=tenant,
        spec=msgspec.json.encode(spec),
        token=(0, "", 0),
    )


def get_probed_table(spec: TaskSpec) -> PluginTable:
    """Return the options of the source or sink that is tested, from the spec of a job of `build_probe_job`."""
    return spec.sink[0] if spec.sink else spec.source


async def probe_connection(plugins: JobPlugins) -> ConnectionTest:
    """Test the connection of a job from `build_probe_job`, and list its streams if asked. Raises plugin errors."""
    info = plugins.info
    if info.job.key.shard == FIND_TLS:
        return ConnectionTest(tls=await _find_tls(plugins))

    traits = TRAITS[info.source]
    lists = info.job.key.shard == LIST
    # The job has a sink only if the connection is probed as one; see `build_probe_job`.
    if lists and info.spec.sink:
        raise Permanent("cannot list its tables, because its system has no source", code="options")
    if lists and (traits.is_api or traits.needs_queue):
        raise Permanent("cannot list its tables; name one in a task, and run `collect try`", code="options")

    async with limit_probe():
        if info.spec.sink:
            return ConnectionTest(note=await _probe_sink(plugins))
        if info.spec.source.get("url") == PROXY_PROBE_URL:
            await _sign_in_to_proxy(plugins.prepare_source()[1])
            return ConnectionTest()
        if traits.is_api and "connection" not in info.spec.source:  # there is no login to test
            await _reach_web_server(plugins.prepare_source()[1])
            return ConnectionTest()
        if traits.is_api:
            return ConnectionTest(note=await _request_base_url(plugins.prepare_source()[1]))
        if traits.is_file:
            listing = ConnectionTest(streams=await _list_objects(plugins.prepare_source()[1]))
        else:
            listing, _ = await list_streams(plugins, in_detail=lists)

    note = f"only the first {MAX_STREAMS:,} are listed" if len(listing.streams) > MAX_STREAMS else ""
    if lists:
        return replace(listing, streams=listing.streams[:MAX_STREAMS], note=note)
    return ConnectionTest(note=await _describe_change_capture(plugins), read_only=listing.read_only)


@contextlib.asynccontextmanager
async def limit_probe(seconds: float = 0) -> AsyncIterator[None]:
    """Raise Permanent if the block takes longer than `seconds`, by default `PROBE_TIMEOUT`."""
    seconds = seconds or PROBE_TIMEOUT
    try:
        async with asyncio.timeout(seconds) as limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise Permanent(f"no answer within {seconds:g} seconds; check host and port", code="timeout") from None


async def _find_tls(plugins: JobPlugins) -> str:
    from plugins.sql.connection import find_strongest_tls

    async with limit_probe(TLS_TIMEOUT):
        return await find_strongest_tls(plugins.prepare_source()[1])


async def _probe_sink(plugins: JobPlugins) -> str:
    """Have the sink describe its destination, which changes nothing there. Returns "", or a note if it cannot."""
    sink_class, _ = plugins.prepare_sink(0)
    await plugins.read_sink_content(0)
    return "" if issubclass(sink_class, Verifiable) else "its sink has started, but has not looked at any table"


async def _describe_change_capture(plugins: JobPlugins) -> str:
    """Say that the changes of a database can be followed; "" if they cannot, or if that is not quickly known."""
    info = plugins.info
    connection = plugins.credentials.read_connection(info.spec.source)
    plugin = connection and choose_change_source({"plugin": info.source, "url": connection.info.url})
    if plugin:
        table = {option: value for option, value in info.spec.source.items() if option != "table"}
        spec = replace(info.spec, source=table | {"plugin": plugin})
        with contextlib.suppress(CollectError, TimeoutError):
            async with asyncio.timeout(CHANGES_TIMEOUT), plugins.derive_for_spec(spec).open_source() as source:
                await require_capability(source, FollowsLog).preview_changes(ChangeContext())
                return f"its changes can be followed with {plugin}"
    return ""


async def list_streams(plugins: JobPlugins, *, in_detail: bool) -> tuple[ConnectionTest, dict[str, Stream]]:
    """Describe the streams of the source. Also returns them by name, as the source has discovered them."""
    traits = TRAITS[plugins.info.source]
    async with plugins.open_source() as source:
        try:
            discovered = await source.discover()
        except Permanent as error:
            server_message = str(error.__cause__ or "")
            if not traits.needs_queue or source.options.queue not in server_message:
                raise
            return ConnectionTest(), {}  # the server has let us look for the queue

        listing = ConnectionTest(streams=list(map(_describe_stream, discovered)))
        if not source.discovers:  # the default has not connected
            await source.check_connection()

        if in_detail and traits.has_dialect:
            await _add_sql_details(listing, cast("SqlSource", source))
        elif traits.has_dialect:
            with contextlib.suppress(CollectError):  # a server that only resembles PostgreSQL
                listing.read_only = await cast("SqlSource", source).explain_read_only()
        # This source discovers views too, but `list_streams` leaves them out.
        elif in_detail and traits.discovers_views and listing.streams:
            collections = set(await source.list_streams())
            for stream in listing.streams:
                stream.skipped = "" if stream.name in collections else "it is a view"
    return listing, {stream.name: stream for stream in discovered}


def _describe_stream(stream: Stream) -> ConnectionStream:
    """Describe a discovered stream, with its key and the fields that could be its cursor.

    Only a modification time is proposed as the cursor. With an id or a creation time, updates would be missed.
    """
    fields = stream.schema.fields
    key = list(stream.schema.key)
    times = [field.name for field in fields if field.type.kind in ("timestamp", "datetime")]
    others = [field.name for field in fields if field.type.kind == "date" or field.type.kind in INTEGER_RANGES]
    cursor = next((name for name in times if _CHANGE_TIME.fullmatch(name.lower().replace("_", ""))), None)
    return ConnectionStream(
        name=stream.name,
        records=stream.records,
        key=key,
        cursor=cursor,
        cursors=sorted([*times, *others], key=lambda name: name != cursor)[:MAX_CURSORS],
    )


async def _add_sql_details(listing: ConnectionTest, source: "SqlSource") -> None:
    """Add the other schemas. As time allows, find the tables that may not be read, and count those without estimate."""
    listing.schemas = await source.list_other_schemas()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(COUNT_TIMEOUT):
            sizes: dict[str, int] = {}
            with contextlib.suppress(CollectError):
                sizes = await source.measure_tables()
            for stream in listing.streams:
                stream.bytes = sizes.get(stream.name)
                try:
                    count = await source.count_small_table(stream.name, 0 if stream.records else MAX_COUNTED_ROWS)
                    stream.records = stream.records or count
                except CollectError as error:
                    stream.skipped = _UNREADABLE.get(error.code, "")


async def _reach_web_server(context: PluginContext) -> None:
    """Send a HEAD request. Raises Permanent unless the server answers, with whatever status."""
    import aiohttp
    from yarl import URL

    from plugins.http.exchange import exchange_request
    from plugins.http.fetch import read_body
    from plugins.http.request import HttpRequest
    from plugins.http.session import require_session

    request = HttpRequest(method="HEAD", url=URL(context.options.url), headers={}, timeout=PROBE_TIMEOUT)
    try:
        await exchange_request(require_session(context), request, read_body)
    except (aiohttp.ClientError, OSError) as error:
        raise Permanent(f"{context.options.url} does not answer", code="connection") from error


async def _sign_in_to_proxy(context: PluginContext) -> None:
    """Send a request for a host that does not exist. Raises CollectError if the proxy is down or refuses the login."""
    import aiohttp

    try:
        await _reach_web_server(context)
    except Permanent as error:
        has_proxy_answered = isinstance(error.__cause__, aiohttp.ClientConnectionError)
        if not has_proxy_answered:
            raise


async def _request_base_url(context: PluginContext) -> str:
    """Request the base URL of an API. Returns "", or a note if the answer does not prove the credentials.

    Many APIs have nothing there, so only the statuses 401, 403 and 5xx raise Permanent.
    """
    from plugins.http.client import HttpClient
    from plugins.http.request import HttpRequest
    from plugins.http.template import render_params, render_template
    from plugins.http.urls import parse_url, set_params

    options = context.options

    def build_request(credentials: Any) -> HttpRequest:
        values = {"token": credentials.token if credentials else None}
        return HttpRequest(
            method="GET",
            url=set_params(parse_url(options.url), render_params(options.params, values)),
            headers={**(credentials.headers if credentials else {}), **render_template(options.headers, values)},
        )

    response = await HttpClient(context, options.auth).send_request(build_request)
    if response.status in (401, 403) or response.status >= 500:
        raise Permanent(response.summary, code="http")
    if response.status >= 400:
        return f"the base URL answers {response.status}, which does not prove the credentials"
    return ""


async def _list_objects(context: PluginContext) -> list[ConnectionStream]:
    from plugins.files.stores.address import open_location

    with contextlib.closing(await open_location(context)) as location:
        return [ConnectionStream(name=name) for name in await asyncio.to_thread(location.list_names, MAX_STREAMS + 1)]
