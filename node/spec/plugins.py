"""Checks the plugins that a task names: that they exist, accept the options, and find their files and secrets.

The table of a source, sink or transform holds the plugin's options next to `plugin`, `key` and `mode`. File
checks are short: they run on the event loop, and the path comes from outside.
"""

import contextlib
import dataclasses
import itertools
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, check_hosts
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.traits import SinkTraits
from collect_node._plugin.tree import get_fixed_prefix, is_in_data_dir, is_pattern
from collect_node.platform.files import path_exists
from collect_node.plugin import Plugin, Source
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.connections import (
    CONNECTION_KEYS,
    bind_table,
    choose_plugin,
    find_foreign_recipient,
    make_connection_key,
)
from node.spec.effective import COMPONENTS_SUFFIX, get_program_name
from node.spec.functions import DIGEST_MARK, get_function_name, pin_function
from node.spec.model import DEFAULT_ROOT, SpecContext, split_path
from node.spec.outside_plugins import RESERVED_KEYS
from node.spec.placeholders import check_placeholders
from node.spec.problems import IGNORED_OPTION, MASK, SpecProblems, describe_type, redact_value, suggest_closest_word
from node.spec.stream_sources import has_endpoints
from node.spec.streams import has_stream_keys
from node.spec.tenant_grants import UPSTREAM, explain_grant, get_tenant_folder, owns_secret
from plugins.catalog.registry import Registry, UnknownPlugin
from plugins.catalog.traits import get_proxy_name
from plugins.shared.options.decoding import (
    HOST_REMEDY,
    OptionErrors,
    check_recipients,
    decode_options,
    list_recipients,
    list_secrets,
)

MAX_CHECKED_FILES = 100
"""The most files that a submit checks when a pattern matches many."""
MAX_LISTED = 10_000
"""The most entries of a folder that a submit reads to find the files that match a pattern."""
MAX_PATH = 4096
MAX_PART = 255
"""The most bytes in a path, and in one part of it. These are Linux's PATH_MAX and NAME_MAX.

Without a limit, a part with 60,000 brackets took a minute to compile.
"""
MAX_WILDCARD_PARTS = 32
"""The most parts of a path that may have a wildcard. Each costs one level of recursion in the standard library."""
_SERVER_URL = re.compile(r"[^/?]*/\s*/[^/]")
"""A URL that names a server, unlike `/v1/items` or `file:///data`. Parsers drop tabs and line ends."""
SINK_MODES = ("append", "replace", "upsert")
_SQL_SYSTEMS = ("postgres", "postgresql", "mysql", "mariadb", "sqlite", "duckdb")

FindConnection = Callable[[str], ConnectionInfo | None]
"""Looks up a connection by the key that `make_connection_key` gives."""


