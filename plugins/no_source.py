"""Stands in for the source of a task of steps alone, so that code which asks what a source can do needs no guard."""

from collections.abc import AsyncIterator

from collect_node.plugin import Batch, CollectContext, Permanent, PluginOptions, Source

NO_ROWS = "the task has only steps, so it has no rows"


class NoSource(Source[PluginOptions]):
    """Has no capabilities, and is never read."""

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:  # noqa: ARG002 -- the contract names it
        raise Permanent(NO_ROWS, code="spec")
