"""The file of promises: it is read as it was written, refused if it is damaged, and an interrupted write is cut off."""

import threading
from pathlib import Path

import pytest

from node.base.data_directory import CannotStart
from node.runtime.promises import MIN_REWRITE_BYTES, LeaseFile
from tests.support.waiting import HANG_TIMEOUT

ITEMS = [b"one", b"two" * 50, b"three"]


def open_lease_file(path: Path) -> tuple[LeaseFile, list[bytes]]:
    items: list[bytes] = []
    return LeaseFile(path, items.append), items


def write_items(file: LeaseFile, items: list[bytes], *, whole: bool = False) -> None:
    done = threading.Event()
    file.submit_records(items, done.set, as_snapshot=whole)
    assert done.wait(HANG_TIMEOUT)


def test_promises_are_read_as_they_were_written(tmp_path: Path) -> None:
    path = tmp_path / "leases.log"
    file, items = open_lease_file(path)
    assert items == []
    write_items(file, ITEMS[:1])
    write_items(file, ITEMS[1:])
    file.close()
    assert path.stat().st_mode & 0o777 == 0o600
    again, items = open_lease_file(path)
    assert items == ITEMS
    write_items(again, [b"snapshot"], whole=True)
    write_items(again, [b"more"])
    again.close()
    last, items = open_lease_file(path)
    assert items == [b"snapshot", b"more"]
    last.close()


def test_a_grown_file_asks_for_a_snapshot(tmp_path: Path) -> None:
    file, _ = open_lease_file(tmp_path / "leases.log")
    write_items(file, [b"x" * MIN_REWRITE_BYTES])
    assert file.needs_rewrite
    write_items(file, [b"x" * 10], whole=True)
    assert not file.needs_rewrite
    file.close()


def test_an_interrupted_write_is_cut_off(tmp_path: Path) -> None:
    path = tmp_path / "leases.log"
    file, _ = open_lease_file(path)
    write_items(file, ITEMS)
    file.close()
    whole = path.read_bytes()
    for cut in range(len(whole) - len(ITEMS[-1]) - 8 + 1, len(whole)):
        for tail in (b"", bytes(20)):
            path.write_bytes(whole[:cut] + tail)
            file, items = open_lease_file(path)
            assert items == ITEMS[:-1], (cut, tail)
            file.close()


def test_damage_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "leases.log"
    file, _ = open_lease_file(path)
    write_items(file, ITEMS)
    file.close()
    whole = path.read_bytes()
    first = 10 + 8
    for at in (0, first, first + 1):
        path.write_bytes(whole[:at] + bytes((whole[at] ^ 1,)) + whole[at + 1 :])
        with pytest.raises(CannotStart, match="damaged at byte"):
            open_lease_file(path)
    path.write_bytes(whole[:8] + b"\x63\x00" + whole[10:])
    with pytest.raises(CannotStart, match="version 99"):
        open_lease_file(path)
