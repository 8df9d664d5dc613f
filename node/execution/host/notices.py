"""What a job tells its user: warnings, changed values, alerts and log lines, without secrets or hidden values."""

import functools
import logging
import threading
from collections.abc import Collection, Sequence
from contextvars import ContextVar
from typing import Any, Protocol

import msgspec

from collect_node._plugin import context
from collect_node._plugin.context import WriteReport
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY
from collect_node._plugin.faults import NO_FAULT, TABLE_STOPPED, Fault
from collect_node._plugin.notices import (
    ARRAY_BOUNDS,
    LOST_BOUNDS,
    PLAIN_WARNING,
    Notice,
    Notices,
    NoticeText,
    as_warning,
    list_gaps,
    read_schema_change,
)
from collect_node._plugin.outcomes import NoticeRules
from node.core.protocol.jobs import JobCounts, JobKind
from node.core.protocol.run_notes import CHOICES, EMPTY, FILLED, TIMES
from node.execution.host.job_info import JobInfo
from node.execution.host.letter_masks import list_cursor_texts, mask_message
from node.execution.host.plugin_calls import AlertEnd, RaiseAlert
from node.execution.host.plugin_host import PluginHost
from node.execution.host.secrets import mask_record, mask_secrets, replace_surrogates
from node.spec.masks import hides_cursor, hides_values
from plugins.catalog.registry import format_plugin_error
from plugins.shared.options.masking import mask_requests
from plugins.shared.options.url_masks import mask_url_credentials
from plugins.shared.output_lines import FUNCTION_OUTPUT, MAX_LINE_LENGTH
from state.facts import SinkWrites, merge_fields

MAX_NOTICE_LENGTH = 300
"""The number of characters after which a notice is cut off."""
MAX_GAP_LENGTH = 1000
"""The same for a gap, which becomes the error of its run, and ends with its remedies."""
WAIT_EVENT = "a list waits for its server"
"""Logged when a list of targets waits for its server. A command prints the first `text`, to explain the pause."""
OUTPUT_NOT_KEPT = "the output of Python functions is not kept, because this task masks or drops a field"
LOGGED_EVENT = "a plugin logs"
"""Logged for a warning or an error that an outside plugin has given to `logging`. A command prints the `line`."""
MAX_LOGGED_RECORDS = 100
"""How many such records of one job are kept in `LOGGED_RECORDS_SECONDS`. A change stream is one endless job."""
LOGGED_RECORDS_SECONDS = 3600.0
current_notices = ContextVar["JobNotices"]("current_notices")
"""The notices of the job on whose behalf the current asyncio task or thread of a worker runs."""
_pending_lock = threading.RLock()
"""Guards `JobNotices.pending`, to which the plain methods of a plugin add from their thread."""


class TakesNotices(Protocol):
    """What the context of a plugin needs from `JobNotices`, which describes each method."""

    def warn(self, text: str) -> None: ...

    def add_plugin_note(self, text: str) -> None: ...

    def count_changed_values(self, field: str, reason: str, count: int) -> None: ...

    def report_schema_change(self, text: str) -> None: ...

    def report_columns(self, missing: Sequence[str], present: Sequence[str]) -> None: ...

    def report_times(self, names: Sequence[str]) -> None: ...

    def report_writes(self, report: WriteReport) -> None: ...

    def log_masked_event(self, plugin: str, event: str, **fields: Any) -> None: ...

    def describe_holder(self) -> str: ...

    @property
    def raise_alert(self) -> context.RaiseAlert: ...


