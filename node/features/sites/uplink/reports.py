"""Describes a local task for the main mesh, without the values of its records.

Errors often quote the value that caused them, and that value may be one that the task masks. So the text of an error
leaves the site only if its code says that it is about the setup, such as a connection or a missing table. Of other
errors, only the `Fault` and fixed phrases of the database are reported. Warnings of plugins are only counted.
"""

import re
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from collect_node._plugin.faults import (
    BELOW_CURSOR,
    CHANGED_LATER,
    CHANGES_LOST,
    FULL_REFRESH,
    NO_FAULT,
    OUTSIDE_RANGE,
    UNFINISHED_LINE,
    Fault,
)
from collect_node._plugin.notices import REWIND, Notice
from collect_node._plugin.outcomes import DISMISSIBLE, DOUBT, NoticeRules
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Source
from collect_node.plurals import format_count
from collect_node.schema.sites import TaskReport
from collect_node.schema.spec import Expectations
from collect_node.schema.tasks import QUARANTINED, ChangeTable, ErrorEntry, Run, Task
from node.spec.units import format_duration
from plugins.catalog.traits import TRAITS, get_traits
from plugins.changes.stops import DELIVERY_CODE, MASK_KEY_CODE, UNMASKED_CODE

_SETUP_CODES = frozenset({
    "access", "buffer", "buffer-full", "buffer-size", "busy", "connection", "credentials", "disk-full", "network",
    "not-admitted", "hidden-rows", "no-stream", "options", "path", "permission", "secret", "source-missing", "ssh",
    "tenant", "timeout", "tls", "unreachable", "expired", "role", "secret-command",
})  # fmt: skip
_SCHEMA_CODES = frozenset({"column", "key", "schema", UNMASKED_CODE})
"""In the change stream of an SQL database, these errors have only the names of tables and columns."""
_DATABASE_PHRASES = re.compile(
    r"syntax error|error in your SQL syntax|not authorized|database is locked|file is not a database"
)
_DATABASE_COLUMN = re.compile(r"""(?:no such column:|Unknown column|column(?= \S+ does not exist)) ["']?(\w+)""")
_URL_PATH = re.compile(r"(https?://[^/\s]+)/\S*")
"""The path of a request may contain a cursor, or a field of a parent record."""
_QUOTED = re.compile(r'".*"', re.DOTALL)
"""A query can make the database quote a value as if it were a name, for example with `card::regclass`."""
_CAUSES = {
    "dead-letters": "too many rows were rejected",
    "empty-input": "the input is empty or was rejected, so the earlier rows stay (expect.records = 0 allows no input)",
    "exception": "a Python function has raised an exception",
    "field": "a field is missing or has an unusable value",
    MASK_KEY_CODE: "the value of a mask_key has changed (restore it)",
    "nothing-usable": "no row was usable",
    "program": "a program has failed",
    "query": "the database has refused the query",
    "record": "a row was rejected",
    "records": "the number of rows is not as expected",
    "schema-changed": "the schema of the source has changed",
    "source-changed": "the source has changed, so the task cannot continue from its position",
    "source-damaged": "the source is damaged",
    "table": "a table is stopped or missing",
    "value": "a value cannot be read or converted",
}


def redact_error(task: Task, code: str, text: str, fault: Fault | None, *, place: str = "", table: str = "") -> str:
    """Return what the main mesh may learn of an error.

    `place`: where its text is, if the task does not show it. `table`: the table that it has stopped.
    """
    spec = msgspec.json.encode(task.spec).decode()
    # `has_safe_errors`: this source's errors about its server never quote a record.
    if code in _SETUP_CODES or (code == "server" and get_traits(task.spec["source"]).has_safe_errors):
        return _redact_setup_error(task, code, text, spec)

    fault = fault or NO_FAULT
    details = list(dict.fromkeys(filter(None, [fault.cause, *_DATABASE_PHRASES.findall(text)])))
    column = fault.column or next(iter(_DATABASE_COLUMN.findall(text)), "")
    if column and re.search(rf"\b{re.escape(column)}\b", spec):  # the main mesh knows the names in the spec
        if table:
            return f"it has no column {column}, which the task names; restore the column, or change the task"
        details.append(f"there is no column {column}")
    if re.fullmatch(r"http-[0-9]{3}", code):
        details.append(f"the server answers with the status {code[5:]}")

    cause = _name_cause(task, fault.code or code)
    if notice := DISMISSIBLE.get(fault.notice):
        rules = NoticeRules(msgspec.convert(task.spec.get("expect", {}), Expectations).dismissed)
        outcome = ", so the earlier result stays" if fault.code == DOUBT else ""
        cause = f"{notice.summary}{outcome}; to accept this, {rules.suggest_dismissal(notice.kind)}"
        details = []
    if details:
        cause += f" ({', '.join(details)})"
    if FULL_REFRESH in fault.remedies:
        cause += f"; `{Rerun(task=str(task.name)).narrow(table, at_site=True).command}` collects everything again"
    if fault.cause == CHANGES_LOST:
        cause += ", and so does --reload, which keeps the other rows of the sink"
    return f"{cause}; the message may quote rows, so it stays at the site: {place or _format_command('why', task)}"


def _redact_setup_error(task: Task, code: str, text: str, spec: str) -> str:
    """Hide the quoted names and the paths of URLs that do not occur in `spec`, the task as JSON."""
    if code == "source-missing" and task.spec["source"].get("query"):
        known = f"{spec} {task.spec['source']['query']}".lower()
        text = _QUOTED.sub(lambda quoted: quoted[0] if quoted[0][1:-1].lower() in known else "…", text)
    return _URL_PATH.sub(lambda url: url[0] if url[0].rstrip(":;,") in spec else f"{url[1]}/…", text)


