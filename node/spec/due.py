"""Fills `{due:FORMAT}`, the time at which a run was due, into a task. Airflow calls this time the logical date.

A task is stored with its placeholders, so another date is the same task. A job fills them in before anything else, so
the values of a list of targets are never searched for them.

An offset that equals the interval of the schedule leads to the neighbouring time of that schedule. So the window from
`{due-6h}` to `{due}` begins where the previous one has ended, also when the clocks change.

Unlike the value of a target, a formatted time comes from the author of the task, and cannot hold a quote, a backslash
or a brace. So it may have the slashes of `%Y/%m/%d` in a path, and becomes a plain literal in SQL.
"""

import calendar
import datetime as dt
import enum
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec

from collect_node._plugin.tree import is_pattern
from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.intervals import (
    DAY_SECONDS,
    Interval,
    find_interval,
    find_nominal_time,
    find_previous_instant,
    is_scheduled_time,
)
from node.spec.model import DEFAULT_ROOT, split_path
from node.spec.schedule import INTERVAL_PREFIX, find_next_instant, load_timezone
from plugins.catalog.traits import get_traits
from plugins.shared.options.decoding import list_routed_hosts
from plugins.shared.options.texts import ValuePath, walk_texts

DUE_MARK = "{due"
"""How each placeholder begins. Searching for it rules out most tasks cheaply."""
_OFFSET = re.compile(r"([+-][0-9]{1,4})(months?|years?|[smhdw])")
_DIRECTIVE = r"%-[dmHIMSj]|%[aAbBdDefFgGHIjmMpRSTuUVwWyYzZ%]"
_FORMAT = rf"""epoch|epoch_ms|(?=[^{{}}]*%-?[A-Za-z])(?:[^{{}}%'"\\\x00-\x1f]|{_DIRECTIVE})+"""
DUE_PLACEHOLDER = re.compile(rf"\{{due((?:[+-][0-9]{{1,4}}(?:months?|years?|[smhdw]))*):({_FORMAT})\}}")
"""Matches a placeholder. The groups are its offsets and its format."""
SAMPLE_DUE_MS = 981_173_106_000
"""The time that is filled in where only the form of a task matters: 2001-02-03T04:05:06Z."""

_SECONDS = {"s": 1, "m": 60, "h": 3600}
_DAYS = {"d": 1, "w": 7}
_CLOCK_DIRECTIVES = frozenset("fHIMpRSTzZ")
"""The letters of the directives that show more than the date."""
_SERVER = re.compile(r"[\w+.-]+://[^/?#]*")


class Place(enum.Enum):
    """The kind of option that holds a placeholder, which decides how the time is escaped."""

    URL = enum.auto()
    PATH = enum.auto()
    SQL = enum.auto()
    TEXT = enum.auto()
    VALUE = enum.auto()
    """Like `TEXT`, but `{due:epoch}` by itself becomes a number."""


class DatedText(NamedTuple):
    """A text of a task that has at least one placeholder. `place` is None if nothing fills it in there."""

    path: ValuePath
    text: str
    place: Place | None

    @property
    def selects_rows(self) -> bool:
        """Whether it is in the source or in a filter, so that a run reads only a part of the data."""
        section, *rest = self.path[2:] if self.path[0] == "streams" else self.path
        return section == "source" or (section == "transform" and rest[1] == "where")


class _Offset(NamedTuple):
    """One offset of a placeholder, such as `-6h`."""

    amount: int
    unit: str

    @property
    def length(self) -> Interval:
        """The nominal length, without the direction."""
        count = abs(self.amount)
        if self.unit in _SECONDS:
            return Interval(seconds=count * _SECONDS[self.unit])
        if self.unit in _DAYS:
            return Interval(seconds=count * _DAYS[self.unit] * DAY_SECONDS)
        return Interval(months=count * 12 if self.unit.startswith("year") else count)


class DueError(ValueError):
    """A placeholder cannot stand where it is. `path` is the path of its option in the task."""

    def __init__(self, path: ValuePath, reason: str) -> None:
        super().__init__(f"{'.'.join(map(str, path))}: {reason}")
        self.path = path
        self.reason = reason


# ---- finding placeholders


def iter_task_texts(task: Mapping[str, Any]) -> Iterator[tuple[ValuePath, str]]:
    """Yield the texts of a task with their paths, except its description and the values of its list of targets."""
    for path, text in walk_texts(dict(task)):
        if path[0] != "description" and path[:2] != ("targets", "values"):
            yield path, text


def list_dated_texts(task: Mapping[str, Any]) -> list[DatedText]:
    """List the texts that have a placeholder. `task` has the keys of a task file, and need not be valid."""
    texts = iter_task_texts(task)
    return [DatedText(path, text, find_place(task, path)) for path, text in texts if DUE_PLACEHOLDER.search(text)]


def list_filled_texts(spec: TaskSpec) -> list[DatedText]:
    """List the texts into which a run fills its due time."""
    if DUE_MARK.encode() not in msgspec.json.encode(spec):
        return []
    return [dated for dated in list_dated_texts(msgspec.to_builtins(spec)) if dated.place is not None]


