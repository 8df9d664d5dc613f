"""What a file sink leaves: one file, folders by value, and nothing outside of its own folder."""

import contextlib
import csv
import json
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Checkpoint, Permanent, RecordError, Retryable, RunSummary, SinkContext
from plugins.files.formats.csv import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.stores.store import FolderStore
from plugins.files.writing import partitions
from plugins.files.writing import sink as files
from plugins.option_decoding import OptionErrors, decode_options
from tests.plugins.files.test_file_sinks import R1, R2, R3, batch, made


async def collect(base: Path, kind: Any, *runs: list[dict[str, Any]], replaces: bool = False, **options: Any) -> None:
    """Each run in two shards, published one after the other."""
    for name, rows in zip((R1, R2, R3), runs, strict=False):
        await store(base, kind, name, rows, **options)
        await publish(base, kind, name, len(rows), replaces=replaces, **options)
        await publish(base, kind, name, len(rows), replaces=replaces, **options)


async def store(base: Path, kind: Any, run: str, rows: list[dict[str, Any]], **options: Any) -> None:
    for shard, some in (("0", rows[::2]), ("1", rows[1::2])):
        sink = await made(base, kind, **options)
        await sink.open(SinkContext(task="t", run=run, shard=shard))
        await sink.write(batch(some, None, len(rows) + 1))
        await sink.commit(None, Checkpoint(len(rows) + 1))
        await sink.shutdown()


async def publish(base: Path, kind: Any, run: str, records: int, *, replaces: bool = False, **options: Any) -> None:
    sink = await made(base, kind, **options)
    try:
        await sink.publish(RunSummary(task="t", run=run, shards=("0", "1"), replaces=replaces, records=records))
    finally:
        await sink.shutdown()


def lines(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def names(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()}


async def test_a_path_that_ends_like_a_file_is_one(tmp_path: Path) -> None:
    await collect(tmp_path, JsonlSink, [{"n": 1}, {"n": 2}], [{"n": 3}], path="out/all.jsonl")
    assert lines(tmp_path / "out/all.jsonl") == [{"n": 1}, {"n": 2}, {"n": 3}]
    assert names(tmp_path / "out") == {"all.jsonl", ".all.jsonl"}


async def test_the_next_full_run_replaces_the_file(tmp_path: Path) -> None:
    await collect(tmp_path, CsvSink, [{"a": 1}, {"a": 2}], [{"a": 3}], path="all.csv", replaces=True)
    assert (tmp_path / "all.csv").read_text() == "a\n3\n"
    assert names(tmp_path) == {"all.csv", ".all.csv"}


class Killed(Exception):
    """The node is dead: each further step raises this too."""


@pytest.mark.parametrize("replaces", [False, True])
async def test_a_node_may_die_at_any_step_of_publishing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replaces: bool
) -> None:
    left = 0
    options: dict[str, Any] = {"path": "all.jsonl", "replaces": replaces}

    def dying(step: Any) -> Any:
        def act(*given: Any) -> Any:
            nonlocal left
            if not left:
                raise Killed
            left -= 1
            return step(*given)

        return act

    for steps in range(100):
        base, left = tmp_path / str(steps), steps
        await collect(base, JsonlSink, [{"n": 1}], **options)
        await store(base, JsonlSink, R2, [{"n": 2}, {"n": 3}], path="all.jsonl")
        with monkeypatch.context() as patch:
            for name in ("create", "replace", "aside", "new", "move", "remove", "remove_folder"):
                patch.setattr(FolderStore, name, dying(getattr(FolderStore, name)))
            with contextlib.suppress(Killed):
                await publish(base, JsonlSink, R2, 2, **options)
        await publish(base, JsonlSink, R2, 2, **options)
        assert lines(base / "all.jsonl") == ([] if replaces else [{"n": 1}]) + [{"n": 2}, {"n": 3}]
        assert names(base) == {"all.jsonl", ".all.jsonl"}
        if left:
            return
    pytest.fail("publishing takes too many steps")


