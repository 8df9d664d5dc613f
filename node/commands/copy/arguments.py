"""Turns the arguments of `collect copy` into a task, and writes that task as a file for a mesh."""

import copy
import dataclasses
import os
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from msgspec.structs import replace

from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node._plugin.tree import get_fixed_prefix, is_pattern
from collect_node.platform.paths import has_drive
from collect_node.plugin import Source
from collect_node.schema.channel import parse_caller_address
from collect_node.schema.connections import NAME_PATTERN, ConnectionSpec
from node.base.systems import find_table_option, load_systems
from node.commands.copy.change_events import choose_event_source
from node.commands.copy.files import detect_database_format, detect_lake_format, detect_member_format, hash_value
from node.commands.copy.folders import explain_folder, is_local_folder, list_table_folders, locate_manifest
from node.commands.copy.functions import add_functions, is_function_address
from node.commands.copy.proxies import resolve_proxies
from node.commands.copy.samples import apply_limit
from node.commands.logins.local_connections import check_local_connection, find_connection
from node.commands.logins.passwords import complete_connection
from node.commands.terminal.failures import UsageError
from node.commands.terminal.inputs import parse_value
from node.spec import addresses
from node.spec.addresses import has_schemas
from node.spec.connections import BASE_SCHEMES, Connection, join_address
from node.spec.due import DUE_PLACEHOLDER
from node.spec.stream_patterns import is_stream_pattern
from node.spec.stream_sources import fill_endpoint_name
from node.spec.streams import name_stream_folder
from node.spec.target_templates import MARK, PLACEHOLDER
from node.spec.targets import get_list_source
from plugins.caller import CALLER
from plugins.catalog.capabilities import ReadsOffsets
from plugins.catalog.registry import Registry
from plugins.catalog.traits import TRAITS, get_traits
from plugins.files.outputs import MANIFEST_FILE, is_table_of_targets
from plugins.files.stores.schemes import get_store_option
from plugins.shared.options.credential_names import Certainty, is_credential, rate_credential
from plugins.shared.options.decoding import list_secrets, suggest_nearest_name
from plugins.shared.tables.names import ALL_SCHEMAS, INTERNAL_PREFIX, decode_folder_name, matches_name, qualify_name

Table = dict[str, Any]
FOLLOW_SCHEDULE = "every 10s"
"""How a mesh follows a source that `ReadsOffsets`, for `--save`."""
_OTHER_FORMATS = (*addresses.DATABASE_FILES, *addresses.LAKE_FORMATS)
_KEY_PART = re.compile(r'(?:^|\.)(?:"([^"]+)"(?=\.|$)|([^.]*))')
"""A part of the key of `--set`. As in TOML, a part with a dot is in quotes: `streams."sales.notes".key`."""
_COMPUTED_COLUMN = re.compile(r'\s*(?:"(?P<quoted>[^"]+)"|(?P<plain>[\w.]+))\s*=(?!=)(?P<expression>.+)', re.DOTALL)


@dataclass(frozen=True, kw_only=True)
class CopyArguments:
    """The arguments that define a copy. See `copy_data`."""

    source: str
    sink: str
    tables: tuple[str, ...] = ()
    schema: str = ""
    query: str = ""
    where: tuple[str, ...] = ()
    compute: tuple[str, ...] = ()
    sink_table: str = ""
    incremental: str = ""
    write_mode: str = ""
    replace_by: str = ""
    key: tuple[str, ...] = ()
    source_format: str = ""
    sink_format: str = ""
    settings: tuple[str, ...] = ()
    follow: bool = False
    keep_slot: bool = False
    functions: tuple[str, ...] = ()
    limit: int | None = None
    targets: str = ""
    headers: tuple[str, ...] = field(default=(), repr=False)
    due: str | None = None

    @property
    def channel(self) -> int | None:
        """The socket of the calling Python program, if that is the source or the sink."""
        return parse_caller_address(self.source) or parse_caller_address(self.sink)

    def list_task_options(self) -> list[str]:
        """List the options that were given, and that a task file replaces."""
        spelled = {"tables": "table", "sink_format": "format", "functions": "transform", "headers": "header"}
        names = [
            argument.name
            for argument in fields(self)
            if argument.name not in ("source", "sink", "settings", "limit", "due") and getattr(self, argument.name)
        ]
        return [f"--{spelled.get(name, name).replace('_', '-')}" for name in names]

    def __post_init__(self) -> None:
        """Turn `delta:PATH`, and the folder of an existing table, into a path with a format."""
        for role in ("source", "sink"):
            named, address = addresses.split_lake_format(getattr(self, role))
            given = getattr(self, f"{role}_format")
            if named and given not in ("", named):
                raise UsageError(f"{role}: the address says {named}, but the format is {given}; change one of them")
            # An existing local table shows its format by its files, so `lake/orders` needs no `delta:` before it.
            if actual := detect_lake_format(address):
                if (named or given) in set(addresses.LAKE_FORMATS) - {actual}:
                    raise UsageError(f"{role}: {address} is a table of the format {actual}, not {named or given}")
                named = actual
                address = address.rstrip("/")  # with the slash, it would mean a folder of tables
            elif role == "source":  # `_name_destination` handles a folder as the sink
                address, named = _resolve_folder(address, given or named)
            object.__setattr__(self, role, address)
            object.__setattr__(self, f"{role}_format", given or named)


def _resolve_folder(address: str, file_format: str) -> tuple[str, str]:
    """Return the path and the format of a source that may be a folder of lake tables, or of one table's files."""
    formats = {lake_format for _, lake_format in list_table_folders(address).values()}
    if not file_format and len(formats) == 1:
        file_format = formats.pop()
    if file_format in addresses.LAKE_FORMATS and _is_lake_folder(address):
        return f"{address.rstrip('/')}/{STREAM_PLACEHOLDER}", file_format
    return locate_manifest(address, file_format)


