"""Runs that follow each other: each row of growing, new and replaced files is collected once."""

import gzip
import itertools
import json
import os
import random
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from collect_node._data.ordering import MaxValue
from collect_node._plugin.context import replace_internal
from collect_node._plugin.outcomes import Doubt, NoticeRules
from collect_node.plugin import CollectContext, CollectRequest, Dropped, Permanent, Range, Since
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSource
from plugins.files.formats.parquet_source import ParquetSource
from plugins.files.formats.text import LinesSource
from tests.plugins.files.folder_tasks import Task
from tests.plugins.files.parquet_runs import query_duckdb
from tests.plugins.sample_data import make_request

LONG_AGO = 1_700_000_000


class FileTask:
    """Does what a node does: hands the notes and the cursor of a published run to the next one."""

    def __init__(self, folder: Path, kind: Any = CsvSource, **options: Any) -> None:
        self.warnings: list[str] = []
        context = make_context(kind.Options(**options), roots=FolderRoots(folder))
        self.notes: list[str] = []
        context = replace_internal(context, note=self.notes.append)
        self._context = msgspec.structs.replace(context, warn=self.warnings.append)
        self._kind = kind
        self._notes: dict[str, Any] = {}
        self._high = MaxValue()
        self.dropped: list[Dropped] = []

    async def run(self, field: str = "", start: Any = None, **request: Any) -> list[str]:
        """The ids of the records."""
        cursor = self._high.to_cursor(text=False)
        since = Since(field, start if cursor is None else cursor, cursor is None) if field else None
        return await self._collect_ids(
            make_request(mode="incremental", since=since, source_state=self._notes, **request)
        )

    async def run_despite_doubt(self, evidence: str, field: str = "", **request: Any) -> list[str]:
        """The run stops until its doubt is dismissed."""
        for _ in range(2):
            with pytest.raises(Doubt, match=evidence):
                await self.run(field, **request)
        strict = self._context
        self._context = replace_internal(strict, notice_rules=NoticeRules(["repeated-file"]))
        ids = await self.run(field, **request)
        self._context = strict
        return ids

    async def run_range(self, wanted: Range, missing: bool = False) -> list[str]:
        gaps = [(wanted.from_, wanted.to)] if missing else []
        return await self._collect_ids(make_request(mode="range", range=wanted, ranges=gaps, source_state=self._notes))

    async def _collect_ids(self, request: CollectRequest) -> list[str]:
        source = self._kind()
        await source.initialize(self._context)
        plans = await source.plan(request)
        self._notes = {**self._notes, **source.source_state}
        self.dropped, ids = [], []
        for plan in plans:
            async for batch in source.collect(CollectContext(request=request, shard=plan)):
                ids += [str(record["id"]) for record in batch.records]
                self.dropped += batch.dropped
                if request.since is not None:
                    values = (record[request.since.field] for record in batch.records)
                    self._high = self._high.include_values(values if batch.max_cursor is None else [batch.max_cursor])
        return ids


def write_file(path: Path, text: str, *, more: bool = False) -> None:
    """As a program that has finished with the file."""
    with path.open("a" if more else "w") as file:
        file.write(text)


@pytest.mark.parametrize("field", ["", "at"])
async def test_each_row_of_a_growing_file_is_collected_once(tmp_path: Path, field: str) -> None:
    """Rows with the value of the cursor, without a value, or with a time in the future hide no others."""
    file, task = tmp_path / "a.csv", FileTask(tmp_path, path="a.csv")
    write_file(file, "id,at\n1,2024-01-05\n2,9999-12-31\n")
    assert await task.run(field) == ["1", "2"]
    assert await task.run(field) == []
    write_file(file, "3,2024-01-05\n4,\n5,2024-01-04\n", more=True)
    assert await task.run(field) == ["3", "4", "5"]
    assert await task.run(field) == []


async def test_new_files_are_new_whatever_their_days(tmp_path: Path) -> None:
    task = FileTask(tmp_path, path="*.csv*")
    write_file(tmp_path / "b.csv", "id,at\n1,2024-01-30\n")
    assert await task.run("at", start="2024-01-01") == ["1"]
    write_file(tmp_path / "a.csv", "id,at\n2,2023-01-20\n")
    (tmp_path / "c.csv.gz").write_bytes(gzip.compress(b"id,at\n3,2024-01-10\n"))
    assert await task.run("at") == ["2", "3"]
    (tmp_path / "a.csv").unlink()
    assert await task.run("at") == []


