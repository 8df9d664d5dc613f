"""Starts the commands and the helper processes, so that they find this installation's own packages first.

The internal packages have common names, such as `plugins` and `state`. The wheel keeps them in the folder `_internal`,
where they hide no module of a user. `sys.path` stays as it is, so all other modules are found as usual.

A helper process is started with `python -P -m collect_node.launcher MODULE [ARGUMENTS]`.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec, PathFinder

from collect_node.platform.installation import INTERNAL_PACKAGES, INTERNAL_ROOT


class _InternalFinder:
    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        return PathFinder.find_spec(name, [INTERNAL_ROOT]) if name in INTERNAL_PACKAGES else None


def expose_internal_packages() -> None:
    """Let this process import the internal packages. The tests of an SQL dialect need that for `plugins.sql`."""
    sys.meta_path.insert(0, _InternalFinder())


def _run_main(module: str) -> None:
    expose_internal_packages()
    sys.exit(importlib.import_module(module).main())


def run_cli() -> None:
    """Run the command `collect`."""
    _run_main("node.commands.cli")


def run_node() -> None:
    """Run the command `collect-node`."""
    _run_main("node.__main__")


if __name__ == "__main__":
    _run_main(sys.argv.pop(1))
