"""Warns that a new parent of a source that `ReadsParents` may have old records, which no later run would read."""

from collect_node._plugin.notices import as_warning
from node.execution.checks.rewinds import format_gap
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices


def warn_of_shared_cursor(info: JobInfo, notices: JobNotices) -> None:
    job = info.job
    has_earlier_run = job.cursor is not None or bool(job.past and job.past.last_run)
    if job.since is not None and not has_earlier_run:
        _warn_of_gap(
            info,
            notices,
            "all parents share one cursor, so the older rows of a new parent are left out",
            f" ([targets] has one for each); to copy them, {info.suggest_reload()}",
        )


def _warn_of_gap(info: JobInfo, notices: JobNotices, gap: str, remedy: str) -> None:
    if warning := format_gap(info, gap, remedy):
        notices.report(as_warning(warning))
