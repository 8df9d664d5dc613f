import functools
from pathlib import Path

import pytest

from collect_node.plugin.testing import FolderRoots, SinkTarget, check_sink
from plugins.bench import DiscardSink
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.sql.writing.sink import SqlSink
from tests.plugins.sample_data import (
    make_folder_target,
    read_published_csv,
    read_published_jsonl,
    read_published_parquet,
    read_sqlite_table,
    restore_types,
)


@pytest.mark.costly
@pytest.mark.parametrize("mode", sorted(JsonlSink.modes))
async def test_the_jsonl_sink_meets_the_contract(tmp_path: Path, mode: str) -> None:
    await check_sink(JsonlSink, make_folder_target(tmp_path, JsonlSink.Options, read_published_jsonl, mode), seeds=6)


@pytest.mark.costly
@pytest.mark.parametrize("mode", sorted(CsvSink.modes))
async def test_the_csv_sink_meets_the_contract(tmp_path: Path, mode: str) -> None:
    def read(folder: Path) -> list[dict[str, object]]:
        return restore_types(read_published_csv(folder))

    await check_sink(CsvSink, make_folder_target(tmp_path, CsvSink.Options, read, mode), seeds=3)


@pytest.mark.costly
@pytest.mark.parametrize("mode", sorted(SqlSink.modes))
async def test_the_sqlite_sink_meets_the_contract(tmp_path: Path, mode: str) -> None:
    def target(name: str) -> SinkTarget:
        return SinkTarget(
            options=SqlSink.Options(path=f"{name}.db", table='we"ird'),
            stored=functools.partial(read_sqlite_table, tmp_path / f"{name}.db", 'we"ird'),
            roots=FolderRoots(tmp_path),
            mode=mode,
            key=("id",) if mode == "upsert" else (),
        )

    await check_sink(SqlSink, target, seeds=5)


@pytest.mark.parametrize("mode", sorted(DiscardSink.modes))
async def test_the_discard_sink_meets_the_contract(mode: str) -> None:
    await check_sink(DiscardSink, lambda _: SinkTarget(options=DiscardSink.Options(), stored=None, mode=mode))


@pytest.mark.costly
@pytest.mark.parametrize("mode", sorted(ParquetSink.modes))
async def test_the_parquet_sink_meets_the_contract(tmp_path: Path, mode: str) -> None:
    pytest.importorskip("pyarrow")
    await check_sink(
        ParquetSink, make_folder_target(tmp_path, ParquetSink.Options, read_published_parquet, mode), seeds=3
    )


async def test_an_undeclared_mode_fails_the_contract() -> None:
    target = SinkTarget(options=CsvSink.Options(path="out"), stored=None, mode="upsert")
    with pytest.raises(AssertionError, match="modes: 'upsert' is not among them"):
        await check_sink(CsvSink, lambda _: target)
