"""The windows of `{due}` meet exactly if an offset equals the interval of the schedule."""

import datetime as dt
import itertools
from collections.abc import Iterator
from zoneinfo import ZoneInfo, available_timezones

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from collect_node.schema.spec import TaskSpec
from node.spec.due import fill_due, format_due
from node.spec.intervals import find_interval
from node.spec.schedule import find_next_instant

DAY_MS = 86_400_000
BERLIN = "Europe/Berlin"
ODD_ZONES = ["America/Nuuk", "America/Havana", "Atlantic/Azores", "Australia/Lord_Howe", "Antarctica/Troll", BERLIN]
"""Their clocks change at midnight, by half an hour or by two hours, or move midnight UTC to another date."""
ZONES = st.sampled_from(ODD_ZONES) | st.sampled_from(sorted(available_timezones()))
YEARS = st.integers(2024, 2030)
MINUTES = st.sampled_from([0, 15, 30, 59])
HOURS = st.sampled_from([0, 1, 2, 3, 12, 23])


@st.composite
def daily_schedules(draw: st.DrawFn) -> tuple[str, str]:
    """A schedule with one run a day, and its interval as an offset."""
    schedule = draw(st.sampled_from([f"{draw(MINUTES)} {draw(HOURS)} * * *", "every 1d"]))
    return schedule, draw(st.sampled_from(["1d", "24h", "1440m"]))


@st.composite
def other_schedules(draw: st.DrawFn) -> tuple[str, str]:
    minute = draw(MINUTES)
    time = f"{minute} {draw(HOURS)}"
    hours = draw(st.sampled_from([1, 2, 3, 4, 6, 8, 12]))
    months = draw(st.sampled_from([1, 2, 3, 6]))
    day = draw(st.sampled_from([1, 25, 28, "L"]))
    choices = [
        (f"{minute} */{hours} * * *", f"{hours}h"),
        (f"{minute} {draw(st.integers(0, hours - 1))}-23/{hours} * * *", f"{60 * hours}m"),
        (draw(st.sampled_from(["*/30 * * * *", "0,30 0-23 * * *"])), "30m"),
        (f"{time} * * {draw(st.integers(0, 7))}", draw(st.sampled_from(["1w", "7d", "168h"]))),
        (f"{time} {day} */{months} *", f"{months}months"),
        (f"{time} {day} 3 *", "1year"),
        (f"every {hours + 4}h", f"{hours + 4}h"),
        (f"every {hours}d", f"{hours}d"),
    ]
    return draw(st.sampled_from(choices))


def iter_due_times(schedule: str, zone: str, year: int) -> Iterator[int]:
    """Yield the times of a year as the steward finds them, and the first of the next year."""
    moment = dt.datetime(year, 1, 1, tzinfo=dt.UTC)
    while moment.year == year:
        moment = find_next_instant(schedule, zone, moment)
        yield round(moment.timestamp() * 1000)


def to_ms(text: str, zone: str = BERLIN) -> int:
    return round(dt.datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(zone)).timestamp() * 1000)


@pytest.mark.slow
@pytest.mark.core
@settings(max_examples=20, deadline=None)
@given(timing=daily_schedules() | other_schedules(), zone=ZONES, year=YEARS)
@example(timing=("0 */6 * * *", "6h"), zone=BERLIN, year=2025)
@example(timing=("30 2 * * *", "1d"), zone=BERLIN, year=2026)
@example(timing=("every 1d", "1d"), zone=BERLIN, year=2026)
@example(timing=("0 */2 * * *", "2h"), zone="Australia/Lord_Howe", year=2026)
def test_windows_neither_overlap_nor_leave_a_gap(timing: tuple[str, str], zone: str, year: int) -> None:
    schedule, offset = timing
    for earlier, later in itertools.pairwise(iter_due_times(schedule, zone, year)):
        assert format_due(f"{{due-{offset}:epoch_ms}}", later, zone, schedule) == earlier
        offsets = {dt.datetime.fromtimestamp(ms / 1000, ZoneInfo(zone)).utcoffset() for ms in (earlier, later + DAY_MS)}
        if len(offsets) == 1 and later - earlier < DAY_MS:
            continue  # to save time, frequent runs get the other checks only when the clocks change
        assert format_due(f"{{due+{offset}:epoch_ms}}", earlier, zone, schedule) == later
        for form in ("%F", "%F %T%z"):
            end = format_due(f"{{due:{form}}}", earlier, zone, schedule)
            assert format_due(f"{{due-{offset}:{form}}}", later, zone, schedule) == end


