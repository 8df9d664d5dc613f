"""Names the modules of the users' functions, so that another interpreter can import them by that name.

A worker may hold several versions of `work.py`, so none can simply be called `work`. But a process pool with `spawn` or
`forkserver` sends only the name of a function's module, and `sys.path`. The name therefore makes the module a member of
this one, and says which of the files on the path it is.
"""

import hashlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path

__path__: list[str] = []


def name_module(file: Path, number: int) -> str:
    """Return the name for a file whose folder is on `sys.path`. `number` tells its copies in this process apart."""
    return f"{__name__}.m{_hash_path(file)}_{number}"


def _hash_path(file: Path) -> str:
    return hashlib.blake2b(bytes(file), digest_size=6).hexdigest()


class _FileFinder:
    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if not name.startswith(f"{__name__}."):
            return None
        for folder in reversed(sys.path):  # the folders of users come last
            for file in Path(folder).glob("*.py"):
                if name.startswith(f"{__name__}.m{_hash_path(file)}_"):
                    return importlib.util.spec_from_file_location(name, file)
        return None


sys.meta_path.append(_FileFinder())
