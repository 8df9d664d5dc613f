"""Decides whether a node with a key file founds its mesh, and so grants locks before it has met another node.

Being alone proves nothing: the node may be cut off from members that grant the same locks. So founding takes a mark,
which works once.

    FILE.new           `--new-key FILE` writes it. The first node that starts with FILE deletes it. It is valid only for
                       that very file, on that host, until a reboot. So a copied folder or a disk image makes no second
                       founder. A node that cannot delete the mark does not use it, because the next node could too.
    DATA_DIR/founder   Says that this node may found the mesh. It replaces the first mark, or `--found-mesh` writes it.
                       It is deleted when the node has started, so a start that fails can be repeated.
"""

import enum
import socket
from pathlib import Path

from collect_node.platform.files import path_exists, sync_folder
from collect_node.platform.machine import read_boot_id
from node.security.keys import ClusterKey
from node.security.roster import ROSTER_FILE, Roster
from state.storage.durable import replace_file

FOUNDER_FILE = "founder"


class FoundingReason(enum.StrEnum):
    """Why a node may found its mesh. NEW_KEY: it was the first to use a new key. OPERATOR: by `--found-mesh`."""

    NEW_KEY = "new key"
    OPERATOR = "operator"


def mark_new_key(key_file: Path, key: ClusterKey) -> None:
    """Write the mark beside a key that no node has used yet. Raises OSError."""
    replace_file(_get_key_mark(key_file), _describe_key_file(key_file, key))


def take_key_mark(key_file: Path, key: ClusterKey) -> bool:
    """Delete the mark beside the key, and return whether it was valid. Of several callers, at most one gets True."""
    mark = _get_key_mark(key_file)
    try:
        content = mark.read_bytes()
        mark.unlink()
        sync_folder(mark.parent)
        return content == _describe_key_file(key_file, key)
    except OSError:  # there is no mark, another node was faster, or the folder is read-only
        return False


def _get_key_mark(key_file: Path) -> Path:
    return key_file.with_name(f"{key_file.name}.new")


def _describe_key_file(key_file: Path, key: ClusterKey) -> bytes:
    return (
        "The first node that starts here with this key founds the mesh, and deletes this file.\n"
        f"mesh {key.mesh_id}, host {socket.gethostname()}, boot {read_boot_id()}, inode {key_file.stat().st_ino}\n"
    ).encode()


def write_founder_mark(data_dir: Path, reason: FoundingReason) -> None:
    replace_file(data_dir / FOUNDER_FILE, reason.encode())


def read_founder_mark(data_dir: Path) -> FoundingReason | None:
    """Return why this node may found its mesh; None if it may not."""
    path = data_dir / FOUNDER_FILE
    if not path_exists(path) or has_met_members(data_dir):
        return None
    content = path.read_text(errors="replace")
    return next((reason for reason in FoundingReason if reason == content), None)


def remove_founder_mark(data_dir: Path) -> None:
    if path_exists(data_dir / FOUNDER_FILE):
        (data_dir / FOUNDER_FILE).unlink()
        sync_folder(data_dir)


def has_met_members(data_dir: Path) -> bool:
    """Check whether the node has ever known another member. Raises BadRoster."""
    return len(Roster.load(data_dir / ROSTER_FILE).list_entries()) > 1
