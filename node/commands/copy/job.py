"""A task that is ready to be copied: checked, with absolute paths, a state folder and the configuration of its node."""

import contextlib
import copy
import dataclasses
import os
import re
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node._plugin.tree import escape_name, matches_pattern
from collect_node.platform import find_unsupported
from collect_node.platform.capacity import count_cores
from collect_node.platform.paths import FILE_SYSTEM_ROOT, FOLDER_WITHOUT_FILES, fold_name, to_slashes
from collect_node.plugin import Source
from collect_node.schema.losses import Loss
from collect_node.schema.spec import TaskSpec
from node.base.clock import read_wall_ms
from node.base.systems import find_table_option
from node.commands.copy import files
from node.commands.copy.arguments import DraftTask, Table, find_default_schema
from node.commands.copy.functions import allow_functions, list_digests, locate_source
from node.commands.copy.messages import CopyFailed, format_problems
from node.commands.copy.report import locate_sink
from node.commands.copy.samples import SAMPLE_SUFFIX, check_sample
from node.commands.copy.steps import allow_step_programs
from node.commands.logins.local_connections import export_connections
from node.commands.terminal.failures import CommandError, UsageError
from node.commands.terminal.inputs import load_node_config
from node.config.config import Config, NetworkConfig, RootConfig, load_config
from node.core.scheduling.eligibility import find_secret_names
from node.execution.host.programs import check_local_configs, list_programs
from node.execution.host.secrets import VARIABLE_PREFIX, Secrets, build_connection_variable
from node.spec import addresses
from node.spec.addresses import reads_all_schemas
from node.spec.check import CheckedSpec, SpecChecker
from node.spec.days import build_day_key
from node.spec.due import format_due_time, get_periodic_schedule, list_dated_texts, uses_due
from node.spec.effective import drop_operational_options
from node.spec.model import SpecContext, split_path
from node.spec.problems import InvalidSpec
from node.spec.schedule import NICKNAMES, check_schedule
from node.spec.streams import name_stream_folder
from node.spec.target_templates import MARK
from node.spec.targets import get_list_source
from node.spec.write_modes import hash_filter
from plugins.caller import CALLER, PRINTER
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from plugins.files.outputs import MANIFEST_FILE
from plugins.files.stores.schemes import get_store_option
from plugins.shared.network.policy import CALLER_POLICY
from plugins.shared.tables.names import ALL_SCHEMAS

OPERATIONAL_KEYS = ("steps", "limits", "retry", "targets")
"""The keys of a task that a later call may change without becoming another copy."""
MESH_KEYS = (
    "schedule", "timezone", "spread", "overlap", "catch_up", "on_partition", "placement", "tenant", "isolated", "after",
    "project", "batch", "after_batch", "description", "defaults",
)  # fmt: skip
"""The keys of a task file that mean something only in a mesh."""
SMALL_FILE_BYTES = 1 << 20
"""One worker reads such a file in less time than another needs to start."""


@dataclass(frozen=True, kw_only=True)
class CopyOptions:
    """The options of one call that do not define the copy.

    Attributes:
        confirm: Asks about losses, and raises CopyFailed unless the user agrees. Its second argument says that only a
            write mode is missing. None: the user has agreed already, and is not told.
        yes: The user has agreed to every loss, so `confirm` only prints them.
        streams: The only tables of a change stream to which `full_refresh` applies.
        targets: The ids of the only targets to copy.
        bare_patterns: The patterns of `--table`, if the user has named no schema.
        merged_tables: The tables that have become the targets; see `node.commands.copy.merging`.
        on_progress: Gets the numbers of finished tables and of rows as a text, several times a second.
    """

    confirm: Callable[[Sequence[Loss], bool], None] | None
    full_refresh: bool
    reload: bool
    shows_progress: bool
    yes: bool = False
    is_quiet: bool = False
    accept_new: bool = False
    streams: Sequence[str] = ()
    targets: tuple[str, ...] = ()
    bare_patterns: tuple[str, ...] = ()
    merged_tables: Sequence[str] = ()
    on_progress: Callable[[str], None] | None = None