async def test_the_first_run_begins_at_the_start(tmp_path: Path) -> None:
    write_file(tmp_path / "a.csv", "id,day\n1,31.12.2023\n2,01.01.2024\n3,01.02.2024\n")
    assert await FileTask(tmp_path, path="a.csv").run("day", start="2024-01-01") == ["2", "3"]


@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz"])
async def test_of_a_replaced_file_the_rows_above_the_cursor_are_new(tmp_path: Path, name: str) -> None:
    def replace(text: str) -> None:
        (tmp_path / name).write_bytes(gzip.compress(text.encode()) if name.endswith("gz") else text.encode())

    task = FileTask(tmp_path, path=name)
    replace("id,day\n1,28.01.2024\n2,31.01.2024\n")
    assert await task.run("day") == ["1", "2"]
    replace("id,day\n9,01.01.2024\n1,28.01.2024\n2,31.01.2024\n3,01.02.2024\n4,\n")
    assert await task.run("day") == ["3"]
    assert task.dropped == [
        Dropped("not above the cursor", 3, "01.01.2024", expected=True),
        Dropped("no value in 'day'"),
    ]


@pytest.mark.parametrize("copied", [False, True])
async def test_each_line_of_rotated_logs_is_collected_once(tmp_path: Path, copied: bool) -> None:
    """Each line is collected once, whatever becomes of its file."""

    def rotate(old: str, new: str) -> None:
        before = tmp_path / old
        if new.endswith(".gz"):
            (tmp_path / new).write_bytes(gzip.compress(before.read_bytes()))
            before.unlink()
        elif copied and old == "app.log":
            (tmp_path / new).write_bytes(before.read_bytes())
            before.write_bytes(b"")
        else:
            before.rename(tmp_path / new)

    log, task = tmp_path / "app.log", FileTask(tmp_path, LinesSource, path="app.log*", field="id")
    write_file(log, "1\n2\n")
    assert await task.run() == ["1", "2"]
    write_file(log, "3\n", more=True)
    rotate("app.log", "app.log.1")
    write_file(log, "4\n", more=True)
    assert sorted(await task.run()) == ["3", "4"]
    rotate("app.log.1", "app.log.2.gz")
    rotate("app.log", "app.log.1")
    write_file(log, "5\n", more=True)
    assert await task.run() == ["5"]
    write_file(log, "6\n", more=True)
    rotate("app.log.2.gz", "app.log.3.gz")
    rotate("app.log", "app.log.2.gz")
    write_file(log, "7\n", more=True)
    assert sorted(await task.run()) == ["6", "7"]
    assert await task.run() == []
    assert not task.warnings


async def test_without_a_field_a_replaced_file_is_read_again(tmp_path: Path) -> None:
    task = FileTask(tmp_path, path="a.csv")
    write_file(tmp_path / "a.csv", "id\n1\n2\n")
    assert await task.run() == ["1", "2"]
    write_file(tmp_path / "a.csv", "id\n0\n1\n2\n")
    assert await task.run_despite_doubt("has rows that equal") == ["0", "1", "2"]


def export_rows(path: Path, ids: str) -> list[str]:
    """Have DuckDB write a row for each number in `range(ids)`. Returns the ids that it reads back."""
    query_duckdb(f"COPY (SELECT range AS id, 'Ulm' AS town FROM range({ids})) TO '{path}'")
    return [str(number) for (number,) in query_duckdb(f"SELECT id FROM '{path}'")]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "name"),
    [(CsvSource, "a.csv"), (CsvSource, "a.csv.gz"), (JsonlSource, "a.jsonl"), (ParquetSource, "a.parquet")],
)
async def test_a_rewritten_file_stops_only_if_it_repeats_rows(tmp_path: Path, kind: Any, name: str) -> None:
    task = FileTask(tmp_path, kind, path=name, min_age=0)
    only_new_rows = ["0, 100", "100, 101", "101, 400"]
    newest_first, without_the_oldest, growing = "700, 100, -1", "200, 800", "199, 900"
    for ids in [*only_new_rows, newest_first, without_the_oldest, growing]:
        exported = export_rows(tmp_path / name, ids)
        if ids in only_new_rows:
            assert await task.run() == exported
        else:
            assert await task.run_despite_doubt(f"^{name} has rows that equal those of a replaced or") == exported
        assert await task.run() == []
        assert not task.warnings


