"""Measures how many anomalies a baseline detects in a time series, and how many false alarms it raises."""

import datetime as dt
import pickle
from collections import defaultdict
from collections.abc import Iterable
from statistics import mean
from typing import NamedTuple

from node.core.forecast.past_runs import RUN_METRICS

MIN_DETECTION_PERCENT = {0: 100, 0.5: 100, 0.7: 99, 0.8: 41, 1.3: 97, 2: 100}
"""A day's volume times this -> the percentage that must be found."""
Series = list[tuple[dt.date, int]]
make_volume_baseline = RUN_METRICS["records"].create_baseline


class DetectionScore(NamedTuple):
    """`detected`: as `MIN_DETECTION_PERCENT`. `false_alarms`: per month. `inside`: share of values in the band."""

    days: int
    detected: dict[float, float]
    false_alarms: float
    inside: float


def score_detection(series: Iterable[Series], holidays: set[dt.date]) -> DetectionScore:
    false, inside, detections = [], [], defaultdict(list)
    for values in series:
        baseline = make_volume_baseline()
        for number, (day, value) in enumerate(values):
            season, learned = (6, day.weekday()), number >= 42
            if learned and (band := baseline.predict_band(season)):
                inside.append(band.low <= value <= band.high)
            before = pickle.dumps(baseline)
            alarm = baseline.check_and_record_value(season, value) is not None
            if learned and day not in holidays:
                false.append(alarm)
                for factor in MIN_DETECTION_PERCENT:
                    copy = pickle.loads(before)
                    detections[factor].append(copy.check_and_record_value(season, round(value * factor)) is not None)
    shares = {factor: round(100 * mean(hits), 1) for factor, hits in detections.items()}
    return DetectionScore(len(false), shares, 30 * mean(false), mean(inside))
