"""The promises of both plugins, checked by the suite that those of collect-node pass."""

import asyncio
import datetime as dt

from collect_example.dates import DatesOptions, DatesSource
from collect_example.pick import PickOptions, PickTransform

from collect_node.plugin import CollectRequest, Range
from collect_node.plugin.testing import check_source, check_transform

OPTIONS = DatesOptions(first=dt.date(2023, 11, 20), last=dt.date(2024, 3, 10))
DAYS = [OPTIONS.first + dt.timedelta(days=number) for number in range(112)]


def test_full() -> None:
    records = asyncio.run(check_source(DatesSource, OPTIONS))
    assert [record["date"] for record in records] == [day.isoformat() for day in DAYS]


def test_range() -> None:
    wanted = Range(field="date", from_="2023-12-15", to="2024-02-15", step="month")
    request = CollectRequest(task="t", run="r", mode="range", range=wanted)
    records = asyncio.run(check_source(DatesSource, OPTIONS, request=request))
    assert [record["date"] for record in records] == [day.isoformat() for day in DAYS[25:87]]


def test_pick() -> None:
    options = PickOptions(fields={"date": "day"})
    records = asyncio.run(check_transform(PickTransform, options, [{"date": "2024-01-01", "weekday": "Monday"}]))
    assert records == [{"day": "2024-01-01"}]
