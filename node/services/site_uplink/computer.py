"""Tells whether the data directory of a site is still where it last ran, or was moved or copied elsewhere.

The name of the host and its virtual network interfaces do not count, because each new container has others.
"""

import contextlib
from pathlib import Path

import msgspec

_MACHINE_ID = Path("/etc/machine-id")
_INTERFACES = Path("/sys/class/net")


class ComputerMarks(msgspec.Struct, frozen=True):
    """`path`: of the data directory. `addresses`: those of the network cards, which a cloned machine gets anew."""

    path: str
    machine_id: str
    addresses: frozenset[str]

    def is_same_computer(self, other: "ComputerMarks") -> bool:
        """A network card may be added or removed, as long as one stays."""
        has_other_cards = self.addresses and other.addresses and self.addresses.isdisjoint(other.addresses)
        return (self.path, self.machine_id) == (other.path, other.machine_id) and not has_other_cards


def read_marks(data: Path) -> ComputerMarks:
    """Describe this computer. What the system does not tell is left empty."""
    cards = [device.parent for device in _INTERFACES.glob("*/device")]
    permanent = [card for card in cards if _read_text(card / "addr_assign_type") == "0"]
    addresses = frozenset(filter(None, (_read_text(card / "address") for card in permanent)))
    return ComputerMarks(str(data.resolve()), _read_text(_MACHINE_ID), addresses)


def _read_text(path: Path) -> str:
    with contextlib.suppress(OSError, UnicodeError):
        return path.read_text().strip()
    return ""
