"""The stage that keeps the message of an API from replacing rows that have other fields, or from joining them.

`{"code": 1, "msg": "请求太快"}` may be an error, or the whole answer of a small API, and its words do not tell which.
The earlier result does: a source that has always sent such a record has left rows with the same fields.
"""

import contextlib
from collections.abc import Mapping
from typing import Any

from collect_node._plugin.copies import ALL_ROWS, CopyContext
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.outcomes import STRAY_ROW
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Batch, Comparable, Permanent, Record
from node.execution.host.job_info import JobInfo, replaces_rows
from node.execution.host.records import list_first_records
from node.execution.pipeline.stage import ReadRowBatch, Stage
from node.spec.streams import has_placeholder
from plugins.catalog.traits import TRAITS, is_download
from plugins.files.outputs import remove_work_folders
from plugins.shared.records.status_envelopes import read_envelope_with_detail, read_status_envelope
from plugins.shared.tables.names import INTERNAL_PREFIX

MAX_MESSAGE_FIELDS = 5
"""The most fields that a record may have to be taken for a message although its field names are unknown."""
_ADDED_PREFIXES = (INTERNAL_PREFIX, "_target", "_site")


def may_store_message(info: JobInfo) -> bool:
    """Check whether the run reads from an HTTP server, and its sinks may have rows of an earlier run."""
    reads_responses = TRAITS[info.source].is_api or is_download(info.spec.source)
    has_no_earlier_rows = info.job.is_first_run and not info.job.run_policy.keeps_state_in_sink
    is_declared_data = info.spec.expect.records == 1
    return reads_responses and not (info.job.replay or has_no_earlier_rows or is_declared_data)


class LoneMessageStage(Stage):
    """The stage that fails a run if its first record looks like an API's message and differs from the stored rows.

    It comes after the transforms, because the stored rows have passed them too.
    """

    _is_named_message = False
    _may_be_message = False

    async def read(self, read_next: ReadRowBatch) -> Batch:
        batch = await read_next()
        self._is_named_message = False
        self._may_be_message = False

        is_first = not (self.progress.has_read_records or self.plugins.info.job.resume)
        # Each line of a list has its own response, so all of them may be messages.
        is_lone = len(batch.records) == 1 or self.plugins.info.spec.has_one_result
        if is_first and is_lone and batch.records:
            records = [self._select_own_fields(record) for record in list_first_records(batch.records, 100)]
            self._is_named_message = all(map(_is_named_message, records))
            self._may_be_message = self._is_named_message or all(map(_has_form_of_message, records))
        return batch

    def _select_own_fields(self, record: Record) -> Record:
        """Return the fields that come from the response."""
        added = self.plugins.info.spec.source.get("add_fields", ())
        return {
            name: value for name, value in record.items() if name not in added and not name.startswith(_ADDED_PREFIXES)
        }

    async def apply(self, batch: Batch) -> Batch:
        if not (self._may_be_message and batch.records):
            return batch
        info = self.plugins.info
        fields = _fold_names(self._select_own_fields(dict.fromkeys(list_batch_fields(batch))))

        for index in range(len(info.spec.sink)):
            stored = await self._read_stored_fields(index)
            # An append destroys nothing, and others may have added columns to its table.
            differs = self._has_other_shape(fields, stored) if replaces_rows(info, index) else fields.isdisjoint(stored)
            if stored and differs:
                self.plugins.notices.report(
                    STRAY_ROW.attach(
                        f"the response looks like an error message: it has the fields {', '.join(sorted(fields))}, "
                        "which differ from those of the stored rows",
                        ("run it again. If the response is data, ", SetOption("expect.records", 1)),
                    )
                )
        return batch

    def _has_other_shape(self, fields: set[str], stored: set[str]) -> bool:
        """Check whether a record's fields differ from the stored ones by more than some added or missing fields."""
        if self._is_named_message:  # rows may have a `code` or a `status` of their own
            return not (fields <= stored or stored <= fields) or len(stored) > 2 * len(fields)
        return fields.isdisjoint(stored)

    async def _read_stored_fields(self, index: int) -> set[str]:
        """Return the case-folded fields of the sink's first row batch; empty if there is none or it cannot be read."""
        info = self.plugins.info
        table = info.spec.sink[index]
        if has_placeholder(table) or not info.get_sink_traits(index).has(Comparable):
            return set()

        # `collect copy` builds a single file in a work folder, and the earlier result is the file that it replaces.
        path = str(table.get("path", ""))
        destination = remove_work_folders(path)
        if destination == path:
            opened = self.plugins.open_sink(index)
        else:
            opened = self.plugins.open_sink_table(table | {"path": destination})

        copy = CopyContext(task=info.job.key.task, stream=info.stream_name)
        async with opened as sink:
            if not isinstance(sink, Comparable):
                return set()
            try:
                await sink.describe_copy(copy)
            except Permanent as error:
                if error.code != "not-comparable":
                    raise
                return set()
            async with contextlib.aclosing(sink.read_copy(copy, ALL_ROWS)) as batches:
                async for stored in batches:
                    if stored.records:
                        return _fold_names(self._select_own_fields(dict.fromkeys(list_batch_fields(stored))))
        return set()


def _is_named_message(record: Mapping[str, Any]) -> bool:
    return (read_status_envelope(record) or read_envelope_with_detail(record)) is not None


def _has_form_of_message(record: Mapping[str, Any]) -> bool:
    """Check whether a record could be an API's message: it has only a few fields, and no nested values."""
    is_flat = not any(value and isinstance(value, list | dict) for value in record.values())
    return is_flat and 0 < len(record) <= MAX_MESSAGE_FIELDS


def _fold_names(fields: Mapping[str, Any]) -> set[str]:
    return {name.casefold() for name in fields}