@pytest.mark.costly
@settings(max_examples=10, deadline=None)
@given(timing=daily_schedules(), zone=ZONES, year=YEARS)
@example(timing=("30 23 * * *", "1d"), zone="America/Nuuk", year=2026)
@example(timing=("every 1d", "1d"), zone="Atlantic/Azores", year=2026)
@example(timing=("0 0 * * *", "24h"), zone=BERLIN, year=2026)
def test_a_format_with_only_a_date_gives_each_date_once(timing: tuple[str, str], zone: str, year: int) -> None:
    schedule, offset = timing
    times = list(iter_due_times(schedule, zone, year))
    for placeholder in ("{due:%F}", f"{{due-{offset}:%F}}", "{due-3d:%Y%m%d}"):
        days = [dt.date.fromisoformat(str(format_due(placeholder, due_ms, zone, schedule))) for due_ms in times]
        assert days == [days[0] + dt.timedelta(days=number) for number in range(len(days))]


@pytest.mark.parametrize(
    ("schedule", "due", "placeholder", "value"),
    [
        ("0 6 * * 1-5", "2026-03-30T06:00", "{due-1d:%a %R}", "Sun 06:00"),
        ("0 */6 * * *", "2025-10-26T06:00", "{due-5h:%FT%RZ}", "2025-10-26T00:00Z"),
        ("0 */6 * * *", "2025-10-26T06:00", "{due-12h:%FT%RZ}", "2025-10-25T17:00Z"),
        ("0 */6 * * *", "2025-10-26T06:10", "{due-6h:%FT%RZ}", "2025-10-25T23:10Z"),  # a run by hand
        ("0 */5 * * *", "2025-10-26T00:00", "{due-5h:%R}", "19:00"),  # the last interval of a day has four hours
        ("0 * * * *", "2026-03-29T12:00", "{due-1d:%F %R}", "2026-03-28 12:00"),
        ("0 0 * * *", "2026-03-30T00:00", "{due-25h:%F}", "2026-03-28"),
        ("0 0 31 * *", "2026-03-31T00:00", "{due-1month:%F}", "2026-02-28"),
        ("0 0 1 * *", "2026-03-01T00:00", "{due-1d:%F}", "2026-02-28"),
    ],
)
def test_other_offsets_do_not_depend_on_the_schedule(schedule: str, due: str, placeholder: str, value: str) -> None:
    assert format_due(placeholder, to_ms(due), BERLIN, schedule) == value == format_due(placeholder, to_ms(due), BERLIN)


@pytest.mark.parametrize(
    "schedule", ["0 6 * * 1-5", "0 6,7 * * *", "0 0 */2 * *", "0 0 * * 1#1", "0 0 1 * 1", "0 0 * 6 *", "0 0 LW * *"]
)
def test_a_schedule_with_uneven_steps_has_no_interval(schedule: str) -> None:
    assert find_interval(schedule) is None


def test_a_delayed_window_meets_too() -> None:
    source = {"plugin": "http", "params": {"from": "{due-6h-5m:epoch}", "to": "{due-5m:epoch}"}}
    spec = TaskSpec(source=source, schedule="0 */6 * * *", timezone=BERLIN)
    earlier, later = (fill_due(spec, to_ms(f"2025-10-26T{hour}:00")).source["params"] for hour in ("00", "06"))
    assert later["from"] == earlier["to"]