def split_by_table(arguments: CopyArguments) -> dict[str, CopyArguments]:
    """Split the copy of a local folder of tables into one copy for each chosen table. Raises UsageError.

    An earlier copy writes such a folder, as in `collect copy shop.db lake/`. Returns table name -> arguments, which is
    empty for any other source.
    """
    if not (folders := list_table_folders(arguments.source)):
        return {}
    for pattern in arguments.tables:
        if not any(matches_name(pattern, name) for name in folders):
            raise UsageError(f"--table {pattern}: {arguments.source} has no such table; it has {', '.join(folders)}")
    patterns = arguments.tables or ("*",)
    names = [name for name in folders if any(matches_name(pattern, name) for pattern in patterns)]

    # Each copy alone would accept a sink for one table, such as `out.csv`, and overwrite the one before. So check here.
    if len(names) > 1:
        sink = _build_endpoint("sink", resolve_address("sink", arguments.sink), arguments.sink_format)
        if sink["plugin"] == CALLER:  # `collect_node.read` returns a single table
            raise explain_folder(arguments.source)
        _name_destination(sink, STREAM_PLACEHOLDER, arguments, address=arguments.sink)  # refuses a sink for one table

    # Each copy has only one table, and would take `delta:out` for that table itself. With "/" at its end, the sink gets
    # a subfolder for each table; see `_name_destination`.
    has_lake_format = arguments.sink_format in addresses.LAKE_FORMATS
    names_one_table = len(names) == 1 and not arguments.sink.endswith("/")
    is_lake = has_lake_format and STREAM_PLACEHOLDER not in arguments.sink and not names_one_table
    return {
        name: dataclasses.replace(
            arguments,
            source=folders[name][0],
            sink=f"{arguments.sink.rstrip('/')}/" if is_lake else arguments.sink.replace(STREAM_PLACEHOLDER, name),
            tables=(name,),
            sink_table=arguments.sink_table.replace(STREAM_PLACEHOLDER, name),
        )
        for name in names
    }


def _is_lake_folder(address: str) -> bool:
    """Check whether an address that is not a local table names a folder of tables."""
    is_folder = address.endswith("/") or os.path.isdir(os.path.expanduser(address))  # noqa: PTH111, PTH112 -- never raise
    return is_folder and STREAM_PLACEHOLDER not in address


@dataclass(kw_only=True)
class DraftTask:
    """A task as a task file would have it, before its paths are resolved and it is checked.

    `secrets`: name -> value. `connections`: "source" or "sink" -> the address with its credentials. `file`: the name
    of the task file, if there is one; the keys of `connections` are then its URLs.
    """

    table: Table
    secrets: dict[str, str] = field(default_factory=dict)
    connections: dict[str, ConnectionSpec] = field(default_factory=dict)
    file: str = ""
    named: list[Connection] = field(default_factory=list)
    """The connections that the tables of `build_task` name."""
    served: dict[str, str] = field(default_factory=dict)
    """The functions that the calling process serves, each with the folder of its socket."""
    has_default_name: bool = False
    has_default_mode: bool = False
    """The `mode` is not that of the task file; see `node.commands.copy.default_mode`."""
    secret_headers: Collection[str] = ()
    """The names of headers whose values are credentials, whatever these names suggest."""
    due: str | None = None
    """The value of `--due`."""


def resolve_address(role: str, address: str) -> ConnectionSpec:
    """Return the URL and the credentials for an address of the command line. Raises UsageError.

    The address is a named connection (`shop`), a named connection with a path (`api:items`), or a URL or a path. A URL
    is completed with the caller's user and password. `role` begins the text of an error.
    """
    address = addresses.normalize_address(address)
    name, _, path = address.partition(":")
    try:
        # The text before the colon is no connection name in `postgresql://host/shop` or in `C:/data/sales.csv`.
        is_name = re.fullmatch(NAME_PATTERN, name) and not (addresses.get_scheme(address) or has_drive(address))
        connection = find_connection(name, asks_mesh=not os.path.lexists(address)) if is_name else None
        if connection is None:
            # Only a source must exist. An unknown name as the sink may be a path that the copy creates.
            if is_name and role == "source" and not path and not os.path.lexists(address):
                raise UsageError(f"{name} is neither a file nor a connection; `collect connections list` names these")
            return complete_connection(ConnectionSpec(url=address))

        url = connection.spec.url
        if path and not url.startswith(BASE_SCHEMES):  # only HTTP and file stores, such as S3, have paths
            raise UsageError(f"the connection {name} takes no path; choose a table with --table or --sink-table")
        return replace(connection.spec, url=join_address(url, path) if path else url)
    except UsageError as error:
        raise UsageError(f"{role}: {error}") from None


