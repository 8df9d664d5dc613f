"""Decides whether a value is unusual for its hour of the week.

The expected value is the median of the same season, corrected by the level of the last runs. Values are on a log scale.
A season is an hour of the week. Until it has two values, the same hour of any day stands in for it.

Invariant: in a known season, an unusual value does not move the expected value. Five in a row do: they are a new level.

tests/node/core/forecast/test_baseline.py measures the constants on real volumes.
"""

import math
from statistics import median

from collect_node.schema.tasks import ForecastRange
from node.core.forecast.prediction import ERRORS, band, unscaled

Season = tuple[int, ...]
"""(hour, weekday), or () for a task without seasons. Each prefix is a wider season."""

LEARNING = 14
"""The number of values to learn from before any is judged."""
KNOWN = 2
"""The number of values after which a season is known."""
KEPT = 8
"""The number of values kept for each season."""
LEVEL = 7
"""The number of recent values that determine the level."""
NEW_LEVEL = 5
DEVIATIONS = 3.0
USUAL = 0.8
"""An unusual error is clearly larger than this share of the earlier errors. Some sources deliver in bursts."""


class Baseline:
    """An unusual value differs from the expected value by more than `least`, and by more than a `share` of it."""

    def __init__(self, *, least: float, share: float) -> None:
        self._least, self._share = least, share
        self._seasons: dict[Season, list[float]] = {}
        self._shift = 0.0
        self._levels: list[float] = []
        self._errors: list[float] = []
        self._streak: list[float] = []
        """The errors of the last values, while all of them are unusual."""
        self._strikes: dict[Season, int] = {}
        """How many values in a row were unusual in this season."""

    @property
    def learning(self) -> bool:
        return len(self._errors) + 1 < LEARNING

    def predict(self, season: Season) -> ForecastRange | None:
        return band(self._median(season) + self._level(), self._errors) if self._seasons else None

    def remember(self, season: Season, value: float) -> None:
        """Record a value without judging it."""
        scaled = math.log1p(value) - self._shift
        for length in range(len(season) + 1):
            values = self._seasons.setdefault(season[:length], [])
            values.append(scaled)
            del values[:-KEPT]

    def add(self, season: Season, value: float) -> float | None:
        """Record the next value. If it is unusual, returns the expected value."""
        if not self._seasons:
            self.remember(season, value)
            return None
        middle = self._median(season)
        expected = middle + self._level()
        error = math.log1p(value) - expected
        unusual = self._knows(season[:1]) and self._unusual(value, unscaled(expected), error)
        if not (unusual and self._streak):  # an incident counts once
            self._errors = [*self._errors, error][-ERRORS:]
        if unusual and self._knows(season):
            self._strike(season, value, error)
        else:
            self._streak.clear()
            self._strikes.pop(season, None)
            self._levels = [*self._levels, math.log1p(value) - middle][-LEVEL:]
            self.remember(season, value)
        return unscaled(expected) if unusual else None

    def near(self, value: float, expected: float) -> bool:
        return abs(value - expected) <= max(self._least, self._share * expected)

    def _strike(self, season: Season, value: float, error: float) -> None:
        self._streak.append(error)
        self._strikes[season] = self._strikes.get(season, 0) + 1
        if len(self._streak) == NEW_LEVEL:
            self._shift += median(self._streak)
            self._streak.clear()
            del self._strikes[season]
        elif self._strikes[season] >= NEW_LEVEL:  # only this season has changed
            self._seasons[season] = [math.log1p(value) - self._shift - self._level()] * KNOWN
            del self._strikes[season]

    def _unusual(self, value: float, expected: float, error: float) -> bool:
        if self.learning or self.near(value, expected):
            return False
        sizes = sorted(map(abs, self._errors))
        deviation = 1.4826 * median(sizes)  # as the standard deviation of a normal distribution
        return abs(error) > max(DEVIATIONS * deviation, 1.25 * sizes[int(USUAL * len(sizes))])

    def _knows(self, season: Season) -> bool:
        return len(self._seasons.get(season, ())) >= KNOWN

    def _median(self, season: Season) -> float:
        while season and not self._knows(season):
            season = season[:-1]
        return median(self._seasons[season]) + self._shift

    def _level(self) -> float:
        return median(self._levels) if len(self._levels) == LEVEL else 0.0