@dataclass(frozen=True, kw_only=True)
class CopyJob:
    """A checked task, with all that a private node needs to run it.

    Attributes:
        folder: The state folder.
        origin: A digest of what the job reads.
        spool: The folder for its standard output, if any.
        is_piped: The input can be read only once.
        scratch: A folder that is removed when the command ends.
        letters_file: The file for dead letters, which outlasts the command.
        channel: See `CopyArguments`.
        is_embedded: The job is a step of another command, which reports the result.
        states_mode: The user has given a sink a mode or a key. The checked task omits a mode that is its default.
        is_named: The user has chosen the name of the task.
        has_default_mode: See `DraftTask`.
        due_ms: The time for `{due}`, in Unix milliseconds; 0 if the task does not use that.
        due_schedule: The schedule of the task file, if `--due` has named one of its times.
    """

    task: CheckedSpec
    config: Config
    folder: Path
    origin: str
    spool: Path | None
    is_piped: bool
    scratch: Path
    letters_file: Path
    channel: int | None
    is_embedded: bool = False
    states_mode: bool = False
    is_named: bool = False
    has_default_mode: bool = False
    due_ms: int = 0
    due_schedule: str = ""

    @property
    def name_mark(self) -> Path:
        """A file that tells `--save` that a sink may know the copy by its present name.

        It names the state folder of the last call that has succeeded, which is a digest of its options.
        """
        name = str(self.task.name)
        if self.task.spec.has_one_result:  # all copies of lists have the same default name
            name += f"-{files.hash_value([locate_sink(sink) for sink in self.task.spec.sink])}"
        return files.locate_state_folder() / "names" / name

    @property
    def call_mark(self) -> Path:
        """An empty file that stays if a call is interrupted, even if its run has been published by then."""
        return self.folder / "node/unfinished"

    @property
    def other_origin(self) -> str:
        """For a sample, the origin of the whole copy. For a whole copy, that of its samples."""
        return self.origin.removesuffix(SAMPLE_SUFFIX) if self.task.spec.limit else self.origin + SAMPLE_SUFFIX

    @property
    def adds_records(self) -> bool:
        """Whether a run adds to the result of the one before, so that the state must be kept between calls."""
        spec = self.task.spec
        return spec.mode == "incremental" or any(sink.get("mode") in ("append", "upsert") for sink in spec.sink)

    @property
    def skips_existing_rows(self) -> bool:
        """Whether a start begins at the end of a log or a queue."""
        return self.task.spec.source.get("initial_snapshot") is False

    @property
    def topic_prefix(self) -> str:
        return str(self.task.spec.sink[0].get("topic_prefix", ""))

    def derive_unique_job(self) -> "CopyJob":
        """Return this job under a name that no copy of another source, filter or `topic_prefix` has."""
        variant = [self.task.name, self.topic_prefix] if self.topic_prefix else hash_filter(self.task.spec)
        digest = files.hash_value([self.origin, variant])[:8]
        return self.derive_named_job(f"{self.task.name!s:.54}-{digest}", digest)

    def derive_named_job(self, name: str, suffix: str) -> "CopyJob":
        """Return this job under another name. `suffix` ends the name of its state folder."""
        spec = replace(self.task.spec, name=name)
        task = replace(self.task, name=spec.name, spec=spec, data=msgspec.json.encode(spec, order="deterministic"))
        return dataclasses.replace(self, task=task, folder=self.folder.with_name(f"{self.folder.name}-{suffix}"))

    def qualify_origin(self, origin: str) -> str:
        """Return the origin for the receipt of a single file."""
        source = self.task.spec.source
        return f"{origin} {source.get('schema')} {source.get('table') or source.get('collection')}"

    def list_single_files(self) -> list[tuple[Path, Path]]:
        """List each single output file as the path where it is built, and its destination."""
        paths = [sink.get("path") for sink in self.task.spec.sink]
        return [
            (work, destination)
            for path in paths
            if (work := files.to_local_path(path)) and (destination := files.find_destination(path))
        ]


