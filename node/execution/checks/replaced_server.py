"""Notices that an append reads from another server than in its last run, as after an upgrade by dump and restore.

An append cannot read all rows again, so it keeps its cursor. That skips rows if the new server has lower values.
"""

from collect_node._plugin.notices import as_warning
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Permanent
from node.execution.checks.subjects import PlannedRun
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.bookmarks import hash_parts
from node.execution.pipeline.provenance import build_dismissal_id, is_below, list_dismissed
from node.spec.effective import has_keys_in_all_sinks

STATE_KEY = "\nserver"
"""The key in the source state for a digest of the server's id."""
WARNING = (
    "the source is another server than in the last run; the append continues from its cursor, so it does not copy "
    "older rows that only the new server has"
)


def needs_server_id(info: JobInfo) -> bool:
    """Check whether a change of the source's server matters: a named task has a cursor, and a sink has no key."""
    spec = info.spec
    return bool(spec.name) and spec.incremental is not None and not has_keys_in_all_sinks(spec)


def check_planned_server(run: PlannedRun) -> None:
    """Store a digest of the source's server id in the source state, and warn if it differs from the last run's.

    Raises Permanent if the new server's highest cursor value is below the task's cursor, unless the user has dismissed
    that.
    """
    info = run.plugins.info
    job = info.job
    if not (run.server_id and needs_server_id(info)):
        return

    server = hash_parts(run.server_id)
    highest = run.source.highest_cursor
    dismissal = build_dismissal_id(server)
    is_replaced = job.cursor is not None and job.notes.get(STATE_KEY, server) != server

    # An upgraded server has the same rows. One that lies behind the cursor would get new rows below it.
    if is_replaced and is_below(highest, job.cursor) and dismissal not in list_dismissed(info):
        raise Permanent(
            "it is another server than in the last run, and its highest value is below the cursor",
            code="connection",
            remedy=(
                "let it catch up, or to skip its rows up to the cursor, ",
                SetOption("expect.dismiss", dismissal),
                "; to replace the copy, ",
                info.suggest_rerun(stream=info.stream_name),
            ),
        )
    if is_replaced:
        run.notices.report(as_warning(WARNING))
        if highest is None:  # its rows may still be on their way, so the next run must compare them
            return
    run.state[STATE_KEY] = server
