"""Dates and numbers in other spellings than the standard form."""

from typing import Any

import pytest

from collect_node._data.ordering import INSTANT, NUMBER, from_sort_key
from plugins.shared.records.formats import AmbiguousLayout, compile_layout, detect_layout


@pytest.mark.parametrize(
    ("values", "name", "last"),
    [
        (["31.12.2023", "01.01.2024"], "%d.%m.%Y", "2024-01-01T00:00:00Z"),
        (["01/02/2024", "31/03/2024 10:30"], "%d/%m/%Y", "2024-03-31T10:30:00Z"),
        (["1/31/24 1:05 PM"], "%m/%d/%y", "2024-01-31T13:05:00Z"),
        (["31/Jan/2024:10:00:00 +0200"], "%d/%b/%Y", "2024-01-31T08:00:00Z"),
        (["2024-01-31 10:00:00 UTC"], "%Y-%m-%d", "2024-01-31T10:00:00Z"),
        (["2024-01-31T10:00:00,123"], "%Y-%m-%d", "2024-01-31T10:00:00.123Z"),
        (["Wed, 31 Jan 2024 10:00:00 GMT"], "%a, %d %b %Y", "2024-01-31T10:00:00Z"),
        (["Wed Jan 31 10:00:00 2024"], "%a %b %d %H:%M:%S %Y", "2024-01-31T10:00:00Z"),
        (["Jan 31, 2024"], "%b %d, %Y", "2024-01-31T00:00:00Z"),
        (["20240131"], "%Y%m%d", "2024-01-31T00:00:00Z"),
        ([1704067200, 1706659200], "epoch", "2024-01-31T00:00:00Z"),
        (["1706659200123"], "epoch_ms", "2024-01-31T00:00:00.123Z"),
        (["NA", "", "n/a", "31.12.2024"], "%d.%m.%Y", "2024-12-31T00:00:00Z"),
    ],
)
def test_times_are_recognised(values: list[Any], name: str, last: str) -> None:
    detected = detect_layout(values, INSTANT)
    assert detected is not None
    assert (detected.name, from_sort_key(detected.read(values[-1]) or (0, ""))) == (name, last)
    assert compile_layout(name).read(values[-1]) == detected.read(values[-1])


@pytest.mark.parametrize(
    ("values", "name", "last"),
    [
        (["0,5", "9", "9,99"], "1.234,5", 9.99),
        (["1.234.567,8"], "1.234,5", 1234567.8),
        (["1 234,5"], "1.234,5", 1234.5),
        (["1,500", "12,000.5"], "1,234.5", 12000.5),
    ],
)
def test_numbers_are_recognised(values: list[str], name: str, last: float) -> None:
    detected = detect_layout(values, NUMBER)
    assert detected is not None
    assert (detected.name, detected.read(values[-1])) == (name, (NUMBER, last))


@pytest.mark.parametrize(
    ("values", "domain"),
    [
        (["2024-01-01"], INSTANT),
        (["x", "y"], INSTANT),
        ([5, "6.5"], NUMBER),
        ([], NUMBER),
        (["x1", "1,5"], NUMBER),
    ],
)
def test_other_values_have_no_layout(values: list[Any], domain: int) -> None:
    assert detect_layout(values, domain) is None


@pytest.mark.parametrize(("values", "domain"), [(["01/02/2024", "03/04/2024"], INSTANT), (["1,500"], NUMBER)])
def test_an_ambiguous_format_is_refused(values: list[str], domain: int) -> None:
    with pytest.raises(AmbiguousLayout) as caught:
        detect_layout(values, domain)
    assert len(caught.value.names) == 2


@pytest.mark.parametrize("name", ["%d.%m", "%Q", "%d%d%m%Y", "day", "%", "%H:%M"])
def test_a_layout_needs_a_whole_date(name: str) -> None:
    with pytest.raises(ValueError, match=r"cannot be used|needs a day"):
        compile_layout(name)


def test_days_that_do_not_exist_are_no_days() -> None:
    assert compile_layout("%d.%m.%Y").read("31.02.2024") is None
    assert compile_layout("%d.%m.%Y").read(5) is None
    assert compile_layout("%d.%m.%y").read("01.01.69") == (INSTANT, -365 * 86_400 * 10**9)
