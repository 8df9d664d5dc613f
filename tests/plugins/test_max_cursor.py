"""Columns of text in which some values look like numbers."""

import random

from collect_node._data.ordering import (
    MIN_TEXT_VALUES,
    MaxValue,
    advance_cursor,
    build_cursor_filter,
    build_range_filter,
    is_text_cursor,
    merge_reported,
    pick_higher,
    resume_maximum,
    to_sort_key,
    unwrap_cursor,
)

IDS = [f"{n:024x}" for n in range(0x5F00000000000000_00000000, 0x5F00000000000000_00000000 + 40)]
NUMBER = "5f0000000000000000000000".replace("f", "9")
NUMERIC_LOOKING = [NUMBER, "700000000000000000000e12"]


def test_among_ids_the_highest_is_the_highest_text() -> None:
    values = [*IDS, *NUMERIC_LOOKING]
    random.Random(1).shuffle(values)
    high = MaxValue().include_values(values[:30]).include_values(values[30:])
    assert to_sort_key(high.to_cursor(text=False)) == (0, max(values))
    cursor = high.to_cursor(text=False)
    assert unwrap_cursor(cursor) == max(values) == "700000000000000000000e12"
    assert to_sort_key(pick_higher(IDS[0], cursor)) == to_sort_key(cursor)
    assert resume_maximum(cursor).include_values(IDS).to_cursor(text=True) == cursor


def test_a_few_null_markers_do_not_make_a_column_text() -> None:
    high = MaxValue().include_values(["1", "2", "NA", "n/a", "unknown"])
    assert high.to_cursor(text=False) == "2"
    many = MaxValue()
    for n in range(40):
        many = many.include_values(["NA", str(n), str(n + 1)])
    assert many.to_cursor(text=False) == "40"


def test_where_the_cursor_was_text_it_stays_text() -> None:
    high = MaxValue().include_values([NUMBER])
    assert high.to_cursor(text=True) == {"text": NUMBER}
    assert high.to_cursor(text=False) == NUMBER
    assert MaxValue().include_values([7, None, True]).to_cursor(text=True) == 7


def test_text_bounds_take_all_texts() -> None:
    keep = build_cursor_filter(IDS[-1])
    assert [value for value in (*NUMERIC_LOOKING, IDS[0], "6a", 10**30, None, "", {"text": "7"}) if keep(value)] == [
        "700000000000000000000e12",
        "6a",
    ]
    assert build_cursor_filter({"text": "12"})("13")
    assert not build_cursor_filter({"text": "12"}, inclusive=True)("11")
    inside = build_range_filter("0010k", "0020k")
    assert [value for value in ("0010k", "0015", "0020k", 15, "NA") if inside(value)] == ["0010k", "0015"]


def test_a_resumed_shard_ignores_a_few_values_of_another_kind() -> None:
    """Ten records are left of many ids, and one of them looks like a number: then no text was ever read again."""
    cursor = MaxValue().include_values(IDS).to_cursor(text=False)
    assert resume_maximum(cursor).include_values([*IDS[:9], NUMBER]).to_cursor(text=False) == IDS[-1]
    assert MaxValue().include_cursor(cursor).include_values([*IDS[:9], "6" * 24]).to_cursor(text=False) == {
        "text": "6" * 24
    }
    assert (
        resume_maximum("1002").include_values(f"NA{n}" for n in range(MIN_TEXT_VALUES)).to_cursor(text=False) == "1002"
    )
    assert resume_maximum(None) == MaxValue()


def test_of_two_kinds_the_later_is_known() -> None:
    assert merge_reported("1002", "Z9") == "Z9"
    assert (merge_reported("NA", 5), merge_reported(5, "NA")) == (5, 5), "a mark of a missing value is no kind"
    assert (
        merge_reported(7, 5),
        merge_reported("b", "a"),
        merge_reported(3, None),
        merge_reported(None, "x"),
    ) == (7, "b", 3, "x")


def test_the_cursor_of_many_shards_is_text_where_most_have_found_texts() -> None:
    assert advance_cursor(None, [*IDS[:20], NUMBER, None]) == IDS[19]
    assert advance_cursor(None, [*IDS[:20], "6" * 24]) == {"text": "6" * 24}
    assert advance_cursor(None, ["NA", "NA", 5, None]) == 5
    assert advance_cursor(None, [{"text": "6" * 24}, IDS[0]]) == {"text": "6" * 24}
    assert advance_cursor(None, [*["NA"] * 20, 5]) == advance_cursor("NA", ["n/a", 5]) == 5
    assert advance_cursor(None, [*IDS[:20], NUMBER, "unknown"]) == IDS[19]
    assert resume_maximum("NA").include_values([1, 2]).to_cursor(text=False) == 2
    assert advance_cursor("abc", [5]) == "abc", "numbers would never let a text be read again"
    assert advance_cursor("abc", ["abd", None]) == "abd"
    assert advance_cursor(None, []) is None


def test_a_null_marker_as_the_cursor_hides_no_later_values() -> None:
    """A first run that found no value but "NA"."""
    cursor = MaxValue().include_values(["NA"]).to_cursor(text=False)
    assert cursor == "NA"
    come = ["NA", "2024-01-01", "5", 7, "null"]
    assert [value for value in come if build_cursor_filter(cursor)(value)] == ["2024-01-01", "5", 7, "null"]
    assert [value for value in come if build_cursor_filter(cursor, inclusive=True)(value)] == come
    assert MaxValue().include_values(["NA", "2024-01-01"]).to_cursor(text=is_text_cursor(cursor)) == "2024-01-01"
    assert is_text_cursor("a1")
    assert is_text_cursor({"text": "12"})
    assert not is_text_cursor("12")
    assert not is_text_cursor(None)


def test_a_number_among_names_is_compared_as_text() -> None:
    """Among names one that looks like a number is text; it neither is collected each time nor becomes the cursor."""
    assert not build_cursor_filter("smith")("100")
    assert MaxValue().include_values(["smythe", "900"]).to_cursor(text=is_text_cursor("smith")) == "smythe"