def prepare_jobs(
    draft: DraftTask, registry: Registry, scratch: Path, *, piped: Path | None = None, channel: int | None = None
) -> list[CopyJob]:
    """Check the task, and return a job for each entry of its `sinks`, or a single job. Raises UsageError.

    Until `_check_task`, the task may have any shape that a file or `--set` has given it.

    `scratch`, `channel`: see `CopyJob`. `piped`: the file in which standard input or a pipe has been saved.
    """
    config = _build_config(draft)
    table = {key: copy.deepcopy(value) for key, value in draft.table.items() if key not in MESH_KEYS}
    table = {"name": "copy"} | table
    if "timezone" in draft.table and list_dated_texts(table):  # it formats `{due}`
        table["timezone"] = draft.table["timezone"]
    _export_secrets(draft)

    source = table.get("source")
    sinks = list_sinks(table)
    if "targets" in table and isinstance(source, dict):
        _prepare_targets(source, is_streamed=bool(piped or channel))
    _resolve_paths(table, config, has_roots=bool(draft.file))
    _refuse_undecodable_paths([source, *sinks])

    # The state is named before the paths of this call, such as that of piped input, go into the task.
    lasting = files.locate_state_folder() / "copies" / _hash_task(table, config, registry)
    printed = [sink for sink in sinks if sink.get("path") == addresses.STANDARD_STREAM]
    continues = table.get("mode") == "incremental" or "incremental" in table
    # Rows that went to the calling Python program (`CALLER`) or to standard output cannot be taken back, so the state
    # ends with the command. An incremental copy to standard output keeps it, because the next call needs the cursor.
    is_delivered = any(sink.get("plugin") == CALLER for sink in sinks) or (printed and not continues)
    folder = scratch / lasting.name if is_delivered else lasting

    if piped and isinstance(source, dict):
        source["path"] = files.to_node_path(piped)
    for sink in printed:
        _redirect_output(table, sink, folder / "output", continues=continues, is_queue=_reads_queue(table, registry))
    _connect_caller((source, *sinks), scratch)

    spool = folder / "output" if printed else None
    states_mode = any(sink.keys() & {"mode", "key"} for sink in sinks)
    is_named = "name" in draft.table and not draft.has_default_name
    jobs = [
        CopyJob(
            task=task,
            config=config,
            folder=_name_folder(folder, table, task),
            origin=_name_origin(task, config, piped=bool(piped)),
            spool=spool,
            is_piped=bool(piped) or task.spec.source["plugin"] == CALLER,
            scratch=scratch,
            letters_file=_name_folder(lasting, table, task) / "dead-letters.jsonl",
            channel=channel,
            states_mode=states_mode,
            is_named=is_named,
            has_default_mode=draft.has_default_mode,
        )
        for task in _check_task(table, draft, config, registry)
    ]

    for job in jobs:
        _check_own_output(job)
        check_sample(job.task.spec, registry)
    now_ms = read_wall_ms()
    return [_set_due_time(job, draft, registry, now_ms) for job in jobs]


def _set_due_time(job: CopyJob, draft: DraftTask, registry: Registry, now_ms: int) -> CopyJob:
    """Return the job with its due time. Raises UsageError.

    Each day of a full copy gets a state folder of its own, so that no call continues the interrupted run of another
    day. The sink knows all days as one job.
    """
    spec = job.task.spec
    if draft.due is None and not uses_due(spec):
        return job

    due_ms = now_ms
    if draft.due is not None:
        scheduled = _add_schedule(spec, draft.table.get("schedule"))
        due_ms = _parse_due_flag(draft.due, scheduled, registry)
        job = dataclasses.replace(job, due_schedule=get_periodic_schedule(scheduled))
    if due_ms > now_ms:
        raise UsageError(f"--due: {format_due_time(due_ms, spec.timezone)} has not come yet; name a past time")
    if spec.mode != "full":  # the due time does not choose its rows
        return dataclasses.replace(job, due_ms=due_ms)

    day = files.hash_value(build_day_key(spec)(due_ms))[:8]
    return dataclasses.replace(job, due_ms=due_ms, folder=job.folder.with_name(f"{job.folder.name}-{day}"))


