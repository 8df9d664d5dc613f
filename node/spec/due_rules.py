"""Checks a task that uses `{due}`, and the dates for which a user asks to run it.

The plugins of such a task are checked with a sample time. The placeholders are then put back into the checked task.
"""

import datetime as dt
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from collect_node.schema.spec import TaskSpec
from node.spec.days import keeps_other_days
from node.spec.due import (
    DUE_PLACEHOLDER,
    SAMPLE_DUE_MS,
    DatedText,
    DueError,
    Place,
    fill_due,
    find_place,
    format_due_time,
    get_option,
    get_periodic_schedule,
    iter_task_texts,
    list_dated_texts,
    set_option,
    uses_due,
)
from node.spec.effective import deletes_rows
from node.spec.problems import SpecProblems, escape_pointer
from node.spec.schedule import NICKNAMES, START_YEARS, find_next_instant, load_timezone
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from plugins.shared.options.texts import ValuePath

MAX_DUE_RUNS = 1000
"""The most runs for past times that may wait in one task."""
DUE_FORM = "a date such as 2027-01-02, a time such as 2027-01-02T06:00, or two of these as FIRST..LAST"

_PLACES = (
    "write it in the url, path, query, filter, params, headers, body or config of a source, in where, compute or set "
    "of the transform `fields`, or in a step"
)
_SPELLING = (
    "write the time of the run as {due:%Y-%m-%d}, with an offset as {due-1d:%Y%m%d} or {due-1month:%Y-%m}; "
    "the units are s, m (minutes), h, d, w, month and year, and {due:epoch} gives Unix seconds"
)
_CANDIDATE = re.compile(r"\{\s*(?P<name>[A-Za-z_]\w*)\s*(?P<offset>[+-]\s*[0-9][^{}:]*)?(?::(?P<form>[^{}]*))?\}")
_TIME_FORMAT = re.compile(r"%-?[A-Za-z](?![0-9A-F])|^\s*epoch|yyyy|YYYY")
_DUE_NAMES = frozenset({"due", "deu", "du", "dues", "due_date", "due_time", "duedate"})
_REQUEST_NAMES = frozenset({"cursor", "now", "offset", "page", "parent", "record", "since", "until"})
"""The placeholders that the source `http` fills in itself, and that take a format."""


# ---- the task
_READING = ("source", "transform", "streams")
"""The sections of a task that decide the rows of a target."""


def list_misspellings(task: Mapping[str, Any]) -> Iterator[tuple[ValuePath, str]]:
    """Yield the path and the text of each placeholder for a time that nothing fills in, such as `{now-1d:%F}`."""
    for path, text in iter_task_texts(task):
        for match in _CANDIDATE.finditer(DUE_PLACEHOLDER.sub("", text)):
            if _is_misspelt(match, task, path):
                yield path, match[0][:64]


def _is_misspelt(match: re.Match[str], task: Mapping[str, Any], path: ValuePath) -> bool:
    name = match["name"]
    has_time_format = bool(_TIME_FORMAT.search(match["form"] or ""))
    if name.lower() in _DUE_NAMES:
        return has_time_format or bool(match["offset"])
    if not has_time_format:
        return False
    if match["offset"]:
        return name in _REQUEST_NAMES or name in ("today", "date")

    # A function or a program may have templates of its own, and so may a third party's plugin.
    is_users_own = "config" in path or path[0] == "steps" or find_place(task, path) is None
    source = task["targets"].get("source") if path[0] == "targets" else task.get("source")
    traits = get_traits(source or {})
    if is_users_own or not (traits.is_api or traits.is_sql or traits.is_file):
        return False
    return not (traits.is_api and name in _REQUEST_NAMES)


def list_misspelling_warnings(spec: TaskSpec) -> list[str]:
    """Warn of the misspelt placeholders of a stored task. A submit refuses them."""
    return [
        f"{'.'.join(map(str, path))}: {text} is not filled in; {_SPELLING}"
        for path, text in list_misspellings(msgspec.to_builtins(spec))
    ]