def _name_cause(task: Task, code: str) -> str:
    """Return the fixed phrase for an error code. A vague code gives way to an unmet `expect.records`."""
    if code in ("failed", "nothing-usable") and task.run:
        expected = task.spec.get("expect", {}).get("records") or 0
        if task.run.records.written < expected:
            return _CAUSES["records"]
    return _CAUSES.get(code, "collection has failed")


def _describe_stopped_tables(task: Task) -> Iterator[str]:
    """Describe the stopped tables of a change stream, except for those that the main mesh has stopped itself."""
    if not task.changes:
        return
    for table in task.changes.tables:
        if table.state == "stopped" and table.code != DELIVERY_CODE:
            yield f"table {table.name} is stopped: {_redact_stop(task, table)}"


def _redact_stop(task: Task, table: ChangeTable) -> str:
    """Return the cause and the remedy. The jobs of a site word their remedies for the main mesh."""
    reason = table.reason or ""
    if not table.code or (table.code in _SCHEMA_CODES and get_traits(task.spec["source"]).has_safe_errors):
        return reason
    return redact_error(task, table.code, reason, table.fault, place=_format_command("show", task), table=table.name)


def _describe_held_names(task: Task) -> list[str]:
    """Warn of held back tables and columns. Their names stay at the site, because keys of a document may be data."""
    if task.run is None or not task.run.held_back:
        return []
    text = (
        f"new tables or columns are held back ({len(task.run.held_back):,}), because the task hides fields; "
        f"{_format_command('show', task)} at the site lists them, and "
        f"`collect run {task.name} --accept-new` copies them"
    )
    return [text]


def _format_command(command: str, task: Task) -> str:
    return f"`collect {command} {task.name} --tenant {task.tenant}`"


def describe_task(main_id: str, task: Task, error: ErrorEntry | None) -> TaskReport:
    """Build the report of a task. `error`: the error of its current run, or else of the last one."""
    report = TaskReport(
        task=main_id,
        state=task.state,
        last_run=task.last_run or "",
        warnings=[*_describe_held_names(task), *_list_warnings(task)],
        stopped=list(_describe_stopped_tables(task)),
        held_back=len(task.run.held_back) if task.run else 0,
        dead_letters=task.dead_letters,
        lag=task.changes.lag_s if task.changes else None,
    )

    if task.state == "running" and not task.reason and task.spec["source"].get("idle_timeout") == "never":
        report.last_run = ""  # this run can never succeed, so the fact that it reads must end an earlier failure
    elif error is not None:
        report.code = error.code
        report.error = redact_error(task, error.code, error.reason, error.fault)
    elif task.last_run == "failed":  # the next run has begun
        report.error = redact_error(task, "", task.last_error or "", task.last_fault)
        report.code = "failed"
    elif task.reason_code == "no-node":
        report.code = "no-node"
        report.error = task.reason or ""
    elif task.reason_code == QUARANTINED:
        report.code = QUARANTINED
        report.error = f"it was paused, because it kept hanging or crashing; see {_format_command('why', task)} there"
    return report


def _list_warnings(task: Task) -> Iterator[str]:
    where = f"see {_format_command('show', task)} at the site"
    if (run := task.run) is not None:
        yield from (f"the last run is unusual: {anomaly.cause}" for anomaly in run.anomalies)
        if count := len(run.warnings) - len(_find_rewinds(run)):
            yield f"the last run has {format_count(count, 'warning')}; {where}"
        if run.records.changed_values:
            yield f"some values of the last run were not stored exactly; {where}"
        if run.records.dropped.keys() - {BELOW_CURSOR, OUTSIDE_RANGE, UNFINISHED_LINE, CHANGED_LATER}:
            yield f"the source has left out some rows of the last run; {where}"


def list_rewinds(task: Task, earlier: Sequence[str]) -> Sequence[str]:
    """Say which streams went back. `earlier`: the last result, which holds until another run has checked the source."""
    if task.run is None or task.run.state not in ("succeeded", "partial"):
        return earlier
    return [_format_rewind(task, rewind) for rewind in _find_rewinds(task.run)]


def _format_rewind(task: Task, rewind: Notice) -> str:
    action = rewind.remedy or FULL_REFRESH
    rerun = Rerun(action, str(task.name), at_site=True).narrow(rewind.table)
    return f"{rewind.summary}; to copy all rows again, {rerun}"


def _find_rewinds(run: Run) -> list[Notice]:
    return [notice for notice in map(run.find_notice, run.warnings) if notice and notice.kind == REWIND]


def explain_log_risk(task: Task, source: type[Source], retentions: Mapping[str, float | None]) -> str:
    """Say what happens at the source while this task does not collect; "" if it can wait.

    `retentions`: task -> the seconds for which its source keeps its log, if it has said so.
    """
    changes = task.changes
    plugin = task.spec["source"]["plugin"]
    if changes is not None and changes.slot:
        size = "" if changes.retained_bytes is None else f" (now {changes.retained_bytes >> 20:,} MiB)"
        return f"the log of the source is growing{size} and can fill its disk, because the slot {changes.slot} keeps it"

    retention = retentions.get(task.id)
    if source.captures_changes and retention and changes is not None:
        left = retention - (changes.lag_s or 0)
        when = f"may expire in about {format_duration(left)}" if left > 0 else "may have expired"
        return f"the log of the source covers {format_duration(retention)}, so the oldest uncollected changes {when}"
    if source.captures_changes or TRAITS[plugin].may_be_trimmed:
        return "the log of the source may expire or be trimmed before its changes are collected"
    return "" if source.replayable else "the queue of the source is growing"
