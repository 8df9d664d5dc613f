"""Checks the rules that involve several fields of a task, or the mesh.

A rule replaces bounds by their canonical form, instants in UTC, unless they go to an API. Fields with a reported error
are skipped.
"""

from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from collect_node._data import ordering
from collect_node._data.spelling import has_time_of_day
from collect_node._data.text_times import find_offset
from collect_node._plugin.time_zones import ZONE_FORMS, load_zone
from collect_node.plugin import Permanent
from collect_node.schema.spec import (
    MANUAL,
    PLAIN_DEFAULTS,
    DiffSpec,
    IncrementalSpec,
    PlacementSpec,
    PluginTable,
    RangeSpec,
    TaskSpec,
    is_instant,
)
from node.spec.diff_tasks import is_diff_task_name
from node.spec.due import uses_due
from node.spec.effective import deletes_rows
from node.spec.model import SpecContext
from node.spec.problems import SpecProblems
from node.spec.schedule import INTERVAL_PREFIX, MAX_INTERVAL, NICKNAMES, check_schedule, load_timezone, parse_instant
from plugins.catalog.traits import get_traits
from plugins.shared.options.texts import walk_texts

T = TypeVar("T")
_DEFAULTS = {field.name: field.default for field in msgspec.structs.fields(TaskSpec)}

MAX_SCHEDULE_LENGTH = 1000
"""The most characters in a schedule, which nodes parse again for each run. One that lists every value has about 400."""
NEVER_ENDS = "the task would never end, and neither would its batch"
LEAVE_BATCH_REMEDY = "remove this key, or submit the task without a batch"
MIN_PAUSE_REPLICAS = 3
"""Replicas that `on_partition = "pause"` needs. With two, no side of a partition has a majority."""


def check_rules(spec: TaskSpec, context: Callable[[], SpecContext], problems: SpecProblems) -> None:
    """Check the keys of a task that need no plugin, such as its schedule, mode, range and placement.

    It also rewrites the bounds in `spec`, and the sections that have only defaults, in their canonical form.
    """
    _expand_nicknames(spec)
    _check_timing(spec, problems)
    if spec.data_timezone is not None:
        _check_data_timezone(spec.data_timezone, problems)
    if spec.batch is not None:
        _check_batch(spec, problems)
    _check_mode(spec, problems)
    _check_deletes(spec, problems)

    if spec.limit is not None and not context().policy.is_temporary:
        problems.add("/limit", "only `collect copy` takes a sample", value=spec.limit, remedy="remove it")
    if spec.after and spec.name is None and not problems.has_error_at("/name"):
        problems.add("/name", "a task with 'after' needs a name", remedy='add name = "..."')
    if is_diff_task_name(spec.name):
        problems.add("/name", "is reserved for the comparisons of a task", value=spec.name, remedy="choose another")

    if spec.diff is not None:
        _check_diff(spec, spec.diff, problems)
    if spec.range is not None:
        _check_range(spec.range, spec.source, problems)
    if spec.incremental is not None:
        _check_incremental(spec.incremental, spec.source, problems)

    if spec.on_partition == "pause":
        _check_voters(spec, context(), problems)
    check_placement(spec.placement, "/placement", context, problems)

    _check_ignored_keys(spec, problems)
    drop_default_sections(spec)


def find_recurring_key(spec: TaskSpec) -> str | None:
    """Return the pointer of a key because of which the task never ends; None if it runs once."""
    if spec.schedule is not None and not is_instant(spec.schedule):
        return "/schedule"
    if spec.after:
        return "/after"
    if spec.sites is not None:
        return "/sites"
    return "/source/idle_timeout" if spec.source.get("idle_timeout") == "never" else None


def _check_batch(spec: TaskSpec, problems: SpecProblems) -> None:
    if pointer := find_recurring_key(spec):
        problems.add(pointer, NEVER_ENDS, remedy=LEAVE_BATCH_REMEDY)


