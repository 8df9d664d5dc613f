"""The output of a file sink: one file, or folders by value, and nothing outside its own folder."""

import contextlib
import csv
import json
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Permanent, RecordError, Retryable
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.stores.store import FolderStore
from plugins.files.writing import partitions
from plugins.files.writing import sink as files
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.plugins.files.published_runs import commit_run, publish_run, write_runs
from tests.support.file_sinks import R2


def read_jsonl(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def list_names(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()}


async def test_a_path_with_a_file_extension_gives_one_file(tmp_path: Path) -> None:
    await write_runs(tmp_path, JsonlSink, [{"n": 1}, {"n": 2}], [{"n": 3}], path="out/all.jsonl")
    assert read_jsonl(tmp_path / "out/all.jsonl") == [{"n": 1}, {"n": 2}, {"n": 3}]
    assert list_names(tmp_path / "out") == {"all.jsonl", ".all.jsonl"}


async def test_the_next_full_run_replaces_the_file(tmp_path: Path) -> None:
    await write_runs(tmp_path, CsvSink, [{"a": 1}, {"a": 2}], [{"a": 3}], path="all.csv", replaces=True)
    assert (tmp_path / "all.csv").read_text() == "a\n3\n"
    assert list_names(tmp_path) == {"all.csv", ".all.csv"}


class Killed(Exception):
    """The node is dead: each further step raises this too."""


@pytest.mark.slow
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
        await write_runs(base, JsonlSink, [{"n": 1}], **options)
        await commit_run(base, JsonlSink, R2, [{"n": 2}, {"n": 3}], path="all.jsonl")
        with monkeypatch.context() as patch:
            for name in (
                "create_exclusive",
                "replace_file",
                "write_new_file",
                "start_file",
                "move_file",
                "remove_files",
                "remove_folder",
            ):
                patch.setattr(FolderStore, name, dying(getattr(FolderStore, name)))
            with contextlib.suppress(Killed):
                await publish_run(base, JsonlSink, R2, 2, **options)
        await publish_run(base, JsonlSink, R2, 2, **options)
        assert read_jsonl(base / "all.jsonl") == ([] if replaces else [{"n": 1}]) + [{"n": 2}, {"n": 3}]
        assert list_names(base) == {"all.jsonl", ".all.jsonl"}
        if left:
            return
    pytest.fail("publishing takes too many steps")


async def test_a_csv_file_has_the_columns_of_all_parts(tmp_path: Path) -> None:
    rows = [{"a": 1, "b": "x\ny"}, {"b": 2, "c": 'q"'}]
    await write_runs(tmp_path, CsvSink, rows, path="all.csv", null="-")
    with (tmp_path / "all.csv").open(newline="") as file:
        assert list(csv.DictReader(file)) == [
            {"a": "1", "b": "x\ny", "c": "-"},
            {"a": "-", "b": "2", "c": 'q"'},
        ]


async def test_a_file_that_nobody_collected_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "all.csv").write_text("precious")
    with pytest.raises(Permanent, match="was not written by this task; move it away"):
        await write_runs(tmp_path, CsvSink, [{"a": 1}], path="all.csv")
    assert (tmp_path / "all.csv").read_text() == "precious"


async def test_records_go_to_the_folder_of_their_values(tmp_path: Path) -> None:
    rows: list[dict[str, Any]] = [
        {"land": "DE", "at": "2024-01-31T23:30:00-01:00", "n": 1},
        {"land": "a/b=c", "at": "2024-01-05", "n": 2},
        {"land": None, "at": None, "n": 3},
        {"land": "DE", "at": "2024-02-09", "n": 4},
    ]
    await write_runs(tmp_path, JsonlSink, rows, path="out", partition=["land", "at:month"])
    by_folder: dict[str, list[Any]] = {}
    for path in sorted((tmp_path / "out").rglob("*.jsonl")):
        by_folder.setdefault(str(path.parent.relative_to(tmp_path / "out")), []).extend(read_jsonl(path))
    nothing = "__HIVE_DEFAULT_PARTITION__"
    assert by_folder == {
        "land=DE/at_month=2024-02": [rows[0], rows[3]],
        "land=a%2Fb%3Dc/at_month=2024-01": [rows[1]],
        f"land={nothing}/at_month={nothing}": [rows[2]],
    }


async def test_empty_partitions_go_with_the_run_that_filled_them(tmp_path: Path) -> None:
    await write_runs(tmp_path, CsvSink, [{"a": 1}, {"a": 2}], [{"a": 2}], path="out", partition=["a"], replaces=True)
    assert [path.name for path in (tmp_path / "out").iterdir() if path.name[0] not in "._"] == ["a=2"]


async def test_more_partitions_than_open_files_lose_no_row(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "MAX_OPEN_PARTS", 3)
    rows = [{"a": number % 7, "n": number} for number in range(40)]
    await write_runs(tmp_path, JsonlSink, rows, path="out", partition=["a"])
    stored = [row for path in (tmp_path / "out").rglob("*.jsonl") for row in read_jsonl(path)]
    assert sorted(row["n"] for row in stored) == list(range(40))


async def test_a_partition_with_too_many_values_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "MAX_PARTITIONS", 10)
    with pytest.raises(Permanent, match="partition id makes more than 10 folders; choose"):
        await write_runs(tmp_path, JsonlSink, [{"id": number} for number in range(30)], path="out", partition=["id"])


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("a", [1], "a list or an object"),
        ("a", "x" * 300, "too long"),
        ("a:day", "soon", "'soon' is not a time"),
    ],
)
async def test_a_record_that_fits_into_no_folder_is_refused(
    tmp_path: Path, field: str, value: Any, message: str
) -> None:
    with pytest.raises(RecordError, match=message):
        await write_runs(tmp_path, JsonlSink, [{"a": value}], path="out", partition=[field])


async def test_a_partition_field_may_be_named_like_a_part_of_a_time(tmp_path: Path) -> None:
    await write_runs(tmp_path, JsonlSink, [{"year": 2024}], path="out", partition=["year"])
    assert (tmp_path / "out" / "year=2024").is_dir()


def test_a_partition_is_a_field_or_a_part_of_a_time() -> None:
    with pytest.raises(OptionErrors, match="'a:week' is neither"):
        decode_options(JsonlSink.Options, {"path": "out", "partition": ["a:week"]})


async def test_a_link_in_the_folder_leads_nowhere(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "root/out").mkdir(parents=True)
    (tmp_path / "root/out/_commits").symlink_to(tmp_path / "elsewhere")
    with pytest.raises((Permanent, Retryable), match="cannot be written"):
        await write_runs(tmp_path / "root", JsonlSink, [{"a": 1}], path="out")
    assert list((tmp_path / "elsewhere").iterdir()) == []