def _add_schedule(spec: TaskSpec, schedule: object) -> TaskSpec:
    """Return the task with the schedule of its file, which has not been checked. Raises UsageError."""
    if not isinstance(schedule, str):
        return spec
    scheduled = replace(spec, schedule=NICKNAMES.get(schedule, schedule))
    try:
        if periodic := get_periodic_schedule(scheduled):
            check_schedule(periodic)
    except ValueError as error:
        raise UsageError(f"--due: {error}") from None
    return scheduled


def _parse_due_flag(due: str, spec: TaskSpec, registry: Registry) -> int:
    """Return the time that `--due` names."""
    from node.spec.due_rules import explain_undatable, parse_single_due

    if obstacle := explain_undatable(spec, registry):
        raise UsageError(f"--due: {obstacle}")
    try:
        return parse_single_due(due, spec)
    except ValueError as error:
        raise UsageError(f"--due: {error}") from None


def _prepare_targets(source: Table, *, is_streamed: bool) -> None:
    """Export the passwords for the hosts of a list. Raises UsageError if the rows are streamed.

    `is_streamed`: the rows pass through a pipe or the socket of a Python program.
    """
    from node.commands.copy.target_lists import export_logins  # most copies have no targets

    if is_streamed:
        raise UsageError("--targets needs a source that each target can read, with {target.FIELD} in its address")
    export_logins(source)


def _resolve_paths(table: Table, config: Config, *, has_roots: bool) -> None:
    """Rewrite the paths of the source, the list of targets and the sinks for the private node. Raises UsageError."""
    source = table.get("source")
    listing = get_list_source(table)
    sinks = list_sinks(table)
    for section in (source, listing, *sinks):
        if isinstance(section, dict) and isinstance(section.get("path"), str) and not _is_below_connection(section):
            is_sink = section is not source and section is not listing
            is_moved = is_sink and "steps" not in table  # a step needs the file in its place
            section["path"] = _resolve_path(section, config, is_moved=is_moved, has_roots=has_roots)

    for sink in sinks:
        files.check_names(sink.get("path"))


def _connect_caller(sections: Sequence[object], scratch: Path) -> None:
    """Give a source or sink that is the calling Python program the folder through which its rows pass."""
    for section in sections:
        if isinstance(section, dict) and section.get("plugin") == CALLER:
            section["folder"] = str(scratch)


def _name_origin(task: CheckedSpec, config: Config, *, piped: bool) -> str:
    """Return `CopyJob.origin`, which tells a sample from the whole copy."""
    origin = _hash_origin(task, config, piped=piped)
    return origin if task.spec.limit is None else origin + SAMPLE_SUFFIX


def _refuse_undecodable_paths(plugins: list[Any]) -> None:
    """Raise UsageError for a path with bytes that are not UTF-8. A task is text, and cannot hold them."""
    for plugin in plugins:
        if not isinstance(plugin, dict):
            continue
        for path in (plugin.get("path"), plugin.get("url")):
            if isinstance(path, str) and escape_name(path) != path:
                raise UsageError(
                    f"the path {escape_name(path)} is not UTF-8; rename the file or folder. To read it as it is, "
                    "put a wildcard in place of that name and quote the path, as in 'inbox/*.csv'"
                )