@dataclasses.dataclass(slots=True)
class PluginChecker:
    """Checks the tables of sources, sinks and transforms.

    Several methods take `placed`, which is true if the task says where it runs. That may be another node, so missing
    roots and files are then not errors.

    Attributes:
        at_sites: Whether the plugins run at sites, which have their own secrets, programs and files.
        has_sample_date: Whether paths have a sample time in place of `{due}`, so that their files need not exist.

    """

    registry: Registry
    _context: SpecContext | Callable[[], SpecContext]
    _find_connection: FindConnection | None = None
    at_sites: bool = False
    has_sample_date: bool = False
    seen_connections: dict[str, ConnectionInfo | None] = dataclasses.field(default_factory=dict)
    """The connections that checks have asked for, by their keys."""
    has_seen_paths: bool = False
    """Whether a check has met a path, so that its result may depend on files."""

    @property
    def context(self) -> SpecContext:
        if not isinstance(self._context, SpecContext):
            self._context = self._context()
        return self._context

    @property
    def has_context(self) -> bool:
        """Whether the `SpecContext` has been built. It is built when a check first asks for it."""
        return isinstance(self._context, SpecContext)

    def find_connection(self, key: str) -> ConnectionInfo | None:
        """Look up a connection. All tasks of a request get the same answer."""
        if key not in self.seen_connections:
            find = self._find_connection or self.context.connections.get
            self.seen_connections[key] = find(key)
        return self.seen_connections[key]

    def check_table(
        self, role: str, table: Any, pointer: str, problems: SpecProblems, *, placed: bool, usage: PluginUsage
    ) -> type[Plugin] | None:
        """Check the table of a source, sink or transform: its plugin, options, secrets, program and paths.

        For a Python function, it may write the `digest` of the code into the table. Returns the plugin's class, even if
        its options have errors. Returns None if the plugin is unknown, or if `problems` is already full.
        """
        if problems.full:
            return None
        if not isinstance(table, dict):
            problems.add(pointer, f"expected a table, got {describe_type(table)}", code="structure")
            return None
        plugin = self._find_plugin(role, table, pointer, problems)
        if plugin is None:
            return None

        given = {key: value for key, value in table.items() if key not in RESERVED_KEYS[role]}
        check_placeholders(given, plugin.template_options, pointer, problems)
        try:
            options = decode_options(plugin.Options, given)
        except OptionErrors as error:
            for problem in error.problems:
                _report_option_problem(problem, pointer, problems)
            return plugin

        _check_addresses(plugin, options, pointer, problems)
        if "connection" in table and (foreign := find_foreign_recipient(table, plugin, options)):
            remedy = "remove the option or the header that names it"
            problems.add(pointer, f"names the host {foreign}, which is not that of its connection", remedy=remedy)
        if not any(map(problems.has_error_at, ("/mode", "/range", "/incremental"))):  # these decide `usage`
            for problem in options.find_ignored(usage):
                coded = msgspec.structs.replace(problem, code=problem.code or IGNORED_OPTION)
                _report_option_problem(coded, pointer, problems)

        if not self.at_sites:  # a site checks its own secrets and programs
            self._check_secrets(plugin, table, given, options, pointer, problems)
            self._check_program(get_program_name(table), f"{pointer}/program", problems)
        if "function" in table and get_function_name(table):
            pin_function(table, self.context, pointer, problems, at_sites=self.at_sites)
        self._check_paths(role, plugin, options, pointer, problems, placed=placed or self.at_sites, mode=usage.mode)
        return plugin

    def bind_connection(self, role: str, table: Any, tenant: str, pointer: str, problems: SpecProblems) -> None:
        """Add the plugin and the address of the connection that a source or a sink names, if it names one."""
        if not isinstance(table, dict) or CONNECTION_KEYS.isdisjoint(table):
            return
        name = table.get("connection")
        if not isinstance(name, str) or (info := self.find_connection(make_connection_key(tenant, name))) is None:
            known = sorted(info.name for info in self.context.connections.values() if info.tenant == tenant)
            option = "" if tenant == "default" else f" --tenant {tenant}"
            remedy = suggest_closest_word(str(name), known, f"add it: collect connections add NAME URL{option}")
            message = f"the tenant {tenant} has no connection {redact_value(name)!r}"
            problems.add(f"{pointer}/connection", message, value=name, allowed=known, remedy=remedy)
            return

        try:
            table["plugin"] = choose_plugin(table, info, role)
            if (plugin := self._find_plugin(role, table, pointer, problems)) is not None:
                table.update(bind_table(table, info, plugin))
        except InvalidOption as error:
            problems.add(f"{pointer}/{error.field}", error.message, allowed=error.allowed, remedy=error.remedy)

    def check_source(
        self, table: Any, usage: PluginUsage, problems: SpecProblems, *, placed: bool
    ) -> type[Source] | None:
        """Check the source's table, and that it supports the task's mode. Returns its class, or None if unknown."""
        plugin = self.check_table("source", table, "/source", problems, placed=placed, usage=usage)
        if plugin is None or not issubclass(plugin, Source):
            return None
        if usage.mode not in plugin.modes and not problems.has_error_at("/mode"):
            problems.add(
                "/mode",
                f"the source {table['plugin']!r} cannot collect in this mode",
                value=usage.mode,
                allowed=sorted(plugin.modes),
            )
        return plugin

    def check_sink(
        self,
        spec: TaskSpec,
        table: Any,
        pointer: str,
        problems: SpecProblems,
        *,
        placed: bool,
        source: type[Source] | None = None,
    ) -> None:
        """Check the options, the `key` and the `mode` of a sink, and normalize the `mode` in its table.

        An upsert needs no `key` if the `source` or `[streams]` can supply one.
        """
        source = source or Source
        mode = spec.mode
        has_cursor = spec.incremental is not None
        source_keys = has_stream_keys(spec, source)
        usage = _describe_sink_usage(table, mode, source, source_keys=source_keys)
        if self.check_table("sink", table, pointer, problems, placed=placed, usage=usage) is None:
            return

        traits = self.registry.get_sink_traits(table)
        # In an incremental task with several tables, one that lacks the cursor column is copied in full.
        offers_streams = source.offers_streams or has_endpoints(spec)
        has_full_streams = mode == "incremental" and offers_streams and not source.captures_changes
        full = mode == "full" or (has_full_streams and "replace" in traits.modes)
        would_upsert = "upsert" in traits.modes and (source_keys or (has_cursor and traits.upserts_by_default))
        _check_sink_keys(traits, table, pointer, problems, keeps_append=full or would_upsert, source_keys=source_keys)

        appends = table.get("key") and table.get("mode", "append") == "append"
        if mode == "incremental" and appends and not problems.has_error_at(f"{pointer}/key"):
            # With a key, a run reads from the cursor inclusive, so that records with equal values are not lost.
            problems.add(
                f"{pointer}/key",
                "an appending sink with a key would store the rows at the cursor twice",
                allowed='mode = "upsert"' if "upsert" in traits.modes else "no key",
                remedy='use mode = "upsert" if the sink supports it, or leave out key',
            )

    def check_replace_by(
        self, spec: TaskSpec, table: PluginTable, source: type[Source], pointer: str, problems: SpecProblems
    ) -> None:
        """Check a sink with `replace_by`, and set its mode to "append", which is how the engine treats it.

        A task is refused if its runs may have only a part of a partition.
        """
        plugin = self.registry.find_plugin("sink", str(table.get("plugin")))
        if plugin is None or not table["replace_by"]:
            return

        remedy = "leave out one of the two"
        if "replace_by" not in plugin.Options.__struct_fields__:
            problem = f"the sink {table['plugin']!r} cannot replace partitions"
            remedy = "upsert by a key, or write into an SQL database or a partitioned folder"
        elif spec.mode != "full" or source.compares_runs or not source.replayable:
            problem = "with a cursor, a range or a change stream, a part of the rows would replace a whole partition"
        elif spec.limit is not None:
            problem = "with a limit, a sample would replace a whole partition"
        elif spec.sites is not None:
            problem = "is not available for a task with `sites`"
        elif table.get("key") or table.setdefault("mode", "append") != "append":
            problem = "is a write mode of its own, so it excludes a key and the modes replace and upsert"
        else:
            return
        problems.add(f"{pointer}/replace_by", problem, value=table["replace_by"], remedy=remedy)

    def check_program_table(
        self, plugin: type[Plugin], table: PluginTable, pointer: str, problems: SpecProblems
    ) -> None:
        """Check a step that runs a program: that a node allows the program, and its options and secrets."""
        self._check_program(table["program"], f"{pointer}/program", problems)
        given = {key: value for key, value in table.items() if key != "plugin"}
        try:
            self._check_secrets(plugin, table, given, decode_options(plugin.Options, given), pointer, problems)
        except OptionErrors as error:
            for problem in error.problems:
                _report_option_problem(problem, pointer, problems)

    def _find_plugin(self, role: str, table: PluginTable, pointer: str, problems: SpecProblems) -> type[Plugin] | None:
        name = table.get("plugin")
        if not isinstance(name, str):
            problem = "'plugin' is missing" if name is None else f"expected a string, got {describe_type(name)}"
            problems.add(f"{pointer}/plugin", problem, allowed=self._list_plugin_names(role))
            return None

        try:
            return self.registry.get(role, name)
        except UnknownPlugin as error:
            if f"{role}:{name}" in self.context.plugins:  # the request would have been forwarded if that could help
                problems.add(
                    f"{pointer}/plugin",
                    f"only other nodes have the {role} {name!r}, and none of them has all plugins of the request",
                    value=name,
                    remedy="install all plugins of a task on one node, and send tasks that need different nodes in "
                    "separate requests; `collect plugins` shows where each plugin is",
                )
            elif error.reason is None and name.lower() in _SQL_SYSTEMS and "sql" in error.known:
                problems.add(
                    f"{pointer}/plugin",
                    f"unknown {role} {name!r}",
                    value=name,
                    remedy='use plugin = "sql"; its `url` names the database system',
                )
            elif error.reason is None:
                problems.add_unknown_word(f"{pointer}/plugin", role, name, self._list_plugin_names(role))
            else:
                problems.add(
                    f"{pointer}/plugin",
                    str(error),
                    value=name,
                    remedy="correct or reinstall the plugin, then restart the node",
                )
            return None

    def _list_plugin_names(self, role: str) -> list[str]:
        """List the plugins of one kind that this node or another live node has."""
        prefix = f"{role}:"
        elsewhere = (key.removeprefix(prefix) for key in self.context.plugins if key.startswith(prefix))
        return sorted({*self.registry.list_names(role), *elsewhere})

    def _check_secrets(
        self,
        plugin: type[Plugin],
        table: PluginTable,
        given: PluginTable,
        options: Any,
        pointer: str,
        problems: SpecProblems,
    ) -> None:
        if not any(isinstance(value, dict | list) for value in given.values()):
            return  # secrets are tables, so there are none
        if not (used := list_secrets(plugin.Options, given)):
            return

        tenant = self.context.tenant
        binding = "" if given.keys() & {"program", "function"} else " --host HOST"  # code gets no bound secret
        for name in used:
            if tenant == UPSTREAM and name not in self.context.secrets:  # a site checks a task of the main mesh
                remedy = f"store it there with `collect secrets set`; {explain_grant(tenant, 'secrets', name[:64])}"
                problems.add(pointer, f"the site lacks or does not allow the secret {name[:64]!r}", remedy=remedy)
            elif tenant and name not in self.context.secrets and not owns_secret(tenant, name):
                problems.add(
                    pointer,
                    f"the tenant {tenant} has no secret {redact_value(name)!r}",
                    allowed=sorted(self.context.secrets),
                    remedy=f"name it {tenant}.{name}, and store it: collect secrets set {tenant}.{name} --host HOST",
                )
            elif name not in self.context.secrets and not self.context.has_mesh:  # `collect try`
                problems.add(
                    pointer,
                    f"the secret {redact_value(name)!r} is not set on this host",
                    allowed=sorted(self.context.secrets),
                    remedy=f"give its value in the environment variable COLLECT_SECRET_{redact_value(name)}",
                )
            elif name not in self.context.secrets:
                problems.add(
                    pointer,
                    f"no live node has the secret {redact_value(name)!r}",
                    allowed=sorted(self.context.secrets),
                    remedy=f"store it on the nodes: collect secrets set {name}{binding}",
                )

        if isinstance(given.get("url"), dict):
            return  # the host is in a secret, so only the job can compare it with those of bound secrets

        # A bound secret may be sent only to the hosts that it names.
        for name, allowed in self.context.bindings:
            reason = check_recipients(name, allowed, list_recipients(plugin, options)) if name in used else None
            if reason is not None:
                problems.add(pointer, reason, allowed=sorted(allowed), remedy=HOST_REMEDY)
            elif name in used and _sends_plain_text_to_proxy(plugin, table, options):
                message = f"could read the secret {name!r}, because the source has an http:// address"
                problems.add(f"{pointer}/proxy", message, remedy="use https://, or remove the proxy")

    def _check_program(self, name: str | None, pointer: str, problems: SpecProblems) -> None:
        """Check that a node allows the program `name`. None: the plugin runs no program."""
        if name is None:
            return
        if self.context.tenant not in (None, UPSTREAM):
            problems.add(pointer, "an isolated tenant cannot run programs", value=name, remedy="do without it")
            return
        programs = self.context.programs
        if name in programs:
            return

        plain = name.removesuffix(COMPONENTS_SUFFIX)
        if plain in programs:
            problems.add(
                pointer.removesuffix("program") + "components",
                "is Python code, which no node allows",
                remedy="set allow_components = true in [exec] of node.toml; on a single node of your own, run "
                f"`collect connectors install {plain} --allow-components`",
            )
            return

        allowed = sorted(other for other in programs if not (other.endswith(COMPONENTS_SUFFIX) or DIGEST_MARK in other))
        problems.add(
            pointer,
            "no live node allows and has this program"
            if self.context.has_mesh
            else "this program is not allowed on this host",
            value=plain,
            allowed=allowed,
            remedy="install it with `collect connectors install NAME`, or add it to [exec.programs] in node.toml; "
            "`collect connectors list` shows what is missing",
        )

    def _check_paths(
        self,
        role: str,
        plugin: type[Plugin],
        options: Any,
        pointer: str,
        problems: SpecProblems,
        *,
        placed: bool,
        mode: str,
    ) -> None:
        """Check that each path of a plugin lies in a root, and that this node can read or write it."""
        if issubclass(plugin, Source) and plugin.writes_paths:  # such as a crawl that downloads files
            role = "sink"
        needs_files = role == "source" and not self.has_sample_date

        for path in plugin.list_paths(options):
            self.has_seen_paths = True
            location = f"{pointer}/path" if getattr(options, "path", None) == path else pointer
            root, relative = split_path(path)
            if (excess := explain_path_too_long(relative)) is not None:
                problems.add(location, excess, value=path, remedy="use a shorter path")
            elif placed:  # it may run on another node, with other roots and files
                continue
            elif root not in self.context.roots:
                self._report_unknown_root(root, path, location, problems)
            elif escapes_root(relative):
                problems.add(
                    location,
                    "lies outside its root",
                    value=path,
                    remedy="write it relative to a root: root:relative",
                )
            elif (folder := self.context.folders.get(root)) is None:  # only other nodes have this root
                continue
            elif is_in_data_dir(Path(folder, relative)):
                problems.add(
                    location,
                    "belongs to a node, so tasks cannot use it",
                    value=path,
                    remedy="use another folder",
                )
            elif needs_files and _is_source_missing(folder, relative, mode):
                place = f"; the root is {self._describe_root(root)} of the node that you submit to"
                problems.add(
                    location,
                    str(Phrase("no-file", f"there is no such file in the root {root!r}")),
                    value=path,
                    remedy=f"check the path{Phrase('node-only', place)}",
                )
            elif needs_files and issubclass(plugin, Source):
                self._check_source_files(plugin, options, (folder, relative), pointer, problems)
            elif role == "sink":
                _check_writable_path(folder, path, location, problems)

    def _describe_root(self, root: str) -> str:
        tenant = self.context.tenant
        return f"the folder {get_tenant_folder(tenant)}" if tenant and root == DEFAULT_ROOT else "a folder"

    def _report_unknown_root(self, root: str, path: str, location: str, problems: SpecProblems) -> None:
        remedy = f"declare [roots.{root}] with its path in node.toml"
        if self.context.tenant and root != DEFAULT_ROOT:
            remedy += f"; then {explain_grant(self.context.tenant, 'roots', root)}"
        problems.add(
            location,
            f"this node has no root {redact_value(root)!r}",
            value=path,
            allowed=sorted(self.context.roots),
            remedy=remedy,
        )

    def _check_source_files(
        self, plugin: type[Source], options: Any, where: tuple[str, str], pointer: str, problems: SpecProblems
    ) -> None:
        """Let the plugin check the source files on this node; report the first that it refuses.

        `where` is the folder of the root, and the path within it.
        """
        for file in list_first_files(*where):
            try:
                plugin.check_file(options, file)
            except InvalidOption as error:
                problems.add(
                    f"{pointer}/{error.field}",
                    f"{file.name} {error.message}" if is_pattern(where[1]) else error.message,
                    value=getattr(options, error.field),
                    allowed=error.allowed,
                    remedy=error.remedy,
                )
                return
            except OSError:
                continue  # the run reports it


