"""What a damaged archive loses when it is rescued, and what it keeps."""

import sqlite3
from pathlib import Path

import pytest

from state.snapshot import VERSION, Snapshot, encode_snapshot
from state.storage.archive import Archive
from state.storage.check import salvage_archive
from state.storage.log import UnreadableStorage
from tests.support.archive_rows import make_row


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Slots 3 and 4 with a base each, slot 3 with two submissions, slot 4 with one."""
    archive = Archive(tmp_path / "a.sqlite")
    for slot, submission in ((3, "one"), (3, "two"), (4, "one")):
        archive.stage_row(slot, make_row(submission))
        archive.stage_snapshot(slot, encode_snapshot(Snapshot(VERSION, slot, {}, {}, {}, [])))
    archive.commit()
    archive.close()
    return archive.path


def corrupt_slot(path: Path, table: str, slot: int) -> None:
    db = sqlite3.connect(path)
    db.execute(f"update {table} set data = x'00' where slot = ?", (slot,))
    db.commit()
    db.close()


def read_contents(path: Path) -> tuple[int, list[str], list[str]]:
    archive = Archive(path)
    submissions = archive.list_submission_ids(3), archive.list_submission_ids(4)
    archive.close()
    db = sqlite3.connect(path)
    (bases,) = db.execute("select count(*) from base").fetchone()
    db.close()
    return bases, *submissions


def test_intact_data_stays_unchanged(path: Path) -> None:
    assert salvage_archive(path) == []
    assert read_contents(path) == (2, ["one", "two"], ["one"])
    assert salvage_archive(path.with_name("absent")) == []
    assert [file.name for file in path.parent.iterdir() if "damaged" in file.name] == []


@pytest.mark.parametrize("table", ["base", "archived"])
def test_a_slot_with_damage_is_dropped_as_a_whole(path: Path, table: str) -> None:
    corrupt_slot(path, table, 3)
    assert salvage_archive(path) == [3]
    assert read_contents(path) == (1, [], ["one"])
    assert read_contents(path.with_name("a.sqlite.damaged")) == (2, ["one", "two"], ["one"])


@pytest.mark.parametrize("content", [b"no archive at all" * 500, None])
def test_a_file_that_is_no_archive_is_put_aside(path: Path, content: bytes | None) -> None:
    damaged = content or path.read_bytes()[: path.stat().st_size // 2]
    path.write_bytes(damaged)
    with pytest.raises(UnreadableStorage, match="--salvage"):
        Archive(path)
    assert salvage_archive(path) is None
    assert path.with_name("a.sqlite.damaged").read_bytes() == damaged
    assert read_contents(path) == (0, [], [])
