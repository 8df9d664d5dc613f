"""Data directories that a node refuses: in use, damaged, or written by a later version."""

from pathlib import Path

import pytest

from node.base.data_directory import FORMAT, OLDEST_FORMAT, CannotStart, DataDirectory


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.name != "lock"}


def test_a_data_directory_is_locked_against_a_second_node(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path)
    with pytest.raises(CannotStart, match="is in use by another collect-node"):
        DataDirectory(tmp_path)
    first.close()
    DataDirectory(tmp_path).close()


def test_a_folder_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(CannotStart, match=rf"node\.data_dir {path} cannot be used: .*; choose another"):
            DataDirectory(path)


def test_the_format_is_written_and_read_again(tmp_path: Path) -> None:
    for version in ("3.0.0", "3.0.1"):
        data = DataDirectory(tmp_path)
        data.record_version(version)
        assert (tmp_path / "format").read_text() == f"format = {FORMAT}\nversion = {version}\n"
        data.close()


def test_the_format_rises_only_when_the_mesh_is_upgraded_and_never_falls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.base.data_directory.FORMAT", FORMAT + 1)
    for upgraded, number in ((False, OLDEST_FORMAT), (True, FORMAT + 1), (False, FORMAT + 1)):
        data = DataDirectory(tmp_path)
        data.record_version("3.0.0", upgraded=upgraded)
        assert (tmp_path / "format").read_text().startswith(f"format = {number}")
        data.close()


def test_an_older_format_is_refused_and_left_untouched(tmp_path: Path) -> None:
    (tmp_path / "format").write_text(f"format = {OLDEST_FORMAT - 1}\nversion = 2.0.0\n")
    tmp_path.chmod(0o755)
    with pytest.raises(CannotStart, match=r"continue with 2\.0\.0, or start with an empty --data-dir"):
        DataDirectory(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["format"]
    assert tmp_path.stat().st_mode & 0o777 == 0o755


def test_a_later_format_is_refused_with_the_version_to_start(tmp_path: Path) -> None:
    (tmp_path / "format").write_text(f"format = {FORMAT + 1}\nversion = 9.8.7\n")
    before = read_files(tmp_path)
    for _ in range(2):  # the refusal leaves no lock either
        with pytest.raises(CannotStart, match=r"start 9\.8\.7 or later, or restore the backup"):
            DataDirectory(tmp_path)
    assert read_files(tmp_path) == before


@pytest.mark.parametrize("text", ["", "format = x\nversion = 1\n", "format = 1", "format = 0\nversion = 1\n", "\0"])
def test_a_damaged_format_is_refused_by_name(tmp_path: Path, text: str) -> None:
    (tmp_path / "format").write_text(text)
    with pytest.raises(CannotStart, match=r"/format does not say which format"):
        DataDirectory(tmp_path)


def test_a_world_readable_data_directory_is_made_private(tmp_path: Path) -> None:
    """A volume or the service manager may have made it."""
    tmp_path.chmod(0o777)
    DataDirectory(tmp_path).close()
    assert tmp_path.stat().st_mode & 0o777 == 0o700
