"""Files below a root: what a pattern finds, and that no link leads out."""

import os
import threading
from pathlib import Path

import pytest

from collect_node._plugin import tree
from collect_node._plugin.tree import OutsideRoot, Tree
from collect_node.plugin import Permanent
from collect_node.plugin.testing import FolderRoots
from plugins.files.stores.store import FolderStore
from plugins.sqlite.dialect import Sqlite


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name in (
        "a.csv",
        "B.CSV",
        "report1.csv",
        "report[1].csv",
        ".hidden.csv",
        "dup/b/b/x.csv",
        "2024/01/x.csv",
        "2024/02/x.csv",
    ):
        path = tmp_path / "root" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    (tmp_path / "secret").write_text("no")
    (tmp_path / "root/loop").symlink_to(tmp_path / "root")
    return tmp_path / "root"


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("*.csv", ["a.csv", "report1.csv", "report[1].csv"]),
        ("report[1].csv", ["report[1].csv"]),
        ("report[12].csv", ["report1.csv"]),
        ("2024/*/x.csv", ["2024/01/x.csv", "2024/02/x.csv"]),
        ("**/x.csv", ["2024/01/x.csv", "2024/02/x.csv", "dup/b/b/x.csv"]),
        ("dup/**/b/**/x.csv", ["dup/b/b/x.csv"]),
        ("dup/**/**/x.csv", ["dup/b/b/x.csv"]),
        ("2024/**", ["2024/01/x.csv", "2024/02/x.csv"]),
        ("**/**/**/**/**/**/**/**/x.csv", ["2024/01/x.csv", "2024/02/x.csv", "dup/b/b/x.csv"]),
        (".*.csv", [".hidden.csv"]),
        ("none/*.csv", []),
    ],
)
def test_each_file_is_found_once(root: Path, pattern: str, expected: list[str]) -> None:
    assert Tree(root).find_files(pattern) == expected


def test_letters_with_accents_are_one_letter_or_two(root: Path) -> None:
    (root / "Zu\u0308rich.csv").write_text("from a Mac")
    assert Tree(root).find_files("Z\u00fcrich.csv") == Tree(root).find_files("Z\u00fc*.csv") == ["Zu\u0308rich.csv"]


def test_looking_for_files_ends(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "SEARCH_TIMEOUT", -1.0)
    with pytest.raises(TimeoutError):
        Tree(root).find_files("**/x.csv")


def test_links_may_lead_anywhere_in_the_root(root: Path) -> None:
    (root / "latest.csv").symlink_to("2024/02/../01/x.csv")
    (root / "2024/far.csv").symlink_to(root / "a.csv")
    (root / "year").symlink_to("2024")
    for path, text in (
        ("latest.csv", "2024/01/x.csv"),
        ("year/far.csv", "a.csv"),
        ("./year/01/x.csv", "2024/01/x.csv"),
    ):
        with Tree(root).open(path) as file:
            assert file.read().decode() == text


@pytest.mark.parametrize("path", ["out", "far", "up/secret", "../secret", "/etc/passwd", "2024/../../secret"])
def test_no_link_leads_out(root: Path, path: str) -> None:
    (root / "out").symlink_to("../secret")
    (root / "far").symlink_to(root.parent / "secret")
    (root / "up").symlink_to("..")
    with pytest.raises(OutsideRoot):
        Tree(root).open(path)


def test_pipes_and_folders_are_no_files(root: Path) -> None:
    os.mkfifo(root / "pipe")
    (root / "round").symlink_to("round")
    for path in ("pipe", "2024", "round", ""):
        with pytest.raises(OSError, match=r"not an ordinary file|directory|links"):
            Tree(root).open(path)


@pytest.mark.costly
def test_a_file_that_becomes_a_link_is_never_followed(root: Path) -> None:
    """Another program exchanges them all the time."""
    done = threading.Event()

    def exchange() -> None:
        while not done.is_set():
            (root / "new").symlink_to(root.parent / "secret")
            (root / "new").rename(root / "a.csv")
            (root / "new").write_text("a.csv")
            (root / "new").rename(root / "a.csv")

    other = threading.Thread(target=exchange)
    other.start()
    seen = set[bytes]()
    try:
        for tries in range(3_000_000):
            if tries >= 3000 and b"a.csv" in seen:  # on a busy host the other thread may stand still for long
                break
            try:
                with Tree(root).open("a.csv") as file:
                    seen.add(file.read())
            except OSError as error:
                seen.add(type(error).__name__.encode())
    finally:
        done.set()
        other.join()
    assert b"no" not in seen
    assert b"a.csv" in seen


@pytest.mark.parametrize("writes", [False, True])
async def test_a_database_that_became_a_link_is_not_used(tmp_path: Path, writes: bool) -> None:
    (tmp_path / "outside.db").touch()
    (tmp_path / "checked.db").symlink_to("outside.db")
    with pytest.raises(Permanent, match="became a link"):
        await Sqlite(tmp_path / "checked.db", "checked.db", 60, writes=writes).connect()


def is_open(path: Path) -> bool:
    return any(os.path.realpath(link) == str(path) for link in Path("/dev/fd").iterdir())


def test_a_folder_in_place_of_a_file_does_not_stay_open(root: Path) -> None:
    with pytest.raises(IsADirectoryError):
        Tree(root).open("2024")
    assert not is_open(root / "2024")


def test_a_folder_stays_open_until_its_last_user_is_done(root: Path) -> None:
    """A cancelled publish continues in its thread. Its descriptor must not pass to another folder."""
    store = FolderStore(FolderRoots(root), "out")
    file = store.start_file("part")
    store.close()
    file.finish()
    assert is_open(root / "out")
    del file
    assert not is_open(root / "out")