def check_placeholder_places(spec: TaskSpec, problems: SpecProblems, *, single: bool) -> list[DatedText]:
    """Report misspelt and misplaced placeholders, and return the texts with valid ones.

    `single` says that the user gave the sink as a table, not as a list.
    """
    task = msgspec.to_builtins(spec)

    def locate(path: ValuePath) -> str:
        keys = ("sink", *path[2:]) if single and path[0] == "sink" else path
        return format_pointer(keys)

    for path, text in list_misspellings(task):
        problems.add(locate(path), f"has the placeholder {text}, which is not filled in", remedy=_SPELLING)

    texts = list_dated_texts(task)
    for dated in texts:
        if dated.path[0] == "sink":
            remedy = (
                'put the day into a column, as with set = { day = "{due:%Y-%m-%d}" } in the transform `fields`, and '
                'use partition = ["day"] for a folder, and replace_by = "day"'
            )
            problems.add(locate(dated.path), "cannot have {due}, because all days go to one sink", remedy=remedy)
        elif dated.place is None:
            problems.add(locate(dated.path), "cannot have {due}", remedy=_PLACES)
    return [dated for dated in texts if dated.place is not None]


def check_combinations(spec: TaskSpec, texts: Sequence[DatedText], problems: SpecProblems) -> None:
    """Report the keys that expect a run to see the whole source, if the due time chooses its rows."""
    if spec.sites is not None:
        problems.add("/sites", "cannot be combined with {due}", remedy="remove one of them")
    if spec.diff is not None:
        problems.add(
            "/diff", "cannot be combined with {due}, because it would compare one day with all", remedy="remove [diff]"
        )
    if spec.targets and spec.targets.version and any(dated.path[0] in _READING for dated in texts):
        message = "cannot be combined with {due} in the source or a transform, because each run would get other rows"
        problems.add("/targets/version", message, remedy="remove one of them")
    if not any(dated.selects_rows for dated in texts):
        return

    reason = "cannot be combined with {due} in the source or a filter"
    has_cursor = spec.mode != "full" or any(rule.cursor for rule in spec.streams.values())
    if has_cursor:
        message = f"{reason}, because a cursor, a range or a log also chooses the rows of a run"
        problems.add("/mode", message, value=spec.mode, remedy='use mode = "full", or remove {due}')
    if any(map(deletes_rows, spec.sink)):
        message = f"on_delete {reason}, because it would delete the rows of all other days"
        problems.add("/sink", message, remedy="remove on_delete; replace_by replaces the rows of one day")
    if spec.after:
        problems.add("/after", f"{reason}, because such a run has no time of its own", remedy="use a schedule instead")


def build_sample_task(spec: TaskSpec, problems: SpecProblems) -> TaskSpec:
    """Return the task with a sample time. Raises InvalidSpec, also for the errors that `problems` already has."""
    problems.raise_if_invalid()  # such as an unknown time zone
    try:
        return fill_due(spec, SAMPLE_DUE_MS)
    except DueError as error:
        problems.add(format_pointer(error.path), error.reason)
        problems.raise_if_invalid()
        raise


def restore_placeholders(checked: TaskSpec, texts: Sequence[DatedText], problems: SpecProblems) -> TaskSpec:
    """Put the placeholders back into the checked sample of a task. Raises InvalidSpec."""
    task = msgspec.to_builtins(checked)
    for dated in texts:
        text = dated.text
        if dated.place in (Place.URL, Place.PATH):
            text = _prefix_with_connection(dated, get_option(task, dated.path), checked.timezone)
        set_option(task, dated.path, text)

    restored = msgspec.convert(task, TaskSpec)
    build_sample_task(restored, problems)  # only now are the servers and dialects of the connections known
    return restored


def _prefix_with_connection(dated: DatedText, checked: str, timezone: str) -> str:
    """Return an address with its placeholders, and with the base URL that the check has put before it, if any."""
    option = "url" if dated.place is Place.URL else "path"
    sample = fill_due(TaskSpec(source={option: dated.text}, timezone=timezone), SAMPLE_DUE_MS).source[option]
    if checked == sample:
        return dated.text
    return checked.removesuffix(sample.removeprefix("/")) + dated.text.removeprefix("/")


def list_clock_warnings(spec: TaskSpec) -> list[str]:
    """Warn if all runs that `catch_up` makes up for would ask for the same time."""
    texts = (text for path, text in iter_task_texts(msgspec.to_builtins(spec)) if "add_fields" not in path)
    if spec.catch_up != "all" or not any(re.search(r"\{now[:}]", text) for text in texts):
        return []
    warning = (
        '{now} is the clock, so with catch_up = "all" every missed run asks for the time at which it is made up; '
        "for the time at which it was due, write {due:FORMAT}, such as {due:%Y-%m-%d}"
    )
    return [warning]


