"""Tells whether the data directory of a site is still where it last ran, or was moved or copied elsewhere.

Each new container has another host name and other virtual network interfaces, so these alone do not make it another
computer. But a container that has replaced an earlier one has the same files, whereas its clone has copies of them.
"""

import contextlib
import socket
from pathlib import Path

import msgspec

from collect_node.platform.machine import find_volume, list_card_addresses, read_machine_id

MARK_FILE = "upstream.mark"
"""An empty file that is never replaced, so its inode changes only when it is copied."""


class ComputerMarks(msgspec.Struct, frozen=True):
    """What identifies the computer and the data directory of a site.

    `path`: of the data directory. `addresses`: the MAC addresses of the network cards, which a cloned machine gets
    anew.
    `inode`: of `MARK_FILE`. `volume`: the folder that is mounted as the data directory, or as its parent.
    """

    path: str
    machine_id: str
    addresses: frozenset[str]
    inode: int = 0
    host: str = ""
    volume: str = ""

    def is_copy_of(self, other: "ComputerMarks") -> bool:
        """Check whether the files were copied. An image of a whole disk cannot be told from its original."""
        return bool(self.inode and other.inode) and self.inode != other.inode

    def is_same_computer(self, other: "ComputerMarks") -> bool:
        """Check whether the marks are those of the same computer. Network cards may change as long as one stays."""
        has_other_cards = self.addresses and other.addresses and self.addresses.isdisjoint(other.addresses)
        is_other_container = self.is_copy_of(other) and (self.host, self.volume) != (other.host, other.volume)
        is_same_place = (self.path, self.machine_id) == (other.path, other.machine_id)
        return is_same_place and not (has_other_cards or is_other_container)


def read_marks(data: Path) -> ComputerMarks:
    """Describe this computer. What the system does not tell is left empty."""
    data = data.resolve()
    inode = _read_inode(data / MARK_FILE)
    return ComputerMarks(
        str(data), read_machine_id(), list_card_addresses(), inode, socket.gethostname(), find_volume(data)
    )


def _read_inode(path: Path) -> int:
    with contextlib.suppress(OSError):
        path.touch(0o600)
        return path.stat().st_ino
    return 0
