"""Loads the parts that a feature adds to the engine: a kind of job, a sink, a check or the calls of its workers.

A feature is a package that maps names to `module:attribute` in its `EXTENSIONS`, as entry points do. It may import the
engine, but the engine does not import it. So its code is loaded only when a task uses it.
"""

import functools
import pkgutil
from typing import Any

FEATURES = ("node.diff", "node.sites", "node.targets")


@functools.cache
def list_extensions() -> dict[str, str]:
    return {name: path for feature in FEATURES for name, path in pkgutil.resolve_name(f"{feature}:EXTENSIONS").items()}


@functools.cache
def load_extension(name: str) -> Any:
    """Import and return the part with this name. Raises KeyError if no feature has registered it."""
    return pkgutil.resolve_name(list_extensions()[name])
