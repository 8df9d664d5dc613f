"""Adds the plugins of this folder to the installed ones."""

from importlib.metadata import EntryPoint

from plugins.caller import CALLER, PRINTER
from plugins.catalog.entry_points import read_all_entry_points
from plugins.catalog.registry import Registry


def build_registry() -> Registry:
    """Return the plugins of a copy from or to Python, or to standard output. They are imported on first use."""
    own = [
        EntryPoint(CALLER, "plugins.caller.source:CallerSource", "collect_node.sources"),
        EntryPoint(CALLER, "plugins.caller.sink:CallerSink", "collect_node.sinks"),
        EntryPoint(PRINTER, "plugins.caller.printer:PrinterSink", "collect_node.sinks"),
    ]
    return Registry.from_entry_points([*read_all_entry_points(), *own])
