"""Classifies the errors of a run: those that end the command at once, and those that the next call repairs."""

from collections.abc import Sequence

from collect_node._plugin.errors import NOT_ADMITTED, PROXY_FAILED, READ_ONLY
from collect_node._plugin.outcomes import GAP
from collect_node.schema.tasks import ErrorEntry, Task
from node.base.systems import find_table_option
from node.commands.copy.call import INSPECT_ATTEMPTS, CopyCall
from node.commands.copy.messages import CopyFailed
from node.commands.copy.steps import STEP_FAILED
from node.core.scheduling.retries import TEMPORARY_CODES, is_outage
from node.core.task_view import TaskReader
from plugins.catalog.traits import TRAITS, get_traits
from state import merge

FATAL_CODES = ("disk-full", "credentials", NOT_ADMITTED)
"""A node retries these errors, because an operator may remove the cause. A command reports them at once."""
API_OUTAGE_CODES = ("connection", "timeout", "http-", "unreadable", "empty-answer", PROXY_FAILED)


def have_steps_failed(reader: TaskReader) -> bool:
    """Check whether the last run has published its records, and has then failed."""
    runs = reader.facts.runs
    fact = merge.pick_run_fact(runs[max(runs)].facts) if runs else None
    return fact is not None and fact.loaded is not None and fact.state == "failed"


def is_repairable(reader: TaskReader) -> bool:
    """Check whether the last run has failed in a way that the next call repairs."""
    run = reader.describe_task().run
    is_temporary = any(error.code.startswith(TEMPORARY_CODES) for error in reader.list_errors())
    return have_steps_failed(reader) or bool(run and run.error and is_temporary)


def find_error_code(task: Task, reader: TaskReader, errors: Sequence[ErrorEntry]) -> str:
    """Return the code of the error with which the task's run has ended, or "" if it has none."""
    if have_steps_failed(reader):
        return STEP_FAILED
    # A run with a gap has published its rows, so the next call has nothing to repair.
    if task.run and task.state in ("succeeded", "partial") and (not task.run.error or task.run.error_code == GAP):
        return ""
    return next((error.code for error in errors if error.code), "failed")


def find_fatal_error(call: CopyCall, task: Task, errors: list[ErrorEntry], *, is_following: bool) -> CopyFailed | None:
    """Return an error that ends the command at once, although the node would retry or wait."""
    if problem := call.node.health.explain_disk_problem():
        return CopyFailed(f"the state cannot be saved: {problem}; free some space", "disk-full")
    # The node pauses a task whose worker process keeps dying. With `no-node`, the private node cannot run the task. In
    # both cases the command would wait forever.
    if task.state == "paused" or task.reason_code == "no-node":
        return CopyFailed(task.reason or "the copy cannot run", "worker-died")

    # A `--follow` that has caught up once waits for the end of an outage, such as a restart of the database.
    if is_following:
        errors = [error for error in errors if not is_outage(error.code)]
    has_begun = task.run is not None and task.run.records.read > 0
    # The inspection has connected to the source and to such sinks, so their addresses are right. For any other
    # sink, "unreachable" before the first row may be a mistyped address, which no retry would repair.
    sinks = [sink["plugin"] for sink in call.job.task.spec.sink]
    is_inspected = all(TRAITS[plugin].is_file or find_table_option(plugin) for plugin in sinks)
    fatal: tuple[str, ...] = FATAL_CODES if has_begun or is_inspected else (*FATAL_CODES, "unreachable")
    # Before the first write, a read-only server suggests the address of a replica. Later it is a failover, which ends.
    if not (task.run and task.run.records.written):
        fatal = (*fatal, READ_ONLY)
    if errors and _is_api_down(call):  # an API that has never answered this run is not retried for minutes
        fatal = (*fatal, *(error.code for error in errors if error.code.startswith(API_OUTAGE_CODES)))

    failures = (CopyFailed(error.reason, error.code, fault=error.fault) for error in errors if error.code in fatal)
    return next(failures, None)


def _is_api_down(call: CopyCall) -> bool:
    """Check whether an API has answered no request of the run, in as many attempts as an inspection gets.

    A run that continues is the first to contact its API. The default policy would retry silently for minutes.
    """
    spec = call.job.task.spec
    run = call.node.open_task().live_run
    if run is None or not get_traits(spec.source).is_api or spec.retry.attempts or spec.targets:
        return False

    shards = list(run.shards.values())
    has_answered = any(shard.position is not None or shard.reached is not None for shard in shards)
    return not has_answered and any(shard.stalled_attempts >= INSPECT_ATTEMPTS for shard in shards)
