"""Changes the context that a test hands to a built-in plugin."""

from typing import Any

from msgspec.structs import replace

from collect_node._plugin.context import InternalContext, replace_internal
from collect_node.plugin import PluginContext


def change_context(context: PluginContext, **changes: Any) -> PluginContext:
    """Return a copy of a context with other values in some fields, whether these are public or internal."""
    internal = {name: value for name, value in changes.items() if name in InternalContext.__struct_fields__}
    public = {name: value for name, value in changes.items() if name not in internal}
    return replace_internal(replace(context, **public), **internal)
