import functools
from pathlib import Path

import pytest

from collect_node.plugin.testing import FolderRoots, SinkTarget, check_sink
from plugins.bench import DiscardSink
from plugins.files.formats.csv import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.formats.parquet import ParquetSink
from plugins.sql.sink import SqlSink
from tests.plugins.sample_data import (
    csv_stored,
    folder_target,
    jsonl_stored,
    parquet_stored,
    table_stored,
    typed,
)


@pytest.mark.parametrize("mode", sorted(JsonlSink.modes))
async def test_jsonl(tmp_path: Path, mode: str) -> None:
    await check_sink(JsonlSink, folder_target(tmp_path, JsonlSink.Options, jsonl_stored, mode), seeds=6)


@pytest.mark.parametrize("mode", sorted(CsvSink.modes))
async def test_csv(tmp_path: Path, mode: str) -> None:
    def read(folder: Path) -> list[dict[str, object]]:
        return typed(csv_stored(folder))

    await check_sink(CsvSink, folder_target(tmp_path, CsvSink.Options, read, mode), seeds=3)


@pytest.mark.parametrize("mode", sorted(SqlSink.modes))
async def test_sqlite(tmp_path: Path, mode: str) -> None:
    def target(name: str) -> SinkTarget:
        return SinkTarget(
            options=SqlSink.Options(path=f"{name}.db", table='we"ird'),
            stored=functools.partial(table_stored, tmp_path / f"{name}.db", 'we"ird'),
            roots=FolderRoots(tmp_path),
            mode=mode,
            key=("id",) if mode == "upsert" else (),
        )

    await check_sink(SqlSink, target, seeds=5)


@pytest.mark.parametrize("mode", sorted(DiscardSink.modes))
async def test_discard(mode: str) -> None:
    await check_sink(DiscardSink, lambda _: SinkTarget(options=DiscardSink.Options(), stored=None, mode=mode))


@pytest.mark.parametrize("mode", sorted(ParquetSink.modes))
async def test_parquet(tmp_path: Path, mode: str) -> None:
    pytest.importorskip("pyarrow")
    await check_sink(ParquetSink, folder_target(tmp_path, ParquetSink.Options, parquet_stored, mode), seeds=3)


async def test_a_mode_that_the_sink_does_not_declare() -> None:
    target = SinkTarget(options=CsvSink.Options(path="out"), stored=None, mode="upsert")
    with pytest.raises(AssertionError, match="modes: 'upsert' is not among them"):
        await check_sink(CsvSink, lambda _: target)
