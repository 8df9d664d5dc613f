"""The configuration and the keys of a node are closed to tasks, even if they lie in a root."""

from pathlib import Path

import pytest

from collect_node._plugin.tree import OutsideRoot
from collect_node.plugin import Permanent
from node.config.config import load_config
from node.execution.host.roots import FolderRoots, build_roots
from node.features.backup.objects import generate_keys
from plugins.files.stores.store import FolderStore


@pytest.fixture
def store(tmp_path: Path) -> FolderStore:
    (tmp_path / "token.txt").write_text("the token of the owner")
    (tmp_path / "node.toml").write_text('[http]\ntoken_file = "token.txt"')
    return FolderStore(build_roots(load_config(None, {}, {}, cwd=tmp_path)), "")


def test_no_sink_replaces_a_key(store: FolderStore, tmp_path: Path) -> None:
    with pytest.raises(OutsideRoot):
        store.move_file(store.write_new_file(".new", b"the token of a thief"), "token.txt")
    assert (tmp_path / "token.txt").read_text() == "the token of the owner"


def test_no_sink_replaces_the_link_to_a_key(store: FolderStore, tmp_path: Path) -> None:
    (tmp_path / "token.txt").symlink_to((tmp_path / "token.txt").rename(tmp_path / "mounted"))
    with pytest.raises(OutsideRoot):
        store.move_file(store.write_new_file(".new", b"the token of a thief"), "token.txt")


def test_no_task_reads_the_configuration(store: FolderStore) -> None:
    with pytest.raises(OutsideRoot):
        store.read_file("node.toml")


@pytest.mark.parametrize("name", ["node.toml", "cluster.key"])
def test_no_task_creates_the_files_of_a_node(name: str, tmp_path: Path) -> None:
    with pytest.raises(Permanent, match="belongs to a node"):
        FolderRoots({"default": tmp_path}).resolve(name)
    with pytest.raises(OutsideRoot):
        FolderStore(FolderRoots({"default": tmp_path}), name).make_folder("")


def test_no_task_enters_the_backup(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(f'[backup]\nurl = "backup"\nrecipients = ["{generate_keys().recipient}"]')
    for name in ("backup", "backup-of-shop"):
        (tmp_path / name / "day").mkdir(parents=True)
        (tmp_path / name / "day" / "object").touch()
    (tmp_path / "link").symlink_to("backup/day")
    roots = build_roots(load_config(None, {}, {}, cwd=tmp_path))
    tree, _ = roots.open_tree("")
    assert tree.find_files("**/object") == ["backup-of-shop/day/object"]
    assert roots.resolve("backup-of-shop/day").is_dir()
    for folder in ("backup", "backup/day", "link"):
        with pytest.raises(Permanent, match="belongs to a node"):
            roots.resolve(f"{folder}/new.db")
        with pytest.raises(OutsideRoot):
            tree.open(f"{folder}/object")
        with pytest.raises(OutsideRoot):
            tree.open_folder(f"{folder}/new", make=True)
