"""Checks a task and returns its canonical form, or all of its errors.

Durations, sizes and rates become numbers first. A correct task then needs one typed conversion and the rules. If that
fails, each field is converted separately and the rules run on the fields that could be read. So one answer lists every
error.

A check runs the parsers of many plugins and libraries, and the size of a task does not bound their effort. So a check
is interrupted when it takes too long, and a sender of many slow checks must wait between them.

Three kinds of work need a limit on the size of their input as well: a call of native code, which cannot be interrupted;
work that fills the memory quickly; and work that nodes repeat for a stored task.
"""

import asyncio
import codecs
import dataclasses
import itertools
import re
import time
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType, UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, cast, get_args, get_origin

import msgspec

from collect_node._data.nesting import MAX_TASK_DEPTH, check_json_depth
from collect_node._plugin.data import OutputFiles
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.traits import SinkTraits
from collect_node._plugin.tree import get_fixed_prefix, is_pattern, matches_pattern
from collect_node.platform.processes import CpuLimitExceeded, call_with_cpu_limit
from collect_node.plugin import Source, Transform
from collect_node.schema.access import TenantPolicy
from collect_node.schema.spec import (
    MAX_STEPS,
    NAME,
    NO_SOURCE,
    TASK_NAME,
    NewTask,
    PlacementSpec,
    PluginTable,
    StepSpec,
    StreamSpec,
    TaskDefaults,
    TaskSpec,
)
from collect_node.schema.tasks import ProblemItem
from node.base.problems import MAX_ERRORS
from node.spec import endpoint_rules, target_rules
from node.spec.credentials import (
    refuse_crawl_credentials,
    refuse_masked_values,
    refuse_sign_in_credentials,
    refuse_url_credentials,
)
from node.spec.defaults import choose_defaults
from node.spec.diff_tasks import explain_incomparable, explain_incomparable_sinks
from node.spec.due import Place
from node.spec.effective import contains_placeholder, deletes_rows
from node.spec.fields import TransformStep, build_step, check_fields
from node.spec.model import SpecContext, split_path
from node.spec.plugins import FindConnection, PluginChecker, describe_plugin_usage
from node.spec.problems import MASK, InvalidSpec, SpecProblems, describe_type, escape_pointer, redact_value
from node.spec.proxies import check_proxies
from node.spec.rules import (
    check_placement,
    check_rules,
    drop_default_sections,
    require_mode_section,
)
from node.spec.sinks import split_sinks
from node.spec.steps import check_steps, check_task_of_steps
from node.spec.stream_rules import check_streams
from node.spec.stream_sources import has_endpoints, names_endpoints
from node.spec.streams import has_stream_keys
from node.spec.target_templates import MARK
from node.spec.tenant_grants import DEFAULT, UPSTREAM, restrict_context
from node.spec.units import parse_amounts
from node.spec.upgrade_gates import check_new_features
from plugins.catalog.capabilities import BUFFER_SINK
from plugins.catalog.registry import Registry
from plugins.shared.options.decoding import classify_validation_error

S = TypeVar("S", bound=msgspec.Struct)
T = TypeVar("T")
EMPTY_MAPPING: Mapping[str, Any] = MappingProxyType({})
MAX_BYTES = 64 * 1024
"""Largest canonical spec. Every replica stores it, and every lease carries it."""
MAX_MATCHED_LENGTH = 256
"""Characters up to which a sink's path is matched against a source's pattern. Longer ones could hold up the node, so
only their folders are compared.
"""
MAX_CPU_SECONDS = 2.0
"""The CPU time limit of one check. Most tasks need a millisecond, and one with 500 computed columns under a second."""
BURST_SECONDS = 0.25
"""For how long checks may follow each other without a pause."""
_STREAMS_TYPE = next(field.type for field in msgspec.structs.fields(TaskSpec) if field.name == "streams")
_STEPS_TYPE = next(field.type for field in msgspec.structs.fields(TaskSpec) if field.name == "steps")
encode_spec = msgspec.json.Encoder(order="deterministic").encode
_AT = re.compile(r" - at `\$?(?P<path>[^`]*)`$")
_STEP = re.compile(r"\.(?P<key>[^.\[]+)|\[(?P<index>\d+|\.\.\.)\]")
_TIME_PLACEHOLDER = re.compile(
    rb"""
    \{now[:}]
    | \{\s*[A-Za-z_]\w*\s*[-+]\s*[0-9]                     # a name with an offset, such as {due-1d
    | \{\s*[A-Za-z_]\w*\s*:[^{}]*(?:%|epoch|yyyy|YYYY)     # a name with the format of a time, unlike GraphQL's {id:7}
    """,
    re.VERBOSE,
)


