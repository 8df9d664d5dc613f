"""The type of a column holds all of its values, however they are cut into chunks."""

import dataclasses
import datetime as dt
import enum
import uuid
from decimal import Decimal
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest

from collect_node.client.profiles import ColumnProfile
from collect_node.client.rows import normalize_row

NOON = dt.datetime(2024, 1, 31, 12)  # noqa: DTZ001 -- it stands for a time without a zone


class Point(NamedTuple):
    x: int


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([None, None], "null"),
        ([None, 1, 2], "int64"),
        ([1, 2, 0.5], "float64"),
        ([2**60, 0.5], "decimal"),
        ([1, 2**70], "decimal(22,0)"),
        ([1, Decimal("1.5"), Decimal("0.125")], "decimal(22,3)"),
        ([NOON.date(), NOON], "datetime"),
        ([NOON.replace(tzinfo=ZoneInfo("Asia/Tokyo")), NOON.replace(tzinfo=dt.UTC)], "timestamp"),
        ([NOON, NOON.replace(tzinfo=dt.UTC)], "text"),
        ([uuid.UUID(int=1)], "uuid"),
        ([b"a", bytearray(b"b")], "binary"),
        ([True, 2], "text"),
        ([1, 2.5, "a", "b"], "text"),
        ([*range(200), 0.5, "n/a"], "float64"),
        ([[], [1], (2.5, None)], "list<float64>"),
        ([[1], ["a"]], "json"),
        ([[], []], "json"),
        ([{"a": 1, "b": [b"x"]}, None, {"b": None, "a": 2}], "struct<a: int64, b: list<binary>>"),
        ([{"a": 1}, {"a": 1, "b": 2}], "json"),
        ([{"a": {"b": 1}}, {"a": {"c": 1}}], "json"),
        ([{}], "json"),
        ([{"a": 1}, "a"], "json"),
    ],
)
@pytest.mark.parametrize("size", [1, 1000])
def test_a_column_gets_the_narrowest_type(values: list[Any], expected: str, size: int) -> None:
    profile = ColumnProfile()
    for start in range(0, len(values), size):
        profile.add_values([normalize_row({"v": value})["v"] for value in values[start : start + size]])
    assert str(profile.choose_field("v").type) == expected


def test_a_row_keeps_no_class_and_no_object_of_the_caller() -> None:
    colour = enum.StrEnum("colour", {"RED": "red"}).RED  # type: ignore[attr-defined]
    point = Point(1)
    box = dataclasses.make_dataclass("box", ["items"])([1])
    plain = normalize_row({colour: colour, "point": point, "box": box, "at": dt.time(1, tzinfo=dt.UTC)})
    box.items.append(2)
    assert repr(plain) == "{'red': 'red', 'point': {'x': 1}, 'box': {'items': [1]}, 'at': '01:00:00+00:00'}"


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({1: "a"}, "its key 1 is not text"),
        ({"tags": [{1, 2}]}, "'tags': a value of the class set"),
        ({"map": {1: "a", "1": "b"}}, "'map': two keys"),
    ],
)
def test_a_value_without_a_type_is_refused(row: dict[Any, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        normalize_row(row)
