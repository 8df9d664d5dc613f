import datetime as dt
import itertools
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from collect_node._data import ordering
from collect_node._data.ordering import (
    MaxValue,
    build_cursor_filter,
    build_range_filter,
    pick_higher,
    split_range,
    to_canonical,
    to_sort_key,
)

INSTANTS = st.datetimes(
    min_value=dt.datetime(1900, 1, 2),  # noqa: DTZ001 -- hypothesis adds the zone
    max_value=dt.datetime(2100, 1, 1),  # noqa: DTZ001
    timezones=st.timezones(),
)
NUMBERS = st.integers() | st.floats(allow_nan=False, allow_infinity=False)
VALUES = NUMBERS | st.text(max_size=5) | INSTANTS.map(lambda at: at.isoformat()) | st.none() | st.booleans()


def test_text_compares_as_what_it_means() -> None:
    assert build_range_filter(5, 10)("9")
    assert not build_range_filter(5, 10)("10")
    assert build_range_filter("5", "10")("9")
    assert build_range_filter("2012-12-31", "2013-01-01")("2013-01-01T00:30:00+02:00")
    assert build_range_filter("2013-01-01T00:00:00Z", "2013-01-01T00:00:01Z")("2013-01-01")
    assert build_range_filter("abb", "abd")("abc")
    assert build_range_filter(9.5, "10")(Decimal("9.50"))
    assert MaxValue().include_values([Decimal("9.5"), 7]).best == Decimal("9.5")


@pytest.mark.parametrize("value", ["NA", "", None, True, [1], {"a": 1}, float("nan"), "2013-02-30"])
def test_what_does_not_parse_is_outside_every_range(value: object) -> None:
    assert not build_range_filter(-(10**9), 10**9)(value)
    assert not build_range_filter("1900-01-01", "2100-01-01")(value)


@pytest.mark.parametrize(
    "value",
    [
        "2013-13-01",
        "2013-01-01T25:00:00Z",
        "20130101T00",
        "1_000",
        "\u0663",
        "1e",
        ".",
        "+",
        " ",
        "1 0",
        "1.2.3",
        "2013-01-01+02",
    ],
)
def test_what_looks_like_an_instant_or_a_number_may_be_text(value: str) -> None:
    assert to_sort_key(value) == (ordering.STRING, value)


@pytest.mark.parametrize(
    ("value", "same"),
    [
        ("2013-01-31 10:00:00+00", "2013-01-31T10:00:00Z"),  # PostgreSQL
        ("2013-01-31T12:00:00.25+0200", "2013-01-31T10:00:00.25Z"),
        ("2013-01-31T10:00-0530", "2013-01-31T15:30:00Z"),
        (" 2013-01-31 ", "2013-01-31"),
        (".5", 0.5),
        ("-.5e1", -5.0),
        ("5.", 5.0),
        (" 10", 10),
        ("7 ", 7),
    ],
)
def test_different_spellings_of_a_value_parse_the_same(value: str, same: object) -> None:
    assert to_sort_key(value) == to_sort_key(same)


@pytest.mark.costly
@given(INSTANTS, INSTANTS)
def test_instants_compare_as_instants_in_any_offset(one: dt.datetime, other: dt.datetime) -> None:
    first, second = to_sort_key(one.isoformat()), to_sort_key(other.isoformat())
    if one.utcoffset().seconds % 60 or other.utcoffset().seconds % 60:  # type: ignore[union-attr]
        return  # RFC 3339 has no seconds in an offset
    assert first is not None
    assert second is not None
    assert (first < second) == (one.astimezone(dt.UTC) < other.astimezone(dt.UTC))


@pytest.mark.costly
@given(VALUES)
def test_canonical_keeps_the_value_and_is_idempotent(value: object) -> None:
    assert to_sort_key(to_canonical(value)) == to_sort_key(value)
    assert to_canonical(to_canonical(value)) == to_canonical(value)


@pytest.mark.costly
@given(st.lists(VALUES, max_size=8))
@example([0, False])
def test_highest_does_not_depend_on_the_order(values: list[object]) -> None:
    best: object = None
    for value in values:
        best = pick_higher(best, value)
    assert to_sort_key(best) == to_sort_key(MaxValue().include_values(reversed(values)).best)
    assert all(to_sort_key(value) is None or to_sort_key(value) <= to_sort_key(best) for value in values)  # type: ignore[operator]


def test_a_missing_value_never_stops_a_cursor() -> None:
    assert pick_higher("NA", "9") == "9"
    assert pick_higher("10", "NA") == "10"
    assert MaxValue().include_values(["9", "NA", "10", "", None]).to_cursor(text=False) == "10"
    assert pick_higher(None, "") is None


def test_after_keeps_only_values_above_the_cursor() -> None:
    assert [value for value in ("8", "9", "10", "NA") if build_cursor_filter("9")(value)] == ["10"]
    assert [value for value in ("8", "9", "10", "NA") if build_cursor_filter(9, inclusive=True)(value)] == [
        "9",
        "10",
    ]
    assert all(map(build_cursor_filter(None), ("", None, "NA", 1)))


@pytest.mark.costly
@given(st.lists(VALUES), NUMBERS, NUMBERS)
def test_the_memo_changes_nothing(values: list[object], one: float, other: float) -> None:
    low, high = min(one, other), max(one, other)
    test = build_range_filter(low, high)
    for value in values + values:
        key = to_sort_key(value)
        assert test(value) == (key is not None and key[0] == ordering.NUMBER and low <= key[1] < high)