def limit_effort(check: Callable[[], T]) -> T:
    """Call `check` and return its result. Raises InvalidSpec if it uses more than `MAX_CPU_SECONDS` of CPU time.

    The function may be interrupted at any point, so it must not change shared state.
    """
    try:
        return call_with_cpu_limit(check, MAX_CPU_SECONDS)
    except CpuLimitExceeded:
        message = f"takes more than {MAX_CPU_SECONDS:g} s of CPU time to check"
        remedy = "use fewer or shorter options, expressions and patterns, or split the task into several"
        raise InvalidSpec([ProblemItem(pointer="", message=message, remedy=remedy)]) from None


class CheckQueue:
    """Runs the checks of one tenant in turn, and leaves at least half of the loop's time to other work."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._rested_at = 0.0
        """When the loop will have been free for as long as the checks have taken."""

    async def run_check(self, check: Callable[[], T]) -> T:
        """Wait for this check's turn, and run it under the CPU time limit. Raises InvalidSpec if it takes too long."""
        async with self._lock:
            if (pause := self._rested_at - time.monotonic()) > BURST_SECONDS:
                await asyncio.sleep(pause)
            started_at = time.monotonic()
            try:
                return limit_effort(check)
            finally:
                self._rested_at = max(self._rested_at, started_at) + 2 * (time.monotonic() - started_at)


class CheckedSpec(msgspec.Struct, frozen=True):
    """A task that has passed its check.

    Attributes:
        data: Its canonical spec, which `TaskSpec` decodes. Equal tasks have equal bytes.
        hints: A warning for each setting that is valid, but probably a mistake.
        shape: The key of the cached shape by which it has passed; empty after the full check. See `node.spec.shapes`.

    """

    data: bytes
    tenant: str
    name: str | None
    spec: TaskSpec
    hints: tuple[str, ...] = ()
    shape: bytes = b""


