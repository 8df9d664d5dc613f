"""Computes when a scheduled task runs next: five-field cron in the task's time zone, or "every 5m".

The result depends on the arguments alone, so every node computes the same instants. Intervals count from the
Unix epoch, not from the submit.

A schedule that is one instant, such as "2027-03-01T06:00", defers the only run of a one-off task.

Cron follows the wall clock. An instant that the change to summer time skips runs right after the gap. An
instant that the change back repeats runs once. Minutes and hours given as patterns ("*/20") continue through
both changes.
"""

import functools
import hashlib
import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from collect_node.schema.spec import TaskSpec, is_instant
from collect_node.schema.tasks import ForecastRange
from node.spec.units import parse_duration

SCHEDULE_FORM = 'five-field cron such as "*/5 * * * *", or "every 5m"'
NICKNAMES = {
    "@hourly": "0 * * * *", "@daily": "0 0 * * *", "@midnight": "0 0 * * *", "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *", "@quarterly": "0 0 1 */3 *", "@yearly": "0 0 1 1 *", "@annually": "0 0 1 1 *",
}  # fmt: skip
"""The names that cron and Airflow have for common schedules. The check of a task replaces them."""
INTERVAL_PREFIX = "every "
MIN_INTERVAL = 1.0
"""The shortest interval of a schedule, in seconds. A shorter one would be less than a run takes."""
MAX_INTERVAL = 366 * 86400.0
"""The longest interval of a schedule, in seconds. The limit keeps the arithmetic within the range of datetime."""
START_YEARS = range(1970, 3000)

SAFETY_FACTOR = 1.5
"""The safety margin on the high end of a predicted duration, which one run in ten exceeds.

See `make bench ONLY=scheduling`.
"""

MAX_CACHED_SCHEDULES = 4096
"""Schedules whose next instant is cached. Many tasks share a schedule, and each asks every minute."""
_next_instants: dict[tuple[str, str], tuple[datetime, datetime]] = {}
"""(schedule, time zone) -> (an instant, the next instant of the schedule after it)."""


@functools.lru_cache(maxsize=1024)
def check_schedule(schedule: str) -> None:
    """Raise ValueError with the reason if `schedule` is invalid or never occurs."""
    if schedule.startswith(INTERVAL_PREFIX):
        parse_interval(schedule)
        return
    if schedule.startswith("@"):
        raise ValueError(f"{schedule!r} is not one of {', '.join(NICKNAMES)}")
    if len(schedule.split()) in (6, 7):
        raise ValueError(_explain_quartz(schedule))
    if len(schedule.split()) != 5:
        raise ValueError(f"{schedule!r} is not {SCHEDULE_FORM}")
    if "?" in schedule:
        raise ValueError(f"{schedule!r} has a ? as in Quartz; write * for any day, and count Sunday as 0")

    from cronsim import CronSim, CronSimError  # a copy starts faster without it

    try:
        next(CronSim(schedule, datetime(2000, 1, 1, tzinfo=UTC)))
    except CronSimError as error:
        raise ValueError(f"{schedule!r}: {str(error).lower()}; allowed is {SCHEDULE_FORM}") from None
    except StopIteration:
        raise ValueError(f"{schedule!r} never occurs; check the day and the month") from None


def _explain_quartz(schedule: str) -> str:
    problem = f"{schedule!r} is a Quartz expression, and not {SCHEDULE_FORM}"
    if equivalent := convert_quartz(schedule):
        return f'{problem}; write "{equivalent}"'
    return f"{problem}; five fields have no seconds, no years and no W, so it has no equivalent"


def convert_quartz(expression: str) -> str:
    """Return the five-field cron for a Quartz expression of six or seven fields; "" if there is none.

    Quartz begins with the seconds, may end with a year, writes `?` for any day, and counts Sunday as 1 and not as 0.
    """
    second, minute, hour, day, month, weekday, *year = expression.upper().replace("?", "*").split()
    if set(second) != {"0"} or year not in ([], ["*"]):
        return ""

    # A number after # or / is a count, not a day. L by itself is the last day of the week.
    weekday = "6" if weekday == "L" else re.sub(r"(?<![#/0-9])[1-7]", lambda match: str(int(match[0]) - 1), weekday)
    # Quartz writes only the start of a step, as in 5/15, where most crons want a range.
    fields = []
    for field, first, last in ((minute, 0, 59), (hour, 0, 23), (day, 1, 31), (month, 1, 12), (weekday, 0, 6)):
        from_first = re.sub(rf"^{first}/", "*/", field)
        fields.append(re.sub(r"(?<![-0-9])([0-9]+)/", rf"\1-{last}/", from_first))
    try:
        check_schedule(" ".join(fields))
    except ValueError:
        return ""
    return " ".join(fields)


