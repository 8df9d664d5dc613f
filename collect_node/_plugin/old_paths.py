"""Lets plugins import the modules of this package under the names that they had in version 3.4.0.

The guide of that version told authors to import from modules such as `collect_node.plugin.exact_json`. Such an import
gives the very module that is now `collect_node._plugin.exact_json`, so each class exists only once.
"""

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

_OLD_PACKAGE = "collect_node.plugin"


def install_importer() -> None:
    """Make the old names importable. The importer comes last, so it sees only the names that no file has."""
    sys.meta_path.append(_OldPathImporter())


class _OldPathImporter:
    """A finder and a loader for `sys.meta_path`."""

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of an old name; None for any other name."""
        package, _, module = name.rpartition(".")
        if package != _OLD_PACKAGE:
            return None
        new_name = f"{__package__}.{module}"
        if importlib.util.find_spec(new_name) is None:
            return None
        return ModuleSpec(name, self, loader_state=new_name)  # type: ignore[arg-type]  # importlib.abc loads slowly

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Put the module with the new name in the place of the empty one. The import returns what is in that place."""
        assert module.__spec__ is not None
        sys.modules[module.__name__] = importlib.import_module(module.__spec__.loader_state)
