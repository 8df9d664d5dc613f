"""The stage that warns if an incremental run appends to a database only because its source cannot tell a key."""

from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.notices import as_warning
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import Batch
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.stage import Stage
from node.execution.pipeline.versions import ID_FIELDS
from node.spec.streams import knows_keys


def appends_for_lack_of_key(info: JobInfo) -> bool:
    """Check whether an incremental run appends only because it has no key, and needs a warning from this stage.

    That is so if a sink would upsert by default, but has neither a key nor a stated mode. It is False if the source
    knows its keys or has several streams, because `choose_stream_settings` warns then.
    """
    job = info.job
    if job.since is None or not job.since.field:
        return False
    # Leave out a replay of dead letters, one of several streams, and a site, which does not know the real sink.
    if job.replay or info.stream_name or info.writes_to_buffer:
        return False
    if knows_keys(info.source_class) or job.since.field.casefold() in ID_FIELDS:  # an edit does not raise an id
        return False
    if job.stream is not None and job.stream.batch_key:  # the plan has said why the sinks do not use that key
        return False

    for index, table in enumerate(info.spec.sink):
        sink = info.get_sink_traits(index)
        if "upsert" in sink.modes and sink.upserts_by_default and not (table.get("mode") or table.get("key")):
            return True
    return False


class KeylessAppendStage(Stage):
    """The stage that warns that edited rows are stored twice, because the sink has no key.

    It warns in each run that has rows. It follows the transforms, because a key names the fields of the sink.
    """

    _has_warned = False

    async def apply(self, batch: Batch) -> Batch:
        if batch.records and not self._has_warned:
            self._has_warned = True
            self.plugins.notices.report(as_warning(self._describe_appends(batch)))
        return batch

    def _describe_appends(self, batch: Batch) -> str:
        fields = {name.casefold(): name for name in list_batch_fields(batch)}
        key = next((fields[name] for name in ID_FIELDS if name in fields), "COLUMN")
        set_key = Phrase("name-key", f'set key = ["{key}"] in the sink', {"key": key})
        set_mode = Phrase("state-append", 'set mode = "append" in the sink')
        return (
            f"the copy has no key, so a row that is edited in the source is stored again; to update it instead, "
            f"{set_key} and {self.plugins.info.suggest_rerun()}; to keep each version, {set_mode}"
        )
