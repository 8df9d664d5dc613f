"""Decides whether a value is unusual for its hour of the week.

The expected value is the median of the same season, corrected by the level of the last runs. Values are on a log scale.
A season is an hour of the week. Until it has two values, the same hour of any day stands in for it.

Invariant: in a known season, an unusual value does not move the expected value. Five in a row do: they are a new level.

tests/node/core/forecast/test_baseline.py measures the constants on real volumes.
"""

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable

from collect_node.schema.tasks import ForecastRange
from node.core.forecast.prediction import MAX_ERRORS, compute_band, from_log_scale

Season = tuple[int, ...]
"""(hour, weekday), or () for a task without seasons. Each prefix is a wider season."""

MIN_TRAINING_VALUES = 14
"""The number of values to learn from before any is judged."""
MIN_SEASON_VALUES = 2
"""The number of values after which a season is known."""
MAX_SEASON_VALUES = 8
"""The number of values kept for each season."""
LEVEL_WINDOW = 7
"""The number of recent values that determine the level: how far runs now lie above or below their usual values."""
LEVEL_SHIFT_STREAK = 5
MAX_DEVIATIONS = 3.0
ERROR_QUANTILE = 0.8
"""An unusual error is clearly larger than this share of the earlier errors. Some sources deliver in bursts."""


class _SeasonValues:
    """The last values of each season, packed into arrays.

    A list for each of the 193 seasons would take over 100 bytes per value.
    """

    __slots__ = ("_numbers", "_values")

    def __init__(self) -> None:
        self._numbers = bytearray()
        """The number of each value's season, sorted. The values of one season are in the order of their arrival."""
        self._values = array("d")

    def __bool__(self) -> bool:
        return bool(self._numbers)

    def __getitem__(self, season: Season) -> list[float]:
        return self._values[self._locate(_number_season(season))].tolist()

    def __setitem__(self, season: Season, values: list[float]) -> None:
        number = _number_season(season)
        place = self._locate(number)
        self._numbers[place] = [number] * len(values)
        self._values[place] = array("d", values)

    def _locate(self, number: int) -> slice:
        return slice(bisect_left(self._numbers, number), bisect_right(self._numbers, number))


def _number_season(season: Season) -> int:
    """Return the number under which a `Season` (an hour and a weekday) is stored, or 0 for the empty one.

    Each hour of the day has eight numbers: one for that hour on any day, and one for each of the seven weekdays.
    """
    if not season:
        return 0
    hour_number = 1 + 8 * season[0]
    return hour_number if len(season) == 1 else hour_number + 1 + season[1]


class Baseline:
    """The usual values of one metric of a task's runs, by season (hour of the week).

    An unusual value differs from the expected value by more than `min_delta`, and by more than `min_ratio` of it.
    """

    def __init__(self, *, min_delta: float, min_ratio: float) -> None:
        self._min_delta = min_delta
        self._min_ratio = min_ratio
        self._seasons = _SeasonValues()
        self._shift = 0.0
        self._levels: list[float] = []
        self._errors: list[float] = []
        self._streak: list[float] = []
        """The errors of the last values, while all of them are unusual."""
        self._strikes: dict[Season, int] = {}
        """How many values in a row were unusual in this season."""

    @property
    def learning(self) -> bool:
        return len(self._errors) + 1 < MIN_TRAINING_VALUES

    def predict_band(self, season: Season) -> ForecastRange | None:
        if not self._seasons:
            return None
        return compute_band(self._compute_median(season) + self._compute_level(), self._errors)

    def record_value(self, season: Season, value: float) -> None:
        """Record a value without judging it."""
        scaled = math.log1p(value) - self._shift
        for length in range(len(season) + 1):
            self._seasons[season[:length]] = [*self._seasons[season[:length]], scaled][-MAX_SEASON_VALUES:]

    def check_and_record_value(self, season: Season, value: float) -> float | None:
        """Record the next value. If it is unusual, returns the expected value."""
        if not self._seasons:
            self.record_value(season, value)
            return None

        middle = self._compute_median(season)
        expected = middle + self._compute_level()
        error = math.log1p(value) - expected
        unusual = self._is_known_season(season[:1]) and self._is_outlier(value, from_log_scale(expected), error)

        if not (unusual and self._streak):  # an incident counts once
            self._errors = [*self._errors, error][-MAX_ERRORS:]
        if unusual and self._is_known_season(season):
            self._record_outlier(season, value, error)
        else:
            self._streak.clear()
            self._strikes.pop(season, None)
            self._levels = [*self._levels, math.log1p(value) - middle][-LEVEL_WINDOW:]
            self.record_value(season, value)
        return from_log_scale(expected) if unusual else None

    def is_near_expected(self, value: float, expected: float) -> bool:
        return abs(value - expected) <= max(self._min_delta, self._min_ratio * expected)

    def _record_outlier(self, season: Season, value: float, error: float) -> None:
        self._streak.append(error)
        self._strikes[season] = self._strikes.get(season, 0) + 1
        if len(self._streak) == LEVEL_SHIFT_STREAK:  # all seasons have moved to a new level
            self._shift += _find_median(self._streak)
            self._streak.clear()
            del self._strikes[season]
        elif self._strikes[season] >= LEVEL_SHIFT_STREAK:  # only this season has changed
            self._seasons[season] = [math.log1p(value) - self._shift - self._compute_level()] * MIN_SEASON_VALUES
            del self._strikes[season]

    def _is_outlier(self, value: float, expected: float, error: float) -> bool:
        if self.learning or self.is_near_expected(value, expected):
            return False
        sizes = sorted(map(abs, self._errors))
        deviation = 1.4826 * _find_median(sizes)  # as the standard deviation of a normal distribution
        return abs(error) > max(MAX_DEVIATIONS * deviation, 1.25 * sizes[int(ERROR_QUANTILE * len(sizes))])

    def _is_known_season(self, season: Season) -> bool:
        return len(self._seasons[season]) >= MIN_SEASON_VALUES

    def _compute_median(self, season: Season) -> float:
        while season and not self._is_known_season(season):
            season = season[:-1]
        return _find_median(self._seasons[season]) + self._shift

    def _compute_level(self) -> float:
        return _find_median(self._levels) if len(self._levels) == LEVEL_WINDOW else 0.0


def _find_median(values: Iterable[float]) -> float:
    import statistics  # a command makes no forecasts, and starts faster without it

    return statistics.median(values)