def _hash_task(table: Table, config: Config, registry: Registry) -> str:
    """Return the digest that names the state folder of a copy. Calls with the same digest continue each other.

    Settings that do not affect the result, such as `limits` and `retry`, are left out.
    """
    load = {key: value for key, value in table.items() if key not in OPERATIONAL_KEYS}
    for role in ("source", "sink", "transform"):
        load[role] = _reduce_plugin_tables(load.get(role), role, registry)
    if isinstance(sinks := load.get("sinks"), dict):
        load["sinks"] = {name: _reduce_plugin_tables(sink, "sink", registry) for name, sink in sinks.items()}
    endpoints = (table.get("source"), *list_sinks(table))
    load["accounts"] = [_describe_account(endpoint) for endpoint in endpoints if isinstance(endpoint, dict)]

    expect = load.get("expect")
    if isinstance(expect, dict) and "dismiss" in expect:  # a dismissed warning keeps the state
        load["expect"] = {key: value for key, value in expect.items() if key != "dismiss"}
        if not load["expect"]:  # as in a call without `expect`
            del load["expect"]
    # The task names its Python functions, as in `--transform clean.py:fix`, but does not contain their code.
    if digests := list_digests(config.exec, table):
        load["digests"] = digests
    return files.hash_value(load)


def _reduce_plugin_tables(value: object, role: str, registry: Registry) -> object:
    """Drop the operational options of a plugin's table, or of a list of them. They have not been checked yet."""
    if isinstance(value, list):
        return [_reduce_plugin_tables(item, role, registry) for item in value]
    if not isinstance(value, dict):
        return value
    fingerprint = str(value.get("connection_url")).partition("#")[2]  # the table has the URL too
    plugin = registry.find_plugin(role, str(value.get("plugin")))
    return drop_operational_options(plugin, value | {"connection_url": fingerprint})


def _describe_account(endpoint: Table) -> list[object]:
    """Return the operational options of a source or sink that still make another copy.

    The edit of a task says that it stays the same task. But two commands may read or write two accounts, and must not
    share a cursor. And a copy that requires a snapshot must not continue one that had none.
    """
    user = re.findall(r"://([^/:@]*)[^/]*@", str(endpoint.get("url")))
    return [user, *(endpoint.get(option) for option in ("headers", "auth", "snapshot"))]


def _name_folder(folder: Path, table: Table, task: CheckedSpec) -> Path:
    return folder.with_name(f"{folder.name}-{task.name}") if "sinks" in table else folder


def _check_own_output(job: CopyJob) -> None:
    """Raise UsageError if the source would read a single file that the job writes.

    The check of the task sees only where that file is built, not where it goes.
    """
    source = fold_name(to_slashes(str(files.to_local_path(job.task.spec.source.get("path")))))
    for _, destination in job.list_single_files():
        written = fold_name(destination.as_posix())
        if written == source or matches_pattern(written, source):
            raise UsageError(f"sink {files.to_node_path(destination)}: the source reads this file; choose another name")


def _build_config(draft: DraftTask) -> Config:
    """Configure a node with all rights of the caller. A task file also gets the roots and programs of `node.toml`."""
    config = load_node_config(None) if draft.file else load_config(None, {}, {}, cwd=FOLDER_WITHOUT_FILES)
    config = replace(config, exec=allow_step_programs(config.exec, draft.table))
    config = replace(config, exec=allow_functions(config.exec, draft.table, draft.served))
    network = _build_open_network(config.network)
    if "targets" in draft.table:
        from node.commands.copy.target_lists import confine_network

        network = confine_network(network, draft.table, config.network.deny)

    roots = {name: RootConfig(path=root.path) for name, root in config.roots.items() if draft.file}
    roots = {"default": RootConfig(path=Path.cwd())} | roots | {files.HOST_ROOT: RootConfig(path=FILE_SYSTEM_ROOT)}

    plain = load_config(None, {}, {"mesh.mdns": "false"}, cwd=FOLDER_WITHOUT_FILES)
    node = replace(plain.node, data_dir=config.node.data_dir)
    needs_credentials = any(connection.spec.credentials for connection in draft.named)
    credentials = load_node_config(None).credentials if needs_credentials else config.credentials
    return replace(plain, roots=roots, network=network, exec=config.exec, node=node, credentials=credentials)


