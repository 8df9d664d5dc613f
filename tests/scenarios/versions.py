"""Nodes of a later version: this source tree with a higher protocol and one more kind of message."""

import shutil
import signal
from pathlib import Path

from gossip.versions import PROTOCOL
from tests.scenarios.mesh import Node

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("collect_node", "gossip", "node", "plugins", "sharding", "state", "tui")


def build_later_version(folder: Path) -> Path:
    """A source tree whose nodes speak the next protocol, which brought `Rates`."""
    for package in PACKAGES:
        shutil.copytree(ROOT / package, folder / package)
    _replace_in_file(folder / "gossip/versions.py", f"\nPROTOCOL = {PROTOCOL}", f"\nPROTOCOL = {PROTOCOL + 1}")
    _replace_in_file(
        folder / "node/core/protocol/messages.py",
        "    rates: list[tuple[JobKey, float]]",
        f"    since = {PROTOCOL + 1}\n    rates: list[tuple[JobKey, float]]",
    )
    return folder


def _replace_in_file(path: Path, old: str, new: str) -> None:
    text = path.read_text(encoding="utf-8")
    assert text.count(old) == 1, f"{path} has changed: {old!r}"
    path.write_text(text.replace(old, new), encoding="utf-8")


async def restart_as(node: Node, tree: Path | None, number: signal.Signals) -> None:
    """End the node, in order or not, and start it as another version."""
    node.send_signal(number)
    await node.wait_for_exit()
    node.tree = tree
    await node.start()