def _check_deletes(spec: TaskSpec, problems: SpecProblems) -> None:
    if spec.source.get("allow_hidden_rows") is True and any(map(deletes_rows, spec.sink)):
        problems.add(
            "/source/allow_hidden_rows",
            "cannot be combined with on_delete, which would take a hidden row for a deleted one",
            remedy="remove one of them; a user with BYPASSRLS sees all rows",
        )

    if spec.expect.hold_deletes_percent is not None and spec.sites is not None:
        message = "has no effect on a task with 'sites', which compares no keys"
        problems.add("/expect/hold_deletes_percent", message, remedy="remove it")


def _expand_nicknames(spec: TaskSpec) -> None:
    """Replace a schedule such as `@daily` by its five fields, so that nothing else needs to know these names."""

    def expand(schedule: str | None) -> str | None:
        return schedule and NICKNAMES.get(schedule.strip().lower(), schedule)

    spec.schedule = expand(spec.schedule)
    if spec.diff is not None:
        spec.diff = msgspec.structs.replace(spec.diff, schedule=expand(spec.diff.schedule))


def _check_timing(spec: TaskSpec, problems: SpecProblems) -> None:
    """Check the keys that say when the task runs."""
    if spec.schedule == MANUAL:
        _check_manual_schedule(spec, problems)
    if is_instant(spec.schedule):
        _check_start_time(spec, problems)
    elif spec.schedule is not None or spec.timezone != "UTC" or spec.spread:
        _check_schedule(spec, problems)

    if spec.after_batch is not None and spec.is_recurring:
        pointer = find_recurring_key(spec)
        if pointer:
            problems.add(pointer, "cannot be combined with after_batch, which runs the task once", remedy="remove it")


def _check_manual_schedule(spec: TaskSpec, problems: SpecProblems) -> None:
    if spec.after:
        remedy = "remove one of them; `collect run` also starts a task that has `after`"
        problems.add("/after", 'starts runs unasked, which schedule = "manual" forbids', remedy=remedy)


def _check_start_time(spec: TaskSpec, problems: SpecProblems) -> None:
    """Check a task whose `schedule` is one instant."""
    if _parse_value_or_report(load_timezone, spec.timezone, "/timezone", problems):
        _parse_value_or_report(lambda text: parse_instant(text, spec.timezone), spec.schedule, "/schedule", problems)

    remedy = "remove it, or use cron or an interval as the schedule"
    for name in ("spread", "overlap", "catch_up"):
        if _asks_for_effect(spec, name):
            problems.add(f"/{name}", "has no effect on a task that runs once", remedy=remedy)
    if spec.after or spec.sites is not None:
        problems.add("/after" if spec.after else "/sites", "cannot be combined with a single start time", remedy=remedy)


def _asks_for_effect(spec: TaskSpec, name: str) -> bool:
    """Check whether a key is stated with another value than the one that an ordinary task has by default."""
    return getattr(spec, name) not in (_DEFAULTS[name], PLAIN_DEFAULTS.get(name))


def _check_diff(spec: TaskSpec, section: DiffSpec, problems: SpecProblems) -> None:
    if section.schedule is not None:
        _parse_value_or_report(_check_new_schedule, section.schedule, "/diff/schedule", problems)
        if spec.name is None and not problems.has_error_at("/name"):
            problems.add("/name", "a task with a schedule in [diff] needs a name", remedy='add name = "..."')
    elif (section.quick or section.repair or section.streams) and not problems.has_error_at("/diff"):
        problems.add("/diff", "only rate has an effect without a schedule", remedy='add schedule = "0 3 * * *"')
    if section.quick and section.repair:
        problems.add("/diff/repair", "a quick comparison finds no rows to repair", remedy="remove quick or repair")