def _build_open_network(configured: NetworkConfig) -> NetworkConfig:
    """Allow all addresses, and use the proxy of the configuration or else that of the environment."""
    get = os.environ.get
    proxy = configured.proxy or get("https_proxy") or get("HTTPS_PROXY") or ""
    exempt = _split_domains(get("no_proxy") or get("NO_PROXY"))
    return NetworkConfig(
        allow=("0.0.0.0/0", "::/0"),
        proxy=proxy,
        no_proxy=(*configured.no_proxy, "localhost", "127.0.0.1", *exempt),
        ca_file=configured.ca_file,
        max_download=1 << 60,
    )


def _split_domains(text: str | None) -> list[str]:
    return (text or "").replace(",", " ").split()


def _export_secrets(draft: DraftTask) -> None:
    """Put the secrets into the environment, which the workers inherit. They are never written to a file."""
    if draft.file:
        os.environ.update(export_connections(draft.table, "default"))
    for connection in draft.named:
        os.environ.update(build_connection_variable(connection))

    for name in find_secret_names([draft.table]):
        if MARK in name:  # a list can choose only among the variables with the prefix of secrets
            continue
        variable = VARIABLE_PREFIX + name
        if not (value := draft.secrets.get(name) or os.environ.get(variable) or os.environ.get(name)):
            raise UsageError(f"the task needs the secret {name}; set the environment variable {variable} or {name}")
        os.environ[variable] = value


def list_sinks(table: Table) -> list[Table]:
    sink = table.get("sink")
    named = table.get("sinks")
    sinks = [*(sink if isinstance(sink, list) else [sink]), *(named.values() if isinstance(named, dict) else ())]
    return [sink for sink in sinks if isinstance(sink, dict)]


def _is_below_connection(section: Table) -> bool:
    return "connection" in section and "://" not in section["path"]


def _resolve_path(section: Table, config: Config, *, is_moved: bool, has_roots: bool) -> str:
    """Return the option `path` of a source or sink as the private node needs it. Raises UsageError.

    `is_moved`: if the path names a single file, such as `out.csv`, that is built in a work folder and then moved into
    place. `has_roots`: the task comes from a file, so the roots of `node.toml` apply.
    """
    path = addresses.normalize_address(section["path"])
    if path == addresses.STANDARD_STREAM:
        return path

    suffix, compression = addresses.split_suffix(path)
    is_single = is_moved and get_traits(section).is_file and suffix in addresses.SUFFIXES
    is_remote = "://" in path
    # A path such as `out/{stream}.csv` stands for several files. Like a remote file, they get no work folder.
    is_file_per_stream = is_single and STREAM_PLACEHOLDER in path.rpartition("/")[2]
    if is_single and compression and (is_remote or is_file_per_stream):
        raise UsageError(f"sink {path}: only a single local file can be compressed; remove {compression}")
    if is_remote:
        return path
    if is_file_per_stream:
        is_single = False

    root, relative = split_path(path)
    if has_roots and root in config.roots:  # a task file may write ROOT:PATH
        path = str(config.roots[root].path / relative)
    path = os.path.expanduser(path)  # noqa: PTH111 -- never raises
    return files.to_node_path(files.locate_work_file(path) if is_single else path)


def _reads_queue(table: Table, registry: Registry) -> bool:
    """Check whether the source forgets its rows once a sink has them. The task has not been checked yet."""
    source = table.get("source")
    return isinstance(source, dict) and not (registry.find_source(str(source.get("plugin"))) or Source).replayable