def _sends_plain_text_to_proxy(plugin: type[Plugin], table: PluginTable, options: Any) -> bool:
    return bool(get_proxy_name(table)) and any(url.lower().startswith("http://") for url in plugin.list_hosts(options))


def _check_writable_path(folder: str, path: str, location: str, problems: SpecProblems) -> None:
    """Refuse the path of a sink if this node cannot write to it. `folder` is the folder of the path's root."""
    root, relative = split_path(path)
    obstacle = find_unwritable_part(folder, relative)
    if obstacle is not None:
        message = Phrase("unwritable", f"this node cannot write to {obstacle} in the root {root!r}", {"path": obstacle})
        remedy = "use another path" + str(Phrase("node-only", ", or give the node's user write access"))
        problems.add(location, str(message), value=path, remedy=remedy)


def _describe_sink_usage(table: Any, mode: str, source: type[Source], *, source_keys: bool) -> PluginUsage:
    """Predict the mode in which a sink will write, from its unchecked table and the `mode` of the task."""
    upserts = source_keys and mode == "incremental" and (source.captures_changes or not source.resumes_last_run)
    given = table if isinstance(table, dict) else {}
    default = "upsert" if given.get("key") or upserts else "append"
    return PluginUsage(str(given.get("mode") or default), changes=source.captures_changes)


