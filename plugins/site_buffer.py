"""Stands for a sink of the main mesh in the task of a site.

How a run is planned depends on what its sink can do, and a site may not even have that plugin. So the options of the
stand-in carry its `SinkTraits`. No package registers it. The records go to `node.execution.host.buffer_sink`, which
takes them only from the tasks that the main mesh has assigned.
"""

from collect_node._plugin.traits import SinkTraits
from collect_node.plugin import PluginOptions, Sink


class SiteBufferOptions(PluginOptions, kw_only=True):
    """The fields of the `Assignment` and of its sink. The task starts over if one of them changes."""

    task: str
    created_ms: int
    site: str = ""
    generation: int = 0
    traits: SinkTraits = SinkTraits()
    deletes_rows: bool = False
    keeps_rows: bool = False


class SiteBufferSink(Sink[SiteBufferOptions]):
    """A sink of the main mesh. It is never instantiated."""
