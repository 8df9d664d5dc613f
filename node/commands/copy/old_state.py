"""Continues from the state folder of a copy that version 3.0.0 has made, and warns of one that is older still."""

from msgspec.structs import replace

from collect_node.plugin import Verifiable
from collect_node.schema.spec import Retry, TaskSpec
from node.base.data_directory import CannotStart, OutdatedDirectory, require_directory_format
from node.commands.copy.call import CopyCall
from node.commands.copy.job import CopyJob
from node.commands.copy.private_node import ATTEMPTS
from node.execution.jobs.inspection import InspectedStream
from node.execution.pipeline.bookmarks import SavedState
from node.spec.effective import EffectiveSpec

PLAIN_CHECKPOINTS_WARNING = (
    "the checkpoints that version 3.0.0 has left in the sink are not encrypted, and may show a key or cursor that this "
    "copy masks or drops; to remove them, replace all rows with --full-refresh, or copy to a new sink and "
    "delete this one. This warning is shown only once"
)


def adopt_older_cursor(stream: InspectedStream, local: SavedState) -> SavedState | None:
    """Take the cursor of a job of version 3.0.0, which has left no bookmark, unless its sink has gone back since."""
    history = stream.sinks[0].content.history
    is_current = history.generation == local.generation and history.run >= local.run
    return replace(local, run="") if is_current and not history.bookmarks else None


def keep_stored_retry(effective: EffectiveSpec, given: TaskSpec) -> TaskSpec:
    """Return the task of this call with the default `retry`, if version 3.0.0 has stored that in the task.

    The difference would count as an edit, after which an interrupted copy of several tables starts over.
    """
    stored = effective.spec.retry
    if (stored, given.retry) == (Retry(attempts=ATTEMPTS), Retry()) and not effective.is_continuous:
        return replace(given, retry=stored)
    return given


def warn_of_outdated_cursor(call: CopyCall) -> None:
    """Warn if rows may be sent twice, because the cursors of an older version cannot be continued.

    A sink that stores no identity cannot refuse to get those rows again.
    """
    sinks = [call.registry.get_sink(sink["plugin"]) for sink in call.job.task.spec.sink]
    can_refuse = call.job.spool is None and all(issubclass(sink, Verifiable) for sink in sinks)
    if can_refuse or not call.is_incremental:
        return
    if state := _find_outdated_state(call.job):
        call.result.warnings.append(
            f"this copy began at the first row, because the cursors that version {state.version} has left in "
            f"{call.job.folder.parent} cannot be continued; if that version ran this copy too, remove the rows "
            "that were sent twice"
        )


def _find_outdated_state(job: CopyJob) -> OutdatedDirectory | None:
    """Find the state of any copy that an older version has made. Its name does not tell which copy that was."""
    for folder in job.folder.parent.glob("*/node"):
        try:
            require_directory_format(folder)
        except OutdatedDirectory as error:
            return error
        except (OSError, CannotStart):
            continue
    return None


async def protect_checkpoints(call: CopyCall) -> None:
    """Give a task of version 3.0.0 a key, and warn if its checkpoints in the sinks may show hidden values."""
    had_no_key = await call.node.add_checkpoint_key()
    has_rows = any(sink.content.has_records for sink in call.list_sinks())
    keeps_result = call.job.adds_records and has_rows and not call.options.full_refresh
    if had_no_key and keeps_result and call.hides_fields and call.job.spool is None:
        call.result.warnings.append(PLAIN_CHECKPOINTS_WARNING)