def _check_addresses(plugin: type[Plugin], options: Any, pointer: str, problems: SpecProblems) -> None:
    """Refuse URLs with an invalid host, also for plugins that do not check their own."""
    for address in plugin.list_hosts(options):
        try:
            if _SERVER_URL.match(address):
                check_hosts("url", address)
        except InvalidOption as error:
            location = f"{pointer}/url" if getattr(options, "url", None) == address else pointer
            problems.add(location, error.message, value=address, allowed=error.allowed)


def describe_plugin_usage(spec: TaskSpec) -> PluginUsage:
    section = spec.range or spec.incremental
    return PluginUsage(spec.mode, "" if section is None else section.field)


def _report_option_problem(problem: OptionProblem, pointer: str, problems: SpecProblems) -> None:
    problems.add(
        pointer + problem.pointer,
        problem.message,
        value=MASK if problem.code == "unknown" else problem.value,  # a misspelt option may hold a secret
        allowed=problem.allowed,
        remedy=problem.remedy,
        code=problem.code,
    )


def _check_sink_keys(
    traits: SinkTraits,
    table: PluginTable,
    pointer: str,
    problems: SpecProblems,
    *,
    keeps_append: bool,
    source_keys: bool,
) -> None:
    """Check `key` and `mode` of a sink, and write the resulting mode into `table`.

    The mode "append" is left out, unless the user has stated it and `keeps_append` is true. Pass that if no mode would
    mean something else: a full run would replace the previous one, and an incremental one would upsert or warn of its
    key. `source_keys` says that the streams may supply the key for an upsert.
    """
    key = table.get("key")
    modes = traits.modes
    is_list_of_names = isinstance(key, list) and all(isinstance(name, str) and name for name in key)
    if key is not None and not is_list_of_names:
        problems.add(f"{pointer}/key", "must be a list of field names", remedy='key = ["id"]')
        return

    mode = table.get("mode")
    if mode is None:
        mode = "upsert" if key and "upsert" in modes else "append"
    if mode in SINK_MODES and mode not in modes:
        problems.add(
            f"{pointer}/mode",
            f"the sink {table['plugin']!r} cannot write in this mode",
            value=mode,
            allowed=sorted(modes),
        )
    elif not isinstance(mode, str) or mode not in modes:
        problems.add_unknown_word(f"{pointer}/mode", "mode", str(mode), modes)
    elif key and "upsert" not in modes:
        problems.add(
            f"{pointer}/key",
            f"the sink {table['plugin']!r} cannot recognise rows by a key, so it may store some of them twice",
            value=key,
            remedy=str(Phrase("drop-key", "leave out key, or take a sink that can upsert, such as sqlite")),
        )
    elif mode == "upsert" and not (key or source_keys):
        problems.add(
            f"{pointer}/key",
            "upsert needs a key",
            remedy=str(Phrase("add-key", 'add key = ["..."]')) + ", the fields that identify a row",
        )

    given = table.pop("mode", None)
    if mode != "append" or (given is not None and keeps_append):
        table["mode"] = mode


