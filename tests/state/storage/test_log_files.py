"""A missing or emptied log file is damage. The leftovers of a crash are not."""

from pathlib import Path

import pytest

from state.storage import log as logs
from state.storage import log_files
from state.storage.log import Log, LogDamaged
from tests.state.storage.files import read_all


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Three files with two records each, and the newest file, which is empty."""
    monkeypatch.setattr(logs, "MAX_FILE_BYTES", 100)
    log, _ = read_all(tmp_path)
    for number in range(6):
        log.append([bytes([number]) * 60])
    log.close()
    return tmp_path


def list_log_files(folder: Path) -> list[Path]:
    return [path for _, path in log_files.list_log_files(folder)]


@pytest.mark.parametrize("which", [0, 1, -1])
@pytest.mark.parametrize("harm", ["deleted", "emptied", "header cut"])
def test_a_missing_file_is_damage(folder: Path, which: int, harm: str) -> None:
    path = list_log_files(folder)[which]
    if harm == "deleted":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[: 0 if harm == "emptied" else 7])
    before = {file.name: file.read_bytes() for file in folder.iterdir()}
    with pytest.raises(LogDamaged, match=rf"{path.name} is damaged at byte 0 \(the file is missing\)"):
        read_all(folder)
    assert {file.name: file.read_bytes() for file in folder.iterdir()} == before
    left: list[bytes] = []
    log = Log.open(folder, lambda payload, _: left.append(payload), salvage=True)
    assert [damaged.path for damaged in log.salvaged][:1] == [path]
    assert len(left) >= 4
    log.close()
    read_all(folder)[0].close()  # and from then on it is as it should be


def test_a_file_that_the_log_deleted_is_no_damage(folder: Path) -> None:
    log, _ = read_all(folder)
    log.delete_files(2)
    log.quarantine_file(2)
    log.close()
    read_all(folder)[0].close()


def test_a_full_disk_does_not_keep_files_from_being_dropped(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log, _ = read_all(folder)

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(log_files, "write_manifest", full)
    log.delete_files(3)
    log.close()
    monkeypatch.undo()
    read_all(folder)[0].close()


@pytest.mark.parametrize("left", ["a file begun", "no roll", "a damaged roll", "half a roll"])
def test_an_incomplete_manifest_is_no_damage(folder: Path, left: str) -> None:
    path = folder / log_files.MANIFEST_NAME
    if left == "a file begun":
        last = list_log_files(folder)[-1]
        last.with_stem(f"{int(last.stem) + 1:08d}").write_bytes(b"")
    elif left == "no roll":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes().replace(b"1", b"9") if left == "a damaged roll" else b"[1,")
    log, replayed = read_all(folder)
    assert len(replayed) == 6
    log.close()