class SpecChecker:
    """Checks tasks against the installed plugins and the current state of the mesh. Create one per request.

    Args:
        context: The state of the mesh, or a function that returns it. A function is called once, when a task names a
            path, a secret, a program or a node.
        find_connection: Looks up a connection by its key, which saves building the context.
        tenants: The policies of the tenants that an admin has created.
        own: The tenant of the sender's token. All tasks must belong to it.
        assigned: Whether the tasks come from the main mesh of this site; see `node.features.sites.uplink.assignments`.

    """

    def __init__(
        self,
        registry: Registry,
        context: SpecContext | Callable[[], SpecContext],
        *,
        find_connection: FindConnection | None = None,
        tenants: Mapping[str, TenantPolicy] = EMPTY_MAPPING,
        own: str | None = None,
        assigned: bool = False,
    ) -> None:
        self.plugins = PluginChecker(registry, context, find_connection)
        self.tenants = tenants
        self.token_tenant = own
        self._assigned = assigned
        self._isolated: dict[str, PluginChecker] = {}

    def get_plugin_checker(self, spec: TaskSpec) -> PluginChecker:
        """Return a checker that knows only the folders and secrets that this task may use."""
        if not spec.isolated:
            return self.plugins
        if spec.tenant not in self._isolated:
            policy = self.tenants.get(spec.tenant, TenantPolicy())
            self._isolated[spec.tenant] = PluginChecker(
                self.plugins.registry,
                lambda: restrict_context(spec.tenant, policy, self.plugins.context),
                self.plugins.find_connection,
            )
        return self._isolated[spec.tenant]

    def _assign_tenant(self, spec: TaskSpec, problems: SpecProblems) -> None:
        if self._assigned:
            spec.tenant = UPSTREAM
        elif UPSTREAM in (spec.tenant, self.token_tenant):
            problems.add(
                "/tenant",
                "is reserved for the tasks that a site gets from its main mesh",
                value=UPSTREAM,
                remedy="choose another tenant",
            )
        elif any(table.get("plugin") == BUFFER_SINK for table in spec.sink):
            problems.add(
                "/sink",
                "is only for the tasks that a site gets from its main mesh",
                remedy="submit the task there, with `sites`",
            )

        if self.token_tenant is not None:
            if spec.tenant not in (DEFAULT, self.token_tenant):
                problems.add(
                    "/tenant",
                    f"your token is for the tenant {self.token_tenant!r}",
                    value=spec.tenant,
                    remedy="leave out tenant",
                )
            spec.tenant = self.token_tenant
        spec.isolated = self._is_tenant_isolated(spec.tenant)

    def _check_url_credentials(self, spec: TaskSpec, problems: SpecProblems) -> None:
        tables = [("source", spec.source), *(("sink", sink) for sink in spec.sink)]
        if spec.targets and spec.targets.source:
            tables.append(("targets/source", spec.targets.source))
        for role, table in tables:
            self._check_table_credentials(role, table, problems)

    def _check_table_credentials(self, role: str, table: PluginTable, problems: SpecProblems) -> None:
        plugin = self.plugins.registry.find_plugin("sink" if role == "sink" else "source", str(table.get("plugin")))
        if plugin is not None and "params" in plugin.Options.__struct_encode_fields__:
            refuse_url_credentials(table, f"/{role}", problems)
        refuse_crawl_credentials(table, f"/{role}", problems)
        refuse_sign_in_credentials(table, f"/{role}", problems)

    def _is_tenant_isolated(self, tenant: str) -> bool:
        return self.token_tenant is not None or (tenant != DEFAULT and tenant in self.tenants)

    def accepts_source(self, sample: TaskSpec, source: PluginTable) -> bool:
        """Check whether the valid task `sample` would pass with `source` in place of its own, with no error or warning.

        It also adds the plugin and the address of the source's connection to `source`.
        """
        problems = SpecProblems()
        self._check_table_credentials("source", source, problems)
        placed = self._check_own_placement(sample, source, "/source", problems)
        spec = msgspec.structs.replace(sample, source=source)
        _check_source(spec, self.get_plugin_checker(spec), problems, placed=placed)
        data = encode_spec(spec)
        if MASK.encode() in data:
            refuse_masked_values(spec, problems)
        return not (problems.items or problems.hints) and len(data) <= MAX_BYTES

    def check_line(self, line: bytes) -> CheckedSpec:
        """Check a task given as JSON text. Raises InvalidSpec with every error."""
        try:
            value = parse_json(line)
        except ValueError as error:
            raise InvalidSpec([ProblemItem(pointer="", message=str(error))]) from None
        if isinstance(value, dict) and "sinks" in value:
            message = "a line is one task, and 'sinks' make several"
            remedy = "submit this task by itself"
            raise InvalidSpec([ProblemItem(pointer="/sinks", message=message, remedy=remedy)])
        return self.check_task_object(value)

    def check_file(self, value: Any) -> list[CheckedSpec]:
        """Check a task that may have `sinks`. Returns a task for each of them. Raises InvalidSpec with every error."""
        return [checked for checked in self._check_each_sink(value) if checked is not None]

    async def check_file_async(self, value: Any, queue: CheckQueue) -> list[CheckedSpec]:
        """Check a task that may have `sinks`, and return a task for each of them. Raises InvalidSpec with every error.

        Each sink repeats the whole check. These checks go through `queue` one by one, so that the event loop of the
        node can do other work between them.
        """
        specs: list[CheckedSpec] = []
        results = self._check_each_sink(value)
        while step := await queue.run_check(lambda: list(itertools.islice(results, 1))):
            specs += [checked for checked in step if checked is not None]
            if isinstance(value, dict) and "sinks" in value:
                await asyncio.sleep(0)
            elif specs:
                break
        return specs

    def _check_each_sink(self, value: Any) -> Iterator[CheckedSpec | None]:
        """Yield the task of each sink, or None if it is invalid. Raises InvalidSpec after the last one."""
        items: dict[tuple[str, str], ProblemItem] = {}
        for sink, table in split_sinks(value).items():
            try:
                yield self.check_task_object(table)
            except InvalidSpec as error:
                for item in error.items:
                    section, slash, rest = item.pointer[1:].partition("/")
                    if section == "sink":
                        item.pointer = sink + slash + rest
                    items[item.pointer, item.message] = item
                yield None
        if items:
            raise InvalidSpec(list(items.values())[:MAX_ERRORS])

    def check_task_object(self, value: Any) -> CheckedSpec:
        """Check a task given as a decoded JSON value. Raises InvalidSpec with every error.

        The check may change the tables in `value`, for example by adding the address of a connection.
        """
        problems = SpecProblems()
        _check_nesting_depth(value, problems)
        problems.raise_if_invalid()

        table = parse_amounts(value, problems)
        single = isinstance(table, dict) and isinstance(table.get("sink"), dict)
        if single:
            table["sink"] = [table["sink"]]

        is_complete = type(table) is dict and "source" in table and "sink" in table
        missing = [] if is_complete else _find_missing_sections(table)
        if not (problems.items or missing):
            try:
                return self._check_converted_spec(msgspec.convert(table, NewTask), problems, single=single)
            except msgspec.ValidationError:
                pass  # convert each field separately, so that every error is found
        instead: dict[str, Any] = {"source": {}, "sink": []} if is_complete or missing else {}
        spec = convert_fields(NewTask, table, "", problems, instead=instead)
        for name in missing:
            problems.add(f"/{name}", f"{name!r} is missing", remedy=f"add {name!r}")
        if spec is None:
            raise InvalidSpec(problems.items)
        return self._check_converted_spec(spec, problems, single=single)

    def _check_converted_spec(self, spec: TaskSpec, problems: SpecProblems, *, single: bool) -> CheckedSpec:
        """Check a task whose fields have been converted to their types, and return it in canonical form.

        It changes `spec` in place, and raises InvalidSpec if `problems` has any error at the end. `single` says that
        the user gave the sink as a table, not as a list.
        """
        self._assign_tenant(spec, problems)
        spec.defaults = TaskDefaults()  # a task that was read from a mesh brings those of its earlier definition
        check_rules(spec, lambda: self.plugins.context, problems)
        self._check_url_credentials(spec, problems)

        data = _encode_spec_within_limit(spec, problems)  # the size bounds the effort of checking the options
        if may_have_time_placeholder(data):
            spec = self._check_timed_sections(spec, data, problems, single=single)
        else:
            self._check_sections(spec, data, problems, single=single)
        problems.raise_if_invalid()

        defaults = choose_defaults(spec, self.plugins.registry)
        if defaults != spec.defaults and not self.plugins.context.runs_here:
            spec.defaults = defaults
        return CheckedSpec(
            _encode_spec_within_limit(spec, problems), spec.tenant, spec.name, spec, tuple(problems.hints)
        )

    def _check_timed_sections(self, spec: TaskSpec, data: bytes, problems: SpecProblems, *, single: bool) -> TaskSpec:
        """Check a task that may have placeholders for a time, and return it. Its plugins get a sample for `{due}`."""
        from node.spec import due_rules  # most copies start faster without it

        problems.hints += due_rules.list_clock_warnings(spec)
        errors_before = len(problems.items)
        texts = due_rules.check_placeholder_places(spec, problems, single=single)
        if len(problems.items) > errors_before:  # the plugins would report the same texts again
            problems.raise_if_invalid()
        if not texts:
            self._check_sections(spec, data, problems, single=single)
            return spec

        due_rules.check_combinations(spec, texts, problems)
        sample = due_rules.build_sample_task(spec, problems)
        has_sample_date = any(dated.place is Place.PATH for dated in texts)
        self._check_sections(sample, data, problems, single=single, has_sample_date=has_sample_date)
        problems.raise_if_invalid()
        restored = due_rules.restore_placeholders(sample, texts, problems)
        drop_default_sections(restored)
        return restored

    def _check_sections(
        self, spec: TaskSpec, data: bytes, problems: SpecProblems, *, single: bool, has_sample_date: bool = False
    ) -> None:
        """Check the source, the transforms, the sinks and the steps. `data` is the encoded task."""
        if contains_placeholder(data, MARK):
            if problems.has_error_at("/targets"):
                problems.raise_if_invalid()
            target_rules.refuse_stray_placeholders(spec, problems)

        if MASK.encode() in data:
            refuse_masked_values(spec, problems)

        if spec.source is NO_SOURCE:
            check_task_of_steps(spec, self.plugins.context, problems)
        else:
            if spec.sites is not None:
                from node.spec.site_rules import check_site_rules  # few tasks have sites, and a copy never does

                check_site_rules(spec, problems)
            self._check_plugins(spec, problems, single=single, has_sample_date=has_sample_date)
            check_new_features(spec, lambda: self.plugins.context, problems)
            check_proxies(spec, self.plugins, problems)
        if spec.steps and spec.sites is None:
            check_steps(spec, self.get_plugin_checker(spec), problems)

    def _check_own_placement(self, spec: TaskSpec, table: PluginTable, pointer: str, problems: SpecProblems) -> bool:
        """Check the `placement` in the table of the source or a sink, and rewrite it in canonical form.

        It is removed instead if the task runs in this process. Returns whether the table has a placement or, if it has
        no such key, whether the task has one.
        """
        if "placement" not in table:
            return spec.placement != PlacementSpec()
        pointer += "/placement"
        if spec.sites is not None and table is spec.source:
            problems.add(pointer, "the source of a task with 'sites' runs at the sites", remedy="remove it")
        elif (placement := convert_fields(PlacementSpec, table["placement"], pointer, problems)) is None:
            return True
        elif not self.plugins.context.runs_here:
            check_placement(placement, pointer, lambda: self.plugins.context, problems)
            table["placement"] = msgspec.to_builtins(placement)
        else:
            del table["placement"]
        return bool(table.get("placement"))

    def _check_plugins(self, spec: TaskSpec, problems: SpecProblems, *, single: bool, has_sample_date: bool) -> None:
        """Check the source, the transforms and the sinks, and the rules that depend on what these plugins can do."""
        placed = self._check_own_placement(spec, spec.source, "/source", problems)
        plugins = self.get_plugin_checker(spec)
        if has_sample_date:
            plugins = dataclasses.replace(plugins, has_sample_date=True)
        readers = plugins if spec.sites is None else dataclasses.replace(plugins, at_sites=True)
        if spec.targets is not None:
            target_rules.check_target_rules(spec, plugins, problems, placed=placed)
        submitted = spec
        source, spec = _check_source(spec, readers, problems, placed=placed)
        steps = _check_transforms(spec, readers, problems, placed=placed)

        if problems.has_error_at("/sink"):
            return
        if not spec.sink:
            problems.add("/sink", "a task needs at least one sink", remedy="add [[sink]] with its plugin")
        for index, table in enumerate(spec.sink):
            self._check_sink(spec, table, "/sink" if single else f"/sink/{index}", problems, source=source, steps=steps)
        if spec.targets is not None and source is not None and not problems.items:
            target_rules.choose_layout(submitted, source, plugins.context, problems)

        # A `lag` reads rows twice. Unless the source removes these repeats itself, the sinks need a key.
        if source is None or not source.deduplicates_overlap:
            _check_lag(spec, plugins.registry, problems, source_keys=has_stream_keys(spec, source or Source))

        if source is not None and not problems.has_error_at("/source"):
            check_streams(spec, source, readers, problems, placed=placed, single=single)
        if source is not None:
            _check_deletes(spec, source, plugins.registry, problems, single=single)
        _check_compared_sinks(spec, plugins.registry, problems)

    def _check_sink(
        self,
        spec: TaskSpec,
        table: PluginTable,
        pointer: str,
        problems: SpecProblems,
        *,
        source: type[Source] | None,
        steps: list[TransformStep],
    ) -> None:
        """Check one sink, and stop at its first error. `source` is None if the source's class is unknown.

        It also adds the plugin and the address of the sink's connection to `table`, and normalizes its `mode`.
        """
        plugins = self.get_plugin_checker(spec)
        is_placed = self._check_own_placement(spec, table, pointer, problems)
        plugins.bind_connection("sink", table, spec.tenant, pointer, problems)
        if "replace_by" in table and not problems.has_error_at(pointer):
            plugins.check_replace_by(spec, table, source or Source, pointer, problems)
        if not problems.has_error_at(pointer):
            plugins.check_sink(spec, table, pointer, problems, placed=is_placed, source=source)
        if not problems.has_error_at(pointer):
            check_fields(steps, table, pointer, problems)

        has_errors = problems.has_error_at("/source") or problems.has_error_at(pointer)
        if spec.sites is not None and not problems.has_error_at(pointer):
            from node.spec.site_rules import check_site_sink

            check_site_sink(spec, source, table, plugins, pointer=pointer, problems=problems)
        elif not has_errors and _reads_own_output(spec.source, plugins.registry.locate_output(table)):
            problems.add(
                f"{pointer}/path",
                "lies where the source reads: the next run would read the result of this one",
                value=table["path"],
                remedy="write into another folder",
            )