def _redirect_output(table: Table, sink: Table, spool: Path, *, continues: bool, is_queue: bool) -> None:
    """Let the sink write into the spool, which the command prints. Raises UsageError.

    `continues`: each call adds to the output of the one before.
    """
    if not continues:
        sink["path"] = files.to_node_path(spool / f"data.{sink['plugin']}")
        if get_traits(sink).escapes_formulas:  # it would take the spool for a file that people open in a spreadsheet
            sink["exact"] = True
    elif not get_traits(sink).is_streamable:
        reason = "from a queue" if is_queue else "with --incremental"
        raise UsageError(f"{reason}, standard output takes only JSON Lines; leave out --format")
    elif is_queue:  # a file sink would let the source acknowledge its messages before they are printed
        del sink["path"]
        sink.update(plugin=PRINTER, folder=str(spool))
    else:
        sink["path"] = files.to_node_path(spool)
        table["expect"] = table.get("expect", {}) | {"consumed": True}


def _check_task(table: Table, draft: DraftTask, config: Config, registry: Registry) -> list[CheckedSpec]:
    """Give the task its default number of shards, and check it as a node would. Raises UsageError."""
    limits = table.setdefault("limits", {})
    shards = _choose_shards(table) if isinstance(limits, dict) else None
    if shards:
        limits.setdefault("shards", shards)

    context = SpecContext(
        roots=dict.fromkeys(config.roots, False),
        policy=CALLER_POLICY,
        folders={name: str(root.path) for name, root in config.roots.items()},
        secrets=find_secret_names([table]),
        connections=Secrets(None).list_connections(),
        nodes=frozenset(),
        bindings=list(Secrets(None).list_host_bindings().items()) if "targets" in table else (),
        programs=list_programs(config).list_offers(),
    )

    try:
        return check_local_configs(SpecChecker(registry, context).check_file(table), list_programs(config))
    except InvalidSpec as error:
        if own := next((item for item in error.items if item.code == "own-tables"), None):
            remedy = "choose another database, schema or table"
            if reads_all_schemas(table["source"]):
                remedy = "choose another database, or copy one schema into another with --schema and --sink-table"
            raise UsageError(f"sink: {own.message}; {remedy}") from None
        raise UsageError(format_problems(error.items, draft.file)) from None


def _choose_shards(table: Table) -> int | None:
    """Choose enough shards for all cores, or one for a small file. None: the node's default of four."""
    source = table.get("source")
    cores = count_cores()
    file = files.to_local_path(source.get("path")) if isinstance(source, dict) else None
    with contextlib.suppress(OSError, ValueError):
        is_small = file and file.name != MANIFEST_FILE and file.is_file() and file.stat().st_size < SMALL_FILE_BYTES
        if is_small and "mode" not in table:
            return 1
    return cores if cores > 4 else None


def _hash_origin(task: CheckedSpec, config: Config, *, piped: bool) -> str:
    """Return a digest of what the task reads, by which a later call recognises its own rows in a destination.

    It is the same for one table and for all, as long as each keeps its name in the sink. So a copy of the whole
    database can follow one with `--table orders`.
    """
    source: dict[str, Any] = task.spec.source
    # A folder of lake tables has the path `lake/{stream}`, and its option `stream` chooses one of them.
    is_lake = STREAM_PLACEHOLDER in str(source.get("path"))
    table_option = find_table_option(source["plugin"])
    table = source.get(table_option) or (is_lake and source.get("stream")) or STREAM_PLACEHOLDER
    names = [sink.get(find_table_option(sink["plugin"]) or "table") or str(sink.get("path")) for sink in task.spec.sink]
    keeps_names = all(_keeps_name(table, str(name), sink) for name, sink in zip(names, task.spec.sink, strict=True))
    # With `--sink-table`, different tables of one source may go to the same destination. Then the names count too.
    is_renamed = (is_lake or table_option) and not keeps_names

    selection = [source.get(option) for option in ("query", "params", "body")]
    if function := locate_source(config.exec, source):
        selection += [function, source.get("config")]

    # Piped input is saved under a new path in each call.
    place = "-" if piped else locate_endpoint(source)
    if source["plugin"] == CALLER:  # the calling Python program has no address
        place = CALLER

    section = task.spec.range
    if section is not None:  # another spelling of the same times changes nothing
        section = replace(section, from_=ordering.to_canonical(section.from_), to=ordering.to_canonical(section.to))
    return files.hash_value([place, selection, section, [table, names] if is_renamed else None])


