"""The stage that stops an incremental run which would store an edited row again, because its source cannot tell a key.

Such a run appends. That is right for a feed of events, so it needs evidence: an id that the table has exactly once, as
it has every id, comes again.
"""

import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from collect_node._data.values import to_json_value
from collect_node._plugin.copies import ALL_ROWS, CopyContext, RowSelection
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.outcomes import EDITED_ROW
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import Batch, Comparable, Permanent
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.stage import Stage
from node.execution.pipeline.versions import ID_FIELDS, list_values, spell_names
from node.spec.streams import knows_keys
from plugins.shared.tables.scopes import add_scope_to_key


def find_keyless_table(info: JobInfo) -> int | None:
    """Return the index of the first sink to which a later incremental run appends only because it has no key.

    Such a sink would upsert by default, but has neither a key nor a stated mode. The result is None if the source knows
    its keys or has several streams, because `choose_stream_settings` warns then.
    """
    job = info.job
    if job.since is None or job.cursor is None or EDITED_ROW.kind in info.spec.expect.dismissed:
        return None
    # Leave out a replay of dead letters, one of several streams, and a site, which does not know the real sink.
    if job.replay or info.stream_name or info.writes_to_buffer:
        return None
    if knows_keys(info.source_class) or job.since.field.casefold() in ID_FIELDS:  # an edit does not raise an id
        return None
    if job.stream is not None and job.stream.batch_key:  # the plan has said why the sinks do not use that key
        return None

    for index, table in enumerate(info.spec.sink):
        sink = info.get_sink_traits(index)
        if "upsert" in sink.modes and sink.upserts_by_default and not (table.get("mode") or table.get("key")):
            return index if sink.has(Comparable) else None
    return None


class KeylessAppendStage(Stage):
    """The stage that looks up the ids of each row batch. It follows the transforms, as the stored rows have."""

    _has_unique_ids = True
    """False once the table has shown that its ids identify no row."""
    _all_ids: set[str] | None = None
    """The ids of the table, if it has been read whole."""

    async def apply(self, batch: Batch) -> Batch:
        # A batch that a sink has committed is read again only for its counts, or for another sink.
        is_new = self.sinks.last_sink_active and self.progress.is_first_pass
        if not (batch.records and is_new and self._has_unique_ids):
            return batch

        fields = {name.casefold(): name for name in list_batch_fields(batch)}
        name = next((fields[name] for name in ID_FIELDS if name in fields), "")
        ids = _list_ids(batch, name) if name else []
        if ids and await self._is_any_stored(name, ids) and self._has_unique_ids:
            set_key = Phrase("name-key", f'set key = ["{name}"] in the sink', {"key": name})
            set_mode = Phrase("state-append", 'set mode = "append" in the sink')
            has_parents = "parent" in self.plugins.info.spec.source
            caveat = f" (if each parent has its own {name}, the key needs the parent's too)" if has_parents else ""
            self.plugins.notices.report(
                EDITED_ROW.attach(
                    f"the copy has no key, and a row whose {name} it already has would be stored again",
                    ("to update such rows, ", set_key, f"{caveat} and ", self.plugins.info.suggest_rerun(),
                     "; to keep each version, ", set_mode),
                )
            )  # fmt: skip
        return batch

    async def _is_any_stored(self, name: str, ids: Sequence[Any]) -> bool:
        """Check whether the table has one of these ids. If so, `_has_unique_ids` is settled too."""
        index = find_keyless_table(self.plugins.info)
        assert index is not None
        wanted = set(map(str, ids))
        if self._all_ids is not None:
            return not wanted.isdisjoint(self._all_ids)

        info = self.plugins.info
        key = add_scope_to_key([name], info.scope.column) if info.scope else [name]
        keys = [[info.scope.value, value] if info.scope else [value] for value in ids]
        copy = CopyContext(task=info.job.key.task, stream=info.stream, key=key, mode="append")
        async with self.plugins.open_sink(index) as sink:
            assert isinstance(sink, Comparable)
            try:
                described = await sink.describe_copy(copy)
            except Permanent as error:
                if error.code != "not-comparable":
                    raise
                self._has_unique_ids = False
                return False

            if described.seeks:
                stored_ids = await self._read_ids(sink.read_copy(copy, RowSelection(keys=keys)), name)
                if wanted.isdisjoint(stored_ids) or not self._has_unique_ids:
                    return False
            self._all_ids = await self._read_ids(sink.read_copy(copy, ALL_ROWS), name)
            return not wanted.isdisjoint(self._all_ids)

    async def _read_ids(self, batches: AsyncGenerator[Batch, None], name: str) -> set[str]:
        """Return the ids of stored rows as text. It stops at the first one that occurs twice."""
        stored_ids = set[str]()
        async with contextlib.aclosing(batches):
            async for stored in batches:
                ids = _list_ids(stored, *spell_names(stored, [name]))
                expected = len(stored_ids) + len(ids)
                stored_ids.update(map(str, ids))
                if len(stored_ids) < expected:
                    self._has_unique_ids = False
                    break
        return stored_ids


def _list_ids(batch: Batch, name: str) -> list[Any]:
    values = map(to_json_value, list_values(batch.records, name))
    return [value for value in values if isinstance(value, int | str)]
