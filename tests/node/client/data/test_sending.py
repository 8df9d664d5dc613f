"""`copy` takes Python data. sqlite3 and pyarrow judge the result."""

import asyncio
import contextlib
import datetime as dt
import itertools
import json
import sqlite3
import tracemalloc
import uuid
from collections.abc import AsyncIterator, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import sqlalchemy

from collect_node import CopyFailed, InvalidInput, copy
from collect_node.client.rows import to_mapping
from collect_node.client.sending import CHUNK_ROWS
from tests.node.client.data.conftest import list_leftovers

pytestmark = pytest.mark.slow


def select_rows(query: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect("shop.db")) as db:
        return db.execute(query).fetchall()


def build_row(number: int) -> dict[str, Any]:
    is_late = number > CHUNK_ROWS
    return {
        "id": number,
        "weight": number + 0.5 if is_late else number,
        "price": Decimal("0.125" if is_late else "2.5") * number,
        "at": dt.datetime(2024, 3, 31, tzinfo=ZoneInfo("Europe/Berlin")) + dt.timedelta(minutes=7 * number + 180),
        "uuid": uuid.UUID(int=number),
        "bytes": bytes([number % 256]) * 4000,
        "lines": [{"day": dt.date(2024, 1, 1), "amount": Decimal(number)}] * (number % 3),
    } | ({"note": "late"} if is_late else {})


def test_rows_keep_their_types_in_flat_memory_although_one_dict_is_yielded_again() -> None:
    def generate_rows() -> Iterator[dict[str, Any]]:
        row: dict[str, Any] = {}
        for number in range(5000):
            row |= build_row(number)
            yield row

    tracemalloc.start()
    try:
        assert copy(generate_rows(), "rows.parquet").rows == 5000
        assert tracemalloc.get_traced_memory()[1] < 8 << 20  # the rows have 20 MB
    finally:
        tracemalloc.stop()
    table = pq.read_table("rows.parquet")
    rows = [{"note": None} | build_row(number) for number in range(5000)]
    assert table.to_pylist() == [row | {"uuid": str(row["uuid"])} for row in rows]
    assert table.schema.field("weight").type == pa.float64()
    assert list_leftovers() == []


def test_a_failing_generator_changes_nothing_even_in_an_upsert_and_is_not_continued() -> None:
    def generate_rows(error: BaseException) -> Iterator[dict[str, Any]]:
        yield from ({"id": number, "word": "wrong"} for number in range(3 * CHUNK_ROWS))
        raise error

    copy([{"id": 1, "word": "a"}, {"id": 2, "word": "a"}], "shop.db", sink_table="words", key="id")
    for error in (BrokenPipeError("the user's own"), KeyboardInterrupt()):
        rows = itertools.chain(generate_rows(error))
        with pytest.raises(type(error)) as raised:
            copy(rows, "shop.db", sink_table="words", key="id")
        assert raised.value is error
        assert list_leftovers() == []
        with pytest.raises(InvalidInput, match="read before"):
            copy(rows, "shop.db", sink_table="words", key="id")
    copy([[{"id": 2, "word": "b"}, {"id": 2, "word": "c"}]], "shop.db", sink_table="words", key="id")
    assert select_rows("SELECT * FROM words ORDER BY id") == [(1, "a"), (2, "c")]


def test_a_refused_copy_leaves_the_generator_unread_and_an_empty_one_replaces_nothing() -> None:
    select_rows("CREATE TABLE words AS SELECT 0 AS id")
    rows = ({"id": number} for number in (1, 2))
    with pytest.raises(CopyFailed) as refused:
        copy(rows, "shop.db", sink_table="words")
    assert refused.value.code == "unconfirmed"
    copy(rows, "shop.db", sink_table="words", yes=True)
    with pytest.raises(InvalidInput, match="read before"):
        copy(rows, "shop.db", sink_table="words")
    with pytest.raises(CopyFailed, match="the input is empty"):
        copy([], "shop.db", sink_table="words")
    assert select_rows("SELECT id FROM words ORDER BY id") == [(1,), (2,)]


async def test_an_asynchronous_generator_of_rows_and_tables_is_copied_incrementally_inside_an_event_loop() -> None:
    async def generate_rows(last: int) -> AsyncIterator[Any]:
        yield pa.table({"id": [1, 2], "size": pa.array([1, 2], pa.int8())})
        for number in range(3, last + 1):
            await asyncio.sleep(0)
            yield {"id": number, "size": float("inf")}

    assert copy(generate_rows(3), "lake/", format="jsonl", incremental="id").rows == 3
    result = copy(generate_rows(4), "lake/", format="jsonl", incremental="id")
    assert result.changed_values == {"size: NaN or infinity was stored as text": 1}
    assert read_lines("lake/data") == [(1, 1), (2, 2), (3, "inf"), (4, "inf")]


def test_a_limit_ends_an_endless_generator() -> None:
    rows = ({"id": number} for number in itertools.count())
    copy(rows, "shop.db", sink_table="first", key="id", limit=3)
    assert next(rows) == {"id": 3}
    copy(rows, "shop.db", sink_table="rare", where="id % 1000 = 0", transform=lambda row: {"n": -row["id"]}, limit=3)
    assert select_rows("SELECT id FROM first ORDER BY id") == [(0,), (1,), (2,)]
    assert select_rows("SELECT n FROM rare") == [(-1000,), (-2000,), (-3000,)]


def read_lines(folder: str) -> list[tuple[Any, ...]]:
    lines = (line for path in Path(folder).glob("*.jsonl") for line in path.read_text().splitlines())
    return sorted(tuple(json.loads(line).values()) for line in lines)


@pytest.mark.parametrize(
    ("data", "message"), [({"id": [1]}, "a single dict"), (7, "class int"), (build_row, "call the function")]
)
def test_other_objects_are_refused(data: Any, message: str) -> None:
    with pytest.raises(InvalidInput, match=message):
        copy(data, "rows.parquet")


def test_the_rows_of_a_join_lose_no_column() -> None:
    join = "SELECT 1 AS id, 2 AS id"
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.row_factory = sqlite3.Row
        assert to_mapping(db.execute("SELECT 1 AS id, 2 AS ID").fetchone()) == {"id": 1, "ID": 2}
        with pytest.raises(InvalidInput, match="row 1: two columns are named 'id'"):
            copy(db.execute(join).fetchall(), "rows.parquet")
    assert not Path("rows.parquet").exists()
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as connection:
        row = connection.exec_driver_sql(join).one()
    with pytest.raises(ValueError, match="two columns are named 'id'"):
        to_mapping(row)


@pytest.mark.parametrize("as_table", [False, True])
def test_the_version_with_the_highest_cursor_wins_in_any_order(as_table: bool) -> None:
    versions = [(1, 9, "open"), (1, 3, "open"), (2, 6, "closed"), (2, 5, "open"), (3, 4, "open"), (3, 2, "closed")]
    rows = [{"id": key, "version": version, "status": status} for key, version, status in versions]
    data = pa.Table.from_pylist(rows) if as_table else rows
    copy(data, "shop.db", sink_table="t", key="id", incremental="version", where="status = 'open'")
    assert select_rows("SELECT id, version FROM t ORDER BY id") == [(1, 9), (3, 4)]