def _check_ignored_keys(spec: TaskSpec, problems: SpecProblems) -> None:
    """Refuse keys that another key, or the lack of one, leaves without effect."""
    # [diff] may have a schedule of its own, and `{due}` is formatted in the time zone.
    accepts_timezone = spec.timezone == "UTC" or spec.diff is not None or uses_due(spec)
    if spec.schedule in (None, MANUAL) and not problems.has_error_at("/schedule"):
        names = ("overlap", "catch_up") if accepts_timezone else ("timezone", "overlap", "catch_up")
        for name in names:
            if _asks_for_effect(spec, name) and not problems.has_error_at(f"/{name}"):
                problems.add(f"/{name}", "has no effect without a schedule", remedy=f"add a schedule, or remove {name}")

    is_interval = (spec.schedule or "").startswith(INTERVAL_PREFIX)
    if is_interval and not accepts_timezone and not problems.has_error_at("/timezone"):
        remedy = 'remove it, or use cron, such as "0 6 * * *"'
        problems.add("/timezone", "has no effect on an interval", remedy=remedy)

    if not spec.errors.dead_letters and spec.errors.max not in (0, _DEFAULTS["errors"].max):
        problems.add(
            "/errors/max",
            "has no effect with dead_letters = false, because the first bad row fails the run",
            remedy="remove one of them",
        )

    retry = spec.retry
    has_own_max_delay = retry.max_delay != _DEFAULTS["retry"].max_delay
    # A `max_delay` below the delay still has an effect: it shortens the delay.
    if retry.strategy == "fixed" and has_own_max_delay and retry.delay < retry.max_delay:
        problems.add(
            "/retry/max_delay",
            'has no effect with strategy = "fixed"',
            remedy="remove it, or choose another strategy",
        )


def _check_voters(spec: TaskSpec, context: SpecContext, problems: SpecProblems) -> None:
    """Require enough voting replicas in the task's home region: the region it is pinned to, otherwise this one."""
    pin = spec.placement.region
    voters = context.voters if pin is None else context.voters_in.get(pin, context.voters)
    if voters >= MIN_PAUSE_REPLICAS:
        return

    several = len(context.voters_in) > 1
    here = "this region" if several else "this mesh"
    where = here if pin is None else f"region {pin}"
    elsewhere = f", pin it to a region that has {MIN_PAUSE_REPLICAS}" if several else ""
    problems.add(
        "/on_partition",
        f"needs {MIN_PAUSE_REPLICAS} replicas, so that one side of a partition has a majority; {where} has {voters}",
        value="pause",
        allowed=["continue"],
        remedy=f"add nodes until there are {MIN_PAUSE_REPLICAS}, "
        f"with state.replicas at {MIN_PAUSE_REPLICAS} or more{elsewhere}, "
        'or use "continue"',
    )


def drop_default_sections(spec: TaskSpec) -> None:
    """Replace each section that contains only defaults by the default itself, so that equal tasks have equal bytes."""
    for (name, default), value in zip(_DEFAULTS.items(), msgspec.structs.astuple(spec), strict=True):
        if value is not default and value == default:
            setattr(spec, name, default)


def _check_schedule(spec: TaskSpec, problems: SpecProblems) -> None:
    if spec.schedule not in (None, MANUAL):
        _parse_value_or_report(_check_new_schedule, spec.schedule, "/schedule", problems)
    _parse_value_or_report(load_timezone, spec.timezone, "/timezone", problems)
    if spec.spread and spec.schedule in (None, MANUAL):
        problems.add("/spread", "has no meaning without a schedule", remedy="add a schedule, or remove spread")
    elif spec.spread and spec.spread > MAX_INTERVAL:
        problems.add("/spread", "is too long", value=spec.spread, allowed="at most 366d")


def _check_data_timezone(name: str, problems: SpecProblems) -> None:
    try:
        load_zone(name)
    except Permanent:
        problems.add("/data_timezone", "is not a time zone", value=name, allowed=ZONE_FORMS)


def _check_new_schedule(schedule: str) -> None:
    if len(schedule) > MAX_SCHEDULE_LENGTH:
        raise ValueError(f"is longer than {MAX_SCHEDULE_LENGTH} characters; use ranges and steps, such as 0-30/5")
    check_schedule(schedule)


def _check_mode(spec: TaskSpec, problems: SpecProblems) -> None:
    if spec.mode == "range" and spec.range is None:
        require_mode_section("range", problems)
    for mode in ("incremental", "range"):
        if spec.mode != mode and getattr(spec, mode) is not None and not problems.has_error_at("/mode"):
            problems.add("/" + mode, f'[{mode}] has no meaning in mode "{spec.mode}"', remedy=f'set mode = "{mode}"')