def may_have_time_placeholder(encoded: bytes) -> bool:
    """Check cheaply whether JSON can have a placeholder for a time, such as `{due:%Y}`. True is not certain."""
    return _TIME_PLACEHOLDER.search(encoded) is not None


def _find_missing_sections(task: Any) -> list[str]:
    """List which of "source" and "sink" a task lacks. A task with `[[steps]]` may lack both, which gives `[]`."""
    if not isinstance(task, dict):
        return []
    missing = [name for name in ("source", "sink") if name not in task]
    return [] if len(missing) == 2 and task.get("steps") else missing


def _check_deletes(
    spec: TaskSpec, source: type[Source], registry: Registry, problems: SpecProblems, *, single: bool
) -> None:
    if spec.mode == "incremental" and any(map(deletes_rows, spec.sink)) and not problems.items:
        from node.spec.delete_rules import check_incremental_deletes  # most copies start faster without it

        check_incremental_deletes(spec, source, registry, problems, single=single)


def _check_compared_sinks(spec: TaskSpec, registry: Registry, problems: SpecProblems) -> None:
    if spec.diff is None or problems.items:
        return
    if reason := explain_incomparable_sinks(spec, registry, repair=spec.diff.repair):
        problems.add("/diff", f"the task cannot be compared: {reason}", remedy="change or remove [diff]")


