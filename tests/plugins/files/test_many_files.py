"""A path that stands for many files: each shard finds its own, at a cost that does not grow with their number."""

import gzip
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Batch, CollectContext, Permanent, ShardPlan
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.stores import inputs
from tests.plugins.sample_data import make_request

FILE_COUNT = 40


async def plan_source(folder: Path, path: str, shards: int) -> tuple[CsvSource, Sequence[ShardPlan]]:
    source = CsvSource()
    await source.initialize(make_context(CsvOptions(path=path), roots=FolderRoots(folder)))
    return source, await source.plan(make_request(hints={"shards": shards}, needs_order=shards == 1))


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


@pytest.mark.costly
async def test_small_files_share_batches_and_resume_after_each(tmp_path: Path) -> None:
    expected = []
    for number in range(FILE_COUNT):
        name = "b" if number == 25 else "a"  # another schema
        values = [f"{number}-{row}" for row in range(2000 if number == 10 else number % 4)]
        (tmp_path / f"{number:02}.csv").write_text("\n".join([name, *values, ""]))
        expected += [{name: value} for value in values]
    source, (plan,) = await plan_source(tmp_path, "*.csv", 1)

    async def read_batches(resume: Any) -> list[Batch]:
        context = CollectContext(request=make_request(), shard=plan, resume=resume, batch_records=1500)
        return [batch async for batch in source.collect(context)]

    batches = await read_batches(None)
    assert [record for batch in batches for record in batch.records] == expected
    assert len([batch for batch in batches if batch.records]) < FILE_COUNT / 2
    assert max(len(batch.records) for batch in batches) <= 1500
    assert [batch.start for batch in batches] == [None, *(batch.end for batch in batches[:-1])]
    done = 0
    for batch in batches:
        assert all(record.keys() == batch.schema.index_fields().keys() for record in batch.records)
        done += len(batch.records)
        assert [record for later in await read_batches(batch.end) for record in later.records] == expected[done:]


async def test_a_link_among_many_files_is_followed_only_within_the_root(tmp_path: Path) -> None:
    (root := tmp_path / "root").mkdir()
    (tmp_path / "outside").write_text("a\nsecret\n")
    (root / "inside").write_text("a\nlinked\n")
    (root / "1.csv").write_text("a\nplain\n")
    (root / "2.csv").symlink_to("inside")
    source, (plan,) = await plan_source(root, "*.csv", 1)
    assert await read_shard(source, plan) == ["plain", "linked"]
    (root / "3.csv").symlink_to("../outside")
    with pytest.raises(Permanent, match="outside of its root"):
        await plan_source(root, "*.csv", 1)
