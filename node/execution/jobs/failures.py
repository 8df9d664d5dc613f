"""Turns exceptions into the last reports of jobs, with an error code and a message that has no secrets."""

import errno
from collections.abc import Iterable, Sequence

import msgspec

from collect_node._plugin.faults import MAY_BE_TEMPORARY, NO_FAULT, ROWS_PASSED_ON, Fault
from collect_node._plugin.local_faults import may_be_local
from collect_node._plugin.outcomes import DOUBT
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import CollectError, Permanent, RecordError, Retryable
from node.core.protocol.jobs import NO_STEP, FailedReport, Job, JobStep, StoppedReport
from node.core.scheduling.health_checks import can_repeat_request
from node.execution.host.fallbacks import locate_error
from node.execution.host.job_info import JobInfo
from node.execution.host.outside_errors import describe_error_line
from node.execution.host.plugins import JobPlugins
from node.execution.host.secrets import mask_secrets, replace_surrogates
from node.execution.jobs.planning import StreamFailure
from node.execution.pipeline.sink_check import ShardsLost
from node.execution.pipeline.sink_conflicts import SinkConflict
from node.spec.outside_plugins import list_plugin_references
from plugins.catalog.capabilities import BUFFER_SINK
from plugins.catalog.registry import format_plugin_error, is_built_in
from plugins.catalog.traits import get_traits
from plugins.shared.network.endpoint_errors import EndpointUnavailable

MAX_MESSAGE_LENGTH = 1000
"""Characters of an error text that are kept, because every replica stores it."""
_LOGIN_CODES = ("credentials", "access", "http-401")
"""The errors with which a database, a store or an API refuses a password."""
_ERRNO_CODES = {errno.ENOSPC: "disk-full", errno.EDQUOT: "disk-full", errno.EMFILE: "files", errno.ENFILE: "files"}
_BUFFER_STEP = JobStep("sink", BUFFER_SINK)


def build_failure_report(error: BaseException, step: JobStep, plugins: JobPlugins) -> FailedReport:
    """Return the last report of a job that raised `error`. Also log an unexpected error."""
    # The error names the side that is down. That may differ from `step`, as when a source asks a sink for a count.
    if isinstance(error, EndpointUnavailable) and not plugins.info.spec.has_only_steps:
        endpoint = plugins.info.spec.source if error.role == "source" else plugins.info.spec.sink[0]
        step = JobStep(error.role, endpoint["plugin"])
    failure = classify_error(error, step, plugins.credentials.secret_values)
    message = plugins.notices.hide_values(failure.message)
    key = plugins.notices.key
    if not failure.expected:
        where = locate_error(error)
        plugins.notices.log_event("a job failed unexpectedly", shard=key.shard, error=message, where=where)
        references = list_plugin_references(plugins.info.task_spec)
        used = (plugins.info.registry.find_plugin(reference.kind, reference.name) for reference in references)
        message += describe_error_line(error, [plugin for plugin in used if plugin and not is_built_in(plugin)])

    # A password that a command has printed may have expired. The next attempt runs the command again.
    is_renewed = failure.code in _LOGIN_CODES and plugins.credentials.discard_command_passwords()
    # A plugin that connects again has the password from the start of its job. The next attempt has the new one.
    is_outdated = failure.code == "credentials" and plugins.credentials.has_outdated_credentials()
    code = "secret-command" if is_renewed else failure.code

    fault = error.to_fault() if isinstance(error, CollectError) else NO_FAULT
    remedy = plugins.notices.mask_text(getattr(error, "remedy", "")) if isinstance(error, CollectError) else ""
    side, plugin = find_blamed_plugin(step)
    fault = msgspec.structs.replace(
        fault,
        may_be_local=may_be_local(error),
        code=code,
        side=side,
        plugin=plugin,
        table=fault.table or plugins.info.stream_name,
        remedy_length=len(remedy),
    )
    if code == DOUBT:
        fault = msgspec.structs.replace(fault, cause=_choose_doubt_cause(plugins.info, fault))

    retryable = failure.retryable or is_renewed or is_outdated
    return FailedReport(
        **plugins.info.job.report_header,
        code=code,
        error=message,
        fault=fault.mask(plugins.notices.mask_text),
        retryable=retryable,
        after=failure.after,
        give_up_after=failure.give_up_after,
        lost_shards=tuple(error.shards) if isinstance(error, ShardsLost) else (),
        sink_generation=error.generation if isinstance(error, SinkConflict) else None,
    )