def _keeps_name(table: str, destination: str, sink: Table) -> bool:
    """Check whether a table or folder is named after the source table. Single files have their own receipts."""
    folder = table if table == STREAM_PLACEHOLDER else name_stream_folder(sink, table)
    return destination == table or destination.endswith(f"/{folder}") or bool(files.find_destination(destination))


def locate_endpoint(table: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the address of a source or sink, the route to it, and its schema. `table`: its options.

    Equal results mean the same place. The result is part of `CopyJob.origin`, which sinks store as a digest.
    """
    address = str(table.get("url") or table.get("path") or table.get("program"))

    # The same URL leads to another database through another SSH server or socket. Likewise, the same path leads to
    # other files at another S3 `endpoint` or in another Azure `account`.
    connections = Secrets(None).list_connections().values()
    tunnel = next((info.ssh for info in connections if info.name == table.get("connection")), None)
    store = table.get(get_store_option(address)) or {}
    route = (tunnel or "") + address.partition("socket=")[2] + str(store.get("endpoint") or store.get("account") or "")
    # The parameters of an HTTP URL select the data, so they stay. Others, such as `sslmode`, are dropped.
    if "url" in table and not address.startswith(("http://", "https://")):
        address = address.partition("?")[0]  # these parameters only say how to connect

    # Naming the default schema, as in `--schema public`, gives the same place as naming none. The sink `sqlite` belongs
    # to no system, and so has no table option; the places that are stored for it have no schema. In MongoDB, `database`
    # takes the place of the schema.
    has_default = get_traits(table).has_dialect and find_table_option(table["plugin"])
    schema = table.get("schema") or (find_default_schema(table) if has_default else table.get("database"))
    if schema == ALL_SCHEMAS:  # the tables of the default schema have the same names in a copy of all schemas
        schema = find_default_schema(table)
    return address, route, str(schema or "")


@contextlib.contextmanager
def lock_job(job: CopyJob) -> Iterator[None]:
    """Keep other commands from running the same copy, or from writing the same file. Raises CopyFailed."""
    names = {} if job.folder.is_relative_to(job.scratch) else {job.folder.name: "the same copy is already running"}
    for _, destination in job.list_single_files():
        names[files.hash_value(os.fsencode(destination))] = f"another copy is writing {destination}"
    with contextlib.ExitStack() as stack:
        for name, problem in names.items():
            try:
                stack.enter_context(files.hold_lock(name, problem))
            except CommandError as error:
                raise CopyFailed(str(error), "already-running") from None
        yield


def configure_node(job: CopyJob) -> Config:
    """Return the configuration of the job's node. Installed connectors stay where `node.toml` has them."""
    data = job.folder / "node"
    connectors = job.config.node.data_dir / "connectors"
    data.mkdir(mode=0o700, parents=True, exist_ok=True)
    has_programs = (job.config.exec.programs or connectors.is_dir()) and not find_unsupported("run programs")
    if has_programs and not (data / "connectors").is_symlink():
        (data / "connectors").symlink_to(connectors)
    return replace(job.config, node=replace(job.config.node, data_dir=data))


def remove_state(job: CopyJob, kept: Collection[Path]) -> None:
    """Forget the copy, so that the next call starts from the beginning. Its file of dead letters stays.

    `kept`: work folders of single files that stay too.
    """
    with contextlib.suppress(OSError):  # in one step: half a data directory would not open
        shutil.rmtree(job.folder / "old", ignore_errors=True)
        (job.folder / "node").rename(job.folder / "old")
    for folder in {job.folder / "old", *(work.parent for work, _ in job.list_single_files())}.difference(kept):
        shutil.rmtree(folder, ignore_errors=True)
    with contextlib.suppress(OSError):
        job.folder.rmdir()