def build_task(
    arguments: CopyArguments, connections: dict[str, ConnectionSpec], registry: Registry, *, has_events: bool = False
) -> DraftTask:
    """Build the task that the arguments describe. Its credentials become secrets. Raises UsageError.

    `connections`: "source" and "sink" -> the result of `resolve_address`. `has_events`: the source is a queue that is
    known to hold change events; see `node.commands.copy.change_events`.
    """
    # A Delta or Iceberg table is read as a folder. Other folders need a wildcard, or the name of one table.
    if is_local_folder(connections["source"].url) and arguments.source_format not in addresses.LAKE_FORMATS:
        raise explain_folder(arguments.source)
    arguments = _take_url_tables(arguments, connections)

    source_format = arguments.source_format or detect_member_format(connections["source"].url)
    source = _build_endpoint("source", connections["source"], source_format)
    sink = _build_endpoint("sink", connections["sink"], arguments.sink_format)
    stem = _name_source(connections["source"].url)
    # `MARK` begins a placeholder such as {target.db}.
    name = "targets" if MARK in arguments.source else to_task_name(stem)  # a table of targets belongs to one name
    task: Table = {"name": name, "source": source, "sink": sink}
    named = _add_targets(task, arguments.targets) + [
        connection
        for role, table, address in (("source", source, arguments.source), ("sink", sink, arguments.sink))
        if (connection := _name_connection(role, table, address, connections[role]))
    ]

    sink_url = connections["sink"].url
    # A source that `ReadsOffsets` is a message queue. It continues from its offsets, not from a cursor column.
    reads_offsets = issubclass(registry.find_source(source["plugin"]) or Source, ReadsOffsets)
    if reads_offsets:
        _choose_offset_mode(task, arguments, address=sink_url)
    elif arguments.follow or arguments.keep_slot:
        _check_follow(task, arguments, address=sink_url)

    table, arguments = _route_tables(task, arguments, stem, address=sink_url)
    secret_headers = []
    if arguments.headers:
        from node.commands.copy.headers import add_headers  # most copies start faster without it

        secret_headers = add_headers(task, arguments.headers)
    _set_write_mode(sink, arguments)
    _set_cursor(task, arguments.incremental)
    if arguments.follow and not reads_offsets:  # `_choose_offset_mode` has given a queue a schedule instead
        _follow_source(task, keep_slot=arguments.keep_slot)

    # `--set` overrides what is set above, and may replace the whole source or sink.
    for setting in arguments.settings:
        apply_setting(task, setting)
    # A replacement may have any shape until the task is checked, so no event source is chosen then.
    keeps_endpoints = task["source"] is source and task["sink"] is sink
    if reads_offsets and keeps_endpoints:  # a queue may hold change events, which are mirrored rather than copied
        choose_event_source(task, registry, has_events=has_events, follows=arguments.follow)
    _refuse_unknown_endpoints(task, arguments)
    _add_expressions(task, arguments)
    _choose_hash_or_list(sink, arguments.sink_table or table)
    _keep_row_order(task, source, sink)
    plugin = registry.find_source(str(source["plugin"]))
    if plugin and plugin.modes == {"incremental"}:  # such as RabbitMQ, or a Redis list
        task.setdefault("mode", "incremental")
    _refuse_partial_replacement(task, arguments)
    _make_name_unique(task, name, arguments, registry)

    named += resolve_proxies(task)
    draft = DraftTask(table=task, connections=connections, named=named, served=add_functions(task, arguments.functions))
    draft.has_default_name = not any(setting.startswith("name=") for setting in arguments.settings)
    draft.secret_headers = secret_headers
    draft.due = arguments.due
    apply_limit(task, arguments.limit)
    _extract_all_secrets(draft, registry)
    add_download_login(draft, registry)
    return draft


def asks_for_merge(arguments: CopyArguments, connections: dict[str, ConnectionSpec]) -> bool:
    """Check for several tables and one `--sink-table`, between ends that can merge them.

    See `node.commands.copy.merging`.
    """
    names_several = len(arguments.tables) > 1 or any(map(is_stream_pattern, arguments.tables))
    names_one = arguments.sink_table and STREAM_PLACEHOLDER not in arguments.sink + arguments.sink_table
    has_conflicting_option = arguments.targets or arguments.follow or arguments.query or arguments.limit is not None
    if not (names_several and names_one) or has_conflicting_option:
        return False

    source = _build_endpoint("source", connections["source"], arguments.source_format)
    sink = get_traits(_build_endpoint("sink", connections["sink"], arguments.sink_format))
    is_single_file = arguments.sink == addresses.STANDARD_STREAM or addresses.split_suffix(arguments.sink)[0]
    takes_targets = sink.has_dialect or (sink.is_file and not is_single_file)
    return takes_targets and find_table_option(source["plugin"]) in ("table", "collection")


def _route_tables(task: Table, arguments: CopyArguments, stem: str, *, address: str) -> tuple[str, CopyArguments]:
    """Tell the source which tables to read, and the sink at `address` where they go. Raises UsageError.

    Returns the result of `_select_tables`, and the arguments with any `sink_table` that `--table` implies.
    """
    source, sink = task["source"], task["sink"]
    has_name = arguments.sink_table or arguments.tables
    # Data that a Python program passes to `collect_node.copy` has no file name to name a table after.
    if source["plugin"] == CALLER and find_table_option(sink["plugin"]) and not has_name:
        raise UsageError('the data has no name; name its table, as with sink_table="orders"')
    table = _select_tables(task, arguments, stem)

    # With a query or a source without tables, `--table` names the destination.
    names_destination = arguments.tables and (arguments.query or not find_table_option(source["plugin"]))
    if names_destination and get_traits(sink).has_dialect:
        arguments = dataclasses.replace(arguments, sink_table=arguments.sink_table or table)  # it may name a schema

    # `--follow` to standard output prints the changes of all tables as one stream.
    if arguments.follow and table == STREAM_PLACEHOLDER and address == addresses.STANDARD_STREAM:
        task["combine_streams"] = True
    elif not _names_own_destinations(task, arguments):
        _name_destination(sink, table, arguments, address=address)

    # In a copy of all schemas, `sales.notes` goes into the schema `sales` of a sink that has schemas.
    if source.get("schema") == ALL_SCHEMAS and has_schemas(sink) and not arguments.sink_table:
        sink.setdefault("schema", ALL_SCHEMAS)
    return table, arguments


def _choose_hash_or_list(sink: Table, label: str) -> None:
    """Let a sink such as Redis store a hash for each key, or a list if there is no key, unless the user has chosen."""
    if not get_traits(sink).has_hashes or sink.keys() & {"hash", "list", "stream"}:
        return
    if "key" in sink:
        sink["hash"] = ":".join([label, *(f"{{{key}}}" for key in sink["key"])])
    else:
        sink["list"] = label


def _keep_row_order(task: Table, source: Table, sink: Table) -> None:
    """Read with a single shard if the rows go to the calling Python program, so that it gets them in order."""
    is_one_api_shard = get_traits(source).is_api and "range" not in task  # a limit would slow its requests
    if sink["plugin"] != CALLER or is_one_api_shard:
        return
    limits = task.setdefault("limits", {})
    if isinstance(limits, dict):
        limits |= {"shards": 1, "concurrency": 1}


