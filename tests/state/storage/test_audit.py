"""An audit of the archive finds every changed bit, and nothing else."""

import contextlib
import random
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from state.snapshot import VERSION, Snapshot, encode_snapshot
from state.storage.archive import Archive, CorruptData
from state.storage.check import SNAPSHOT_NAME, audit_archive
from tests.support.archive_rows import make_row

START = (-1, "")


@pytest.fixture
def archive(tmp_path: Path) -> Iterator[Archive]:
    """Slots 3 and 4 with a base each and five submissions each; open, as in a node that runs."""
    opened = Archive(tmp_path / "a.sqlite")
    for slot in (3, 4):
        opened.stage_snapshot(slot, encode_snapshot(Snapshot(VERSION, slot, {"a.1": 7}, {}, {}, [])))
        for number in range(5):
            opened.stage_row(slot, make_row(f"b{number}", lasting=number == 1))
    opened.commit()
    yield opened
    opened.close()


def execute_sql(archive: Archive, statement: str) -> None:
    with contextlib.closing(sqlite3.connect(archive.path)) as db, db:
        db.execute(statement)


def test_an_intact_archive_is_read_to_its_end(archive: Archive) -> None:
    seen, at = 0, START
    while True:
        result = audit_archive(archive.path, at, 4)
        assert result.damaged == []
        seen += result.rows
        if result.next is None:
            break
        at = result.next
    assert seen == 10


@pytest.mark.parametrize(
    "change_to",
    [
        "data = x'789c00'", "ended_ms = 1001", "tenant = 'u'", "name = 'other'", "lasting = 0", "states = x'80'",
        "states = x'ff'",
    ],
)  # fmt: skip
def test_a_changed_row_is_found(archive: Archive, change_to: str) -> None:
    execute_sql(archive, f"update archived set {change_to} where slot = 4 and batch = 'b1'")
    assert [(d.slot, d.submission) for d in audit_archive(archive.path, START, 100).damaged] == [(4, "b1")]
    with pytest.raises(CorruptData):
        archive.get(4, "b1")
    assert archive.get(3, "b1") == make_row("b1", lasting=True)
    archive.stage_row(4, make_row("b1", lasting=True))  # a sound one takes its place
    archive.commit()
    assert audit_archive(archive.path, START, 100).damaged == []


def test_an_invalid_checksum_is_damage(archive: Archive) -> None:
    execute_sql(archive, "update archived set sum = 'abcdefgh' where slot = 4")
    execute_sql(archive, "update base set sum = 'abcdefgh' where slot = 4")
    with pytest.raises(CorruptData):
        archive.get(4, "b1")
    with pytest.raises(CorruptData):
        list(archive.iter_snapshots())
    assert len(audit_archive(archive.path, START, 100).damaged) == 6


@pytest.mark.parametrize("data", [b"\x00", encode_snapshot(Snapshot(VERSION, 3, {"a.1": 6}, {}, {}, []))])
def test_a_changed_snapshot_is_found(archive: Archive, data: bytes) -> None:
    execute_sql(archive, f"update base set data = x'{data.hex()}' where slot = 3")
    assert [(d.slot, d.submission) for d in audit_archive(archive.path, START, 100).damaged] == [(3, SNAPSHOT_NAME)]
    with pytest.raises(CorruptData):
        list(archive.iter_snapshots())


@pytest.mark.costly
def test_flipped_bytes_anywhere_are_detected_or_harmless(archive: Archive) -> None:
    """Nothing else than what was written is ever read as sound."""
    archive.close()
    sound = archive.path.read_bytes()
    rng = random.Random(1)
    detected = 0
    written = [place for place in range(100, len(sound)) if sound[place]]
    for place in rng.sample(written, 300):
        damaged = bytearray(sound)
        damaged[place] ^= 1 << rng.randrange(8)
        archive.path.write_bytes(damaged)
        try:
            result = audit_archive(archive.path, START, 100)
        except OSError:
            detected += 1
            continue
        detected += bool(result.damaged)
        if not result.damaged:
            assert result.rows == 10, f"byte {place}: a row is gone and nobody says so"
    assert detected > 100


@pytest.mark.parametrize("name", ["a#b", "100%41", "what?", "with space", "ü"])
def test_an_archive_works_in_a_folder_of_any_name(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    archive = Archive(tmp_path / name / "a.sqlite")
    archive.stage_row(3, make_row("one"))
    archive.commit()
    assert audit_archive(archive.path, START, 100).rows == 1
    archive.close()
