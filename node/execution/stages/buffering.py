"""The stage of a task at a site, which writes to its node's buffer. The main mesh adds `_site` to each record."""

from collections.abc import Mapping

from msgspec.structs import replace

from collect_node._plugin.changes import PREVIOUS_KEY, UNCHANGED
from collect_node._plugin.context import SITE
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.errors import LogAhead
from collect_node._plugin.tables import is_site_field, rename_reserved_field
from collect_node.plugin import Batch, Permanent, Record, Schema
from node.core.protocol.jobs import AFTER_ALL_TRANSFORMS
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.reserved_names import rename_reserved_fields
from node.execution.pipeline.stage import Stage


class BufferStage(Stage):
    """The stage of a task at a site. It renames a source field `_site`, which the main mesh would overwrite.

    It also tells the node's buffer if the source database has discarded changes that were not read yet.
    """

    async def apply(self, batch: Batch) -> Batch:
        return free_site_field(batch, self.plugins)

    async def recover(self, error: Permanent) -> bool:
        info = self.plugins.info
        ask = self.plugins.process_host.ask
        if isinstance(error, LogAhead) and ask:
            from node.execution.host.buffer_calls import ReportLogGap  # only a site needs it

            await ask(ReportLogGap(info.spec.sink[0]["task"], info.job.generation))
        return False


def free_site_field(batch: Batch, plugins: JobPlugins) -> Batch:
    """Rename the field `_site` of a row batch that a site is about to send, because the main mesh sets that field.

    Raises Permanent if the key of the sink would not name the renamed field.
    """
    # A sink has refused this dead letter, so it was renamed before.
    replay = plugins.info.job.replay
    if replay and replay.count_passed_transforms(batch.end) >= AFTER_ALL_TRANSFORMS - 1:
        return batch

    fields = list_batch_fields(batch)
    names = {name: rename_reserved_field(name, fields) for name in fields if is_site_field(name)}
    if not names:
        return batch

    keys = [batch.schema.key, *(table.get("key") or () for table in plugins.info.spec.sink)]
    is_misnamed = any(rename_reserved_field(name, key) != names[name] for key in keys for name in names.keys() & key)
    is_bound = plugins.info.captures_changes and SITE in batch.schema.key  # each table of a mirror has its own key
    if is_misnamed or (plugins.info.names_site_in_key(batch.stream) and not is_bound):
        name = list(names)[-1]
        raise Permanent(
            f"the source has a field {name}, which the key cannot tell from the name of the site; add the transform "
            f'`fields` with rename = {{ "{name}" = "source_site" }}',
            code="column",
        )

    batch = rename_reserved_fields(batch, names, plugins)
    schema = Schema(batch.schema.fields, tuple(names.get(name, name) for name in batch.schema.key))
    if batch.change is not None and not {PREVIOUS_KEY, UNCHANGED}.isdisjoint(fields):
        return replace(batch, schema=schema, records=[_rename_in_markers(record, names) for record in batch.records])
    return replace(batch, schema=schema)


def _rename_in_markers(record: Record, names: Mapping[str, str]) -> Record:
    """Rename fields in the old key (`PREVIOUS_KEY`) and the list `UNCHANGED` of a change, in place, and return it."""
    if previous := record.get(PREVIOUS_KEY):
        record[PREVIOUS_KEY] = {names.get(name, name): value for name, value in previous.items()}
    if unchanged := record.get(UNCHANGED):
        record[UNCHANGED] = [names.get(name, name) for name in unchanged]
    return record
