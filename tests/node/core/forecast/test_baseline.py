"""Detection rate and false alarms of anomaly detection, on real and synthetic volumes. `pytest -s` prints them."""

import datetime as dt
import random
import zipfile
from collections import Counter, defaultdict
from collections.abc import Iterable
from statistics import mean
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyarrow import csv

from node.core.forecast.prediction import MovingAverage
from tests.scenarios import flights
from tests.support.anomaly_scores import MIN_DETECTION_PERCENT, Series, make_volume_baseline, score_detection
from tests.support.outside_data import needs_flights

DAYS = [dt.date(2013, 1, 1) + dt.timedelta(day) for day in range(365)]
HOLIDAYS = [(5, 24, 27), (7, 3, 7), (8, 30, 31), (9, 1, 3), (11, 27, 30), (12, 1, 1), (12, 20, 31)]
"""Month, first and last day. Volumes really fell then, so an alarm is not false."""


@pytest.fixture(scope="module")
def table() -> Any:
    with zipfile.ZipFile(flights.SOURCE) as packed, packed.open("flights.csv") as file:
        return csv.read_csv(file)


def count_daily_flights(table: Any) -> list[Series]:
    """Flights a day of the larger airlines and airports."""
    counts: dict[str, Counter[tuple[int, int]]] = defaultdict(Counter)
    for field in ("origin", "carrier", "dest"):
        for row in table.group_by([field, "month", "day"]).aggregate([([], "count_all")]).to_pylist():
            counts[f"{field} {row[field]}"][row["month"], row["day"]] = row["count_all"]
    return [[(day, each[day.month, day.day]) for day in DAYS] for each in counts.values() if each.total() > 365 * 20]


@pytest.mark.slow
@needs_flights
def test_losses_and_doubles_are_found_in_real_volumes(table: Any) -> None:
    holidays = {dt.date(2013, month, day) for month, a, b in HOLIDAYS for day in range(a, b + 1)}
    print(score := score_detection(count_daily_flights(table), holidays))
    assert score.false_alarms <= 0.25
    assert all(round(score.detected[factor]) >= least for factor, least in MIN_DETECTION_PERCENT.items())
    assert 0.75 <= score.inside <= 0.85


@pytest.mark.costly
@needs_flights
def test_the_band_holds_four_of_five_real_durations(table: Any) -> None:
    """Each daily flight is a recurring job, and its air time is the duration."""
    ordered = table.drop_null().sort_by("time_hour")
    jobs = ordered.group_by(["carrier", "flight", "origin", "dest"], use_threads=False).aggregate(
        [("air_time", "list")]
    )
    inside = []
    for minutes in jobs["air_time_list"].to_pylist():
        average = MovingAverage()
        for value in minutes if len(minutes) >= 250 else ():
            if band := average.predict_band():
                inside.append(band.low <= value * 60_000 <= band.high)
            average.add(value * 60_000)
    print(f"{len(inside):,} durations, in the band {mean(inside):.1%}")
    assert 0.75 <= mean(inside) <= 0.85


def find_anomalies(values: Iterable[float], *, every: int = 24) -> list[int]:
    """The runs that are unusual. `every`: hours between two runs."""
    baseline = make_volume_baseline()
    return [
        n
        for n, v in enumerate(values)
        if baseline.check_and_record_value((n * every % 24, n * every // 24 % 7), v) is not None
    ]


def test_nights_and_weekends_are_normal_after_two_weeks() -> None:
    rng = random.Random(1)
    values = [(900 if 8 <= n % 24 < 18 and n // 24 % 7 < 5 else 100) * rng.uniform(0.95, 1.05) for n in range(1000)]
    values[4 * 168 + 12] = 100  # a Monday noon as quiet as a night
    assert [n for n in find_anomalies(values, every=1) if n >= 2 * 168] == [4 * 168 + 12]


def test_growth_is_normal() -> None:
    assert find_anomalies(1000 * 1.01**day for day in range(200)) == []


def test_a_new_level_is_normal_after_five_runs() -> None:
    assert find_anomalies([1000] * 60 + [300] * 100) == [60, 61, 62, 63, 64]


def test_a_weekday_that_changes_for_good_becomes_normal() -> None:
    assert find_anomalies(300 if day >= 70 and day % 7 == 0 else 1000 for day in range(200)) == [70, 77, 84, 91, 98]


def test_frequent_bursts_are_normal() -> None:
    assert [n for n in find_anomalies(50 * (day % 4 == 0) for day in range(300)) if n > 60] == []


@pytest.mark.costly
@given(st.lists(st.integers(0, 700) | st.integers(1300, 10**15), min_size=1, max_size=4))
def test_an_unusual_value_does_not_move_what_is_expected(incident: list[int]) -> None:
    baseline = make_volume_baseline()
    for _ in range(20):
        baseline.check_and_record_value((), 1000)
    assert [baseline.check_and_record_value((), value) for value in incident] == pytest.approx([1000] * len(incident))
    assert baseline.check_and_record_value((), 1000) is None