@pytest.fixture
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """A plan compares about 500 rows."""
    monkeypatch.setattr("plugins.files.reading.repeated_records.MAX_READ_BYTES", 16 << 10)
    monkeypatch.setattr("plugins.files.reading.repeated_records.MIN_FILE_BYTES", 0)


def write_export(path: Path, ids: Iterable[int]) -> None:
    table = pa.table({"id": pa.array([*ids], pa.int64())})
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".parquet":
        pq.write_table(table, path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(f"{json.dumps(row)}\n" for row in table.to_pylist()))
    else:
        with pa.output_stream(path) as stream:
            pyarrow.csv.write_csv(table, stream)


@pytest.mark.slow
@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("keeps_name", [True, False])
@pytest.mark.parametrize(
    ("kind", "suffix"), [(CsvSource, "csv"), (CsvSource, "csv.gz"), (JsonlSource, "jsonl"), (ParquetSource, "parquet")]
)
async def test_no_row_is_collected_twice_without_a_word(
    tmp_path: Path, kind: Any, suffix: str, keeps_name: bool, seed: int
) -> None:
    """Each export has some of the rows of the one before, and new ones. An empty one may come between them."""
    rng = random.Random(f"{seed} {suffix} {keeps_name}")
    task = FileTask(tmp_path, kind, path=f"export-*.{suffix}", min_age=0)
    file = tmp_path / f"export-all.{suffix}"
    sink = set[str]()
    old: list[int] = []
    for day in range(1, 11):
        count = rng.choice([0, 0, min(1, len(old)), rng.randint(0, len(old)), len(old)])
        kept = rng.choice([old[:count], old[len(old) - count :], rng.sample(old, count)])
        new = [day * 10_000 + number for number in range(rng.randint(1, rng.choice([5, 200, 1500])))]
        rows = kept + new
        rows = rng.choice([rows, new + kept, sorted(rows, reverse=True), rng.sample(rows, len(rows))])
        for step, export in enumerate(rng.choice([[rows], [rows], [[], rows]])):
            file.unlink(missing_ok=True)
            if not keeps_name:
                file = tmp_path / f"export-{day:02d}{step}.{suffix}"
            write_export(file, export)
            task.notes.clear()
            try:
                collected = await task.run()
            except Doubt:
                assert kept
                collected = await task.run_despite_doubt("has rows that equal")
        repeats = not sink.isdisjoint(collected)
        sink.update(collected)
        assert sink >= set(map(str, rows))
        if repeats:
            assert task.notes
        elif max(len(old), len(rows)) <= 400:
            assert not task.notes
        else:
            assert all("may be collected again" in note for note in task.notes)
        if repeats and len(kept) > 1 and max(len(old), len(rows)) <= 400:
            assert task.notes[0].startswith("dismissed as repeated-file")
        assert not task.warnings
        old = rows


@pytest.mark.costly
@pytest.mark.parametrize("first_id", [4900, 4999, 5000])
async def test_the_sample_covers_the_rows_that_were_appended(tmp_path: Path, first_id: int) -> None:
    file, task = tmp_path / "a.jsonl", FileTask(tmp_path, JsonlSource, path="a.jsonl", min_age=0)
    for ids in (range(3000), range(5000), range(6000, first_id - 1, -1)):
        write_export(file, ids)
        await (task.run_despite_doubt("has rows that equal") if ids[-1] == 4900 else task.run())
    assert len(task.notes) == (first_id < 5000)
    assert not task.warnings


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("ids", [range(3100), range(-200, 3000), range(3000, 6000)])
async def test_a_large_export_is_compared_by_its_beginning(tmp_path: Path, ids: range) -> None:
    task = FileTask(tmp_path, path="a.csv", min_age=0)
    write_export(tmp_path / "a.csv", range(1, 3000))
    await task.run()
    write_export(tmp_path / "a.csv", ids)
    assert len(await (task.run_despite_doubt("has rows that equal") if 1 in ids else task.run())) == len(ids)
    assert not task.warnings


async def test_a_parquet_file_that_is_replaced_by_one_of_the_same_size_is_read(tmp_path: Path) -> None:
    file, task = tmp_path / "a.parquet", FileTask(tmp_path, ParquetSource, path="a.parquet", min_age=0)
    sizes = set()
    for number in (1, 2):
        write_export(file, [number])
        sizes.add(file.stat().st_size)
        assert await task.run() == [str(number)]
    assert len(sizes) == 1


