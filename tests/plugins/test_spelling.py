"""A computed cursor is written as the source writes its values. The standard library judges the times."""

from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collect_node._data import ordering
from collect_node._data.spelling import spell_exactly_like, spell_like


@given(
    moment=st.datetimes(datetime(1900, 1, 1), datetime(2200, 1, 1)),  # noqa: DTZ001 -- the zone is drawn apart
    offset=st.none() | st.integers(-12 * 60, 14 * 60),
    separator=st.sampled_from("T "),
    precision=st.sampled_from(["minutes", "seconds", "milliseconds", "microseconds"]),
    lag=st.integers(0, 10**6),
)
def test_a_time_keeps_its_form(moment: datetime, offset: int | None, separator: str, precision: str, lag: int) -> None:
    if offset is not None:
        moment = moment.replace(tzinfo=timezone(timedelta(minutes=offset)))
    cursor = moment.isoformat(separator, precision)
    earlier = datetime.fromisoformat(cursor) - timedelta(seconds=lag)
    assert spell_like(ordering.move_back(cursor, lag), cursor) == earlier.isoformat(separator, precision)


@pytest.mark.parametrize(
    ("cursor", "lag", "wanted"),
    [
        ("2024-03-01", 600, "2024-02-29"),
        ("2024-03-01t00:05:00z", 600, "2024-02-29t23:55:00z"),
        ("2024-03-01T00:05:00.0000000+0530", 600, "2024-02-29T23:55:00.0000000+0530"),
        ("2024-03-01 00:05:00.123456789-03", 600, "2024-02-29 23:55:00.123456789-03"),
        ("2024-03-01T00:05:00-00:00", 0.25, "2024-03-01T00:04:59-00:00"),
        (1717236000, 0.5, 1717235999),
        (1717236000.5, 600, 1717235400.5),
        ("1717236000", 600, "1717235400"),
        ("1717236000.000200", 600, "1717235400.000200"),
        ("0001000", 600, "0000400"),
        ("123456789012345678901234567890.10", 1, "123456789012345678901234567889.10"),
        ("page-7", 600, "page-7"),
        ({"text": "123"}, 600, {"text": "123"}),
    ],
)
def test_other_forms_are_kept_and_rounded_down(cursor: Any, lag: float, wanted: Any) -> None:
    assert repr(spell_like(ordering.move_back(cursor, lag), cursor)) == repr(wanted)


def test_a_bound_is_not_rounded() -> None:
    assert spell_exactly_like("2024-03-01T00:00:00Z", "2024-01-01") == "2024-03-01"
    assert spell_exactly_like("2024-03-01T12:00:00Z", "2024-01-01") == "2024-03-01T12:00:00Z"
