"""The stage that tells the user the local time of `incremental.start` on a source server that is not in UTC."""

import datetime as dt

from collect_node._plugin.time_zones import UTC, load_zone, normalize_zone, to_local_time
from collect_node.plugin import Batch
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.stage import Stage
from plugins.catalog.capabilities import HasTimeZone


def reads_from_start(info: JobInfo) -> bool:
    """Check whether the job reads a server with a time zone from `incremental.start`, as a first run does."""
    section = info.spec.incremental
    since = info.job.since
    if section is None or section.start is None or since is None:
        return False
    return since.value == section.start and issubclass(info.source_class, HasTimeZone)


class StartZoneStage(Stage):
    """The stage that adds a note with the local time at which `incremental.start` lies on the server.

    A start without an offset is in UTC, although the same text in a filter is in the zone of the server.
    """

    _has_zoned_cursor = False

    async def apply(self, batch: Batch) -> Batch:
        since = self.plugins.info.job.since
        assert since is not None
        field = batch.schema.index_fields().get(since.field)
        self._has_zoned_cursor |= field is not None and field.type.kind == "timestamp"
        return batch

    def on_source_end(self) -> None:
        info = self.plugins.info
        since = info.job.since
        assert since is not None
        zone = normalize_zone(info.spec.data_timezone or "") or self.plugins.source_server.zone or UTC
        if zone == UTC or not self._has_zoned_cursor:
            return

        local = to_local_time(since.value, zone)
        if not isinstance(local, dt.datetime):
            return
        start = local.replace(tzinfo=load_zone(zone))
        midnight = dt.datetime.combine(start, dt.time(), start.tzinfo)
        # The stored spec has the start in UTC, however it was written. Local midnight shows that it had an offset.
        if start.utcoffset() and start != midnight:
            self.plugins.notices.add_task_note(
                f"reading begins at {start.isoformat()} in the time zone {zone}: incremental.start is taken as UTC "
                f"unless it has an offset, as in {midnight.isoformat()}"
            )