class JobNotices:
    """Collects the warnings and notes of one job, and sends its alerts and log lines, with secrets masked.

    Attributes:
        hidden_cursors: The job's cursor values as text, if the task hides the cursor field.

    """

    def __init__(self, info: JobInfo, host: PluginHost, secret_values: set[str]) -> None:
        job = info.job
        self._info = info
        self._host = host
        self._secret_values = secret_values
        self.key = job.key
        """The job key that logs and locks name. The plugins of a target get the key of the job that runs the target."""
        self.pending = JobCounts()
        """The `changed` values, `schema_changes`, `warnings` and `fields` that were reported since `take_notices`."""
        self.has_duplicate_keys = False
        """Whether a plugin has met a JSON object that repeats a key, and has kept only the last value."""
        self._writes: dict[object, SinkWrites] = {}
        self._taken_gaps: set[str] = set()
        self._has_withheld_output = False
        self._record_count = 0
        self._records_reset_at = 0.0
        self._empty_fields: set[str] = set()
        self.hidden_cursors: set[str] = set()
        if job.since and job.since.field and hides_cursor(info.task_spec, info.stream_name):
            self.hidden_cursors.update(list_cursor_texts([job.since.value, job.cursor, job.max_cursor]))

    @functools.cached_property
    def rules(self) -> NoticeRules:
        return NoticeRules(self._info.task_spec.expect.dismissed)

    def report(self, notice: NoticeText) -> None:
        """Apply the effect of a notice. Raises Doubt; see `collect_node._plugin.outcomes`."""
        self.rules.apply_effect(notice, warn=self.warn, note=self.add_plugin_note)

    def warn(self, text: str) -> None:
        """Keep a warning or a gap that `report` has passed on, or the plain warning of an outside plugin."""
        notice = text.notice if isinstance(text, NoticeText) else PLAIN_WARNING
        if notice.effect == "gap":
            table = notice.table or self._info.stream_name
            notice = msgspec.structs.replace(notice, table=table)
            masked = self.mask_text(f"table {table}: {text}" if table else text)[:MAX_GAP_LENGTH]
        else:
            masked = self._mask_notice(text)
        notices = {} if notice == PLAIN_WARNING else {masked: notice.mask(self.mask_text)}
        self._add_pending(JobCounts(warnings=(masked,), notices=notices))

    def take_new_gaps(self) -> Notices:
        """Return the gaps that were reported since the last call, by their texts."""
        notices = self.pending.notices or {}
        gaps = {text: notices[text] for text in list_gaps(notices) if text not in self._taken_gaps}
        self._taken_gaps.update(gaps)
        return gaps

    def count_changed_values(self, field: str, reason: str, count: int) -> None:
        self.has_duplicate_keys |= reason == DUPLICATE_KEY
        table = self._info.stream_name
        masked = self._mask_notice(f"{table}.{field}: {reason}" if table else f"{field}: {reason}")
        notices = {masked: Notice(ARRAY_BOUNDS, table, field).mask(self.mask_text)} if reason == LOST_BOUNDS else {}
        self._add_pending(JobCounts(changed={masked: (count, "", False)}, notices=notices))

    def report_schema_change(self, text: str) -> None:
        notice = read_schema_change(text).mask(self.mask_text)
        masked = self._mask_notice(f"{self._info.stream_name}: {text}" if self._info.stream_name else text)
        self._add_pending(JobCounts(schema_changes=(masked,), notices={masked: notice}))

    def report_columns(self, missing: Sequence[str], present: Sequence[str]) -> None:
        """Add to the run's notes which fields have no column in a sink (`missing`), and which have one (`present`).

        The user is told of the fields that are null in every row. Fields that an earlier run has reported are left out.
        """
        job = self._info.job
        if job.target and job.past and job.past.last_run and job.run_policy.keeps_state_in_sink:
            return  # the sink remembers no fields for a target, so a fresh container would name them in every run

        # Another shard or an earlier attempt may have seen only nulls in a field that has a value here.
        reads_part = job.key.kind != JobKind.SOLO or job.attempt > 1 or bool(job.origin)
        self._empty_fields.update(missing)
        # A field with a column must be reported only if it may have been reported as missing before. In a job that
        # reads everything, or whose source declares all fields, only this job can have done that.
        if not reads_part or (self._info.source_class.declares_fields and not self._info.spec.transform):
            present = [name for name in present if name in self._empty_fields]
        if not (missing or present):
            return

        stream = self._info.stream_name
        # `job.known` has what earlier runs have reported, under the name of the stream with one of these suffixes. For
        # `collect copy`, the bookmark in the sink has it.
        known = {*job.known.get(stream + EMPTY, ()), *job.known.get(stream + FILLED, ())}
        if draft := (job.bookmarks or {}).get(stream):
            known.update(draft.empty_fields)
        for suffix, names in ((EMPTY, missing), (FILLED, present)):
            self.add_note(suffix, [name for name in names if name not in known])

    def report_times(self, names: Sequence[str]) -> None:
        self.add_note(TIMES, names)

    def add_note(self, suffix: str, parts: Sequence[str]) -> None:
        """Add parts to a note of the run, which is information for the user but no warning.

        `suffix` is the kind of the note, such as `CHOICES`; see `node.core.protocol.run_notes`.
        """
        if parts:
            masked = list(map(self._mask_notice, parts))
            self._add_pending(JobCounts(fields={self._info.stream_name + suffix: masked}))

    def add_plugin_note(self, text: str) -> None:
        self.add_note(CHOICES, [text])

    def add_task_note(self, text: str) -> None:
        """Add a note that names no stream, so that it is shown once however many streams have it."""
        self._add_pending(JobCounts(fields={CHOICES: [self._mask_notice(text)]}))

    def report_writes(self, report: WriteReport) -> None:
        since_ms = int(report.waits_since * 1000)
        self._writes[report.place] = SinkWrites(report.day_bytes, self._mask_notice(report.wait), since_ms)

    def sum_writes(self) -> SinkWrites | None:
        """Return what the sinks have last reported of their writes; None if none has."""
        return functools.reduce(SinkWrites.add, list(self._writes.values())) if self._writes else None

    def add_notices(self, index: int, remote: JobCounts) -> None:
        if remote.writes:
            self._writes[index] = remote.writes
        self._add_pending(remote)

    def adopt_messages(self, other: "JobNotices") -> None:
        """Add the warnings and the notes of plugins that were derived from this job's."""
        self._add_pending(other.pending.select_messages())

    def _add_pending(self, notices: JobCounts) -> None:
        with _pending_lock:
            self.pending.add_notices(notices)
            if notices.fields:
                self.pending.fields = merge_fields(self.pending.fields, notices.fields)

    def take_notices(self) -> JobCounts | None:
        """Return the notices since the last call, if there are any."""
        if not (self.pending.changed or self.pending.schema_changes or self.pending.warnings or self.pending.fields):
            return None
        with _pending_lock:
            notices = self.pending
            self.pending = JobCounts()
        return notices

    async def raise_alert(
        self,
        text: str,
        *,
        critical: bool = False,
        recurring: bool = False,
        resolved: bool = False,
        fault: Fault = NO_FAULT,
    ) -> None:
        """Raise or resolve an alert about the task, as `PluginContext.alert` describes.

        Thousands of targets may have the same problem. So the job of a target adds a warning instead, unless the alert
        is critical or resolved, or comes from a change stream.
        """
        if self._info.job.target and not (critical or resolved or self._info.captures_changes):
            self.report(as_warning(text))
            return
        if self._info.job.target and self._info.captures_changes:
            if fault.cause == TABLE_STOPPED:  # its target counts as failed, and one alert names all failed targets
                return
            text = f"target {self._info.job.target}: {text}"
        end: AlertEnd = "next-run" if recurring else "timeout"
        await self.send_alert(text, "now" if resolved else end, critical=critical, fault=fault)

    async def send_alert(self, text: str, end: AlertEnd, *, critical: bool = False, fault: Fault = NO_FAULT) -> None:
        if self._host.ask is not None:
            masked = self.mask_text(text)
            fault = fault.mask(self.mask_text)
            if end != "now":
                self.log_event(masked, level="error" if critical else "warning")
            await self._host.ask(
                RaiseAlert(self._info.job.tenant, self.key.task, self._info.spec.name, masked, critical, end, fault)
            )

    def log_event(self, event: str, **fields: Any) -> None:
        """Write a line, which must hold no secret, to the log of the job's run."""
        self._host.log(event, task=self.key.task, task_run=self.key.run, task_target=self._info.job.target, **fields)

    def log_masked_event(self, plugin: str, event: str, **fields: Any) -> None:
        is_function_output = event == FUNCTION_OUTPUT
        if is_function_output and hides_values(self._info.task_spec):  # the function may see unmasked values
            if not self._has_withheld_output:
                self._has_withheld_output = True
                self._host.log(OUTPUT_NOT_KEPT, task=self.key.task, task_run=self.key.run, verbose=True)
            return

        if secrets := frozenset(self._secret_values):  # a thread may add a renewed one
            # A program's output is logged line by line, so each line of a secret such as a PEM key is masked too.
            values = {part for value in secrets for part in (value, *value.splitlines()) if part}
            event = mask_record(event, values)
            fields = {name: mask_record(value, values) for name, value in fields.items()}
        if is_function_output:
            event = FUNCTION_OUTPUT  # even if one of its words is a secret
            fields["line"] = mask_requests(fields["line"])
        fields = {name: self.hide_values(value) if isinstance(value, str) else value for name, value in fields.items()}
        self.log_event(self.hide_values(event), plugin=plugin, **fields)

    def log_record(self, record: logging.LogRecord, *, possible_origins: Collection["JobNotices"] = ()) -> None:
        """Write a warning or an error of `logging` to the log of the job's run, unless there were too many.

        Args:
            record: What the plugin or one of its libraries has logged.
            possible_origins: Other jobs that may have caused it. Their secrets and hidden values are removed too.

        """
        now = self._host.monotonic()
        if now >= self._records_reset_at:
            self._records_reset_at = now + LOGGED_RECORDS_SECONDS
            self._record_count = 0
        if self._record_count > MAX_LOGGED_RECORDS:
            return

        origins = (self, *possible_origins)
        if self._record_count == MAX_LOGGED_RECORDS:
            line = f"(more than {MAX_LOGGED_RECORDS} warnings and errors; the others of this hour are left out)"
        elif any(hides_values(notices._info.task_spec) for notices in origins):  # noqa: SLF001 -- its own class
            place = f"{record.pathname}:{record.lineno}"  # the text may quote a value before it was masked
            line = f"(the message at {place} is not kept, because a task masks or drops a field)"
        else:
            line = record.getMessage()
            if record.exc_info and record.exc_info[1] is not None:
                line += f" ({format_plugin_error(record.exc_info[1])})"

        self._record_count += 1
        for notices in origins:
            line = notices.mask_text(line)
        level = "error" if record.levelno >= logging.ERROR else "warning"
        line = mask_requests(line)[:MAX_LINE_LENGTH]
        self.log_event(LOGGED_EVENT, program=self.mask_text(record.name), line=line, level=level)

    def describe_holder(self) -> str:
        return f"task {self.key.task}" + (f" shard {self.key.shard}" if self.key.shard else "")

    def hide_values(self, text: str) -> str:
        """Mask the credentials of URLs in a message.

        If the task hides a field, also mask hidden cursor values and the paths of the source's URLs.
        """
        if "=" in text or "@" in text:  # saves small tasks a call
            text = mask_url_credentials(text)
        if not hides_values(self._info.task_spec):
            return text
        return mask_message(text, frozenset(self.hidden_cursors), str(self._info.spec.source))

    def mask_text(self, text: str) -> str:
        """Remove the secrets and the hidden values from a text."""
        if not text:  # as most parts of a `Fault` are
            return text
        return replace_surrogates(mask_secrets(self.hide_values(text), self._secret_values))

    def _mask_notice(self, text: str) -> str:
        return self.mask_text(text)[:MAX_NOTICE_LENGTH]
