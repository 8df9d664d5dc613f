"""Describes an outside plugin to the nodes that lack it.

Any node may hold a task, and must then decide what an edit or a command does to it. That depends on what its plugins
declare: whether a source can be read again, for example, or which options leave the result as it is. A node therefore
announces an *outline* of each outside plugin, from which the others build a *stand-in*: an abstract class with the same
attributes and capabilities. A stand-in has the default methods of its kind. It never checks a task, and never runs.
"""

import enum
import functools
import inspect
import types
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from collect_node._plugin.capabilities import Capability
from collect_node.plugin import Plugin, PluginOptions

Outline = dict[str, Any]
"""The class attributes that differ from their defaults, as plain values, and the names of the capabilities."""

_CAPABILITIES_KEY = "capabilities"


@functools.cache
def outline_plugin(plugin: type[Plugin], base: type[Plugin]) -> Outline:
    """Build the outline of a plugin. `base` is `Source`, `Sink` or `Transform`."""
    capabilities = _map_capabilities()
    outline: Outline = {_CAPABILITIES_KEY: [each.__name__ for each in plugin.__mro__ if each in capabilities.values()]}
    defaults = _map_defaults(base)
    for name, value in inspect.getmembers(plugin):
        if name not in defaults or value == defaults[name]:
            continue
        if isinstance(value, set | frozenset):
            outline[name] = sorted(map(str, value))
        elif isinstance(value, list | tuple):
            outline[name] = list(map(str, value))
        elif isinstance(value, enum.Enum):
            outline[name] = value.value
        elif isinstance(value, int):
            outline[name] = value
    return outline


def build_stand_in(base: type[Plugin], outline: Mapping[str, Any], option_names: Collection[str]) -> type[Plugin]:
    """Build the class that stands for a plugin of another node.

    Args:
        base: `Source`, `Sink` or `Transform`.
        outline: What the other node has announced. Names that this version does not know are ignored.
        option_names: The options of the plugin. The stand-in accepts any value for them.

    Raises:
        TypeError: An attribute has a value of the wrong type.
        ValueError: An attribute has a value that this version does not know.

    """
    top_level = [name for name in option_names if "." not in name]
    fields = {f"option_{index}": name for index, name in enumerate(top_level)}  # a name need not be an identifier
    options = msgspec.defstruct(
        "Options", [(field, Any, None) for field in fields], bases=(PluginOptions,), rename=fields
    )

    defaults = _map_defaults(base)
    attributes = {name: type(default)(outline[name]) for name, default in defaults.items() if name in outline}
    known = _map_capabilities()
    capabilities = [known[name] for name in outline.get(_CAPABILITIES_KEY, ()) if name in known]
    return types.new_class(
        "StandIn", (base, *capabilities), exec_body=lambda namespace: namespace.update(attributes, Options=options)
    )


def _map_defaults(base: type[Plugin]) -> dict[str, Any]:
    """Return the class attributes by which a plugin of this kind declares its behaviour, with their defaults."""
    attributes = {name: value for name, value in inspect.getmembers(base) if not name.startswith("_")}
    return {name: value for name, value in attributes.items() if isinstance(value, int | frozenset | tuple | enum.Enum)}


def _map_capabilities() -> dict[str, type[Capability]]:
    """Return the capabilities that a stand-in can have, by name. The node calls methods on the class of the others."""
    return {
        capability.__name__: capability
        for capability in Capability.__subclasses__()
        if not any(isinstance(member, classmethod | staticmethod) for member in vars(capability).values())
    }