def escapes_root(relative: str) -> bool:
    """Check whether a path leaves the folder that it is relative to."""
    return relative.startswith("/") or "\0" in relative or ".." in relative.split("/")


def explain_path_too_long(relative: str) -> str | None:
    """Say which length limit a path exceeds, or return None."""
    parts = relative.encode("utf-8", "surrogatepass").split(b"/")
    if sum(map(len, parts)) + len(parts) > MAX_PATH:
        return f"is longer than {MAX_PATH} bytes"
    if max(map(len, parts)) > MAX_PART:
        return f"has a part longer than {MAX_PART} bytes"
    if sum(is_pattern(part) for part in relative.split("/")) > MAX_WILDCARD_PARTS:
        return f"has more than {MAX_WILDCARD_PARTS} parts with a wildcard"
    return None


def _is_source_missing(folder: str, relative: str, mode: str) -> bool:
    """Check whether the files of a source are missing.

    The pattern of an incremental task needs only its folder, because the files may come later.
    """
    awaits_files = mode == "incremental" and is_pattern(relative)
    return find_source_paths(folder, get_fixed_prefix(relative) if awaits_files else relative) == []


def find_source_paths(folder: str, relative: str) -> list[Path] | None:
    """Return up to `MAX_CHECKED_FILES` existing paths that a source's path matches, or None if only a run can tell.

    Patterns may be slow, so they are evaluated in worker processes. The exception is a single `*` in the file name,
    which takes no more than comparing the beginning and the end of each name.
    """
    if not is_pattern(relative):
        path = Path(folder, relative)
        return [path] if os.path.exists(path) else []  # noqa: PTH110 -- false for bad names too

    parent, _, name = relative.rpartition("/")
    prefix, star, suffix = name.partition("*")
    if not star or is_pattern(parent + prefix + suffix):
        return None

    try:
        with os.scandir(Path(folder, parent)) as entries:
            names = [entry.name for entry in itertools.islice(entries, MAX_LISTED)]
    except (FileNotFoundError, NotADirectoryError):
        return []
    except (ValueError, OSError):
        return None

    matching = [name for name in names if name.startswith(prefix) and name[len(prefix) :].endswith(suffix)]
    if not matching and len(names) == MAX_LISTED:
        return None
    return [Path(folder, parent, name) for name in matching[:MAX_CHECKED_FILES]]


def list_first_files(folder: str, relative: str) -> Iterator[Path]:
    """Yield the first files that a path or pattern matches, except links that lead outside the folder."""
    real = Path(folder).resolve()
    with contextlib.suppress(ValueError, OSError):
        for file in find_source_paths(folder, relative) or ():
            if file.is_file() and file.resolve().is_relative_to(real):
                yield file


def find_unwritable_part(folder: str, relative: str) -> str | None:
    """Return the part of a sink's path that this node cannot write to, or None."""
    path = Path(folder, relative)
    try:
        while not path_exists(path) and path != Path(folder):
            path = path.parent
    except OSError:  # the full path is longer than the system allows
        return relative
    return None if os.access(path, os.W_OK) or not path_exists(path) else str(path.relative_to(folder))