async def test_a_csv_file_has_the_columns_of_all_parts(tmp_path: Path) -> None:
    rows = [{"a": 1, "b": "x\ny"}, {"b": 2, "c": 'q"'}]
    await collect(tmp_path, CsvSink, rows, path="all.csv", null="-")
    with (tmp_path / "all.csv").open(newline="") as file:
        assert list(csv.DictReader(file)) == [
            {"a": "1", "b": "x\ny", "c": "-"},
            {"a": "-", "b": "2", "c": 'q"'},
        ]


async def test_a_file_that_nobody_collected_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "all.csv").write_text("precious")
    with pytest.raises(Permanent, match="was not written by this task; move it away"):
        await collect(tmp_path, CsvSink, [{"a": 1}], path="all.csv")
    assert (tmp_path / "all.csv").read_text() == "precious"


async def test_records_go_to_the_folder_of_their_values(tmp_path: Path) -> None:
    rows: list[dict[str, Any]] = [
        {"land": "DE", "at": "2024-01-31T23:30:00-01:00", "n": 1},
        {"land": "a/b=c", "at": "2024-01-05", "n": 2},
        {"land": None, "at": None, "n": 3},
        {"land": "DE", "at": "2024-02-09", "n": 4},
    ]
    await collect(tmp_path, JsonlSink, rows, path="out", partition=["land", "at:month"])
    found: dict[str, list[Any]] = {}
    for path in sorted((tmp_path / "out").rglob("*.jsonl")):
        found.setdefault(str(path.parent.relative_to(tmp_path / "out")), []).extend(lines(path))
    nothing = "__HIVE_DEFAULT_PARTITION__"
    assert found == {
        "land=DE/at_month=2024-02": [rows[0], rows[3]],
        "land=a%2Fb%3Dc/at_month=2024-01": [rows[1]],
        f"land={nothing}/at_month={nothing}": [rows[2]],
    }


async def test_empty_partitions_go_with_the_run_that_filled_them(tmp_path: Path) -> None:
    await collect(tmp_path, CsvSink, [{"a": 1}, {"a": 2}], [{"a": 2}], path="out", partition=["a"], replaces=True)
    assert [path.name for path in (tmp_path / "out").iterdir() if path.name[0] not in "._"] == ["a=2"]


async def test_more_partitions_than_open_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "MOST_OPEN", 3)
    rows = [{"a": number % 7, "n": number} for number in range(40)]
    await collect(tmp_path, JsonlSink, rows, path="out", partition=["a"])
    found = [row for path in (tmp_path / "out").rglob("*.jsonl") for row in lines(path)]
    assert sorted(row["n"] for row in found) == list(range(40))


async def test_a_partition_with_too_many_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "MOST_FOLDERS", 10)
    with pytest.raises(Permanent, match="partition id makes more than 10 folders; choose"):
        await collect(tmp_path, JsonlSink, [{"id": number} for number in range(30)], path="out", partition=["id"])


@pytest.mark.parametrize(
    ("field", "value", "told"),
    [
        ("a", [1], "a list or an object"),
        ("a", "x" * 300, "too long"),
        ("a:day", "soon", "'soon' is not a time"),
    ],
)
async def test_a_record_that_fits_into_no_folder_is_refused(tmp_path: Path, field: str, value: Any, told: str) -> None:
    with pytest.raises(RecordError, match=told):
        await collect(tmp_path, JsonlSink, [{"a": value}], path="out", partition=[field])


def test_a_partition_is_a_field_or_a_part_of_a_time() -> None:
    with pytest.raises(OptionErrors, match="'a:week' is neither"):
        decode_options(JsonlSink.Options, {"path": "out", "partition": ["a:week"]})


async def test_a_link_in_the_folder_leads_nowhere(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "root/out").mkdir(parents=True)
    (tmp_path / "root/out/_commits").symlink_to(tmp_path / "elsewhere")
    with pytest.raises((Permanent, Retryable), match="cannot be written"):
        await collect(tmp_path / "root", JsonlSink, [{"a": 1}], path="out")
    assert list((tmp_path / "elsewhere").iterdir()) == []
