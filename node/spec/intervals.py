"""Finds the constant interval of a schedule, and moves a time of the schedule by that interval.

Cron follows the wall clock, so its interval is nominal. In the night when the clocks go back, two times of
`0 */6 * * *` are seven hours apart, and the interval is still six hours.
"""

import datetime as dt
import functools
import itertools
from collections.abc import Collection
from typing import NamedTuple

from node.spec.schedule import INTERVAL_PREFIX, find_next_instant, load_timezone, parse_interval

DAY_SECONDS = 86_400
_SHORTEST_MONTH_DAYS = 28
_MILLISECOND = dt.timedelta(milliseconds=1)


class Interval(NamedTuple):
    """A nominal length of time, in which a day has 24 hours. It has either seconds or months."""

    seconds: float = 0
    months: int = 0

    @property
    def is_whole_days(self) -> bool:
        return self.seconds % DAY_SECONDS == 0


@functools.lru_cache(maxsize=1024)
def find_interval(schedule: str) -> Interval | None:
    """Return the interval of a periodic schedule. None if it varies, as on a schedule for weekdays."""
    if schedule.startswith(INTERVAL_PREFIX):
        return Interval(seconds=parse_interval(schedule))

    from cronsim import CronSim  # a copy starts faster without it

    cron = CronSim(schedule, dt.datetime(2000, 1, 1, tzinfo=dt.UTC))
    times = {3600 * hour + 60 * minute for hour in cron.hours for minute in cron.minutes}
    weekdays = {day % 7 if isinstance(day, int) else day for day in cron.weekdays}  # 0 and 7 are both Sunday
    has_all_days = cron.days.issuperset(range(1, 32))
    has_all_weekdays = weekdays.issuperset(range(7))
    has_all_months = len(cron.months) == 12

    # Unless one of the two begins with a star, cron runs on the days of the month and also on the weekdays.
    is_daily = (has_all_days and has_all_weekdays) if cron.day_and else (has_all_days or has_all_weekdays)
    if is_daily and has_all_months:
        seconds = _find_step(times, DAY_SECONDS)
        return Interval(seconds=seconds) if seconds else None
    if len(times) > 1 or not cron.day_and:
        return None

    is_weekly = len(weekdays) == 1 and isinstance(next(iter(weekdays)), int)  # a pair is, say, the first Monday
    if is_weekly and has_all_days and has_all_months:
        return Interval(seconds=7 * DAY_SECONDS)

    day, *other_days = cron.days
    is_in_each_month = day == CronSim.LAST or 1 <= day <= _SHORTEST_MONTH_DAYS
    months = _find_step(cron.months, 12)
    if has_all_weekdays and is_in_each_month and months and not other_days:
        return Interval(months=months)
    return None


def _find_step(values: Collection[int], cycle: int) -> int:
    """Return the distance of values that are spread evenly over a repeating cycle; 0 if they are not."""
    ordered = sorted(values)
    steps = {later - earlier for earlier, later in itertools.pairwise([*ordered, ordered[0] + cycle])}
    return steps.pop() if len(steps) == 1 else 0


def is_scheduled_time(schedule: str, timezone: str, moment: dt.datetime) -> bool:
    return find_next_instant(schedule, timezone, moment - _MILLISECOND) == moment


def find_previous_instant(schedule: str, timezone: str, before: dt.datetime) -> dt.datetime:
    """Return the last instant of `schedule` before `before`, in UTC.

    It searches forward from an earlier time, so that it agrees with `find_next_instant` when the clocks change.
    """
    span = dt.timedelta(seconds=1)
    interval = find_interval(schedule)
    if interval is not None:
        span = dt.timedelta(days=31 * interval.months, seconds=interval.seconds + 1)
    while (previous := find_next_instant(schedule, timezone, before - span)) >= before:
        span *= 2

    while (following := find_next_instant(schedule, timezone, previous)) < before:
        previous = following
    return previous


def find_nominal_time(schedule: str, timezone: str, moment: dt.datetime) -> dt.datetime:
    """Return the wall-clock time that an instant of the schedule would have if the clocks never changed.

    The result is marked as UTC. Near midnight, a change of the clocks moves the instant itself to another date.
    """
    local = moment.astimezone(load_timezone(timezone))
    wall_clock = local.replace(tzinfo=dt.UTC)
    if schedule.startswith(INTERVAL_PREFIX):
        return wall_clock - (local.dst() or dt.timedelta())
    # A time that the clocks skip runs right after the gap.
    return find_previous_instant(schedule, "UTC", wall_clock + _MILLISECOND)
