"""The stage that keeps the message of an API from replacing rows that have other fields, or from joining them.

`{"code": 1, "msg": "请求太快"}` may be an error, or the whole answer of a small API, and its words do not tell which.
The earlier result does: a source that has always sent such a record has left rows with the same fields.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any

from collect_node._plugin.copies import ALL_ROWS, CopyContext
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.outcomes import STRAY_ROW
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Batch, CollectError, Comparable, Permanent, Record
from node.execution.host.job_info import JobInfo, replaces_rows
from node.execution.host.plugins import JobPlugins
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


def list_judged_sinks(info: JobInfo) -> list[int]:
    """List the sinks that may have rows with which an answer of an HTTP server can be compared."""
    reads_responses = TRAITS[info.source].is_api or is_download(info.spec.source)
    is_declared_data = info.spec.expect.records == 1
    if not reads_responses or info.job.replay or is_declared_data:
        return []
    indexes = range(len(info.spec.sink))
    has_no_own_rows = info.job.is_first_run and not info.job.run_policy.keeps_state_in_sink
    return [index for index in indexes if not has_no_own_rows or _may_join_table(info, index)]


def _may_join_table(info: JobInfo, index: int) -> bool:
    """Check whether a first run may append to the columns of other tasks. A key would be a shared column."""
    return info.get_sink_traits(index).typed and not (replaces_rows(info, index) or info.spec.sink[index].get("key"))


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

        info = self.plugins.info
        if not (self.progress.has_read_records or info.job.resume):
            records = _list_lone_records(info, batch)
            self._is_named_message = bool(records) and all(map(_is_named_message, records))
            self._may_be_message = _may_be_message(info, batch)
        return batch

    async def apply(self, batch: Batch) -> Batch:
        if not (self._may_be_message and batch.records):
            return batch
        info = self.plugins.info
        fields = _list_own_fields(info, batch)

        for index in list_judged_sinks(info):
            stored = await _read_stored_fields(self.plugins, index)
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


class StoredFields:
    """The fields of the table to which the small tasks of a shape append, as far as they were read."""

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self._fields = set[str]()
        self._is_readable = True
        self._reads = 0
        self._reading = asyncio.Lock()

    async def admits_rows(self, read: Batch, transformed: Batch) -> bool:
        """Check that `LoneMessageStage` would have no doubt about the first rows of a task."""
        info = self._plugins.info
        fields = _list_own_fields(info, transformed)
        if not (transformed.records and fields.isdisjoint(self._fields) and _may_be_message(info, read)):
            return True

        reads = self._reads
        async with self._reading:
            if reads == self._reads:  # the tasks that wait together share one read
                await self._read_fields()
        return self._is_readable and not (self._fields and fields.isdisjoint(self._fields))

    async def _read_fields(self) -> None:
        self._is_readable = False
        with contextlib.suppress(CollectError):  # the job of each task meets the same error, and reports it
            self._fields = await _read_stored_fields(self._plugins, 0)
            self._is_readable = True
        self._reads += 1


def _may_be_message(info: JobInfo, batch: Batch) -> bool:
    """Check whether the first row batch of a source has only what could be the message of an API."""
    records = _list_lone_records(info, batch)
    return bool(records) and (all(map(_has_form_of_message, records)) or all(map(_is_named_message, records)))


def _list_lone_records(info: JobInfo, batch: Batch) -> list[Record]:
    # Each line of a list has its own response, so all of them may be messages.
    if len(batch.records) != 1 and not info.spec.has_one_result:
        return []
    return [_select_own_fields(info, record) for record in list_first_records(batch.records, 100)]


def _select_own_fields(info: JobInfo, record: Record) -> Record:
    """Return the fields that come from the response."""
    added = info.spec.source.get("add_fields", ())
    return {name: value for name, value in record.items() if name not in added and not name.startswith(_ADDED_PREFIXES)}


def _list_own_fields(info: JobInfo, batch: Batch) -> set[str]:
    """Return the case-folded names of the fields that come from the response."""
    return set(map(str.casefold, _select_own_fields(info, dict.fromkeys(list_batch_fields(batch)))))


async def _read_stored_fields(plugins: JobPlugins, index: int) -> set[str]:
    """Return the case-folded fields of the sink's first row batch; empty if there is none or it cannot be read."""
    info = plugins.info
    table = info.spec.sink[index]
    if has_placeholder(table) or not info.get_sink_traits(index).has(Comparable):
        return set()

    # `collect copy` builds a single file in a work folder, and the earlier result is the file that it replaces.
    path = str(table.get("path", ""))
    destination = remove_work_folders(path)
    is_in_place = destination == path
    opened = plugins.open_sink(index) if is_in_place else plugins.open_sink_table(table | {"path": destination})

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
                    return _list_own_fields(info, stored)
    return set()


def _is_named_message(record: Mapping[str, Any]) -> bool:
    return (read_status_envelope(record) or read_envelope_with_detail(record)) is not None


def _has_form_of_message(record: Mapping[str, Any]) -> bool:
    """Check whether a record could be an API's message: it has only a few fields, and no nested values."""
    is_flat = not any(value and isinstance(value, list | dict) for value in record.values())
    return is_flat and 0 < len(record) <= MAX_MESSAGE_FIELDS
