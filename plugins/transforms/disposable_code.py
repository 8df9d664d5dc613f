"""Gives a function its own global variables for work that may be discarded; see `DisposesState`.

A function may remember rows, for example to drop duplicates. If its results are discarded, it must forget those rows
too. So it runs in a private copy of its modules. That is enough only if the code is *self-contained*: it cannot reach
a file, a server or the variables of a library. The check guards against accidents, and is no sandbox.
"""

import ast
import functools
from collections.abc import Callable
from typing import Any

from collect_node.schema.code import CodeBundle
from plugins.catalog.capabilities import DisposableState
from plugins.transforms.sent_code import BundleImporter, identify_modules, list_own_packages

_STATELESS_LIBRARIES = frozenset({
    "__future__", "abc", "base64", "binascii", "bisect", "calendar", "collections", "contextlib", "copy", "csv",
    "dataclasses", "datetime", "decimal", "difflib", "enum", "fnmatch", "fractions", "functools", "hashlib", "heapq",
    "hmac", "html", "ipaddress", "itertools", "json", "math", "numbers", "operator", "pyarrow", "re", "statistics",
    "string", "struct", "sys", "textwrap", "time", "typing", "unicodedata", "urllib.parse", "uuid", "zlib", "zoneinfo",
})  # fmt: skip
_ESCAPING_NAMES = frozenset({"open", "eval", "exec", "__import__", "__builtins__", "__file__"})
"""With these, code reaches beyond its modules without an `import` statement."""


def is_self_contained(bundle: CodeBundle) -> bool:
    """Check whether the code keeps all its state in its own modules."""
    allowed = _STATELESS_LIBRARIES | list_own_packages(bundle)
    return all(_uses_only(text, allowed) for text in bundle.files.values())


@functools.lru_cache(maxsize=64)
def _uses_only(text: str, packages: frozenset[str]) -> bool:
    try:
        tree = ast.parse(text)
    except (SyntaxError, ValueError, RecursionError):  # the shard's import reports it
        return False

    imported = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Name) and node.id in _ESCAPING_NAMES:
            return False
        if isinstance(node, ast.Import):
            imported += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            imported += [f"{node.module}.{alias.name}" for alias in node.names]

    prefixes = tuple(f"{package}." for package in packages)
    return all(f"{name}.".startswith(prefixes) for name in imported)


def prepare_private_copy(bundle: CodeBundle, state: DisposableState) -> Callable[[], Any]:
    """Return the call that loads the function from modules which live as long as `state`."""
    key = identify_modules(bundle)
    if key not in state.objects:
        state.objects[key] = BundleImporter(bundle)
        state.cleanup.callback(state.objects[key].unload_modules)
    return functools.partial(state.objects[key].load_function, bundle.function)