def _choose_doubt_cause(info: JobInfo, fault: Fault) -> str:
    """Return the `Fault.cause` that tells the steward whether to read the source again, or to wait for the user."""
    if info.passes_rows_on:
        return ROWS_PASSED_ON
    is_api = fault.side == "source" and get_traits(info.spec.source).is_api
    return MAY_BE_TEMPORARY if is_api and can_repeat_request(info.spec) else fault.cause


def describe_stream_failure(error: BaseException, step: JobStep, plugins: JobPlugins) -> StreamFailure:
    """Describe the error of one stream, with the same message and fault that a failed job would report."""
    report = build_failure_report(error, step, plugins)
    return StreamFailure(report.error, report.fault, report.retryable)


def build_unstarted_report(job: Job) -> StoppedReport:
    """Build the final report of a job that was stopped before it began."""
    return StoppedReport(**job.report_header, position=job.resume)


def build_refusal_report(job: Job, error: BaseException, secrets: Sequence[str] = ()) -> FailedReport:
    """Build the final report of a job that could not start."""
    failure = classify_error(error, NO_STEP, secrets)
    fault = Fault(code=failure.code, may_be_local=may_be_local(error))
    return FailedReport(
        **job.report_header,
        position=job.resume,
        error=failure.message,
        code=failure.code,
        retryable=failure.retryable,
        fault=fault,
    )


class JobFailure(msgspec.Struct, frozen=True):
    """What went wrong in a job.

    Attributes:
        code: The error code, such as "timeout".
        message: The text for people, without secrets.
        retryable: Whether another attempt may succeed.
        after: The seconds that the plugin asks to wait before the next attempt; see `Retryable`.
        give_up_after: The seconds for which the plugin asks to keep trying; see `Retryable`.
        expected: Whether the plugin has raised the error on purpose. Other errors are logged with their location.

    """

    code: str
    message: str
    retryable: bool
    after: float | None = None
    give_up_after: float | None = None
    expected: bool = True


def build_unencodable_report(plugins: JobPlugins, error: Exception) -> FailedReport:
    """Return the report that takes the place of one that cannot be encoded."""
    fault = Permanent(f"faulty plugin: its result cannot be reported ({format_plugin_error(error)})", code="plugin")
    return build_refusal_report(plugins.info.job, fault, tuple(plugins.credentials.secret_values))


def find_blamed_plugin(step: JobStep) -> tuple[str, str]:
    """Return `(side, plugin name)` for the `Fault` of an error in this step. The side is "source" or "sink".

    Both are "" for any other step, and for the buffer of a site.
    """
    if step.role in ("source", "sink") and step != _BUFFER_STEP:
        return step.role, step.name
    return "", ""


def _name_step(step: JobStep) -> str:
    """Return the words with which the message of an error in this step begins."""
    if step == _BUFFER_STEP:  # the user of a site has not chosen this sink, and would not know its name
        return "buffer"
    side, _ = find_blamed_plugin(step)
    return str(Phrase("step", str(step), {"side": side})) if side else str(step)


def classify_error(error: BaseException, step: JobStep, secrets: Iterable[str]) -> JobFailure:
    """Turn any exception into a code, a message without secrets, and whether to try again.

    An exception that is not a CollectError may be temporary, so it is retryable.

    Args:
        error: The exception.
        step: What the job was doing. The message begins with it.
        secrets: The values to remove from the message.

    """
    reason = str(error) if isinstance(error, CollectError) else format_plugin_error(error)
    text = f"{_name_step(step)}: {reason}" if step else reason
    message = replace_surrogates(mask_secrets(text, secrets))[:MAX_MESSAGE_LENGTH]

    match error:
        case Retryable(after=after, give_up_after=give_up_after):
            return JobFailure(error.code, message, retryable=True, after=after, give_up_after=give_up_after)
        case CollectError():
            return JobFailure(error.code, message, retryable=not isinstance(error, Permanent | RecordError))
        case OSError():
            return JobFailure(_ERRNO_CODES.get(error.errno or 0, "io"), message, retryable=True, expected=False)
        case _:
            return JobFailure("error", message, retryable=True, expected=False)
