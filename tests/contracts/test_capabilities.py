"""A method of a capability is never ignored silently."""

from typing import Any

import pytest

from collect_node._plugin.base import find_fault, find_undeclared_capability
from collect_node._plugin.capabilities import SINK_CAPABILITIES, SOURCE_CAPABILITIES, list_methods
from collect_node.plugin import Erasable, Plugin, Sink, Source
from plugins.bench import BenchSource
from plugins.catalog.capabilities import INTERNAL_CAPABILITIES
from plugins.catalog.registry import Registry
from plugins.starter.sink import StarterSink

METHODS = [
    (parent, base, capability.__name__, method)
    for parent, base, capabilities in (
        (StarterSink, Sink, SINK_CAPABILITIES),
        (BenchSource, Source, SOURCE_CAPABILITIES),
    )
    for capability in capabilities
    for method in list_methods(capability)
]


@pytest.mark.parametrize(("parent", "base", "capability", "method"), METHODS)
def test_a_method_needs_its_class(parent: type[Plugin], base: type, capability: str, method: str) -> None:
    plugin = type("Mine", (parent,), {method: lambda *_: None})
    assert f"add collect_node.plugin.{capability} to its base classes" in str(find_fault(plugin, base))


@pytest.mark.parametrize(
    ("methods", "fault"),
    [({}, "lacks erase_records"), ({"erase_records": lambda *_: (yield)}, "erase_records must return its result")],
)
def test_a_class_needs_its_methods(methods: dict[str, Any], fault: str) -> None:
    with pytest.raises(ValueError, match=fault):
        Registry().add("sink", "mine", type("Mine", (StarterSink, Erasable), methods))


def test_built_in_sinks_declare_their_internal_capabilities() -> None:
    registry = Registry.from_entry_points()
    for name in registry.list_names("sink"):
        assert find_undeclared_capability(registry.get_sink(name), INTERNAL_CAPABILITIES) is None, name
