"""Declares the source of a task whose targets are written as one result.

Its implementation is built on the engine; see `node.features.targets.one_result.source`. So the engine knows only this
class, and gets an instance from `PluginHost.create_targets_source`.
"""

from collect_node.plugin import PluginOptions, Source


class OneResultSource(Source[PluginOptions]):
    """The rows of all targets of a task."""

    sharded = True
    describes_streams = True
    deterministic = False
    limits_own_rate = True
    counted_positions = True
