"""Defines the diff task of a task: a hidden task whose runs compare the task's source with its sinks.

A diff task has the plugins, secrets and placement of its task, so the same nodes can run it. Its source has the extra
option `compares`, which no user can submit. It never writes as a task does; see `node.features.diff.job`.
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.copies import HISTORY_OBSTACLE
from collect_node._plugin.notices import ROWS_DIFFER, ROWS_NOT_COMPARED, ROWS_REPAIRED
from collect_node._plugin.remedies import WIDEN_RANGE
from collect_node.plugin import Comparable, Repairable, Source
from collect_node.schema.spec import DiffSpec, Expectations, Limits, PluginTable, Retry, TaskSpec
from node.spec.due import uses_due
from node.spec.effective import get_placement
from node.spec.target_templates import MARK
from plugins.catalog.registry import PluginRegistry, Registry
from plugins.no_source import NoSource
from sharding.ids import TaskId, derive_submission_id, parse_task_id
from sharding.slots import hash_task_name

OPTION = "compares"
REQUESTED = "diff"
SCHEDULED = "scheduled-diff"
"""The two kinds of diff tasks: one that a user has requested, and one that the `schedule` in `[diff]` starts.

A task may have one of each, so that a scheduled comparison never inherits the options of a requested one.
"""
DIFFERENT = "rows differ from the source"
REPAIRED = "rows were repaired"
NOT_COMPARED = "a comparison is incomplete"
FINDINGS = {ROWS_DIFFER: DIFFERENT, ROWS_REPAIRED: REPAIRED, ROWS_NOT_COMPARED: NOT_COMPARED}
"""Maps each kind of `Notice` that a comparison gives to the cause that its alert names.

A shard reports the count for each in `JobCounts.changed`, so that the run adds them up.
"""
_RETRY = Retry(attempts=5)
_CONCURRENCY = 8
"""Shards that run at once by default. Each has a connection to the source and one to the sink."""
DATED_OBSTACLE = "it uses {due}, so its source gives the rows of one day, while its sink has those of all days"


class Comparison(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The settings of a comparison between a task's source and its sinks.

    Attributes:
        task: The id of the compared task.
        name: The name of the compared task.
        quick: Whether to compare values only where the numbers of rows differ.
        repair: Whether to rewrite the rows that differ.
        streams: The names or patterns of the streams to compare.
        confirmed: Whether the user has agreed to a repair that destroys data.
        site: The only site to compare, if any.
        target: The id of the target to compare, if the task has targets.

    """

    task: str
    name: str | None = None
    quick: bool = False
    repair: bool = False
    streams: list[str] = []
    confirmed: bool = False
    site: str = ""
    target: str = ""


def is_diff_task(spec: TaskSpec) -> bool:
    return OPTION in spec.source


def is_diff_task_name(name: str | None) -> bool:
    return parse_diff_task_name(name) is not None


def locate_diff_task(task: TaskId, tenant: str, kind: str) -> TaskId:
    return TaskId(task.slot, derive_submission_id(hash_task_name(tenant, f"{task}.{kind}")), 0)


def parse_diff_task_name(name: str | None) -> TaskId | None:
    """Return the task that the diff task with this name compares. None: it is the name of an ordinary task."""
    if name is None or not name.endswith((f".{REQUESTED}", f".{SCHEDULED}")):
        return None
    return parse_task_id(name.rpartition(".")[0])


def format_part(sink: int, number: int, site: str = "") -> str:
    """Return the key of a comparison's shard within its stream. `number` is the index of its range of keys."""
    return f"{sink}-{number}-{site}" if site else f"{sink}-{number}"


def parse_part(part: str) -> tuple[int, str]:
    """Split the shard key of a comparison, "SINK-NUMBER[-SITE]". Return the sink's index, and the site or ""."""
    sink, _, rest = part.partition("-")
    return int(sink), rest.partition("-")[2]