def uses_due(spec: TaskSpec) -> bool:
    return bool(list_filled_texts(spec))


def find_place(task: Mapping[str, Any], path: ValuePath) -> Place | None:
    """Return the kind of the option at this path of a task; None if it takes no placeholder."""
    if path[-1] == "secret":
        return None
    match path:
        case ("source", *option) | ("streams", _, "source", *option):
            return _find_source_place(task.get("source"), option)
        case ("targets", "source", *option):
            return _find_source_place(task["targets"]["source"], option)
        case ("transform", int(), name, *_) | ("streams", _, "transform", int(), name, *_):
            return {"where": Place.SQL, "compute": Place.SQL, "set": Place.VALUE, "config": Place.VALUE}.get(str(name))
        case ("steps", int(), "sql"):
            return Place.SQL
        case ("steps", int(), "args" | "env", _):
            return Place.TEXT
        case _:
            return None


def _find_source_place(source: Any, option: list[str | int]) -> Place | None:
    keys = [key for key in option if isinstance(key, str)]
    while keys[:1] == ["parent"]:
        del keys[0]

    match keys:
        case ["url" | "urls"]:
            return Place.URL
        case ["path"]:
            return Place.PATH
        # A source with a connection gets its plugin only during the check.
        case ["query"] if "plugin" not in source or get_traits(source).is_sql:
            return Place.SQL
        case ["headers", name] if not list_routed_hosts({name: ""}):
            return Place.TEXT
        case ["query" | "params" | "body" | "filter" | "config" | "add_fields", *_]:
            return Place.VALUE
        case _:
            return None


# ---- filling them in


def format_due(placeholder: str, due_ms: int, timezone: str, schedule: str = "") -> str | int:
    """Return the value of one placeholder, such as `{due-1d:%F}`. The formats `epoch` and `epoch_ms` give a number.

    `schedule` is the cron expression or the interval of the task, if it has one.
    """
    match = DUE_PLACEHOLDER.fullmatch(placeholder)
    assert match is not None
    offsets = [_Offset(int(count), unit) for count, unit in _OFFSET.findall(match[1])]
    form = match[2]
    due = dt.datetime.fromtimestamp(due_ms / 1000, dt.UTC)

    if form in ("epoch", "epoch_ms"):
        milliseconds = round(_apply_offsets(due, offsets, timezone, schedule).timestamp() * 1000)
        return milliseconds // 1000 if form == "epoch" else milliseconds
    if "Z" in re.sub(_DIRECTIVE, "", form):
        return _apply_offsets(due, offsets, timezone, schedule).strftime(form)
    if _counts_days(form, offsets, schedule) and is_scheduled_time(schedule, timezone, due):
        nominal = find_nominal_time(schedule, timezone, due)
        cron = "" if schedule.startswith(INTERVAL_PREFIX) else schedule
        return _apply_offsets(nominal, offsets, "UTC", cron).strftime(form)
    return _apply_offsets(due, offsets, timezone, schedule).astimezone(load_timezone(timezone)).strftime(form)


def _counts_days(form: str, offsets: list[_Offset], schedule: str) -> bool:
    """Check whether a placeholder names a date, on a schedule that gives each run a date of its own."""
    interval = find_interval(schedule) if schedule else None
    if interval is None or not interval.is_whole_days:
        return False
    has_time_of_day = any(directive[-1] in _CLOCK_DIRECTIVES for directive in re.findall(_DIRECTIVE, form))
    return not has_time_of_day and all(offset.unit not in _SECONDS or offset.length == interval for offset in offsets)


def _apply_offsets(moment: dt.datetime, offsets: list[_Offset], timezone: str, schedule: str) -> dt.datetime:
    """Move a time in UTC by each offset in turn."""
    for offset in offsets:
        is_interval = bool(schedule) and offset.length == find_interval(schedule)
        if not (is_interval and is_scheduled_time(schedule, timezone, moment)):
            moment = _shift_time(moment, offset.amount, offset.unit, load_timezone(timezone))
        elif offset.amount < 0:
            moment = find_previous_instant(schedule, timezone, moment)
        else:
            moment = find_next_instant(schedule, timezone, moment)
    return moment


def get_periodic_schedule(spec: TaskSpec) -> str:
    """Return the cron expression or the interval of a task; "" if it has neither."""
    return spec.schedule if spec.schedule and spec.is_periodic else ""