def write_version(path: Path, ids: list[int], version: int) -> None:
    """A test can write twice within one tick of the file system's clock, so it sets the time."""
    if path.suffix == ".parquet":
        pq.write_table(pa.table({"id": ids}), path, compression="none", use_dictionary=False, write_statistics=False)
    else:
        write_export(path, ids)
    os.utime(path, (LONG_AGO + version,) * 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "name"), [(CsvSource, "a.csv"), (JsonlSource, "a.jsonl"), (ParquetSource, "a.parquet")]
)
async def test_a_value_that_is_edited_without_a_change_of_length_is_collected(
    tmp_path: Path, kind: Any, name: str
) -> None:
    rng = random.Random(name)
    file, task = tmp_path / name, FileTask(tmp_path, kind, path=name, min_age=0)
    unused = iter(range(100_000, 200_000))
    ids = [next(unused) for _ in range(12_000)]
    write_version(file, ids, 0)
    sink = set(await task.run(all_sinks_upsert=True))
    changes = [*itertools.product([False, True], repeat=2)] * 2
    for version, (edits, appends) in enumerate(rng.sample(changes, len(changes)), 1):
        if edits:
            ids[rng.randrange(1000, 3000)] = next(unused)
        appended = [next(unused)] if appends else []
        ids += appended
        write_version(file, ids, version)
        collected = await task.run(all_sinks_upsert=True)
        sink.update(collected)
        assert sink >= {str(value) for (value,) in query_duckdb(f"SELECT id FROM '{file}'")}
        if not (edits or (appends and kind is ParquetSource)):
            assert collected == [*map(str, appended)]
    assert not task.warnings


