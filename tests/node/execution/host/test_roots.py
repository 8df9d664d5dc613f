"""Paths stay inside their roots, and nodes that share a folder know it."""

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from collect_node.plugin import Permanent
from node.execution.host.roots import MARKER, FolderRoots, fingerprint_folder, fingerprint_shared_folder, split_root

MAC_ADDRESS = 0x001B44113AB7
RANDOM_ADDRESSES = (0x1B7A20B98CBF, 0x8D5F2E861AA7)
"""What `uuid.getnode` has returned in two processes that found no MAC address."""


@pytest.fixture
def roots(tmp_path: Path) -> FolderRoots:
    (tmp_path / "data").mkdir()
    (tmp_path / "secret").write_text("no")
    return FolderRoots({"default": tmp_path / "data", "archive": tmp_path / "archive"})


def test_paths_resolve_below_their_root(roots: FolderRoots, tmp_path: Path) -> None:
    assert roots.resolve("a/b.csv") == tmp_path / "data/a/b.csv"
    assert roots.resolve("archive:x") == tmp_path / "archive/x"
    assert roots.resolve("a/../b") == tmp_path / "data/b"
    assert roots.resolve("") == tmp_path / "data"
    assert split_root("default:2024-01-01T00:00.csv") == ("default", "2024-01-01T00:00.csv")


@pytest.mark.parametrize(
    "path",
    ["../secret", "a/../../secret",
     "/etc/passwd", "archive:../secret", "archive:/etc/passwd", "a\0b", "nowhere:x", "..",
     "/proc/self/environ", "link", "link/../secret", "dir/secret", "pipe"],
)  # fmt: skip
def test_a_path_outside_of_its_root_is_refused_with_the_remedy(roots: FolderRoots, tmp_path: Path, path: str) -> None:
    (tmp_path / "data/link").symlink_to(tmp_path / "secret")
    (tmp_path / "data/dir").symlink_to(tmp_path)
    os.mkfifo(tmp_path / "data/pipe")
    with pytest.raises(Permanent) as caught:
        roots.resolve(path)
    assert caught.value.code == "path"
    message = str(caught.value)
    assert "root" in message or "NUL" in message
    assert "; " in message, "it says what to do"


def test_a_root_that_is_a_link_works(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "data").symlink_to(tmp_path / "real")
    assert FolderRoots({"default": tmp_path / "data"}).resolve("x") == tmp_path / "real/x"


def test_fingerprints_are_equal_for_one_folder_only(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "one")
    original = fingerprint_folder(tmp_path / "one")
    assert fingerprint_folder(tmp_path / "link") == fingerprint_folder(tmp_path / "one" / ".") == original
    assert fingerprint_folder(tmp_path / "two") != original
    (tmp_path / "one").rename(tmp_path / "moved")
    assert fingerprint_folder(tmp_path / "one") != original


@pytest.mark.parametrize(
    ("addresses", "boot_ids", "is_equal"),
    [
        pytest.param(RANDOM_ADDRESSES, ("boot-1", "boot-1"), True, id="two processes without a MAC address"),
        pytest.param(RANDOM_ADDRESSES, ("boot-1", "boot-2"), False, id="two hosts without a MAC address"),
        pytest.param(RANDOM_ADDRESSES, ("", ""), False, id="no boot id either"),
        pytest.param((MAC_ADDRESS, MAC_ADDRESS), ("boot-1", "boot-2"), True, id="a restarted host with a MAC address"),
    ],
)
def test_a_host_without_a_machine_id_recognises_its_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, addresses: Sequence[int], boot_ids: Sequence[str], is_equal: bool
) -> None:
    monkeypatch.setattr("node.execution.host.roots.read_machine_id", lambda: "")
    fingerprints = []
    for address, boot_id in zip(addresses, boot_ids, strict=True):
        monkeypatch.setattr("uuid.getnode", lambda address=address: address)
        monkeypatch.setattr("node.execution.host.roots.read_boot_id", lambda boot_id=boot_id: boot_id)
        fingerprints.append(fingerprint_folder(tmp_path))
    assert (fingerprints[0] == fingerprints[1]) == is_equal


def test_a_new_marker_is_synced_before_it_gets_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[tuple[int, bool]] = []
    marker = tmp_path / MARKER
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append((os.fstat(descriptor).st_ino, marker.exists())))
    assert fingerprint_shared_folder(tmp_path) == marker.read_text().strip()
    assert synced == [(marker.stat().st_ino, False), (tmp_path.stat().st_ino, True)]


@pytest.mark.parametrize("content", [b"", b"\n", bytes(33), b"\xff\xfe" * 40])
def test_nodes_that_repair_a_marker_together_agree(tmp_path: Path, content: bytes) -> None:
    (tmp_path / MARKER).write_bytes(content)
    with ThreadPoolExecutor(8) as pool:
        (root_id,) = set(pool.map(fingerprint_shared_folder, [tmp_path] * 8))
    assert len(root_id) == 32
    assert (tmp_path / MARKER).read_text() == f"{root_id}\n"


def test_tasks_cannot_access_the_files_of_a_node(tmp_path: Path) -> None:
    """Also to those of other nodes that run here: with these files a task could read all, and become a member."""
    data = tmp_path / "data" / "node"
    data.mkdir(parents=True)
    for name in ("cluster.key", "archive.sqlite", "api.token"):
        (data / name).write_text("x")
    key = tmp_path / "data" / "tls.key"
    key.write_text("x")
    (tmp_path / "data" / "link").symlink_to("tls.key")
    roots = FolderRoots({"default": tmp_path / "data"}, [key])
    for path in ("node/api.token", "node/archive.sqlite", "node/new", "tls.key", "link"):
        with pytest.raises(Permanent, match="belongs to a node"):
            roots.resolve(path)
        tree, inner = roots.open_tree(path)
        with pytest.raises(PermissionError):
            tree.open(inner)
    with pytest.raises(PermissionError):
        roots.open_tree("node/out")[0].open_folder("node/out", make=True)
    assert roots.open_tree("*.key")[0].find_files("**/*.token") == []