def explain_incomparable(source: type[Source]) -> str:
    """Say why a source cannot be read again for a comparison; "" if it can."""
    if source is NoSource:
        return "it has only steps"
    if not source.replayable:
        return "its source gives each row only once"
    if not (source.captures_changes or source.modes & {"full", "range"}):
        return "its source gives only new rows, and cannot be read in full"
    return ""


def explain_incomparable_sink(table: PluginTable, registry: PluginRegistry, *, changes: bool) -> str:
    """Say why a sink cannot be compared, or return "". `changes` says whether the task's source follows a log."""
    traits = registry.get_sink_traits(table)
    if not traits.has(Comparable):
        return "it cannot be read back; compare a sink that writes to a database or to files"
    if changes and not (traits.mirrors_changes and table.get("mode", "upsert") == "upsert"):
        return HISTORY_OBSTACLE
    return ""


def explain_incomparable_sinks(spec: TaskSpec, registry: Registry, *, repair: bool) -> str:
    """Say why none of a task's sinks can be compared, or with `repair` repaired. Returns "" if at least one can.

    One such sink is enough, because the comparison itself reports those that it leaves out.
    """
    if uses_due(spec):
        return DATED_OBSTACLE

    source = registry.find_source(spec.source["plugin"]) or Source
    reasons = []
    for table in spec.sink:
        if (traits := registry.find_sink_traits(table)) is None:  # another node may have the plugin
            return ""
        reason = explain_incomparable_sink(table, registry, changes=source.captures_changes)
        if not reason and repair and not traits.has(Repairable):
            widen = f"{WIDEN_RANGE}, " if spec.range else ""
            reason = f"it cannot repair single rows; leave out repair, {widen}and replace the copy with a full refresh"
        if not reason:
            return ""
        reasons.append(f"sink {table['plugin']}: {reason}")
    return "; ".join(dict.fromkeys(reasons))


def explain_incomparable_task(spec: TaskSpec, registry: Registry, *, repair: bool = False) -> str:
    """Say why a task cannot be compared with its copy, or with `repair` repaired. Returns "" if it can."""
    if spec.has_one_result:
        return "its targets are written as one result"
    if is_diff_task(spec):
        return f"it only compares the task {read_comparison(spec).task}"
    reason = explain_incomparable(registry.find_source(spec.source["plugin"]) or Source)
    return reason or explain_incomparable_sinks(spec, registry, repair=repair)


def read_comparison(spec: TaskSpec) -> Comparison:
    return msgspec.convert(spec.source[OPTION], Comparison)


def build_diff_task(spec: TaskSpec, comparison: Comparison, kind: str, rate: float | None = None) -> bytes:
    """Return the canonical spec of a diff task. If `rate` is given, it replaces the rate limit of the task."""
    section = spec.diff or DiffSpec()
    if spec.sites is not None:  # its source and its transforms need nothing of the node that compares
        sink = {key: value for key, value in spec.sink[0].items() if key != "placement"}
        spec = replace(
            spec,
            source={"plugin": "sql"},  # a stand-in; the sites read the real source
            sink=[sink],
            transform=[],
            streams={},
            placement=get_placement(spec, spec.sink[0]),
        )
    if spec.targets is not None:  # the comparing node does not need what only a target names
        spec = replace(spec, source={key: value for key, value in spec.source.items() if MARK not in str(value)})

    limits = spec.limits
    timing: dict[str, Any] = {"schedule": section.schedule, "timezone": spec.timezone} if kind == SCHEDULED else {}
    diff_task = TaskSpec(
        name=f"{comparison.task}.{kind}",
        source={**spec.source, OPTION: msgspec.to_builtins(comparison)},
        sink=spec.sink,
        transform=spec.transform,
        streams=spec.streams,
        tenant=spec.tenant,
        isolated=spec.isolated,
        priority=spec.priority,
        placement=spec.placement,
        limits=Limits(
            rate=rate or section.rate or limits.rate,
            rate_key=limits.rate_key,
            concurrency=limits.concurrency or _CONCURRENCY,
            shards=limits.shards,
        ),
        retry=_RETRY,
        expect=Expectations(records=0, anomalies=False),
        **timing,
    )
    return msgspec.json.encode(diff_task, order="deterministic")
