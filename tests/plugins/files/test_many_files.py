"""A path that stands for many files: each shard finds its own, at a cost that does not grow with their number."""

import gzip
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import CollectContext, Permanent, ShardPlan
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.stores import inputs
from tests.plugins.sample_data import full

MANY = 40


async def planned(folder: Path, path: str, shards: int) -> tuple[CsvSource, Sequence[ShardPlan]]:
    collector = CsvSource()
    await collector.initialize(make_context(CsvOptions(path=path), roots=FolderRoots(folder)))
    return collector, await collector.plan(full(hints={"shards": shards}))


async def read(collector: CsvSource, plan: ShardPlan) -> list[Any]:
    stream = collector.collect(CollectContext(request=full(), shard=plan))
    return [record["a"] async for batch in stream for record in batch.records]


@pytest.mark.parametrize("path", ["in/*.csv", "*/?.csv", "**/*.csv", "default:in/*.csv"])
async def test_no_shard_looks_through_all_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    (tmp_path / "in").mkdir()
    names = [chr(ord("A") + number) for number in range(MANY)]
    for name in names:
        (tmp_path / f"in/{name}.csv").write_text(f"a\n{name}\n")
    looks: list[str] = []
    inside = inputs.units_of

    def counted(file: inputs.File, packing: inputs.Packing) -> Any:
        looks.append(file.name)
        return inside(file, packing)

    monkeypatch.setattr(inputs, "units_of", counted)
    collector, plans = await planned(tmp_path, path, MANY)
    assert [await read(collector, plan) for plan in plans] == [[name] for name in names]
    assert len(looks) < 4 * MANY


async def test_files_that_come_go_and_change_meanwhile(tmp_path: Path) -> None:
    for name in "bcd":
        (tmp_path / f"{name}.csv.gz").write_bytes(gzip.compress(f"a\n{name}\n".encode()))
    collector, plans = await planned(tmp_path, "*.gz", 3)
    assert await read(collector, plans[0]) == ["b"]
    (tmp_path / "a.csv.gz").write_bytes(gzip.compress(b"a\na\n"))
    (tmp_path / "c.csv.gz").write_bytes(gzip.compress(b"a\nother\nrows\n"))
    (tmp_path / "d.csv.gz").unlink()
    assert await read(collector, plans[0]) == ["b"]
    for plan in plans[1:]:
        with pytest.raises(Permanent, match="gone, or may have changed"):
            await read(collector, plan)
    collector, plans = await planned(tmp_path, "*.gz", 3)
    assert [await read(collector, plan) for plan in plans] == [["a"], ["b"], ["other", "rows"]]