def _check_source(
    spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems, *, placed: bool
) -> tuple[type[Source] | None, TaskSpec]:
    """Check the source, and return (its class or None, the spec for further checks).

    If each site or target completes the source, the returned spec has a sample source in its place.
    """
    if names_endpoints(spec):
        endpoint_rules.refuse_endpoints_at_sites(spec, problems)
        target_rules.bind_shared_source(spec, plugins, problems)
        if problems.has_error_at("/source"):
            return None, spec

    def check_endpoint(single: TaskSpec, own: SpecProblems) -> type[Source] | None:
        return _check_source_options(single, plugins, own, placed=placed)[0]

    if has_endpoints(spec):
        source = endpoint_rules.check_endpoints(spec, problems, check_endpoint)
    else:
        endpoint_rules.refuse_stream_options(spec, problems)
        source, spec = _check_source_options(spec, plugins, problems, placed=placed)
    if source is None:
        return None, spec

    _check_cursor(spec, source, problems)
    _check_source_sharing(spec, source, problems)
    if spec.diff and (reason := explain_incomparable(source)):
        problems.add("/diff", f"the task cannot be compared: {reason}", remedy="remove [diff]")
    return source, spec


def _check_source_options(
    spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems, *, placed: bool
) -> tuple[type[Source] | None, TaskSpec]:
    """Add the plugin and the address of its connection to the table `[source]`, and check its options.

    Returns (the class of the source or None, the spec for further checks). If each site or target completes the source,
    the returned spec has a sample source in its place.
    """
    # Each site or target completes the source of its task, so only a sample of that source is checked here.
    is_template = spec.sites is not None or spec.targets is not None
    if not is_template:
        plugins.bind_connection("source", spec.source, spec.tenant, "/source", problems)
    if problems.has_error_at("/source"):
        return None, spec

    elsewhere = placed or bool(spec.after)  # an upstream task may create its files
    if not is_template:
        source = plugins.check_source(spec.source, describe_plugin_usage(spec), problems, placed=elsewhere)
    else:
        if spec.targets is not None:
            source, sample = target_rules.check_target_source(spec, plugins, problems, placed=elsewhere)
        else:
            from node.spec.site_rules import check_site_source

            source, sample = check_site_source(spec.source, describe_plugin_usage(spec), plugins, problems)
        if source is None:
            return None, spec
        spec = msgspec.structs.replace(spec, source=sample)
    return source, spec


