"""Locates the internal packages of this installation."""

# ruff: noqa: PTH112, PTH118, PTH120 -- pathlib is slow to import

import os

_PACKAGE_FOLDER = os.path.dirname(os.path.dirname(__file__))
_WHEEL_ROOT = os.path.join(_PACKAGE_FOLDER, "_internal")
INTERNAL_PACKAGES = frozenset({"gossip", "node", "plugins", "sharding", "state", "tui"})
INTERNAL_ROOT = _WHEEL_ROOT if os.path.isdir(_WHEEL_ROOT) else os.path.dirname(_PACKAGE_FOLDER)
"""The folder that holds the internal packages. In an editable install, it is the repository."""
