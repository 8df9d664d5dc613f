"""DataFrames of pandas and Polars keep their values and types. `test_frames.py` runs these tests."""

import datetime as dt
import pickle
import uuid
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from collect_node import InvalidInput, copy, read
from collect_node._data.arrow import serialize_table
from collect_node.client.frames import PIECE_BYTES, TypedColumn, cut_frame
from collect_node.client.rows import normalize_row

NOON = dt.datetime(2024, 1, 31, 12)  # noqa: DTZ001 -- it stands for a time without a zone
BERLIN = pd.to_datetime([NOON, None]).tz_localize("Europe/Berlin")
PANDAS = {
    "integer": (pd.array([2**60 + 1, pd.NA], "Int64"), 2**60 + 1),
    "float": ([1.5, np.nan], 1.5),
    "text": (["a", None], "a"),
    "object": (pd.array(["a", np.nan], object), "a"),
    "category": (pd.Categorical(["a", None]), "a"),
    "bins": (pd.cut([1, 9], [0.5, 5.5]), "(0.5, 5.5]"),
    "month": (pd.PeriodIndex(["2024-01", None], freq="M"), "2024-01"),
    "instant": (BERLIN, dt.datetime(2024, 1, 31, 11, tzinfo=dt.UTC)),
    "duration": (pd.to_timedelta([1, None], unit="s"), dt.timedelta(seconds=1)),
    "decimal": ([Decimal("2.99"), pd.NA], Decimal("2.99")),
    "bytes": ([b"\xff", None], b"\xff"),
    "uuid": ([uuid.UUID(int=1), np.nan], str(uuid.UUID(int=1))),
    "list": ([np.array([1, 2]), None], [1, 2]),
    "dict": ([{"day": NOON.date()}, pd.NaT], {"day": NOON.date()}),
}
"""A column with a value and a missing one, and that value in the copy."""


def test_pandas_keeps_its_values_and_its_named_index() -> None:
    frame = pd.DataFrame({name: column for name, (column, _) in PANDAS.items()}, index=pd.Index([7, 8], name="id"))
    frame["mixed"] = pd.array([NOON.date(), NOON], object)
    assert copy(frame, "frame.parquet").changed_values == {}
    assert pq.read_table("frame.parquet").to_pylist() == [
        {"id": 7, **{name: value for name, (_, value) in PANDAS.items()}, "mixed": NOON.replace(hour=0)},
        {"id": 8, **dict.fromkeys(PANDAS), "mixed": NOON},
    ]


def test_polars_comes_back_as_it_was() -> None:
    frame = pl.DataFrame(
        {
            "view": ["a text of more than twelve bytes", None],
            "category": pl.Series(["a", None], dtype=pl.Categorical),
            "nested": [{"tags": ["a"], "bytes": b"\xff"}, None],
            "decimal": [Decimal("2.99"), None],
            "float": [float("nan"), None],
            "small": pl.Series([1, None], dtype=pl.UInt8),
            "instant": [NOON.replace(tzinfo=dt.UTC), None],
        }
    )
    copy(frame.lazy(), "frame.parquet")
    expected = frame.cast({"category": pl.String})
    returned = pl.DataFrame(read("frame.parquet"))
    assert returned.schema == expected.schema
    assert returned.equals(expected)


def list_columns(frame: Any) -> dict[str, list[Any]]:
    *_, piece = cut_frame(frame)
    columns = piece.columns.items()
    return {name: column.array.to_pylist() if isinstance(column, TypedColumn) else column for name, column in columns}


def test_an_index_is_kept_unless_it_holds_row_numbers_or_a_column() -> None:
    frame = pd.DataFrame({"a": ["x", "y"], 0: [1, 2]})
    assert list_columns(frame[1:]) == {"a": ["y"], "0": [2]}
    assert list_columns(frame.set_index("a", drop=False)) == {"a": ["x", "y"], "0": [1, 2]}
    assert list_columns(frame.set_index("a").rename_axis(None)) == {"index": ["x", "y"], "0": [1, 2]}
    assert list_columns(frame.groupby("a").agg(["max"])) == {"a": ["x", "y"], "0_max": [1, 2]}
    with pytest.raises(InvalidInput, match="two columns are named 'a'"):
        list_columns(frame.rename_axis("a"))


@pytest.mark.parametrize(
    "texts", [["-0.001", "12", "0.5"], ["7"], ["9" * 30, "-0.25"], ["9" * 38, "0.5"], ["1E+3", "1E-9"], ["Infinity"]]
)
def test_decimal_objects_keep_their_values(texts: list[str]) -> None:
    numbers = [*map(Decimal, texts), None]
    assert list_columns(pd.DataFrame({"number": numbers})) == {"number": numbers}


def test_the_objects_of_polars_are_not_taken_for_their_addresses() -> None:
    assert list_columns(pl.DataFrame({"id": [uuid.UUID(int=1)]})) == {"id": [uuid.UUID(int=1)]}


def test_a_piece_does_not_carry_the_texts_of_the_whole_frame() -> None:
    frame = pl.select(view=pl.int_range(200_000).cast(pl.String).str.zfill(100))
    for piece in cut_frame(pa.RecordBatchReader.from_stream(frame)):
        column = piece.columns["view"]
        assert isinstance(column, TypedColumn)
        assert len(serialize_table(pa.table({"view": column.array}))) < 1.1 * PIECE_BYTES


def test_the_scalars_of_numpy_and_pandas_become_plain_values() -> None:
    exact = "2024-01-31T12:00:00.000000001"
    values = [np.int8(1), np.bool_(True), pd.NA, pd.NaT, np.datetime64("NaT", "ns"), np.datetime64(NOON, "ns")]
    values += [np.datetime64(exact), pd.Timestamp(exact, tz="UTC"), pd.Timedelta(-1), BERLIN[0]]
    expected = [1, True, None, None, None, NOON, exact, f"{exact}Z", "-00:00:00.000000001"]
    expected += [dt.datetime(2024, 1, 31, 11, tzinfo=dt.UTC)]
    assert repr(pickle.loads(pickle.dumps(normalize_row({"v": values})))) == repr({"v": expected})