def format_pointer(path: ValuePath) -> str:
    return "".join(f"/{escape_pointer(str(key))}" for key in path)


# ---- running past days


def explain_undatable(spec: TaskSpec, registry: Registry) -> str:
    """Say why a task cannot run for another time than now, with the remedy; "" if it can."""
    if not uses_due(spec):
        return "the task does not use {due}, so the date would change nothing; write {due:%Y-%m-%d} where it belongs"
    if not keeps_other_days(spec, registry):
        return (
            "each run of the task replaces all its rows, so a past day would take the place of the others; "
            'in the sink, set replace_by = "COLUMN", a key, or mode = "append"'
        )
    return ""


def list_due_times(text: str, spec: TaskSpec) -> list[int]:
    """Return the Unix times in milliseconds that a date, a time or a period `FIRST..LAST` stands for, oldest first.

    A date stands for each time of the task's schedule on that day, or else for its midnight. Both ends of a period are
    included. Raises ValueError with the remedy.
    """
    first, is_period, last = text.strip().partition("..")
    start, end = _parse_span(first, spec.timezone)
    if is_period:
        _, end = _parse_span(last, spec.timezone)
    elif start == end:
        return [round(start.timestamp() * 1000)]
    if end < start:
        raise ValueError(f"the period {text[:64]!r} ends before it begins; swap its ends")

    times = []
    due_ms = round(start.timestamp() * 1000) - 1
    while (due_ms := find_next_due(spec, due_ms)) <= end.timestamp() * 1000:
        times.append(due_ms)
        if len(times) > MAX_DUE_RUNS:
            raise ValueError(f"{text[:64]} has more than {MAX_DUE_RUNS:,} times of the schedule; ask for fewer at once")
    if not times:
        remedy = f"its next time is {format_due_time(due_ms, spec.timezone)}"
        raise ValueError(f"the schedule has no time in {text[:64]}; {remedy}, and any other needs its time of day")
    return times


def find_next_due(spec: TaskSpec, after_ms: int) -> int:
    """Return the next time of the task's schedule in Unix milliseconds, or the next midnight if it has none."""
    schedule = get_periodic_schedule(spec) or NICKNAMES["@daily"]
    after = dt.datetime.fromtimestamp(after_ms / 1000, dt.UTC)
    return round(find_next_instant(schedule, spec.timezone, after).timestamp() * 1000)


def _parse_span(text: str, timezone: str) -> tuple[dt.datetime, dt.datetime]:
    """Return the first and the last instant of a date in UTC. For a time, both are that time."""
    try:
        start = dt.datetime.fromisoformat(text.strip())
    except ValueError:
        raise ValueError(f"{text[:64]!r} is not {DUE_FORM}") from None
    if start.year not in START_YEARS[1:]:
        raise ValueError(f"{text[:64]!r} is not between the years {START_YEARS[1]} and {START_YEARS[-1]}")
    if start.tzinfo is None:
        start = start.replace(tzinfo=load_timezone(timezone))

    is_date = len(text.strip()) <= len("2027-01-02")
    if not is_date:
        return start.astimezone(dt.UTC), start.astimezone(dt.UTC)
    next_day = (start + dt.timedelta(days=1)).astimezone(dt.UTC)
    return start.astimezone(dt.UTC), next_day - dt.timedelta(milliseconds=1)


def parse_single_due(text: str, spec: TaskSpec) -> int:
    """Return the one time that a date or a time stands for, in Unix milliseconds. Raises ValueError."""
    first, *more = list_due_times(text, spec)
    if more:
        example = format_due_time(first, spec.timezone)
        raise ValueError(f"{text[:64]} stands for {1 + len(more):,} runs; name one of them, such as {example}")
    return first


def format_due_argument(due_ms: int, spec: TaskSpec) -> str:
    """Return the value of `--due` for this time: its date if that stands for nothing else."""
    exact = format_due_time(due_ms, spec.timezone)
    date = exact.partition("T")[0]
    try:
        return date if list_due_times(date, spec) == [due_ms] else exact
    except ValueError:
        return exact
