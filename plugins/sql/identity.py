"""Asks two databases whether they are the same one, which their addresses do not always show."""

import contextlib

from collect_node.plugin import PluginContext
from plugins.shared.network.endpoint_errors import blame_endpoint
from plugins.shared.tables.names import ALL_SCHEMAS, split_name
from plugins.sql.connection import connect_database


async def is_same_table(source: PluginContext, sink: PluginContext, names: tuple[str, str], schema: str | None) -> bool:
    """Check whether two names lead to one table. Nothing is created. Raises the errors of a connection.

    Args:
        source: The context of a source with `SqlOptions`.
        sink: The context of an SQL sink.
        names: The table of the source, and that of the sink. Empty names compare only the schemas.
        schema: The schema of the source's table; None for that of its connection.

    """
    sink_schema = sink.options.schema
    if schema == ALL_SCHEMAS and not names[0]:  # it includes every schema of the sink
        sink_schema = ALL_SCHEMAS

    source_url = source.options.parsed_url
    sink_url = sink.options.parsed_url
    if source_url.path and sink_url.path:
        with contextlib.suppress(OSError):
            is_same_file = source.roots.resolve(source_url.path).samefile(sink.roots.resolve(sink_url.path))
            return is_same_file and _find_file_schema(schema, names[0]) == _find_file_schema(sink_schema, names[1])
    if source_url.path or sink_url.path or source_url.dialect.port != sink_url.dialect.port:
        return False

    with blame_endpoint("source"):
        source_table_id = await _identify_source_table(source, schema, names[0])
    return bool(source_table_id) and source_table_id == await _identify_sink_table(sink, sink_schema, names[1])


def _find_file_schema(schema: str | None, name: str) -> str:
    return split_name(name, "main")[0] if schema == ALL_SCHEMAS else schema or "main"


async def is_other_place(source: PluginContext, sink: PluginContext) -> bool:
    """Check whether it is certain that no table of the sink is one of the source. See `is_same_table`."""
    source_url = source.options.parsed_url
    sink_url = sink.options.parsed_url
    if source_url.path or sink_url.path or source_url.dialect.port != sink_url.dialect.port:
        return False  # `is_same_table` needs no statement

    with blame_endpoint("source"):
        read = await _identify_source_table(source, source.options.schema, "")
    written = await _identify_sink_table(sink, sink.options.schema, "")
    if not (read and written):
        return False

    # The last part of a `ServerIdentity` is the schema. It only tells the two apart if both options name one.
    names_schemas = {source.options.schema, sink.options.schema}.isdisjoint({None, ALL_SCHEMAS})
    return read != written if names_schemas else read[:-1] != written[:-1]


async def _identify_source_table(context: PluginContext, schema: str | None, name: str) -> tuple[object, ...]:
    async with await connect_database(context) as db:
        return await db.catalog.identify_table(schema, name)


async def _identify_sink_table(context: PluginContext, schema: str | None, name: str) -> tuple[object, ...]:
    # No rows are read. With these settings, the pool has the connection that has just inspected the sink.
    with blame_endpoint("sink"):
        async with await connect_database(context, allow_hidden_rows=True) as db:
            return await db.catalog.identify_table(schema, name)
