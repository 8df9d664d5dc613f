"""What the archive stores, deletes and counts."""

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from state.snapshot import StoredFact
from state.storage.archive import Archive, ArchiveRow, compress_facts, decompress_facts, merge_rows
from state.storage.log import UnreadableStorage
from tests.support.archive_rows import make_row

OpenArchive = Callable[[], Archive]


@pytest.fixture
def open_archive(tmp_path: Path) -> Iterator[OpenArchive]:
    """Opens the archive. Each further call closes it first, as a restart does."""
    with contextlib.ExitStack() as opened:

        def reopen() -> Archive:
            opened.close()
            return opened.enter_context(contextlib.closing(Archive(tmp_path / "a.sqlite")))

        yield reopen


def test_staged_rows_are_readable_at_once_and_durable_after_the_commit(open_archive: OpenArchive) -> None:
    archive = open_archive()
    archive.stage_row(3, make_row("one"))
    archive.stage_snapshot(3, b"base")
    assert archive.has_staged_writes
    assert archive.get(3, "one") == make_row("one")
    assert archive.list_submission_ids(3) == ["one"]
    archive = open_archive()  # a crash before the commit
    assert archive.get(3, "one") is None
    archive.stage_row(3, make_row("one"))
    archive.stage_snapshot(3, b"base")
    archive.commit()
    assert not archive.has_staged_writes
    archive = open_archive()
    assert archive.get(3, "one") == make_row("one")
    assert list(archive.iter_snapshots()) == [b"base"]
    assert [(o.submission, o.data) for o in archive.list_row_headers(3)] == [("one", b"")]
    assert archive.list_submission_ids(4) == []


def test_replaced_tasks_are_counted_once(open_archive: OpenArchive) -> None:
    archive = open_archive()
    archive.stage_row(3, make_row("one"))
    archive.commit()
    archive.stage_row(3, make_row("one", states={"succeeded": 1, "failed": 1}))
    archive.stage_row(3, make_row("two", states={"failed": 5}))
    expected = {("t", "succeeded"): 1, ("t", "failed"): 6}
    assert dict(archive.counts[3]) == expected
    archive.commit()
    assert dict(open_archive().counts[3]) == expected


def test_expired_rows_are_deleted_and_named_tasks_stay(open_archive: OpenArchive) -> None:
    archive = open_archive()
    for archived in (
        make_row("old", ended_ms=5),
        make_row("kept", ended_ms=5, lasting=True),
        make_row("new", ended_ms=50),
    ):
        archive.stage_row(3, archived)
    archive.commit()
    assert list(archive.iter_old_rows(50)) == [(3, "old")]
    archive.stage_deletion(3, make_row("old"))
    assert archive.list_submission_ids(3) == ["kept", "new"]
    archive.commit()
    assert open_archive().list_submission_ids(3) == ["kept", "new"]


def test_a_full_disk_loses_nothing_that_is_staged(open_archive: OpenArchive) -> None:
    archive = open_archive()
    archive.stage_row(3, make_row("one"))
    archive._writer.execute("pragma max_page_count=1")
    archive._writer.execute("pragma cache_size=1")
    archive.stage_row(3, ArchiveRow("large", 1, False, "t", None, {}, bytes(1 << 20)))
    with pytest.raises(OSError, match="full"):
        archive.commit()
    assert archive.has_staged_writes
    assert archive.get(3, "one") == make_row("one")
    archive._writer.execute("pragma max_page_count=100000")
    archive.commit()
    assert open_archive().list_submission_ids(3) == ["large", "one"]


def test_two_copies_of_a_row_are_merged_fact_by_fact() -> None:
    mine, theirs = make_row("one"), make_row("one", ended_ms=2000)
    more = [
        *decompress_facts(theirs.data)[:1],
        StoredFact("r|one|0|x|a.1", b"later", 8, 0, 2),
        StoredFact("w|one|n|b.1", b"wish"),
    ]
    both = merge_rows(mine, ArchiveRow("one", 2000, False, "t", None, {"cancelled": 2}, compress_facts(more)))
    assert (both.ended_ms, both.states) == (2000, {"cancelled": 2})
    assert [(fact.key[0], fact.value) for fact in decompress_facts(both.data)] == [
        ("b", b"spec" * 100),
        ("r", b"later"),
        ("w", b"wish"),
    ]


@pytest.mark.parametrize("harm", ["version", "garbage"])
def test_an_archive_that_cannot_be_read_is_refused(tmp_path: Path, harm: str) -> None:
    path = tmp_path / "a.sqlite"
    if harm == "garbage":
        path.write_bytes(b"no database at all" * 100)
    else:
        with contextlib.closing(sqlite3.connect(path)) as db, db:
            db.execute("pragma user_version=99")
    with pytest.raises(UnreadableStorage, match=r"a\.sqlite"):
        Archive(path)


def test_a_write_into_damaged_pages_names_the_remedy(open_archive: OpenArchive) -> None:
    archive = open_archive()
    archive.stage_row(3, make_row("one"))
    archive.commit()
    archive._writer.close()
    archive._writer = sqlite3.connect(":memory:", isolation_level=None)
    archive._writer.deserialize(b"SQLite format 3\x00" + bytes(4080))
    archive.stage_row(3, make_row("two"))
    with pytest.raises(OSError, match=r"damaged.*--salvage"):
        archive.commit()
    assert archive.has_staged_writes
