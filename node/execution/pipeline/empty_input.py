"""Keeps a run from replacing rows by nothing, because its input is empty, is an error document, or was rejected.

A failed export looks like an empty one, so only a source that `reads_tables` is believed to be empty. For all other
sources, the user says so with `expect.records = 0`. A run that only appends or upserts destroys nothing, and goes on.

The check runs just before a run or one of its streams is published, and only if it has no records. It asks the sink
whether there are rows to lose, so it also holds for a task without a history, such as that of `collect copy`.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Batch, Permanent, Record, Rejected, Verifiable
from collect_node.plurals import format_count
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import JobCounts
from node.execution.host.facts import JobFacts
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import list_first_records
from node.spec.effective import deletes_rows
from node.spec.streams import has_placeholder
from plugins.registry import PluginRegistry

EMPTY_INPUT = "empty-input"
"""The code of the error."""
_DOCUMENT_START = re.compile(
    r"\s*(<(!doctype|html|head|body|title|h1|\?xml|error)\b|[{\[]\s*$|(http\S* )?[45]\d\d[ :-]+"
    r"(bad |unauthori|forbidden|not found|too many|internal server|service (temporarily )?unavailable|gateway time))",
    re.IGNORECASE,
)
"""Matches the name of a column if a web page, an XML or JSON document, or an HTTP status line was read as CSV."""
_NOT_A_LETTER = re.compile(r"[^a-z]")
_ERROR_KEYS = frozenset({"error", "errors", "errormessage", "errordescription", "exception", "fault"})
_MESSAGE_KEYS = frozenset({"message", "msg", "detail", "details", "description", "reason", "title", "code", "status"})
_ENVELOPE_KEYS = frozenset({
    "data", "documentationurl", "errorcode", "hostid", "instance", "ok", "path", "requestid", "resource", "result",
    "statuscode", "success", "timestamp", "traceid", "type",
})  # fmt: skip
_ERROR_TEXT = re.compile(
    r"^[45]\d\d$|error|fail|denied|forbidden|unauthori[sz]ed|authenticat|credentials|not found|no ?such|invalid|expired"
    r"|rate limit|too many|exceeded|unavailable|maintenance|timed? ?out|bad (request|gateway)|try again",
    re.IGNORECASE,
)


def trusts_empty_input(spec: TaskSpec, registry: PluginRegistry) -> bool:
    """Check whether an input without rows means that the source has none."""
    return spec.expect.records == 0 or registry.get_source(spec.source["plugin"]).reads_tables


def explain_empty_result(spec: TaskSpec, registry: PluginRegistry, counts: JobCounts) -> str:
    """Say why a result with these counts must not replace earlier rows; "" if it may."""
    if counts.written:
        return ""
    if counts.dead:
        return (
            f"no row is usable ({format_count(counts.dead, 'row')} rejected), so the earlier result stays; "
            "the dead letters give the reasons. Correct the input, and run it again"
        )
    if counts.skipped or trusts_empty_input(spec, registry):
        return ""
    return (
        "the input is empty, so the earlier result stays. Correct the input and run it again, or "
        "set expect.records = 0 if it may be empty"
    )


async def refuse_empty_result(plugins: JobPlugins, counts: JobCounts) -> None:
    """Raise Permanent if publishing the run would replace rows by nothing. `counts`: those of the run or its stream."""
    if counts.written or plugins.facts.job.letters:
        return
    reason = explain_empty_result(plugins.facts.spec, plugins.facts.registry, counts)
    if not reason:
        return
    for index in range(len(plugins.facts.spec.sink)):
        if await _would_lose_rows(plugins, index):
            raise Permanent(reason, code=EMPTY_INPUT)


async def _would_lose_rows(plugins: JobPlugins, index: int) -> bool:
    facts = plugins.facts
    job = facts.job
    table = facts.spec.sink[index]
    sink = facts.get_sink_traits(index)
    replaces = replaces_rows(facts, index)
    begins_generation = job.generation > 0 and job.past is not None and not job.past.last_run
    if "replace" not in sink.modes or facts.captures_changes or not (replaces or begins_generation):
        return False
    if not sink.has(Verifiable) or has_placeholder(table):  # it cannot be asked, as at a site
        # A site that was installed again has no history, and is told to take over what the main mesh has.
        return job.had_records or bool(facts.writes_to_buffer and job.past and job.past.accept_sink)
    content = await plugins.read_sink_content(index)
    return content.has_records and (replaces or content.history.generation < job.generation)


def replaces_rows(facts: JobFacts, index: int) -> bool:
    """Check whether the run removes the rows that it has not seen: it replaces, sweeps or refreshes."""
    table = facts.spec.sink[index]
    if not facts.job.replaces or "replace" not in facts.get_sink_traits(index).modes:
        return False
    return facts.job.mode != "full" or table.get("mode") not in ("append", "upsert") or deletes_rows(table)


def reject_error_document(facts: JobFacts, batch: Batch, *, is_first: bool) -> Batch:
    """Turn an error document into rejected rows if it would replace data. `is_first`: the shard has no records yet."""
    if not batch.records or not facts.job.replaces or facts.job.letters:
        return batch
    if not any(replaces_rows(facts, index) for index in range(len(facts.spec.sink))):
        return batch
    if facts.registry.get_source(facts.source).reads_tables:
        return batch
    (first,) = _list_records(batch, 1)
    column = next(filter(_DOCUMENT_START.match, map(str, first)), None)
    is_message = is_first and len(batch.records) == 1 and facts.spec.expect.records != 1 and _is_error_message(first)
    if column is None and not is_message:
        return batch
    if column is None and all(value is None for value in first.values()):  # such as `{}`
        return replace(batch, records=[])
    if column is None:
        reason = "the input is an error message; if it is data, set expect.records = 1"
        return replace(batch, records=[], rejected=[*batch.rejected, Rejected(first, reason, "error-document")])
    reason = "the input is a web page or another document, not a table"
    records = _list_records(batch, len(batch.records))
    rejected = [Rejected(record, reason, "error-document") for record in records if record.get(column) is not None]
    kept = [record for record in records if record.get(column) is None and any(record.values())]
    return replace(batch, records=kept, rejected=[*batch.rejected, *rejected])


def _list_records(batch: Batch, limit: int) -> list[Record]:
    records: Sequence[Any] = list_first_records(batch.records, limit)
    return [msgspec.to_builtins(record) if isinstance(record, msgspec.Struct) else record for record in records]


def _is_error_message(record: Mapping[str, Any]) -> bool:
    """Recognise what a server sends in place of data, such as `{"code": 401, "message": "Session expired"}`."""
    fields = {}
    for name, value in record.items():
        if value is not None:
            key = _NOT_A_LETTER.sub("", str(name).lower())
            if key not in _ERROR_KEYS | _MESSAGE_KEYS | _ENVELOPE_KEYS:
                return False
            fields[key] = value
    if fields.get("data") or fields.get("result"):
        return False
    if not fields or any(map(fields.get, _ERROR_KEYS)) or any(fields.get(name) is False for name in ("ok", "success")):
        return True
    return any(_ERROR_TEXT.search(str(fields.get(name, ""))) for name in (*_MESSAGE_KEYS, "statuscode"))
