"""A caller in an empty folder, with a state folder of its own."""

from pathlib import Path

import psutil
import pytest


@pytest.fixture(autouse=True)
def _surroundings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def list_leftovers() -> list[object]:
    """List the temporary folders of copies, and the processes that run in this folder."""
    children = [child for child in psutil.Process().children(recursive=True) if child.status() != psutil.STATUS_ZOMBIE]
    return [*Path("state").glob("collect/scratch-*"), *(child for child in children if Path(child.cwd()) == Path.cwd())]