def _extract_all_secrets(draft: DraftTask, registry: Registry) -> None:
    task = draft.table
    prefix = f"{task['name']!s:.20}"
    for role in ("source", "sink"):
        extract_secrets(draft, role, task[role], registry, prefix=prefix)
    extract_secrets(draft, "source", get_list_source(task), registry, prefix=f"{prefix}_targets")
    for options in list_endpoint_options(task):
        # The credentials are in nested tables such as `headers`, which this copy shares with the task.
        extract_secrets(draft, "source", options | {"plugin": "http"}, registry, prefix=prefix)


def add_download_login(draft: DraftTask, registry: Registry) -> None:
    """Give the remote store of `source.download` the caller's credentials, as a sink at its address would get them.

    The task has not been checked yet. Raises UsageError.
    """
    source = draft.table.get("source")
    if not (isinstance(source, dict) and isinstance(download := source.get("download"), dict)):
        return
    address = str(download.get("path"))
    option = get_store_option(address)
    # `download` is part of the source's identity, so options that are added make a recurring copy read everything
    # again. Therefore a table that the task gives stays as it is, and botocore finds the keys for AWS itself.
    if not option or option in download:
        return
    access = complete_connection(ConnectionSpec(url=address)).options.get(option)
    if not access or (option == "s3" and "endpoint" not in access):
        return

    download[option] = access
    only_download = {"plugin": source.get("plugin"), "download": download}
    extract_secrets(draft, "source", only_download, registry, prefix=f"download_{hash_value(address)[:8]}")


def list_endpoint_options(task: Table) -> list[Table]:
    """Return each `source` in the `streams` of a task that has not been checked."""
    streams = task.get("streams")
    rules = streams.values() if isinstance(streams, dict) else ()
    return [rule["source"] for rule in rules if isinstance(rule, dict) and isinstance(rule.get("source"), dict)]


def _add_targets(task: Table, address: str) -> list[Connection]:
    """Apply `--targets`. Returns the connection of the list, if it has one."""
    if not address:
        return []
    if address == addresses.STANDARD_STREAM or Path(address).is_fifo():
        raise UsageError("--targets: a pipe cannot be read again; write the list into a file")

    spec = resolve_address("--targets", address)
    try:
        table = _build_endpoint("source", spec, "lines" if spec.url.lower().endswith(".txt") else "")
    except UsageError as error:
        raise UsageError(f"--targets: {error}") from None
    task["targets"] = {"source": table | ({"sheet": ""} if get_traits(table).has_sheets else {})}
    return list(filter(None, [_name_connection("targets", table, address, spec)]))


def _set_write_mode(sink: Table, arguments: CopyArguments) -> None:
    """Apply `--write-mode`, `--replace-by` and `--key`."""
    if arguments.write_mode:
        sink["mode"] = arguments.write_mode
    if arguments.replace_by:
        sink["replace_by"] = arguments.replace_by
    if arguments.key:
        sink["key"] = [column.strip() for columns in arguments.key for column in columns.split(",")]


def _set_cursor(task: Table, column: str) -> None:
    """Apply `--incremental`."""
    if column and get_traits(task["source"]).runs_function:
        raise UsageError("--incremental: a function keeps its own cursor in `state`; use --set mode=incremental")
    if column:
        task |= {"mode": "incremental", "incremental": {"field": column}}


def _refuse_partial_replacement(task: Table, arguments: CopyArguments) -> None:
    if arguments.write_mode == "replace" and task.get("mode") == "incremental":
        raise UsageError(
            "--write-mode replace: with a cursor or --follow, the new rows would replace all others; "
            "choose append or upsert, or use --full-refresh to start over once"
        )


def _names_own_destinations(task: Table, arguments: CopyArguments) -> bool:
    """Check whether the sink is a broker that chooses a name for the changes of each table."""
    system = addresses.find_system(str(task["sink"].get("url")))
    follows_log = arguments.follow and bool(addresses.choose_change_source(task["source"]))
    return follows_log and not arguments.sink_table and system is not None and system.path_names_table


def _make_name_unique(task: Table, name: str, arguments: CopyArguments, registry: Registry) -> None:
    """Give different task names to copies that add to one destination, which stores their positions by name.

    An incremental copy into a table keeps its name, under which the next call finds its cursor. Other such copies
    get a digest of their source and selection after `name`, which is the default name.
    """
    sink = registry.find_sink_traits(task["sink"])
    if task.get("mode") == "incremental":
        is_shared = bool(sink and sink.is_log)
        selection: list[object] = [arguments.schema, sorted(arguments.tables), arguments.query]
    else:
        is_shared = arguments.write_mode in ("append", "upsert") or bool(arguments.replace_by)
        # Without `--sink-table`, each table has a destination of its own, so the choice of tables does not count.
        selection = [arguments.schema, arguments.sink_table and arguments.tables, arguments.query, arguments.where]
    # A name from `--set name=NAME` stays. So does that of a copy of targets, because their table belongs to one name.
    if not is_shared or task["name"] != name or "targets" in task:
        return

    source = task["source"]
    # The name stays the same if the login or the parameters of the URL change.
    place = re.sub(r"(?<=://)[^/]*@|\?.*", "", str(source.get("url") or source.get("path") or source.get("function")))
    if "://" not in place:
        place = os.path.abspath(place)  # noqa: PTH100 -- links keep their names
    task["name"] = f"{name[:54].rstrip('-')}-{hash_value([place, *selection])[:8]}"


