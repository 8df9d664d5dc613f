"""Pauses or fails a task that keeps hanging or crashing its worker process.

An executor blames a task only if the task had the worker to itself (`FailedReport.blamed`). The steward counts these
reports, whichever node sends them. The count is part of the run's fact, so it survives a change of steward, and the
next run inherits it from a run that has failed. A node that dies or is frozen sends no report, so it never counts.

A quarantine is a pause that the steward requests, with a reason. The run stays open, and `collect task resume`
continues it. That is meant for a task whose next runs would crash too. A one-off task fails instead, because its task
batch or its caller waits for its end.
"""

import enum

from node.core.protocol.jobs import WORKER_DIED, JobReport
from node.core.scheduling.run import LiveRun
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from state import merge
from state.commands import Pause, encode_command
from state.facts import FactKind, make_fact_key

MAX_CRASHES = 3
"""Hangs and crashes without progress after which a task is quarantined or fails."""


class CrashVerdict(enum.Enum):
    COUNTED = "the retry policy decides"
    QUARANTINED = "the job runs again after a resume"
    FAILED = "the job gets no further attempt"


def describe_crashes(error: str) -> str:
    return f"it hung or crashed its worker {MAX_CRASHES} times without progress; last error: {error}"


def get_inherited_crashes(task: LiveTask) -> int:
    """Return the count of worker hangs and crashes with which a new run starts: the last run's if it failed, or 0."""
    last = merge.find_run_fact(task.facts, task.facts.runs.newest)
    return last.crashes if last is not None and last.state == "failed" else 0


def reset_crashes_on_progress(run: LiveRun, shard: LiveShard, report: JobReport) -> None:
    """Reset the run's count of hangs and crashes, if a job whose worker had died has now made progress."""
    advanced = report.position is not None and report.position != shard.position
    if shard.code == WORKER_DIED and (advanced or report.state in ("done", "planned")):
        run.crashes = 0
        run.facts_dirty = True


def count_crash(scheduler: SchedulerState, task: LiveTask, run: LiveRun, shard: LiveShard) -> CrashVerdict:
    """Count that this shard has hung or crashed its worker.

    For a quarantine, this queues the command that pauses the task, and resets the counts of crashes and attempts.
    """
    if task.desired.quarantine:  # the report was already on its way
        return CrashVerdict.QUARANTINED
    run.crashes = run.crashes + 1
    run.facts_dirty = True
    if run.crashes < MAX_CRASHES or task.is_cancelled(run.request):
        return CrashVerdict.COUNTED
    if run.effective.is_one_off:
        return CrashVerdict.FAILED

    run.crashes = shard.stalled_attempts = 0  # after a resume, the task gets all its attempts again
    slot, submission, index = task.id
    reason = describe_crashes(shard.error)
    revision = task.desired.revision + 1
    pause = encode_command(Pause(reason), revision=revision, at_ms=scheduler.wall_ms, indices=[index], by="quarantine")
    key = make_fact_key(FactKind.COMMAND, submission, f"quarantine-{scheduler.next_serial()}", scheduler.writer)
    scheduler.queue_fact(slot, submission, key, pause)
    scheduler.emit_notice(task, "paused", run=run.name, error=reason, fault=shard.fault)
    return CrashVerdict.QUARANTINED
