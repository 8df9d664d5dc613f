"""Edits a task, and decides whether it then continues, is reloaded by key, or starts over."""

import contextlib
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import UNSET

from collect_node._data import ordering
from collect_node.plugin import Source
from collect_node.schema.batches import is_generated_batch
from collect_node.schema.spec import TaskSpec, is_instant
from node.base.problems import build_refusal
from node.core.task_view import TaskReader
from node.execution.host.change_rules import choose_change_modes
from node.security.keyring import KeyRing
from node.services.tasks.batches.after_batch import build_own_batch_error
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.runs import captures_changes, require_reloadable, restart_open_run
from node.services.tasks.create.losses import should_keep_rows
from node.services.tasks.create.submit import build_other_batch_error, refuse_invalid_spec
from node.services.tasks.storage.store import name_run
from node.spec.check import limit_effort
from node.spec.connections import strip_connection_url
from node.spec.effective import decode_spec, drop_operational_options
from node.spec.functions import list_function_offers
from node.spec.leftovers import KEPT_TYPES, list_retyped_columns
from node.spec.masks import hides_values
from node.spec.rules import find_recurring_key
from node.spec.stream_patterns import is_stream_pattern
from node.spec.streams import (
    extract_destinations,
    get_stream_label,
    has_placeholder,
    list_changed_rules,
    selects_stream,
)
from plugins.catalog.registry import Registry, UnknownPlugin
from state.commands import ChangeLimits, ChangeRetryPolicy, Command, ReplaceSpec, SetPriority, StartRun

STARTS_OVER_WARNING = (
    "the edit changes {}, so the next run starts over: it reads all rows again, and its result replaces everything "
    "collected before, in most sinks even with upsert"
)
HISTORY_WARNING = (
    "the edit changes {}, so all tables are loaded again; a history is never replaced, so it gets a reload row and "
    "then all rows, and its earlier rows stay as they are, even if a transform now masks a field"
)
RELOAD_WARNING = (
    "the next run reads all rows again and updates them by key, or appends them; rows that it does not read stay as "
    "they are, even if a transform now masks or drops a field"
)
MOVE_WARNING = "the edit moves {}; files are not copied, so the next run starts over and reads all rows again"
FIXED_NAME_AND_TENANT = "a task keeps its name and tenant; submit another task instead"


def patch_spec(options: ControlOptions) -> Iterator[Command]:
    if options.limits is not UNSET:
        yield ChangeLimits(options.limits)
    if options.priority is not UNSET:
        yield SetPriority(options.priority)
    if options.retry is not UNSET:
        yield ChangeRetryPolicy(options.retry)


def replace_spec(
    reader: TaskReader, options: ControlOptions, run_key: str, registry: Registry, ring: KeyRing, *, moves: bool
) -> list[Command]:
    """List the commands of an edit. The task continues, is reloaded by key, or starts over. Raises Refused.

    `moves`: a local path is now on another host, whose files do not match the cursor.
    """
    canonical = options.spec
    spec = decode_spec(canonical)
    before = reader.effective.spec
    if spec.name != reader.submission.name or spec.tenant != reader.submission.tenant:
        raise build_refusal(409, "identity", FIXED_NAME_AND_TENANT)
    require_same_kind(before, spec)
    _check_batch_is_kept(reader, spec)
    if spec == reader.effective.current and not moves:  # an edit without a change still dismisses the conflicts
        return [ReplaceSpec(canonical, edited=True)] if reader.effective.lost or reader.desired.duplicates else []

    relabelled = msgspec.structs.replace(reader.effective.current, project=spec.project, description=spec.description)
    if not moves and spec == relabelled:
        return [ReplaceSpec(canonical, edited=True)]  # no run reads these keys, so an open run continues

    if moves and options.reload:
        raise build_refusal(409, "no-reload", "the edit moves a local path to another host; leave out --reload")

    starts_over = moves or should_start_over(before, spec, registry)
    rescheduled = (spec.schedule, spec.timezone) != (before.schedule, before.timezone)
    edit = ReplaceSpec(canonical, added_generations=int(starts_over), rescheduled=rescheduled, edited=True)
    reloads = options.reload and (starts_over or list_stream_warnings(before, spec, registry))
    if reloads:
        require_reloadable(reader, spec, registry)
    if reloads or (starts_over and not moves and should_keep_rows(before, spec, registry)):
        # The cursor is reset and the generation stays, so the sinks replace nothing.
        edit = ReplaceSpec(canonical, rescheduled=rescheduled, edited=True, cursor=None)

    has_checkpoint_key = spec.name or hides_values(before)  # the submit gives one only to these tasks
    if not has_checkpoint_key and hides_values(spec):
        edit = msgspec.structs.replace(edit, checkpoint_key=ring.current.derive_checkpoint_key(reader.id.submission))

    commands: list[Command] = [edit]
    # An open run keeps its spec. It would never end if it captures changes, or needs an old version of a function.
    # After a move, it would continue at its positions in other files.
    if moves or captures_changes(reader, registry) or not list_function_offers(before) <= list_function_offers(spec):
        commands += restart_open_run(reader, StartRun(name_run("run", reader, run_key)))
    if rescheduled and is_instant(spec.schedule) and commands == [edit] and _lacks_waiting_run(reader):
        commands.append(StartRun(name_run("run", reader, run_key)))
    return commands