def format_due_time(due_ms: int, timezone: str) -> str:
    """Format a time as RFC 3339 in the task's time zone, so that its date is the one that `{due}` shows."""
    moment = dt.datetime.fromtimestamp(due_ms // 1000, load_timezone(timezone))
    return moment.isoformat().replace("+00:00", "Z")


def _shift_time(moment: dt.datetime, count: int, unit: str, zone: dt.tzinfo) -> dt.datetime:
    """Move a time in UTC. Days and months keep the time of day in `zone`, so a day may last 23 or 25 hours."""
    if unit in _SECONDS:
        return moment + dt.timedelta(seconds=count * _SECONDS[unit])

    local = moment.astimezone(zone)
    if unit in _DAYS:
        return (local + dt.timedelta(days=count * _DAYS[unit])).astimezone(dt.UTC)

    months = count * 12 if unit.startswith("year") else count
    year, month_index = divmod(local.year * 12 + local.month - 1 + months, 12)
    _, last_day = calendar.monthrange(year, month_index + 1)
    return local.replace(year=year, month=month_index + 1, day=min(local.day, last_day)).astimezone(dt.UTC)


def fill_due(spec: TaskSpec, due_ms: int, schedule: str = "") -> TaskSpec:
    """Return the task for the run that was due at this Unix time in milliseconds. Raises DueError.

    `schedule` takes the place of the task's own, for a copy, whose task has none.
    """
    schedule = schedule or get_periodic_schedule(spec)
    task = msgspec.to_builtins(spec)
    for dated in list_dated_texts(task):
        if dated.place is None:
            continue
        try:
            placeholders = (match[0] for match in DUE_PLACEHOLDER.finditer(dated.text))
            values = {text: format_due(text, due_ms, spec.timezone, schedule) for text in placeholders}
            set_option(task, dated.path, _fill_text(task, dated, values))
        except (ValueError, OverflowError) as error:
            raise DueError(dated.path, str(error)) from None
    return msgspec.convert(task, TaskSpec)


def fill_sample_due(table: PluginTable, role: str) -> PluginTable:
    """Return the table of a "source" or a "transform" with a sample time, so that its options can be decoded."""
    if DUE_MARK not in str(table):
        return table
    if role == "source":
        return fill_due(TaskSpec(source=table), SAMPLE_DUE_MS).source
    return fill_due(TaskSpec(transform=[table]), SAMPLE_DUE_MS).transform[0]


def get_option(task: Any, path: ValuePath) -> Any:
    for key in path:
        task = task[key]
    return task


def set_option(task: Any, path: ValuePath, value: Any) -> None:
    get_option(task, path[:-1])[path[-1]] = value


def _fill_text(task: Mapping[str, Any], dated: DatedText, values: Mapping[str, str | int]) -> str | int:
    """Return one text with its values. Raises ValueError if a value would become more than a value there."""
    template = dated.text
    is_download = dated.place is Place.PATH and template.lower().startswith(("http://", "https://"))

    if dated.place is Place.SQL:
        from plugins.sql.parameters import bind_query

        return bind_query(template, _find_scheme(task, dated.path), DUE_PLACEHOLDER, values.__getitem__, is_plain=True)
    if dated.place is Place.URL or is_download:
        return _fill_url(template, values)
    if dated.place is Place.PATH:
        return _fill_path(template, values)
    if dated.place is Place.VALUE and template in values:
        return values[template]
    return DUE_PLACEHOLDER.sub(lambda match: str(values[match[0]]), template)


def _find_scheme(task: Mapping[str, Any], path: ValuePath) -> str:
    """Return the dialect of the SQL at this path, which decides where its strings and comments end."""
    if "transform" in path:
        return "duckdb"
    if path[0] == "steps":
        tables = [get_option(task, path[:2]).get("database") or {}, *task.get("sink", ())]
    else:
        tables = [get_option(task, path[:-1])]

    for url in (str(table.get("url")).lower() for table in tables):
        if url.startswith(("mysql", "mariadb")):
            return "mysql"
        if url.startswith("postgres"):
            return "postgresql"
    return "sqlite"  # it has the quotes of standard SQL


def _fill_url(template: str, values: Mapping[str, str | int]) -> str:
    _require_fixed_server(template, values)
    if _SERVER.match(template) and not template.lower().startswith("http"):
        raise ValueError("the address of a database cannot have {due}; choose the rows with a query or a filter")

    def encode_value(match: re.Match[str]) -> str:
        is_in_query = "?" in DUE_PLACEHOLDER.sub("", template[: match.start()])
        return quote(str(values[match[0]]), safe="" if is_in_query else "/")

    return DUE_PLACEHOLDER.sub(encode_value, template)


def _fill_path(template: str, values: Mapping[str, str | int]) -> str:
    _require_fixed_server(template, values)
    for placeholder, value in values.items():
        if is_pattern(str(value)):
            raise ValueError(f"{placeholder} has a wildcard in its format; write that outside of the braces")

    path = DUE_PLACEHOLDER.sub(lambda match: str(values[match[0]]), template)
    # The colon of a time of day must not turn what precedes it into the name of a root.
    if "://" not in template and split_path(path)[0] != split_path(template)[0]:
        return f"{DEFAULT_ROOT}:{path}"
    return path


def _require_fixed_server(template: str, values: Mapping[str, str | int]) -> None:
    server = _SERVER.match(template)
    texts = [str(value) for value in values.values()]
    if (server and DUE_MARK in server[0]) or any("//" in text for text in texts):
        raise ValueError("{due} cannot choose the server; write it after the first slash of the path")
    if any(".." in text.split("/") for text in texts):
        raise ValueError("the format of {due} must not have the segment .., which leaves its folder")