@functools.lru_cache(maxsize=1024)
def parse_interval(schedule: str) -> float:
    """Return seconds between the runs of an "every ..." schedule."""
    seconds = parse_duration(schedule.removeprefix(INTERVAL_PREFIX))
    if not MIN_INTERVAL <= seconds <= MAX_INTERVAL:
        raise ValueError(f"{schedule!r}: an interval is at least 1s and at most 366d")
    return seconds


@functools.lru_cache(maxsize=1024)
def load_timezone(name: str) -> ZoneInfo:
    """Return the time zone with this IANA name. Raises ValueError if there is none."""
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"unknown time zone {name!r}") from None


@functools.lru_cache(maxsize=1024)
def parse_instant(schedule: str, timezone: str) -> int:
    """Return an ISO 8601 time in Unix milliseconds. Without an offset it is in `timezone`. Raises ValueError."""
    try:
        instant = datetime.fromisoformat(schedule)
    except ValueError:
        raise ValueError('is not a valid time; write it as "2027-03-01T06:00" or "2027-03-01T06:00:00+01:00"') from None
    if instant.year not in START_YEARS:
        raise ValueError(f"is not between the years {START_YEARS[0]} and {START_YEARS[-1]}")
    if instant.tzinfo is None:
        instant = instant.replace(tzinfo=load_timezone(timezone))
    return round(instant.timestamp() * 1000)


def find_start_ms(spec: TaskSpec) -> int:
    """Return the time before which a one-off task does not start, in Unix milliseconds; 0 if it states none."""
    return parse_instant(spec.schedule, spec.timezone) if is_instant(spec.schedule) and spec.schedule else 0


def find_next_instant(schedule: str, timezone: str, after: datetime) -> datetime:
    """Return the first instant of `schedule` after `after`, in UTC.

    `after` must have a time zone. Raises ValueError like `check_schedule`.
    """
    if schedule.startswith(INTERVAL_PREFIX):
        step = timedelta(seconds=parse_interval(schedule))
        epoch = datetime(1970, 1, 1, tzinfo=UTC)
        return epoch + ((after.astimezone(UTC) - epoch) // step + 1) * step

    cached = _next_instants.get((schedule, timezone))
    if cached is not None and cached[0] <= after < cached[1]:
        return cached[1]

    following = _find_next_in_cron(schedule, timezone, after)
    if len(_next_instants) >= MAX_CACHED_SCHEDULES:
        _next_instants.clear()
    same = cached is not None and cached[1] == following
    _next_instants[schedule, timezone] = (min(after, cached[0]) if same and cached else after, following)
    return following


def compute_start_delay(spec: TaskSpec, task: object, seconds: ForecastRange | None = None) -> int:
    """Return the seconds by which `spread` delays each scheduled run of a task.

    The delay is derived from the task's name, or else from its id `task`. A deadline narrows the spread, so that a run
    of the predicted duration `seconds` ends in time. Without a prediction, the spread is at most half the deadline.
    """
    spread = spec.spread or 0.0
    if (deadline := spec.expect.deadline) is not None:
        spread = min(spread, max(0.0, deadline - SAFETY_FACTOR * seconds.high) if seconds else deadline / 2)
    digest = hashlib.blake2b(f"{spec.tenant}/{spec.name or task}".encode(), digest_size=4).digest()
    return int(spread * int.from_bytes(digest) / 2**32)


def find_first_start(spec: TaskSpec, now: datetime) -> datetime:
    """Return when a task first runs if it is submitted now."""
    assert spec.schedule is not None
    if is_instant(spec.schedule):
        return max(now, datetime.fromtimestamp(find_start_ms(spec) / 1000, UTC))
    delay = timedelta(seconds=compute_start_delay(spec, None))
    return find_next_instant(spec.schedule, spec.timezone, now - delay) + delay


def _find_next_in_cron(schedule: str, timezone: str, after: datetime) -> datetime:
    from cronsim import CronSim

    check_schedule(schedule)
    # In a repeated hour the library returns the first of the two instants, which may be in the past.
    instants = (instant.astimezone(UTC) for instant in CronSim(schedule, after.astimezone(load_timezone(timezone))))
    return next(instant for instant in instants if instant > after)


def format_run_instant(ms: int) -> str:
    """Format an instant in UTC as the start of a run id. For a scheduled run it is the whole id."""
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y%m%dT%H%M%SZ")


def format_instant_after(run: str) -> str:
    """Format the second after the instant with which a run id begins; "" if it has none, as an imported run may."""
    try:
        return format_run_instant(int(datetime.fromisoformat(run[: run.index("Z") + 1]).timestamp() + 1) * 1000)
    except ValueError:
        return ""
