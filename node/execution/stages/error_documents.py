"""The stage that keeps an error page or an error message from replacing rows; see `checks.empty_input`."""

import re

from msgspec.structs import replace

from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Batch, Record, Rejected
from node.execution.host.job_info import JobInfo, replaces_rows
from node.execution.host.records import list_first_records
from node.execution.pipeline.stage import ReadRowBatch, Stage
from plugins.catalog.traits import TRAITS
from plugins.shared.records.error_messages import may_be_error_message
from plugins.shared.records.status_envelopes import read_status_envelope

_DOCUMENT_START = re.compile(
    r"\s*(<(!doctype|html|head|body|title|h1|\?xml|error)\b|[{\[]\s*$|(http\S* )?[45]\d\d[ :-]+"
    r"(bad |unauthori|forbidden|not found|too many|internal server|service (temporarily )?unavailable|gateway time))",
    re.IGNORECASE,
)
"""Matches the name of a column if a web page, an XML or JSON document, or an HTTP status line was read as CSV."""


class ErrorDocumentStage(Stage):
    """The stage that rejects the rows of an error page or an error message that the source has taken for data."""

    async def read(self, read_next: ReadRowBatch) -> Batch:
        batch = await read_next()
        info = self.plugins.info
        is_first = self.source.position is None or not (self.progress.has_read_records or info.job.resume)
        return reject_error_document(info, batch, is_first=is_first) if batch.records else batch


def may_replace_by_document(info: JobInfo) -> bool:
    """Check whether the run replaces rows, and its source could take an error page or message for data."""
    replaces = any(replaces_rows(info, index) for index in range(len(info.spec.sink)))
    return replaces and not (info.job.replay or info.source_class.reads_tables)


def reject_error_document(info: JobInfo, batch: Batch, *, is_first: bool) -> Batch:
    """Return the row batch with the records of an error page or an error message moved to `rejected`.

    Such a record is dropped instead if it has no value, as `{}`. `is_first` says that the shard has not read any
    records before this row batch.
    """
    (first,) = list_first_records(batch.records, 1)
    column = next(filter(_DOCUMENT_START.match, map(str, first)), None)
    # An error message is the only record of its input. With `expect.records = 1`, the user has declared that to be
    # data.
    is_message = is_first and len(batch.records) == 1 and info.spec.expect.records != 1 and _is_message(info, first)
    if column is None and not is_message:
        return batch

    if column is None and all(value is None for value in first.values()):  # such as `{}`
        return replace(batch, records=[])
    if column is None:
        reason = f"the input is an error message; if it is data, {SetOption('expect.records', 1)}"
        return replace(batch, records=[], rejected=[*batch.rejected, Rejected(first, reason, "error-document")])

    reason = "the input is a web page or another document, not a table"
    records = list_first_records(batch.records, len(batch.records))
    # A document that was read as CSV has its first line as the name of a column, and its other lines in that column.
    rejected = [Rejected(record, reason, "error-document") for record in records if record.get(column) is not None]
    kept = [record for record in records if record.get(column) is None and any(record.values())]
    return replace(batch, records=kept, rejected=[*batch.rejected, *rejected])


def _is_message(info: JobInfo, record: Record) -> bool:
    if may_be_error_message(record):
        return True
    # The source `http` has judged its envelopes itself, and knows the rules of the task.
    envelope = None if TRAITS[info.source].is_api else read_status_envelope(record)
    return envelope is not None and envelope.has_data_field