def require_mode_section(mode: str, problems: SpecProblems) -> None:
    if not problems.has_error_at("/" + mode):
        problems.add("/" + mode, f'mode "{mode}" needs the table [{mode}]', remedy=f"add [{mode}] with its field")


def _check_range(section: RangeSpec, source: PluginTable, problems: SpecProblems) -> None:
    """Check `[range]`, and rewrite its bounds in their canonical form."""
    _check_bound("/range/from", section.from_, problems)
    _check_bound("/range/to", section.to, problems)
    if problems.has_error_at("/range"):
        return
    section.from_ = localize_bound(section.from_, source)
    section.to = localize_bound(section.to, source)

    ends = _parse_value_or_report(
        lambda to: ordering.parse_bounds(section.from_, to), section.to, "/range/to", problems
    )
    if ends is None:
        return
    if ends[0] == ends[1]:
        problems.add("/range/to", "equals from; the range [from, to) is empty", value=section.to)
    if section.step is not None:
        _parse_value_or_report(
            lambda step: ordering.split_range(section.from_, section.to, step),
            section.step,
            "/range/step",
            problems,
        )

    section.from_ = _normalize_range_bound(section.from_, source)
    section.to = _normalize_range_bound(section.to, source)


def _normalize_range_bound(value: Any, source: PluginTable) -> Any:
    """Return a bound of a range in its canonical form.

    For an API, an offset other than UTC is kept, because the run warns if a format leaves that offset out.
    """
    if get_traits(source).is_api and find_offset(value):
        return value
    return _normalize_bound(value, source)


def _check_incremental(section: IncrementalSpec, source: PluginTable, problems: SpecProblems) -> None:
    """Check the `start` of `[incremental]`, and rewrite it in its canonical form."""
    if section.start is not None:
        _check_bound("/incremental/start", section.start, problems)
        section.start = _normalize_bound(localize_bound(section.start, source), source)


def _normalize_bound(value: Any, source: PluginTable) -> Any:
    """Return a bound in its canonical form. A timestamp that goes to an API as it is keeps the user's spelling."""
    return value if _is_sent_as_written(value, source) else ordering.to_canonical(value)


def localize_bound(value: Any, source: PluginTable) -> Any:
    """Add the offset of the API's `timezone` to a date or a time without a zone, unless the API gets it as written."""
    name = source.get("timezone")
    if not (get_traits(source).is_api and isinstance(name, str)) or _is_sent_as_written(value, source):
        return value

    from plugins.http.time_zone import ApiZone

    try:
        return ApiZone(name).to_instant(value)
    except Permanent:  # the check of the source's options reports the unknown zone
        return value


def _is_sent_as_written(bound: Any, source: PluginTable) -> bool:
    return has_time_of_day(bound) and any("{since}" in text or "{until}" in text for _, text in walk_texts(source))


def _check_bound(pointer: str, value: Any, problems: SpecProblems) -> None:
    if ordering.to_sort_key(value) is None:
        problems.add(pointer, "must be an instant (RFC 3339), a number or text", value=value)


def check_placement(
    placement: PlacementSpec, pointer: str, get_context: Callable[[], SpecContext], problems: SpecProblems
) -> None:
    if not placement.nodes and placement.region is None:
        return
    context = get_context()
    for index, node in enumerate(placement.nodes):
        if node not in context.nodes:
            problems.add_unknown_word(f"{pointer}/nodes/{index}", "node", node, context.nodes)
    if placement.region is not None and context.regions and placement.region not in context.regions:
        problems.add_unknown_word(f"{pointer}/region", "region", placement.region, context.regions)


def _parse_value_or_report(parse: Callable[[Any], T], value: Any, pointer: str, problems: SpecProblems) -> T | None:
    """Return the parsed value. If `parse` refuses it, report why and return None."""
    try:
        return parse(value)
    except ValueError as error:
        problems.add(pointer, str(error), value=value)
        return None