async def test_a_file_that_is_too_large_for_a_checksum_is_reported_when_it_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it keeps growing, it is reported once. If it keeps its size, each write is suspicious."""
    monkeypatch.setattr("plugins.files.reading.edits.MAX_CHECKED_BYTES", 10_000)
    file, task = tmp_path / "a.csv", FileTask(tmp_path, path="a.csv", min_age=0)
    steps = [(5000, 5000, 0, 0), (5001, 1, 1, 0), (5002, 1, 0, 0), (5002, 0, 0, 1)]
    for version, (rows, new_rows, notes, warnings) in enumerate(steps):
        write_version(file, [*range(rows)], version)
        assert len(await task.run()) == new_rows
        assert await task.run() == []
        assert (len(task.notes), len(task.warnings)) == (notes, warnings)
        assert all(text.startswith("a.csv: written to again") for text in task.notes + task.warnings)
        task.notes.clear()
        task.warnings.clear()


@pytest.mark.parametrize(("field", "appended"), [("", []), ("", [9000]), ("id", [])])
async def test_an_upsert_reads_a_changed_file_again_if_it_is_too_large_for_a_checksum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, field: str, appended: list[int]
) -> None:
    monkeypatch.setattr("plugins.files.reading.edits.MAX_CHECKED_BYTES", 10_000)
    file, task = tmp_path / "a.csv", FileTask(tmp_path, path="a.csv", min_age=0)
    write_version(file, [*range(5000)], 0)
    await task.run(field, all_sinks_upsert=True)
    write_version(file, [*range(2500), 7777, *range(2501, 5000), *appended], 1)
    assert {"7777", *map(str, appended)} <= set(await task.run(field, all_sinks_upsert=True))
    assert await task.run(field, all_sinks_upsert=True) == []
    assert not task.warnings


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_rotated_and_compressed_log_is_compared_as_a_whole(tmp_path: Path, is_edited: bool) -> None:
    log, task = tmp_path / "app.log", FileTask(tmp_path, LinesSource, path="app.log*", field="id")
    text = "".join(f"{number}\n" for number in range(5000))
    write_file(log, text)
    await task.run()
    log.unlink()
    text = text.replace("2500", "9999") if is_edited else text
    (tmp_path / "app.log.1.gz").write_bytes(gzip.compress(f"{text}last\n".encode()))
    if is_edited:
        assert await task.run_despite_doubt("has rows that equal") == [*text.split(), "last"]
    else:
        assert await task.run() == ["last"]
    assert await task.run() == []


@pytest.mark.costly
async def test_a_replaced_file_without_a_sample_is_reported(tmp_path: Path) -> None:
    task = FileTask(tmp_path, path="*.csv", min_age=0)
    for number in range(70):
        write_export(tmp_path / f"{number:02d}.csv", [number])
    await task.run()
    write_export(tmp_path / "01.csv", [100, 1])
    assert await task.run() == ["100", "1"]
    assert "may be collected again" in task.notes.pop()


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize(("name", "file_field"), [("{}.csv", "file"), ("day={}/a.csv", "")])
async def test_large_files_whose_path_is_in_their_rows_cause_no_warning(
    tmp_path: Path, name: str, file_field: str
) -> None:
    task = FileTask(tmp_path, path="**/*.csv", file_field=file_field, min_age=0)
    for day in range(2):
        write_export(tmp_path / name.format(day), range(1000))
        assert len(await task.run()) == 1000
        (tmp_path / name.format(day)).unlink()
    assert not task.warnings


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("runs_between", [False, True])
async def test_large_logs_are_rotated_and_expire_without_a_warning(tmp_path: Path, runs_between: bool) -> None:
    log, task = tmp_path / "app.log", FileTask(tmp_path, JsonlSource, path="app.log*", min_age=0)
    for day in range(5):
        write_file(log, "".join(f'{{"id": "{day} {number}"}}\n' for number in range(1000)))
        assert len(await task.run()) == 1000
        log.rename(tmp_path / f"app.log-2024010{day}")
        (tmp_path / f"app.log-2024010{day - 2}").unlink(missing_ok=True)
        if runs_between:
            assert await task.run() == []
    assert not task.warnings


@pytest.mark.parametrize("remedy", [{"field": "id"}, {"all_sinks_upsert": True}])
async def test_a_cursor_or_an_upsert_ends_the_doubt(tmp_path: Path, remedy: dict[str, Any]) -> None:
    task = FileTask(tmp_path, ParquetSource, path="a.parquet", min_age=0)
    for ids in ("3", "4"):
        export_rows(tmp_path / "a.parquet", ids)
        assert await task.run(**remedy)
    assert not task.warnings


async def test_an_upsert_beside_a_sink_that_appends_does_not_end_the_doubt(tmp_path: Path) -> None:
    task = FileTask(tmp_path, ParquetSource, path="a.parquet", min_age=0)
    export_rows(tmp_path / "a.parquet", "3")
    assert await task.run(needs_order=True)
    export_rows(tmp_path / "a.parquet", "4")
    assert await task.run_despite_doubt("has rows that equal", needs_order=True)


@pytest.mark.parametrize(
    ("removed", "file_field", "stops"), [(True, "", True), (True, "file", False), (False, "", False)]
)
async def test_an_export_under_a_new_name_stops_if_only_the_copy_would_have_rows_twice(
    tmp_path: Path, removed: bool, file_field: str, stops: bool
) -> None:
    task = FileTask(tmp_path, path="*.csv", file_field=file_field)
    write_file(tmp_path / "monday.csv", "id\n1\n2\n")
    assert await task.run("id") == ["1", "2"]
    if removed:
        (tmp_path / "monday.csv").unlink()
    write_file(tmp_path / "tuesday.csv", "id\n1\n2\n3\n")
    assert await (task.run_despite_doubt("set file_field", "id") if stops else task.run("id")) == ["1", "2", "3"]
    assert not task.warnings


async def test_a_log_whose_lines_recur_is_rotated_without_a_warning(tmp_path: Path) -> None:
    log, task = tmp_path / "app.log", FileTask(tmp_path, LinesSource, path="app.log", field="id")
    for day in range(3):
        write_file(log, "started\n")
        await task.run()
        write_file(log, f"ok\nok\nday {day}\nnight {day}\n", more=True)
        await task.run()
        write_file(log, f"started\nok\nnoon {day}\nevening {day}\n")
        assert len(await task.run()) == 4
    assert not task.warnings


async def test_a_line_that_is_being_written_waits_for_its_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, task = tmp_path / "a.csv", FileTask(tmp_path, path="a.csv")
    write_file(file, "id,town\n1,Ulm\n2,Bo")
    assert await task.run() == ["1"]
    assert task.dropped == [Dropped("the last line has no end yet; the next run reads it", expected=True)]
    write_file(file, "nn\n3,Rom", more=True)
    assert await task.run() == ["2"]
    monkeypatch.setattr("plugins.files.reading.lines.SETTLE_SECONDS", -1.0)
    assert await task.run() == ["3"]
    write_file(file, "enheim\n4,Kiel", more=True)
    assert await task.run() == ["3", "4"]
    write_file(file, "\n5,Trier\n", more=True)
    assert await task.run() == ["5"]


async def test_a_json_object_is_whole_without_a_line_end(tmp_path: Path) -> None:
    file, task = tmp_path / "a.jsonl", FileTask(tmp_path, JsonlSource, path="a.jsonl")
    write_file(file, '{"id": 1}\n{"id": 2}')
    assert await task.run() == ["1", "2"]
    write_file(file, '\n{"id": 3}\n{"id": ', more=True)
    assert await task.run() == ["3"]
    write_file(file, "4}\n", more=True)
    assert await task.run() == ["4"]


async def test_a_late_file_in_a_covered_range_is_collected(tmp_path: Path) -> None:
    january = Range(field="at", from_="2024-01-01", to="2024-02-01")
    task = FileTask(tmp_path, path="*.csv")
    write_file(tmp_path / "a.csv", "id,at\n1,2024-01-10\n3,2024-01-30\n")
    assert await task.run_range(january) == ["1", "3"]
    assert await task.run_range(january) == []
    write_file(tmp_path / "b.csv", "id,at\n2,2024-01-20\n4,2024-02-20\n")
    write_file(tmp_path / "a.csv", "5,2024-01-31\n6,2024-02-01\n", more=True)
    assert await task.run_range(january) == ["5", "2"]
    assert await task.run_range(january) == []
    assert await task.run_range(january, missing=True) == ["1", "3", "5", "2"]


async def test_a_part_that_is_missing_is_collected_once(tmp_path: Path) -> None:
    """A new file has rows in the missing part and in the rest."""
    task = FileTask(tmp_path, path="*.csv")
    write_file(tmp_path / "a.csv", "id,at\n1,5\n2,15\n")
    assert await task.run_range(Range(field="at", from_=0, to=10)) == ["1"]
    write_file(tmp_path / "b.csv", "id,at\n3,6\n4,16\n")
    wanted = make_request(
        mode="range", range=Range(field="at", from_=0, to=20), ranges=[(10, 20)], source_state=task._notes
    )
    assert sorted(await task._collect_ids(wanted)) == ["2", "3", "4"]


@pytest.mark.slow
async def test_thousands_of_small_files_need_few_shards(tmp_path: Path) -> None:
    for number in range(1200):
        write_file(tmp_path / f"{number:04d}.csv", f"id\n{number}\n")
    source = CsvSource()
    await source.initialize(make_context(CsvSource.Options(path="*.csv"), roots=FolderRoots(tmp_path)))
    plans = await source.plan(make_request(hints={"shards": 4}))
    assert len(plans) <= 8
    task = FileTask(tmp_path, path="*.csv")
    assert sorted(map(int, await task.run())) == list(range(1200))
    os.utime(tmp_path / "0000.csv", (LONG_AGO, LONG_AGO))
    assert await task.run() == []


@pytest.mark.costly
@pytest.mark.parametrize("field", ["", "id"])
@pytest.mark.parametrize("path", ["out/_manifest.json", "out/*.jsonl"])
async def test_a_compacted_folder_does_not_repeat_rows_silently(tmp_path: Path, path: str, field: str) -> None:
    writer, reader = Task(tmp_path, compact=True), FileTask(tmp_path, JsonlSource, path=path, min_age=0)
    await writer.run(1, [1])
    await writer.run(2, [2])
    assert await reader.run(field) == ["1", "2"]
    assert await reader.run(field) == []
    await writer.run(3, [3])
    for has_upsert in (False, True):
        with pytest.raises(Permanent, match="compact = true has merged its files"):
            await reader.run(field, needs_order=has_upsert)
    assert not reader.warnings
    assert await reader.run(field, needs_order=True, all_sinks_upsert=True) == ["1", "2", "3"]
    assert "are collected again" in reader.notes.pop()
    writer.options["compact"] = False
    await writer.run(4, [4])
    assert await reader.run(field) == ["4"]
    assert not reader.warnings


@pytest.mark.costly
@pytest.mark.parametrize("field", ["", "id"])
@pytest.mark.parametrize(
    ("folder", "path"),
    [
        ("out", "out/_manifest.json"),
        ("out", "out/*/*.jsonl"),
        ("lake/a", "lake/*/_manifest.json"),
        ("lake/day=1", "lake/**/*.jsonl"),
    ],
)
async def test_a_replaced_result_does_not_repeat_rows_silently(
    tmp_path: Path, folder: str, path: str, field: str
) -> None:
    writer = Task(tmp_path, path=folder, partition=["group"])
    reader = FileTask(tmp_path, JsonlSource, path=path, min_age=0)
    for number in (1, 2):
        await writer.run(number, [number])
        assert await reader.run(field) == [str(number)]
    await Task(tmp_path, path="lake/new").run(1, [9])
    assert await reader.run(field) == ["9"] * path.startswith("lake")
    assert not reader.warnings
    await writer.run(3, [1, 2, 3], replaces=True)
    evidence = f"^{folder}/_manifest.json: files that were collected have been replaced"
    assert sorted(await reader.run_despite_doubt(evidence, field)) == ["1", "2", "3"]
    await writer.run(4, [4])
    assert await reader.run(field) == ["4"]
    await writer.run(5, [4], replaces=True)
    assert await reader.run(field, needs_order=True, all_sinks_upsert=True) == ["4"]
    assert not reader.warnings


async def test_a_result_that_is_replaced_by_only_new_rows_is_collected(tmp_path: Path) -> None:
    writer, reader = Task(tmp_path), FileTask(tmp_path, JsonlSource, path="out/_manifest.json")
    for number in (1, 2, 3):
        await writer.run(number, [number], replaces=True)
        assert await reader.run() == [str(number)]
    assert reader.warnings == reader.notes == []


@pytest.mark.parametrize("manifest", ["missing", "damaged", "old", "new"])
async def test_a_result_that_is_replaced_without_a_manifest_or_during_the_run_is_reported(
    tmp_path: Path, manifest: str
) -> None:
    """During a publish the folder has the files of both results, first with the old manifest and then the new."""
    writer, reader = Task(tmp_path), FileTask(tmp_path, JsonlSource, path="out/*.jsonl", min_age=0)
    await writer.run(1, [1, 2])
    assert await reader.run() == ["1", "2"]
    old_files = [*shutil.copytree(writer.path, tmp_path / "old").glob("*.jsonl")]
    await writer.run(2, [1, 2, 3], replaces=True)
    file = writer.path / "_manifest.json"
    published = file.read_bytes()
    if manifest == "missing":
        file.unlink()
    elif manifest == "damaged":
        file.write_text("{")
    else:
        for old_file in old_files:
            shutil.copy(old_file, writer.path)
    if manifest == "old":
        shutil.copy(tmp_path / "old" / file.name, file)
        assert await reader.run() == ["1", "2", "3"]
        file.write_bytes(published)
    assert await reader.run_despite_doubt("to avoid duplicates") == ([] if manifest == "old" else ["1", "2", "3"])
    assert await reader.run() == []
    assert not reader.warnings


@pytest.mark.parametrize("field", ["", "id"])
async def test_a_file_that_an_erasure_has_rewritten_does_not_repeat_rows_silently(tmp_path: Path, field: str) -> None:
    writer, reader = Task(tmp_path), FileTask(tmp_path, JsonlSource, path="out/*.jsonl", min_age=0)
    await writer.run(1, [1, 2])
    await writer.run(2, [3])
    assert await reader.run(field) == ["1", "2", "3"]
    await writer.erase(1)
    if field:
        assert await reader.run(field) == []
    else:
        assert await reader.run_despite_doubt("have been replaced") == ["2"]
    assert not reader.warnings


@pytest.mark.parametrize("has_manifest", [True, False])
async def test_files_that_follow_consumed_or_empty_ones_are_no_replacement(tmp_path: Path, has_manifest: bool) -> None:
    writer, reader = Task(tmp_path, CsvSink), FileTask(tmp_path, path="out/*.csv", min_age=0)
    await writer.run(1, [])
    assert await reader.run() == []
    for number in (2, 3, 4):
        await writer.write_shard(number, "0", [{"id": number}], consumed=True)
        await writer.publish(number, records=1)
        if not has_manifest:
            (writer.path / "_manifest.json").unlink()
        assert await reader.run() == [str(number)]
        for file in writer.path.glob("*.csv"):
            file.unlink()
    assert not reader.warnings
