"""The stage of a site, whose records get the field `_site` from the main mesh."""

from collect_node.plugin import (
    Batch,
)
from node.execution.pipeline.reserved_names import free_site_field
from node.execution.pipeline.stage import Stage


class SiteFieldStage(Stage):
    """The stage that renames a field `_site` of the source."""

    async def apply(self, batch: Batch) -> Batch:
        return free_site_field(batch, self.plugins)
