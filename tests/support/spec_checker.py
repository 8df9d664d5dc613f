"""Builds a checker of tasks that knows the installed plugins, and a small task for it."""

from typing import Any

from node.spec.check import SpecChecker
from node.spec.model import SpecContext
from plugins.catalog.registry import Registry

REGISTRY = Registry.from_entry_points()
CSV = {"plugin": "csv", "path": "x.csv"}


def make_checker() -> SpecChecker:
    return SpecChecker(REGISTRY, SpecContext(roots={"default": True}, nodes=frozenset(), secrets=frozenset({"KEY"})))


def make_task(changes: dict[str, Any]) -> dict[str, Any]:
    return {"source": CSV, "sink": {"plugin": "discard"}, **changes}
