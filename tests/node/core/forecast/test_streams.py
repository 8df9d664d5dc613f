"""Which schema changes are reported."""

from typing import Any

import pytest

from node.core.forecast.streams import SchemaTracker, trim_profiles, update_profile

USUAL_RECORDS = [{"id": 1, "total": 2.5}, {"id": 2, "total": 3, "note": "x"}] * 10


@pytest.mark.parametrize(
    ("records", "news"),
    [
        ([{"id": 1, "total": None}], []),
        ([{"id": 1, "total": 1, "gift": True}, {"id": 2, "total": 1}], []),
        ([{"id": 1, "sum": 2}], ["total is gone, sum is new"]),
        ([{"id": 1, "sum": 2, "_changed_at": "2026-01-01"}], ["total is gone, sum is new"]),
        ([{"id": "1", "total": 2}], ["id is text instead of a number"]),
        ([{str(n): n for n in range(1000)}], []),
    ],
)
def test_a_schema_change_is_reported_once(records: list[Any], news: list[str]) -> None:
    schemas = SchemaTracker()
    texts = [
        [change.text for change in schemas.detect_changes({"": update_profile(None, run, 0)})]
        for run in (USUAL_RECORDS, records, records)
    ]
    assert texts == [[], news, []]


def test_profiles_that_lack_records_are_not_stored() -> None:
    streams = {"orders": update_profile(update_profile(None, USUAL_RECORDS, 1), USUAL_RECORDS, 0)}
    assert (trim_profiles(streams, 41), trim_profiles(streams, 50)) == (streams, {})
