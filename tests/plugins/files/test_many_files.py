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
from tests.plugins.sample_data import make_request

FILE_COUNT = 40


async def plan_source(folder: Path, path: str, shards: int) -> tuple[CsvSource, Sequence[ShardPlan]]:
    source = CsvSource()
    await source.initialize(make_context(CsvOptions(path=path), roots=FolderRoots(folder)))
    return source, await source.plan(make_request(hints={"shards": shards}))


async def read_shard(source: CsvSource, plan: ShardPlan) -> list[Any]:
    stream = source.collect(CollectContext(request=make_request(), shard=plan))
    return [record["a"] async for batch in stream for record in batch.records]


@pytest.mark.parametrize("path", ["in/*.csv", "*/?.csv", "**/*.csv", "default:in/*.csv"])
async def test_no_shard_looks_through_all_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    (tmp_path / "in").mkdir()
    names = [chr(ord("A") + number) for number in range(FILE_COUNT)]
    for name in names:
        (tmp_path / f"in/{name}.csv").write_text(f"a\n{name}\n")
    looks: list[str] = []
    inside = inputs.inspect_file

    def counted(file: inputs.StoredFile, packing: inputs.InputOptions) -> Any:
        looks.append(file.name)
        return inside(file, packing)

    monkeypatch.setattr(inputs, "inspect_file", counted)
    source, plans = await plan_source(tmp_path, path, FILE_COUNT)
    assert [await read_shard(source, plan) for plan in plans] == [[name] for name in names]
    assert len(looks) < 4 * FILE_COUNT


async def test_files_that_come_go_and_change_meanwhile(tmp_path: Path) -> None:
    for name in "bcd":
        (tmp_path / f"{name}.csv.gz").write_bytes(gzip.compress(f"a\n{name}\n".encode()))
    source, plans = await plan_source(tmp_path, "*.gz", 3)
    assert await read_shard(source, plans[0]) == ["b"]
    (tmp_path / "a.csv.gz").write_bytes(gzip.compress(b"a\na\n"))
    (tmp_path / "c.csv.gz").write_bytes(gzip.compress(b"a\nother\nrows\n"))
    (tmp_path / "d.csv.gz").unlink()
    assert await read_shard(source, plans[0]) == ["b"]
    for plan in plans[1:]:
        with pytest.raises(Permanent, match="gone, or may have changed"):
            await read_shard(source, plan)
    source, plans = await plan_source(tmp_path, "*.gz", 3)
    assert [await read_shard(source, plan) for plan in plans] == [["a"], ["b"], ["other", "rows"]]
