"""Which changes of fields are news."""

from typing import Any

import pytest

from node.core.forecast.streams import Schemas, counted, storable

USUAL = [{"id": 1, "total": 2.5}, {"id": 2, "total": 3, "note": "x"}] * 10


@pytest.mark.parametrize(
    ("records", "news"),
    [
        ([{"id": 1, "total": None}], []),
        ([{"id": 1, "total": 1, "gift": True}, {"id": 2, "total": 1}], []),
        ([{"id": 1, "sum": 2}], ["total is gone, sum is new"]),
        ([{"id": "1", "total": 2}], ["id is text instead of a number"]),
        ([{str(n): n for n in range(1000)}], []),
    ],
)
def test_a_change_is_told_once(records: list[Any], news: list[str]) -> None:
    schemas = Schemas()
    told = [[one.text for one in schemas.changes({"": counted(None, run, 0)})] for run in (USUAL, records, records)]
    assert told == [[], news, []]


def test_profiles_that_lack_records_are_not_stored() -> None:
    streams = {"orders": counted(counted(None, USUAL, 1), USUAL, 0)}
    assert (storable(streams, 41), storable(streams, 50)) == (streams, {})
