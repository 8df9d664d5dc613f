"""Predicts the next value of a series, with a band that holds 80 % of the values.

The band comes from the errors of earlier predictions, so it assumes no distribution. Errors are on a log scale.
"""

import math
from collections.abc import Sequence

from collect_node.schema.tasks import ForecastRange

MAX_ERRORS = 56
"""Errors that are remembered. More make the band steadier, and slower to follow a change."""
MIN_ERRORS = 2
SMOOTHING_FACTOR = 0.2
"""Weight of the newest value in the moving average. Early values count equally, because a first run is often slow."""


def from_log_scale(scaled: float) -> float:
    return max(0.0, math.expm1(min(scaled, 50.0)))


def compute_band(scaled: float, errors: Sequence[float]) -> ForecastRange | None:
    """Return the band around a prediction that is given on the log scale. None if too few errors are known."""
    if len(errors) < MIN_ERRORS:
        return None
    import statistics  # a command makes no forecasts, and starts faster without it

    low, *_, high = statistics.quantiles(errors, n=10)
    return ForecastRange(*(round(from_log_scale(scaled + error)) for error in (min(0, low), 0, max(0, high))))


class MovingAverage:
    def __init__(self) -> None:
        self._mean: float | None = None
        self._errors: list[float] = []

    def add(self, value: float) -> None:
        scaled = math.log1p(value)
        if self._mean is None:
            self._mean = scaled
        else:
            self._errors = [*self._errors, scaled - self._mean][-MAX_ERRORS:]
            self._mean += max(SMOOTHING_FACTOR, 1 / (len(self._errors) + 1)) * (scaled - self._mean)

    def predict_band(self) -> ForecastRange | None:
        return None if self._mean is None else compute_band(self._mean, self._errors)


def estimate_remaining_seconds(
    duration: float, *, elapsed: float, progress: float | None, by_rate: float | None
) -> float:
    """Blend the predicted duration with the run's own rate. The rate counts more as the run progresses."""
    remaining = duration - elapsed
    if by_rate is None or not progress:
        return max(0.0, remaining)
    return by_rate if remaining <= 0 else (1 - progress) * remaining + progress * by_rate
