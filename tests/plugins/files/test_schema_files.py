"""Readers that take the types of a Parquet folder from its first file get every value of a widened column."""

import itertools
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from plugins.files.formats.parquet_sink import ParquetSink
from tests.plugins.files.folder_tasks import DATABASE, Task, crash_during

pytestmark = pytest.mark.costly


async def add_row(task: Task, number: int, price: float, *, replaces: bool = False, **more: Any) -> None:
    row = {"id": number, "group": f"g{number % 2}", "price": price, **more}
    assert await task.call("verify_published", "t", accept=False) == ""
    await task.write_shard(number, "0", [row], replaces=replaces)
    await task.publish(number, records=1, replaces=replaces)


def read_prices(task: Task) -> list[float]:
    query = f"SELECT price FROM '{task.path}/**/*.parquet' ORDER BY id"
    prices = [price for (price,) in DATABASE.execute(query).fetchall()]
    assert pq.read_table(task.path, partitioning=None).sort_by("id")["price"].to_pylist() == prices
    return prices


def list_schema_files(task: Task) -> list[Path]:
    return sorted(task.path.rglob("0-schema.parquet"))


@pytest.mark.parametrize("options", [{}, {"compact": True}, {"partition": ["group"]}])
async def test_a_widened_column_is_read_exactly(tmp_path: Path, options: dict[str, Any]) -> None:
    """The narrow files are in pages by the end, and a column is added before and after."""
    task = Task(tmp_path, ParquetSink, **options)
    prices = [1, 2, 3, 4, 5, 6, 7, 8.5, 9, 10.25]
    for number, price in enumerate(prices):
        added = {name: 1 for name, first in (("a", 3), ("b", 9)) if number >= first}
        await add_row(task, number, price, **added)
        assert bool(list_schema_files(task)) == (number >= 7)
    assert read_prices(task) == prices
    task.check(range(10))
    assert await task.erase(0) == 1
    assert read_prices(task) == prices[1:]

    await add_row(task, 10, 1.5, replaces=True)
    assert list_schema_files(task) == []
    task.check([10])


async def test_a_schema_file_comes_back_after_a_loader_has_moved_it(tmp_path: Path) -> None:
    task = Task(tmp_path, ParquetSink)
    await add_row(task, 0, 1)
    await add_row(task, 1, 2.5)
    list_schema_files(task)[0].unlink()
    task.check([0, 1])
    await add_row(task, 2, 3)
    assert read_prices(task) == [1, 2.5, 3]


async def test_a_crash_leaves_no_folder_without_its_schema_file(tmp_path: Path) -> None:
    for step in itertools.count():
        (tmp_path / str(step)).mkdir()
        task = Task(tmp_path / str(step), ParquetSink)
        await add_row(task, 0, 1)
        await task.write_shard(1, "0", [{"id": 1, "price": 2.5}])
        has_crashed = await crash_during(task.publish(1, records=1), step)
        await task.publish(1, records=1)
        assert read_prices(task) == [1, 2.5]
        if not has_crashed:
            break