def _check_batch_is_kept(reader: TaskReader, spec: TaskSpec) -> None:
    """Refuse an edit that names another batch, or that would keep a stated batch from ending."""
    batch = reader.submission.batch
    if spec.after_batch == batch:
        raise build_own_batch_error(batch)
    if spec.batch not in (None, batch):
        raise build_other_batch_error(reader.submission.name or str(reader.id), batch)
    if batch and not is_generated_batch(batch) and (pointer := find_recurring_key(spec)):
        detail = f"with {pointer}, the task would never end, and neither would its batch {batch}"
        raise build_refusal(409, "identity", f"{detail}; submit another task instead")


def _lacks_waiting_run(reader: TaskReader) -> bool:
    """Check whether a new start time needs a new run, because none would wait for it. A cancel stays in force."""
    if reader.live_task.recurring:
        return bool(reader.facts.runs)  # otherwise the run of the submit is still to do
    return reader.get_state()[0] not in ("pending", "paused", "cancelled")


def should_start_over(before: TaskSpec, after: TaskSpec, registry: Registry) -> bool:
    """Check whether a change of the spec starts a new generation. Changes in `[streams]` affect only their streams."""
    return extract_result_settings(before, registry) != extract_result_settings(after, registry)


def extract_result_settings(spec: TaskSpec, registry: Registry) -> dict[str, Any]:
    """Return the parts of a spec that determine its result, by their names in a message.

    Changing any of them starts a new generation.
    """
    plugin = registry.find_source(spec.source["plugin"])
    source = drop_operational_options(plugin, strip_connection_url(spec.source))

    # If each stream has its own place in the sinks, selecting other streams leaves the remaining copies valid.
    has_own_places = plugin is not None and (
        not get_stream_label(spec.source, plugin) or all(map(has_placeholder, spec.sink))
    )
    if plugin is not None and has_own_places and not spec.combine_streams:
        source = {name: value for name, value in source.items() if name not in plugin.stream_filters}

    transforms = [
        drop_operational_options(registry.find_plugin("transform", table["plugin"]), table) for table in spec.transform
    ]
    incremental = spec.incremental
    if incremental is not None:  # another spelling of the same time changes nothing
        incremental = msgspec.structs.replace(incremental, start=ordering.to_canonical(incremental.start))
    return {
        "the source": None if all(table.get("replace_by") for table in spec.sink) else source,  # as for another day
        "the sink": extract_destinations(spec, registry),
        "the transforms": transforms,
        "the mode": spec.mode,
        "the cursor settings": incremental,
        "the field of the range": None if spec.range is None else spec.range.field,  # coverage refers to its values
        "`isolated`": spec.isolated,
        "`combine_streams`": spec.combine_streams,
        "`data_timezone`": spec.data_timezone,
    }


def explain_start_over(before: TaskSpec, after: TaskSpec, registry: Registry) -> str:
    """Say which part of an edit makes the task start over, and what happens to the sinks."""
    if should_keep_rows(before, after, registry):
        return RELOAD_WARNING
    old = extract_result_settings(before, registry)
    new = extract_result_settings(after, registry)
    changed = " and ".join(part for part in old if old[part] != new[part])
    keeps_history = _keeps_history(after, registry)
    warning = (HISTORY_WARNING if keeps_history else STARTS_OVER_WARNING).format(changed)

    keeps_tables = keeps_history or after.sites is not None or after.has_target_scopes
    retyped = list_retyped_columns(before, after) if keeps_tables else []
    return f"{warning}. {KEPT_TYPES.format(', '.join(retyped))}" if retyped else warning


def list_stream_warnings(before: TaskSpec, after: TaskSpec, registry: Registry) -> list[str]:
    """Warn of each table in `[streams]` that has changed in more than `skip`, unless the edit adds it to the task."""
    source = registry.find_source(before.source["plugin"]) or Source
    effect = "adds its rows to the history" if _keeps_history(after, registry) else "replaces its copy"
    return [
        f"the settings of table {name!r} have changed: the next run collects it again, and {effect}"
        for name in list_changed_rules(before, after, registry)
        if is_stream_pattern(name) or selects_stream(before, name, source)
    ]


def _keeps_history(spec: TaskSpec, registry: Registry) -> bool:
    """Check whether the task captures changes, and every sink gets them as a history."""
    captures_changes = (registry.find_source(spec.source["plugin"]) or Source).captures_changes
    return captures_changes and all(table.get("mode") != "upsert" for table in choose_change_modes(spec, registry).sink)


def require_comparable_rules(before: TaskSpec, after: TaskSpec, registry: Registry) -> None:
    """Raise Refused if the `[streams]` of an edit take too long to compare. Its losses and warnings depend on that."""
    with refuse_invalid_spec(), contextlib.suppress(UnknownPlugin):  # the edit may remove it
        limit_effort(lambda: list_changed_rules(before, after, registry))


def require_same_kind(before: TaskSpec, after: TaskSpec) -> None:
    """Refuse an edit that changes what the rows belong to: those that the task has written would have no owner."""
    if (before.targets and before.targets.key) != (after.targets and after.targets.key):
        reason = "[targets] cannot be added to a task or removed, and its key cannot change"
        raise build_refusal(409, "identity", f"{reason}; submit another task instead")
    if before.has_one_result != after.has_one_result:
        reason = "the edit would change targets.one_result, and with it how the sink keeps the rows"
        raise build_refusal(409, "identity", f"{reason}; state its old value, or submit another task instead")
    if (before.sites is None) != (after.sites is None):
        raise build_refusal(
            409, "identity", "`sites` cannot be added to a task or removed; submit another task instead"
        )
