"""What the node must know about a built-in plugin without importing it.

A command chooses options before it loads a driver, and a replica merges the edits of a task whose plugins it may lack.
So these traits are looked up by name. A trait that only a loaded plugin needs belongs on its class. A plugin of
another package has the defaults here, and describes itself with its class and its `System`.
"""

from collections.abc import Mapping
from typing import Any

import msgspec


class PluginTraits(msgspec.Struct, frozen=True, kw_only=True):
    """The traits that the source, the sink and the transform of one name share.

    Attributes:
        is_sql: It works on the tables of an SQL database.
        has_dialect: It does so through a dialect of `plugins.sql`, and so has `SqlOptions`.
        has_foreign_driver: It passes its URL to a third party's driver, which no network rule confines.
        has_schemas: Its tables are in schemas, whatever its URL.
        has_replication_slot: It reads a log through a replication slot, which may be temporary.
        has_safe_errors: Its errors about the server or a schema never quote a record.
        discovers_views: `discover` also returns views, which `list_streams` leaves out.
        stores_documents: The sink takes typed values, but has no columns whose types it would infer.
        has_optional_scopes: The sink keeps the rows of each target apart only if the task asks for that.
        is_file: It is a format of plain files.
        is_streamable: Its files can be printed one after the other, and still form a valid whole.
        reads_special_numbers: The source reads NaN and the infinities in JSON, which are texts unless rows are typed.
        escapes_formulas: The sink escapes the formulas in a single file, unless its option `exact` is set.
        has_sheets: One file holds several tables, of which the option `sheet` chooses one.
        is_lake: It is a format of tables that are folders.
        path_escape: The character that begins an escape in the folder name of a stream.
        is_api: It sends requests below a base URL, and cannot list streams.
        reads_web: It reads pages or feeds from the HTTP URLs that its options name.
        saves_downloads: With the option `download`, the source writes files.
        needs_queue: The source looks only at the queue that its option `queue` names.
        queue_options: The options in which the sink names a queue.
        has_hashes: The sink writes to a `hash` for each key, or to a `list` or a `stream`.
        may_be_trimmed: The server may drop messages before the source has read them.
        may_upsert: The sink is a program, which may upsert by a key of its own.
        is_synthetic: It reads or stores nothing outside the process.
        runs_program: The option `program` names a program in `[exec]`.
        has_config_schema: That program describes its `config` in a JSON Schema.
        runs_function: The option `function` names a Python function in `[exec]`.
        is_declarative: The options of the transform tell all that it does to a field.
        edits_fields: The transform has `mask`, `drop`, `keep` and `rename`.
        limits_fields: The transform has `fields` and `new_fields`.
        slow_imports: The modules that the sink imports late. A command loads them before it forks its workers.

    """

    is_sql: bool = False
    has_dialect: bool = False
    has_foreign_driver: bool = False
    has_schemas: bool = False
    has_replication_slot: bool = False
    has_safe_errors: bool = False
    discovers_views: bool = False
    stores_documents: bool = False
    has_optional_scopes: bool = False
    is_file: bool = False
    is_streamable: bool = False
    reads_special_numbers: bool = False
    escapes_formulas: bool = False
    has_sheets: bool = False
    is_lake: bool = False
    path_escape: str = "%"
    is_api: bool = False
    reads_web: bool = False
    saves_downloads: bool = False
    needs_queue: bool = False
    queue_options: tuple[str, ...] = ()
    has_hashes: bool = False
    may_be_trimmed: bool = False
    may_upsert: bool = False
    is_synthetic: bool = False
    runs_program: bool = False
    has_config_schema: bool = False
    runs_function: bool = False
    is_declarative: bool = False
    edits_fields: bool = False
    limits_fields: bool = False
    slow_imports: tuple[str, ...] = ()


class _TraitsByName(dict[str, PluginTraits]):
    def __missing__(self, name: str) -> PluginTraits:
        return PluginTraits()


TRAITS: Mapping[str, PluginTraits] = _TraitsByName(
    {
        **dict.fromkeys(("sql", "sqlite"), PluginTraits(is_sql=True, has_dialect=True)),
        "sqlalchemy": PluginTraits(is_sql=True, has_foreign_driver=True),
        "postgresql-changes": PluginTraits(has_schemas=True, has_replication_slot=True, has_safe_errors=True),
        "mysql-changes": PluginTraits(has_safe_errors=True),
        "mongodb": PluginTraits(discovers_views=True, stores_documents=True, has_optional_scopes=True),
        "kafka": PluginTraits(stores_documents=True),
        **dict.fromkeys(("avro", "lines", "xml"), PluginTraits(is_file=True)),
        "csv": PluginTraits(is_file=True, escapes_formulas=True),
        "json": PluginTraits(is_file=True, reads_special_numbers=True),
        "jsonl": PluginTraits(is_file=True, is_streamable=True, reads_special_numbers=True),
        "excel": PluginTraits(is_file=True, has_sheets=True),
        "parquet": PluginTraits(is_file=True, slow_imports=("plugins.files.formats.parquet_tables",)),
        "delta": PluginTraits(is_lake=True, path_escape="~"),
        "iceberg": PluginTraits(is_lake=True),
        "http": PluginTraits(is_api=True),
        "crawl": PluginTraits(reads_web=True, saves_downloads=True),
        "feed": PluginTraits(reads_web=True),
        "rabbitmq": PluginTraits(needs_queue=True, queue_options=("routing_key",)),
        "redis": PluginTraits(has_hashes=True, queue_options=("list", "stream")),
        "redis-stream": PluginTraits(may_be_trimmed=True),
        **dict.fromkeys(("bench", "discard"), PluginTraits(is_synthetic=True)),
        "airbyte": PluginTraits(runs_program=True, has_config_schema=True),
        "singer": PluginTraits(runs_program=True, has_config_schema=True, may_upsert=True),
        "exec": PluginTraits(runs_program=True),
        "python": PluginTraits(runs_function=True),
        "fields": PluginTraits(is_declarative=True, edits_fields=True),
        "schema": PluginTraits(is_declarative=True, limits_fields=True),
    }
)


def get_traits(table: Mapping[str, Any]) -> PluginTraits:
    """Return the traits of the plugin that a table of a task names. The table need not be valid."""
    return TRAITS[str(table.get("plugin"))]


def is_download(table: Mapping[str, Any]) -> bool:
    """Check whether the source of a task reads a file from a web server."""
    return get_traits(table).is_file and str(table.get("path")).startswith(("http://", "https://"))


def get_proxy_name(table: Mapping[str, Any]) -> str:
    """Return the option `proxy` of a source, or "". A third party's plugin may have its own option of that name."""
    name = table.get("proxy")
    if not isinstance(name, str):
        return ""
    traits = get_traits(table)
    return name if traits.is_api or traits.reads_web or traits.is_file else ""


def reserves_with_rate_key(table: Mapping[str, Any]) -> bool:
    """Check whether the rate of a source counts rows, but requests or calls if its task has a `rate_key`."""
    return is_download(table) or get_traits(table).runs_function