def _check_lag(spec: TaskSpec, registry: Registry, problems: SpecProblems, *, source_keys: bool) -> None:
    """Report a `lag` unless every sink has a key, which it needs to recognise the rows that are read again.

    With `source_keys`, a sink that upserts needs no `key` of its own, because each stream may supply one.
    """

    def has_key(table: PluginTable) -> bool:
        sink = registry.find_sink_traits(table) or SinkTraits()
        default = "upsert" if "upsert" in sink.modes and sink.upserts_by_default else "append"
        return bool(table.get("key")) or (source_keys and table.get("mode", default) == "upsert")

    if spec.incremental is not None and spec.incremental.lag is not None and not all(map(has_key, spec.sink)):
        add_key = Phrase("add-key", 'give each sink key = ["..."]')
        problems.add(
            "/incremental/lag",
            "lag reads recent rows again, so every sink needs a key to recognise them",
            remedy=f"{add_key}, or leave out lag",
        )


def _check_transforms(
    spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems, *, placed: bool
) -> list[TransformStep]:
    """Check the transforms, and return a `TransformStep` for each. Returns an empty list if one has an error."""
    steps = []
    usage = describe_plugin_usage(spec)
    for index, table in enumerate(spec.transform):
        plugin = plugins.check_table("transform", table, f"/transform/{index}", problems, placed=placed, usage=usage)
        if plugin is not None and not problems.has_error_at("/transform"):
            steps.append(build_step(cast("type[Transform]", plugin), table))
    return [] if problems.has_error_at("/transform") else steps