def to_task_name(text: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[:63].strip("-") or "copy"


def _take_url_tables(arguments: CopyArguments, connections: dict[str, ConnectionSpec]) -> CopyArguments:
    """Treat a table in the path of a URL like one that `--table` or `--sink-table` names."""
    source_table = addresses.find_url_table(connections["source"].url)
    sink_table = addresses.find_url_table(connections["sink"].url)
    if source_table and arguments.tables:
        raise UsageError(f"the source names {source_table} already; remove that from its URL, or leave out --table")
    if sink_table and arguments.sink_table:
        raise UsageError(f"the sink names {sink_table} already; remove that from its URL, or leave out --sink-table")
    tables = (source_table,) if source_table else arguments.tables
    return dataclasses.replace(arguments, tables=tables, sink_table=sink_table or arguments.sink_table)


def _add_expressions(task: Table, arguments: CopyArguments) -> None:
    """Put `--where` and `--compute` before the other transforms, so that they see the values of the source."""
    step: Table = {"where": list(arguments.where)} if arguments.where else {}
    for text in arguments.compute:
        if (match := _COMPUTED_COLUMN.fullmatch(text)) is None:
            raise UsageError(f'--compute {text}: write NAME = EXPRESSION, such as --compute "total = price * qty"')
        name = match["quoted"] or match["plain"]
        if name in step.setdefault("compute", {}):
            raise UsageError(f"--compute gives {name!r} two expressions; remove one, or give it another name")
        step["compute"][name] = match["expression"].strip()
    if step:
        others = task.get("transform", [])
        task["transform"] = [{"plugin": "fields", **step}, *(others if isinstance(others, list) else [others])]


def _check_follow(task: Table, arguments: CopyArguments, *, address: str) -> None:
    """Raise UsageError unless `--follow` can keep the sink at this address up to date."""
    if not arguments.follow:
        raise UsageError("--keep-slot needs --follow")
    if not addresses.choose_change_source(task["source"]):
        titles = ", ".join(system.title for system in load_systems().by_name.values() if system.changes)
        raise UsageError(
            f"--follow needs a source with a log of changes ({titles}); for other sources, repeat a copy with "
            "--incremental"
        )
    _check_endless_output(task["sink"], address)
    for option in ("query", "incremental", "key"):
        if getattr(arguments, option):
            raise UsageError(f"--follow copies every change of whole tables, by their own keys; leave out --{option}")


def _check_endless_output(sink: Table, address: str) -> None:
    if address == addresses.STANDARD_STREAM and not get_traits(sink).is_streamable:
        raise UsageError("with --follow, standard output takes only JSON Lines; leave out --format")
    if get_traits(sink).is_file and addresses.split_suffix(address)[0]:
        raise UsageError("--follow adds a file for the changes of every few seconds; name a folder, such as lake/")


def _choose_offset_mode(task: Table, arguments: CopyArguments, *, address: str) -> None:
    """Let each call add the new messages, unless it only shows some. Raises UsageError."""
    for option in ("incremental", "keep_slot"):
        if getattr(arguments, option):
            flag = option.replace("_", "-")
            raise UsageError(f"each call continues at the offsets where the last one ended; leave out --{flag}")
    if arguments.follow:
        _check_endless_output(task["sink"], address)
        task["schedule"] = FOLLOW_SCHEDULE
    is_shown = address == addresses.STANDARD_STREAM or task["sink"]["plugin"] == CALLER or arguments.limit
    if arguments.follow or not is_shown:
        task["mode"] = "incremental"


def _follow_source(task: Table, *, keep_slot: bool) -> None:
    """Turn a copy of tables into a mirror or a history of them."""
    source = task["source"]
    if get_traits(source).has_dialect:
        if schema := source.get("schema") or find_default_schema(source):
            source["schema"] = schema
        source.pop("exclude", None)
        if tables := [name for name, rule in task.pop("streams", {}).items() if not rule["skip"]]:
            source["tables"] = tables

    source |= {"plugin": addresses.choose_change_source(source), "idle_timeout": "never"}
    if get_traits(source).has_replication_slot:
        source["temporary_slot"] = not keep_slot
    task["mode"] = "incremental"


def _build_endpoint(role: str, connection: ConnectionSpec, file_format: str) -> Table:
    """Return the options of the source or sink at an address. `role`: "source" or "sink". Raises UsageError."""
    if parse_caller_address(connection.url):
        return {"plugin": CALLER}
    if role == "source" and TRAITS[file_format].reads_web:
        address = {"urls": [connection.url]} if TRAITS[file_format].saves_downloads else {"url": connection.url}
        return {"plugin": file_format, **address, **copy.deepcopy(connection.options)}
    if role == "source" and not file_format:
        if MARK not in connection.url and is_function_address(connection.url):
            return {"plugin": "python", "function": connection.url}
        # With `--targets`, an address such as `{target.url}/items` has no scheme yet to choose the plugin by.
        if _is_listed_url(connection.url):
            return {"plugin": "http", "url": connection.url}

    build = addresses.build_source if role == "source" else addresses.build_sink
    engine = "" if file_format else detect_database_format(connection.url)
    try:
        table = addresses.build_database_file(connection.url, engine) if engine else build(connection.url, file_format)
    except (addresses.InvalidAddress, ValueError) as error:
        # The login and the query of the URL may hold credentials.
        shown = re.sub(r"(?<=://).*@|\?.*", "", connection.url)
        raise UsageError(f"{role} {shown}: {error}") from None
    # SQLite, DuckDB, Delta and Iceberg are valid formats too, although their plugins are not for plain files.
    if file_format and not get_traits(table).is_file and file_format not in _OTHER_FORMATS:
        flag = "--source-format" if role == "source" else "--format"
        raise UsageError(f"{flag} applies to files, not to this {role}")

    table |= copy.deepcopy(connection.options)
    if connection.password:
        table["password"] = connection.password
    _move_query_credentials(table)
    return table


def _move_query_credentials(table: Table) -> None:
    """Move the credentials in the query of an HTTP address to the option `params`, where they can become secrets."""
    option = "url" if "url" in table else "path"
    traits = get_traits(table)
    if not ((traits.is_api or traits.is_file) and str(table.get(option)).startswith(("http://", "https://"))):
        return

    url = urlsplit(table[option])
    pairs = parse_qsl(url.query, keep_blank_values=True)
    if hidden := {name: value for name, value in pairs if is_credential(name, in_request=True)}:
        table[option] = url._replace(query=urlencode([pair for pair in pairs if pair[0] not in hidden])).geturl()
        table["params"] = table.get("params", {}) | hidden


def _is_listed_url(address: str) -> bool:
    """Tell `{target.url}/items` from the path `{target.folder}/items.csv`."""
    return address.startswith(MARK) and not addresses.split_suffix(PLACEHOLDER.sub("_", address.partition("?")[0]))[0]


def _name_connection(role: str, table: Table, address: str, spec: ConnectionSpec) -> Connection | None:
    """Make the options in `table` refer to a connection, and return it; None if they need none. Raises UsageError.

    `address` is what the user has typed, and `spec` what it has resolved to. If the address names a connection, as
    `shop` and `api:items` do, that one is used. A URL with TLS files or an SSH tunnel gets a connection that is named
    after `role`, because only a connection can hold these.
    """
    name, _, path = address.partition(":")
    local_schemes = ("", *addresses.DATABASE_FILES)
    # Only a connection's name resolves from no scheme to a remote URL. A local file is opened by its path instead.
    is_named = not addresses.get_scheme(address) and addresses.get_scheme(spec.url) not in local_schemes
    if not (is_named or spec.tls or spec.ssh):
        return None
    # A URL such as `postgresql://{target.host}/shop` stands for several servers. In `api:{target.id}/items`, only the
    # path varies.
    if MARK in spec.url and not is_named:
        raise UsageError(
            "source: TLS files belong to one server; add a connection for each target, and name them in a task file, "
            'as connection = "shop-{target.id}"'
        )

    # For `api:items`, the connection has the URL without `items`.
    base = spec.url.removesuffix(path.removeprefix("/")) if is_named else spec.url
    connection = check_local_connection(name if is_named else role, replace(spec, url=base))
    for option in (*spec.options, "password"):  # the connection supplies them from now on
        table.pop(option, None)
    info = connection.info
    table |= {"connection": info.name, "connection_url": f"{info.url}#{info.fingerprint}"}
    return connection


def _name_source(address: str) -> str:
    """Name the data at an address: its file without suffixes, its folder, its database or its host.

    The result is the default name of the task, and of a table that has no name of its own. For example,
    `exports/sales.csv.gz` gives `sales`, and `postgresql://host/shop` gives `shop`.
    """
    if address == addresses.STANDARD_STREAM:
        return "stdin"
    if parse_caller_address(address):
        return "data"
    if is_function_address(address):  # `jobs/orders.py:fetch` gives `orders`
        return re.split(r"[./]", address.rpartition(":")[0].removesuffix(".py"))[-1] or "data"
    if DUE_PLACEHOLDER.search(address):  # `orders-{due:%F}.csv` gives `orders`, and `orders/{due:%F}.csv` too
        return _name_source(re.sub(r"[-_./=]*\0+", "", DUE_PLACEHOLDER.sub("\0", address)) or "data")
    if MARK in address:  # the last part without a placeholder: `{target.folder}/items.csv` gives `items`
        parts = re.sub(r"^.*://[^/]*|\?.*", "", address).split("/")
        return _name_source(next((part for part in reversed(parts) if part.strip(".") and MARK not in part), "data"))

    # A folder that a copy has written is read through its manifests, and is named after the folder. A copy with
    # `--targets` leaves one manifest for each target, as in `orders/*/_manifest.json`.
    table = address.removesuffix(f"*/{MANIFEST_FILE}")
    if table != address and is_table_of_targets(Path(os.path.expanduser(table))):  # noqa: PTH111 -- never raises
        address = table + MANIFEST_FILE
    if address.endswith(f"/{MANIFEST_FILE}") and not is_pattern(address):
        folder = Path(os.path.abspath(address)).parent  # noqa: PTH100 -- links keep their names
        return decode_folder_name(folder.name) or "data"

    if addresses.find_system(address):
        url = urlsplit(address)
        # A path of only digits, such as the number of a Redis database, makes no useful name.
        address = unquote(url.path).strip("/") if url.path.strip("/0123456789") else url.scheme
    # `sales/*.csv` is named after its folder. An existing file, such as `sales[1].csv`, is not taken for a pattern.
    if is_pattern(address.rpartition("/")[2]) and not os.path.exists(address):  # noqa: PTH110 -- never raises
        address = os.path.abspath(get_fixed_prefix(address))  # noqa: PTH100 -- links keep their names
    name = address.removesuffix(STREAM_PLACEHOLDER).rstrip("/").rpartition("/")[2]
    return name[: len(name) - len("".join(addresses.split_suffix(name)))] or "data"


def _select_tables(task: Table, arguments: CopyArguments, stem: str) -> str:
    """Apply `--table`, `--schema` and `--query` to the source. Raises UsageError.

    Returns the name of its only table, or `{stream}` for several. `stem`: the name to use if the source has no tables,
    as with a CSV file.
    """
    source = task["source"]
    tables = arguments.tables
    if get_traits(source).has_foreign_driver and arguments.query:
        raise UsageError("--query does not work through SQLAlchemy; create a view, and name it with --table")
    if not get_traits(source).is_sql and (arguments.query or arguments.schema):
        raise UsageError(f"{'--query' if arguments.query else '--schema'} needs an SQL database as the source")

    if _names_endpoints(source):
        return _select_endpoints(task, arguments)

    option = _choose_table_option(task, arguments)
    if not option or arguments.query:
        return _name_only_table(source, arguments, stem)

    schema = arguments.schema
    if option == "table":  # in a topic, a collection or a sheet, a dot does not separate a schema
        schema, tables = _choose_schema(source, arguments)
    if schema:
        source["schema"] = schema
    # A single table without a wildcard is named in the source's own option, such as `table` or `collection`.
    if len(tables) == 1 and not (is_stream_pattern(tables[0]) or _needs_table_rules(task["sink"], arguments)):
        source[option] = tables[0]
        return tables[0]

    # The source lists all its tables, and the rules in `streams` skip those that `--table` does not name.
    if get_traits(source).has_dialect:
        _select_schema(source, schema)
    if tables:
        task["streams"] = {"*": {"skip": True}} | {name: {"skip": False} for name in tables}
    return STREAM_PLACEHOLDER


def _names_endpoints(source: object) -> bool:
    return isinstance(source, dict) and get_traits(source).is_api and STREAM_PLACEHOLDER in str(source.get("url"))


def _select_endpoints(task: Table, arguments: CopyArguments) -> str:
    """Do as `_select_tables` for an API with `{stream}` in its URL. Raises UsageError."""
    tables = arguments.tables
    if not (tables and all(tables)) or any(map(is_stream_pattern, tables)):
        raise UsageError(
            "the source has {stream}, and an API cannot list its endpoints; "
            "name each without wildcards, as in --table issues --table labels"
        )
    if len(tables) > 1 or _takes_several_tables(task["sink"], arguments):
        task["streams"] = {name: {"skip": False} for name in tables}
        return STREAM_PLACEHOLDER

    task["source"].update(fill_endpoint_name(task["source"], tables[0]), stream=tables[0])
    return tables[0]


def _refuse_unknown_endpoints(task: Table, arguments: CopyArguments) -> None:
    """Raise UsageError for a misspelt name in `--set streams.NAME`. Its mask would miss the table that was meant."""
    if not (_names_endpoints(task["source"]) and isinstance(task.get("streams"), dict)):
        return
    for name, rule in task["streams"].items():
        if name in arguments.tables or is_stream_pattern(name) or not isinstance(rule, dict):
            continue
        if not rule.get("skip"):
            remedy = f"add --table {name}, or --set streams.{name}.skip=true if it is only a parent"
            hint = suggest_nearest_name(name, arguments.tables, remedy)
            raise UsageError(f"--set streams.{name}: no --table has this name; {hint}")


def _choose_table_option(task: Table, arguments: CopyArguments) -> str:
    """Return the option that selects a table of the source, or "" if it is read as a single table.

    A workbook that goes into a single table without `--table` is set to read its only sheet with cells.
    """
    source = task["source"]
    if get_traits(source).has_sheets:
        if arguments.tables or not _takes_one_table(task["sink"], arguments):
            return "sheet"
        source["sheet"] = ""
    elif get_traits(source).is_lake and STREAM_PLACEHOLDER in source["path"]:
        return "stream"
    return find_table_option(source["plugin"])


def _name_only_table(source: Table, arguments: CopyArguments, stem: str) -> str:
    """Apply `--query`, and return the name of its result or of the source's only table. Raises UsageError."""
    tables = arguments.tables
    if len(tables) > 1 or any(map(is_stream_pattern, tables)):
        raise UsageError("this source has a single table, so --table can only give it one name, without wildcards")
    if arguments.query:
        source["query"] = arguments.query
    if tables:
        return tables[0]
    return "query" if arguments.query else stem


def _select_schema(source: Table, schema: str) -> None:
    """Let an SQL source read a whole schema, or its default one, except our internal tables. Raises UsageError."""
    schema = schema or find_default_schema(source)
    if not schema:
        raise UsageError("the source names no database; add it to the URL, as in mysql://user@host/shop")
    source["schema"] = schema
    if schema != ALL_SCHEMAS:
        source["exclude"] = [f"{INTERNAL_PREFIX}*"]


def _needs_table_rules(sink: Table, arguments: CopyArguments) -> bool:
    """Check for `--set streams.…`. A single table is then selected like several, unless that changes its place."""
    has_rules = any(setting.startswith("streams.") for setting in arguments.settings)
    return has_rules and _takes_several_tables(sink, arguments)


def _takes_several_tables(sink: Table, arguments: CopyArguments) -> bool:
    traits = get_traits(sink)
    is_folder = traits.is_file or (traits.is_lake and arguments.sink.endswith("/"))
    return bool(is_folder or find_table_option(sink["plugin"])) and not _takes_one_table(sink, arguments)


def _choose_schema(source: Table, arguments: CopyArguments) -> tuple[str, tuple[str, ...]]:
    """Return the option `schema` of the source, and the names that the tables of `--table` have with it.

    In MySQL, `--table shop.orders` gives the schema `shop` and the table `orders`. In PostgreSQL, `--table sales.notes`
    gives `ALL_SCHEMAS` and `sales.notes`, so that the table keeps its qualified name in the sink. The schema "" means
    the default one. Raises UsageError.
    """
    tables = arguments.tables
    # Names are not split if `--schema` names a schema, or if they have a placeholder with a dot, such as {target.id}.
    if arguments.schema not in ("", ALL_SCHEMAS) or MARK in "".join(tables):
        return arguments.schema, tables

    schemas = {name.partition(".")[0] if "." in name else "" for name in tables}
    if has_schemas(source):  # PostgreSQL or DuckDB, where one copy can read several schemas
        default = find_default_schema(source)
        # With `--table sales.notes --sink-table notes`, the sink does not need the qualified name.
        is_renamed = bool(arguments.sink_table) and len(schemas) == 1 and not is_stream_pattern(min(schemas))
        # Read all schemas for `--schema '*'`, without `--table`, or for a table outside the default schema.
        if arguments.schema or not (schemas in ({""}, {default}) or is_renamed):
            return ALL_SCHEMAS, tuple(_shorten_name(name, default) for name in tables)
    # A database file without schemas, such as SQLite, or not all tables name a schema. Any dot is then part of a name.
    elif "url" not in source or "" in schemas or not tables:
        return "", tables
    elif len(schemas) > 1:
        raise UsageError(f"--table names the schemas {', '.join(sorted(schemas))}; copy one schema at a time")

    # All tables are in one schema, which goes into the option.
    return schemas.pop(), tuple(name.split(".", 1)[-1] for name in tables)


def _shorten_name(name: str, default_schema: str) -> str:
    """Remove the default schema from the name of a table. A pattern needs it, or it would match in all schemas."""
    schema, _, table = name.partition(".")
    is_default = schema == default_schema and table and not is_stream_pattern(table)
    return qualify_name(schema, table, default_schema) if is_default else name


def _takes_one_table(sink: Table, arguments: CopyArguments) -> bool:
    """Check whether the sink is a single file, standard output, or a table that `--sink-table` names."""
    is_file = arguments.sink == addresses.STANDARD_STREAM or bool(addresses.split_suffix(arguments.sink)[0])
    is_single = bool(arguments.sink_table) or (get_traits(sink).is_file and is_file)
    return is_single and STREAM_PLACEHOLDER not in arguments.sink + arguments.sink_table


def find_default_schema(table: Mapping[str, Any]) -> str:
    """Return the schema of an SQL source or sink that names none. It is "" for MySQL without a database."""
    url = urlsplit(table.get("url") or "")
    if url.scheme not in ("mysql", "mariadb"):
        return "public" if url.scheme else "main"
    return unquote(url.path.strip("/"))


def _name_destination(sink: Table, table: str, arguments: CopyArguments, *, address: str) -> None:
    """Tell the sink where the table goes: into a table, a subfolder, or the single file. Raises UsageError.

    `table`: the name of the source's only table, or `{stream}` for several. `address`: the address of the sink.
    """
    if unknown := re.search(r"\{\w+\}", arguments.sink_table.replace(STREAM_PLACEHOLDER, "")):
        raise UsageError(
            f"--sink-table {arguments.sink_table}: {unknown[0]} is not filled in; did you mean {STREAM_PLACEHOLDER}?"
        )
    name = arguments.sink_table or table
    if MARK in name:
        raise UsageError("all targets go into one table; give it a fixed name with --sink-table")

    is_several = table == STREAM_PLACEHOLDER
    # The address is standard output, or has the suffix of a file, as `out.csv` does.
    is_single = address == addresses.STANDARD_STREAM or bool(addresses.split_suffix(address)[0])
    # Whether a Delta or Iceberg address is a folder of tables, as `delta:lake/` is. `delta:lake/orders` is one table.
    is_lake = get_traits(sink).is_lake and bool(is_several or arguments.sink_table or address[-1] == "/")
    is_file = get_traits(sink).is_file
    holds_one_table = STREAM_PLACEHOLDER not in name or (is_file and is_single)
    if is_several and holds_one_table and STREAM_PLACEHOLDER not in address:
        raise _explain_single_destination(arguments)

    if option := find_table_option(sink["plugin"]):
        _name_sink_table(sink, option, name, arguments)
    elif is_lake or (is_file and not is_single):
        if STREAM_PLACEHOLDER not in address:  # `lake/{stream}/raw` says itself where the name goes
            folder = name if STREAM_PLACEHOLDER in name else name_stream_folder(sink, name)
            sink["path"] = f"{sink['path'].rstrip('/')}/{folder}"
    elif arguments.sink_table and not get_traits(sink).has_hashes:  # Redis uses the name for its keys
        raise UsageError("--sink-table needs a database or a folder as the sink")


def _explain_single_destination(arguments: CopyArguments) -> UsageError:
    """Return the error for several tables that would go into one destination."""
    if not arguments.sink_table:
        return UsageError(
            "the sink can hold only one table; choose one with --table, or copy into a folder, such as lake/"
        )

    if arguments.targets:
        merging = "To merge tables, give each a row in the list, and use --table '{target.table}'"
    elif not arguments.tables:
        merging = "To merge all tables, add --table '*'"
    else:
        merging = "Only a copy without --follow and --limit merges tables, from a database into SQL or a folder"
    return UsageError(
        f"--sink-table {arguments.sink_table} can hold only one table; choose one with --table, "
        f"or put {STREAM_PLACEHOLDER} into the name. {merging}"
    )


def _name_sink_table(sink: Table, option: str, name: str, arguments: CopyArguments) -> None:
    """Set the option that names the sink's table. `--sink-table SCHEMA.TABLE` also sets its schema, if it has one."""
    schema, dot, rest = arguments.sink_table.partition(".")
    takes_schema = option == "table" and ("url" in sink or has_schemas(sink))
    if dot and takes_schema:
        sink |= {"schema": schema, option: rest}
    else:
        sink[option] = name


def apply_setting(task: Table, setting: str) -> None:
    """Apply one `--set KEY=VALUE`, such as `source.delimiter=;`, to the task. Raises UsageError."""
    key, equals, text = setting.partition("=")
    *parents, last = (quoted or plain for quoted, plain in _KEY_PART.findall(key))
    if not (equals and last):
        raise UsageError(f"--set {key}: write KEY=VALUE, such as --set 'source.delimiter=;'")

    for part in parents:
        if not isinstance(task := task.setdefault(part, {}), dict):
            raise UsageError(f"--set {key}: {part} is not a table")

    # A password such as 1234 must not become a number. A table such as {secret = "NAME"}, a quoted string and a
    # boolean are still parsed.
    is_text = is_credential(last) and not text.startswith(("{", '"')) and text not in ("true", "false")
    task[last] = text if is_text else parse_value(text)


def extract_secrets(draft: DraftTask, role: str, table: object, registry: Registry, *, prefix: str) -> None:
    """Replace each credential of a source or sink by the name of a secret, if the plugin takes a secret there.

    The values go into `draft.secrets`. The task has not been checked yet, so `table` may be anything that `--set` has
    put there. It is empty for the list of targets of a task that has none.
    """
    if not isinstance(table, dict):
        return
    if not (plugin := registry.find_plugin(role, str(table.get("plugin")))):
        return

    for parent, key in list(_find_texts(table)):
        is_secret_header = parent is table.get("headers") and key in draft.secret_headers
        if is_secret_header or rate_credential(key, in_request=True) >= Certainty.POSSIBLE:
            # A secret's name has at most 64 characters. That leaves room for _2, _3 and so on if the name is taken.
            stem = re.sub(r"[^A-Z0-9]+", "_", f"{prefix}_{role}_{key}".upper())[:60]
            names = [stem, *(f"{stem}_{number + 2}" for number in range(len(draft.secrets)))]
            name = next(name for name in names if name not in draft.secrets)

            # Try the secret in its place, and put the value back if the plugin takes none there.
            value = parent[key]
            parent[key] = {"secret": name}
            if name in list_secrets(plugin.Options, table):
                draft.secrets[name] = value
            else:
                parent[key] = value


def _find_texts(table: Table) -> Iterator[tuple[Table, str]]:
    for key, value in table.items():
        if isinstance(value, dict) and value.keys() != {"secret"}:
            yield from _find_texts(value)
        elif isinstance(value, str) and value:
            yield table, key