@pytest.mark.parametrize(
    ("from_", "to", "step", "count", "first"),
    [
        ("2013-01-01", "2014-02-01", "month", 13, ("2013-01-01T00:00:00Z", "2013-02-01T00:00:00Z")),
        ("2013-01-15", "2013-03-02", "1mo", 3, ("2013-01-15T00:00:00Z", "2013-02-01T00:00:00Z")),
        ("2013-01-15", "2013-07-01", "2mo", 3, ("2013-01-15T00:00:00Z", "2013-03-01T00:00:00Z")),
        ("2013-01-01", "2013-01-15", "week", 3, ("2013-01-01T00:00:00Z", "2013-01-07T00:00:00Z")),
        ("2012-05-01", "2014-01-01", "year", 2, ("2012-05-01T00:00:00Z", "2013-01-01T00:00:00Z")),
        ("2013-01-01T12:00:00Z", "2013-01-03", "day", 2, ("2013-01-01T12:00:00Z", "2013-01-02T00:00:00Z")),
        ("2013-01-01T12:00:00Z", "2013-01-03", "1d", 2, ("2013-01-01T12:00:00Z", "2013-01-02T12:00:00Z")),
        (
            "2013-01-01",
            "2013-01-01T00:00:01Z",
            "250ms",
            4,
            ("2013-01-01T00:00:00Z", "2013-01-01T00:00:00.25Z"),
        ),
        (0, 10, 3, 4, (0, 3)),
        ("0", "10", "2.5", 4, (0, 2.5)),
        ("a", "b", None, 1, ("a", "b")),
        (5, 5, 1, 0, None),
    ],
)
def test_steps_cut_a_range_into_adjacent_slices(
    from_: object, to: object, step: str, count: int, first: object
) -> None:
    slices = split_range(from_, to, step)
    assert len(slices) == count
    if slices:
        assert slices[0] == first
        assert (slices[0][0], slices[-1][1]) == (to_canonical(from_), to_canonical(to))
        assert all(low[1] == high[0] for low, high in itertools.pairwise(slices))


@pytest.mark.costly
@given(INSTANTS, st.integers(1, 10**8), st.sampled_from(["month", "week", "3h", "year", "13d", "quarter"]))
def test_each_value_is_in_exactly_one_slice(start: dt.datetime, seconds: int, step: str) -> None:
    low = start.astimezone(dt.UTC)
    high = low + dt.timedelta(seconds=seconds)
    try:
        slices = split_range(low.isoformat(), high.isoformat(), step)
    except ValueError as error:
        assert "more than" in str(error)  # noqa: PT017 -- the only reason there is
        return
    middle = (low + dt.timedelta(seconds=seconds // 2)).isoformat()
    assert sum(build_range_filter(*piece)(middle) for piece in slices) == 1


@pytest.mark.parametrize(
    ("from_", "to", "step", "part"),
    [
        (10, 5, None, "after to"),
        (1, "2013-01-01", None, "both must be of one kind"),
        (None, 5, None, "from is None"),
        ("2013-01-01", "2014-01-01", "fortnight", "is unknown"),
        ("2013-01-01", "2014-01-01", 5, "does not fit"),
        ("2013-01-01", "2014-01-01", "1s", "more than 10000"),
        (0, 5, "day", "does not fit"),
        (0, 5, -1, "does not fit"),
        ("a", "b", "1d", "leave step out"),
    ],
)
def test_an_invalid_range_or_step_is_explained(from_: object, to: object, step: str, part: str) -> None:
    with pytest.raises(ValueError, match=part):
        split_range(from_, to, step)


@pytest.mark.parametrize("value", [10**30, -(2**63) - 1, 2**64, "9" * 30])
def test_a_number_beyond_64_bits_is_spelt_as_text_that_is_the_same_number(value: object) -> None:
    spelt = ordering.to_canonical(value)
    assert isinstance(spelt, str)
    assert ordering.to_canonical(spelt) == spelt
    assert ordering.to_sort_key(spelt) == ordering.to_sort_key(value)


@pytest.mark.parametrize("text", ["9" * 5000, "1e999", "-1e999"])
def test_digits_that_are_no_number_python_holds_are_text(text: str) -> None:
    assert ordering.to_canonical(text) == text
    assert ordering.to_sort_key(text) != ordering.to_sort_key(0)


@pytest.mark.costly
@given(st.lists(st.integers(-2000, 2000), min_size=2, max_size=8), st.sampled_from([str, Decimal]))
def test_numbers_compare_by_all_digits(offsets: list[int], form: type[Any]) -> None:
    """Decimal is the oracle. Around 1700000000.1, floats are 238 billionths apart."""
    numbers = [Decimal("1700000000.1") + Decimal(offset).scaleb(-9) for offset in offsets]
    first, second = numbers[:2]
    assert Decimal(MaxValue().include_values(map(form, numbers)).best) == max(numbers)
    assert ordering.build_cursor_filter(ordering.to_canonical(form(first)))(form(second)) == (second > first)
    assert (ordering.to_sort_key(form(first)) == ordering.to_sort_key(str(second))) == (first == second)
    assert ordering.to_sort_key(ordering.move_back(form(first), 0)) == ordering.to_sort_key(first)