def _encode_spec_within_limit(spec: TaskSpec, problems: SpecProblems) -> bytes:
    """Return the canonical form of the task. Raises InvalidSpec if it is too large, or cannot be encoded."""
    try:
        data = encode_spec(spec)
    except ValueError:
        message = "the task has text that is not Unicode, or a number with thousands of digits"
        raise InvalidSpec([*problems.items, ProblemItem(pointer="", message=message)]) from None
    if len(data) > MAX_BYTES:
        problems.add("", f"the task has {len(data)} bytes; the limit is {MAX_BYTES}", remedy="shorten its options")
        problems.raise_if_invalid()
    return data


def _check_nesting_depth(task: Any, problems: SpecProblems) -> None:
    """Report each top-level key of a task below which there are more than `MAX_TASK_DEPTH` levels."""
    level = list(task.items()) if isinstance(task, dict) else []
    for _ in range(MAX_TASK_DEPTH - 1):
        deeper = []
        for key, value in level:
            if type(value) is dict:
                deeper += [(key, inner) for inner in value.values()]
            elif type(value) is list:
                deeper += [(key, inner) for inner in value]
        level = deeper
        if not level:
            return

    for key in dict.fromkeys(key for key, value in level if type(value) in (dict, list)):
        problems.add(
            f"/{escape_pointer(key)}",
            f"is nested more than {MAX_TASK_DEPTH} levels deep",
            remedy="use fewer tables and lists within each other",
        )


def _reads_own_output(source: PluginTable, output: OutputFiles | None) -> bool:
    """Check whether the path of the source matches a file that the sink writes."""
    if output is None or not isinstance(source.get("path"), str):
        return False
    (root, pattern) = split_path(source["path"])
    (other, target) = split_path(output.example)
    if root != other:
        return False
    if is_pattern(pattern) and max(len(pattern), len(target)) > MAX_MATCHED_LENGTH:
        return f"{target}/".startswith(get_fixed_prefix(pattern))
    return matches_pattern(target, pattern)


def _check_cursor(spec: TaskSpec, source: type[Source], problems: SpecProblems) -> None:
    """Report an incremental task that has no way to find new rows, and an `[incremental]` without effect.

    That section has no effect if the source continues from its last run, or compares its runs, by itself.
    """
    continues = source.resumes_last_run
    if (continues or source.compares_runs) and spec.incremental is not None:
        problems.add(
            "/incremental",
            "has no meaning for this source: each run continues where the last one ended",
            remedy="remove [incremental]",
        )

    has_cursor = spec.incremental is not None or any(rule.cursor for rule in spec.streams.values())
    finds_new_rows = continues or source.tracks_changes
    if spec.mode == "incremental" and not (has_cursor or finds_new_rows):
        require_mode_section("incremental", problems)


def _check_source_sharing(spec: TaskSpec, source: type[Source], problems: SpecProblems) -> None:
    """Refuse `[sinks.NAME]` if the source gives each record only once, as a queue does.

    Each of these sinks becomes a task of its own, named TASK.SINK, and would get only a part of the records.
    """
    if "." in (spec.name or "") and not source.replayable:
        problems.add(
            "/source/plugin",
            "gives each row only once, so each of the 'sinks' would get a part of the rows",
            value=spec.source["plugin"],
            remedy="write [[sink]] for each sink instead of [sinks.NAME]: a run then reads the source once for all",
        )


def parse_json(text: bytes) -> Any:
    """Decode JSON text from outside. Raises ValueError with the reason, whatever the bytes are."""
    try:
        check_json_depth(text)
        return msgspec.json.decode(text.removeprefix(codecs.BOM_UTF8))
    except UnicodeDecodeError as error:
        reason = f"byte {error.start} is not UTF-8"
    except msgspec.DecodeError as error:
        reason = str(error)
    raise ValueError(f"not JSON: {reason}") from None


