"""Decides whether a data directory was never used, and sets its mesh aside so that the node can join another one.

Nothing of the former mesh may reach the new one: its join tokens would admit strangers, and its only voter would
grant locks alone. The node also gets a new key, because several hosts may have been made from one disk image.
"""

import contextlib
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from collect_node.platform.files import path_exists, replace_path, sync_folder
from node.base.logs import get_logger
from node.mesh.membership.founding import FOUNDER_FILE, has_met_members
from node.security.keys import CLUSTER_KEY_FILE, NODE_KEY_FILE
from node.security.roster import ROSTER_FILE
from state.storage.check import has_stored_state

SIGNS_OF_USE = {
    "secrets": "connections or secrets",
    "secret-catalog": "connections or secrets",
    "rotated-tokens": "connections or secrets",
    "access": "access tokens",
    "settings": "changed settings",
    "sites": "sites",
    "site-tasks": "tasks",
    "upstream.state": "a link to a main mesh",
}
"""Files and folders that only a user's action fills, and what they hold."""
MESH_FILES = (
    "alerts",
    "audit",
    "audit.heads",
    "colour",
    "conflicts",
    "drain",
    "join_tokens",
    "secret-history",
    "site-authority",
    "token-history",
    "leases.log",
    FOUNDER_FILE,
    ROSTER_FILE,
    NODE_KEY_FILE,
    CLUSTER_KEY_FILE,
)
"""What an unused node stores about its mesh. The cluster key is last, so an interrupted move is repeated."""

log = get_logger(__name__)


def list_uses(data_dir: Path) -> list[str]:
    """List what ties the directory to its mesh, such as "tasks". Raises BadRoster, OSError."""
    uses = {use for name, use in SIGNS_OF_USE.items() if _has_content(data_dir / name)}
    if has_met_members(data_dir):
        uses.add("other members")
    if has_stored_state(data_dir / "log", data_dir / "archive.sqlite"):
        uses.add("tasks")
    return sorted(uses)


def _has_content(path: Path) -> bool:
    return any(map(_has_content, path.iterdir())) if path.is_dir() else path_exists(path)


@contextlib.contextmanager
def set_mesh_aside(data_dir: Path) -> Iterator[None]:
    """Move the files of an unused mesh into a subfolder. If the block raises, they are moved back."""
    folder = Path(tempfile.mkdtemp(prefix="unused-mesh-", dir=data_dir))
    try:
        _move_files(MESH_FILES, data_dir, folder)
        yield
    except BaseException:
        _move_files(reversed(MESH_FILES), folder, data_dir)
        folder.rmdir()
        raise
    log.info("this node was never used, so it has left its former mesh", former_files=str(folder))


def _move_files(names: Iterable[str], source: Path, destination: Path) -> None:
    for name in names:
        if path_exists(source / name):
            replace_path(source / name, destination / name)
            sync_folder(source)
    sync_folder(destination)