def convert_fields(
    shape: type[S], table: Any, pointer: str, problems: SpecProblems, *, instead: Mapping[str, Any] = EMPTY_MAPPING
) -> S | None:
    """Convert `table` to `shape`. Wrong fields are reported and keep their defaults.

    `instead` gives substitutes for required fields that are missing or wrong. Returns None if such a field has no
    substitute.
    """
    if not isinstance(table, dict):
        problems.add(pointer, f"expected a table, got {describe_type(table)}", value=table, code="structure")
        return None

    fields = {field.encode_name: field for field in msgspec.structs.fields(shape)}
    values = dict(instead)
    for key, value in table.items():
        if not isinstance(key, str) or key not in fields:
            problems.add_unknown_key(pointer, str(key), fields)
        else:
            ok, converted = convert_value(fields[key].type, value, f"{pointer}/{escape_pointer(key)}", problems)
            if ok:
                values[fields[key].name] = converted

    for name, field in fields.items():
        if field.required and name not in table:
            problems.add(f"{pointer}/{escape_pointer(name)}", f"{name!r} is missing", remedy=f"add {name!r}")
    if any(field.required and field.name not in values for field in fields.values()):
        return None

    try:
        return shape(**values)
    except ValueError as error:  # the section checks its own values
        problems.add(pointer, str(error))
        return None


def convert_value(type_: Any, value: Any, pointer: str, problems: SpecProblems) -> tuple[bool, Any]:
    """Convert the value of one field, and report its errors. Returns whether the result is usable, and the result."""
    if type_ == _STREAMS_TYPE and isinstance(value, dict):
        rules = {
            name: convert_fields(StreamSpec, rule, f"{pointer}/{escape_pointer(name)}", problems)
            for name, rule in value.items()
        }
        return True, {name: rule for name, rule in rules.items() if rule is not None}
    if type_ == _STEPS_TYPE and isinstance(value, list) and len(value) <= MAX_STEPS:
        steps = [convert_fields(StepSpec, step, f"{pointer}/{index}", problems) for index, step in enumerate(value)]
        return not problems.has_error_at(pointer), steps

    section = next(filter(is_struct, walk_type(type_)), None)
    if section is not None and value is not None:
        converted = convert_fields(section, value, pointer, problems)
        return converted is not None, converted

    try:
        return True, msgspec.convert(value, type_)
    except msgspec.ValidationError as error:
        report_validation_error(error, type_, value, pointer, problems)
    return False, None


def is_struct(type_: Any) -> bool:
    return isinstance(type_, type) and issubclass(type_, msgspec.Struct)


def walk_type(type_: Any) -> Iterator[Any]:
    """Yield the type itself, then the members of its unions and the metadata of its `Annotated` types."""
    yield type_
    if get_origin(type_) in (Annotated, Union, UnionType):
        for part in get_args(type_):
            yield from walk_type(part)


def report_validation_error(
    error: msgspec.ValidationError, type_: Any, value: Any, pointer: str, problems: SpecProblems
) -> None:
    """Report msgspec's error about `value` in words that a user understands."""
    literal = next((part for part in walk_type(type_) if get_origin(part) is Literal), None)
    words = [str(word) for word in get_args(literal)]
    if words and isinstance(value, str):
        problems.add_unknown_word(pointer, "value", value, words)
    elif {NAME, TASK_NAME}.intersection(walk_type(type_)) and isinstance(value, str):
        message = f"{redact_value(value)!r} is not a valid name"
        problems.add(pointer, message, value=value, allowed="a-z, 0-9 and -, 1 to 63 characters")
    else:
        path, message = split_validation_error(error)
        problems.add(
            pointer + path,
            message,
            value=None if path else value,
            allowed=words or None,
            code=classify_validation_error(error),
        )


def split_validation_error(error: msgspec.ValidationError) -> tuple[str, str]:
    """Split msgspec's message into a JSON pointer and what is wrong there."""
    text = str(error)
    match = _AT.search(text)
    steps = _STEP.finditer(match["path"] if match else "")
    path = "".join("/" + escape_pointer(step["key"] or step["index"]) for step in steps)
    message = text[: match.start()] if match else text
    return path, (message[:1].lower() + message[1:]).replace("`", "")
