"""Returns a destination of `collect copy` to its state before a refresh or replacement that was never published.

Such a run leaves the rows and the bookmarks alone, but it stores its own identity, and shuts out the runs of older
generations. Its identity therefore holds the earlier one, in `before_refresh`.

A refresh that is still running cannot be told from one that has failed. It is then either published as a whole, with
its own bookmark, or fails because its staged rows are gone.
"""

from msgspec.structs import replace

from collect_node.plugin import Sink, SinkHistory, Verifiable
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.task_identity import decode_identity, encode_identity
from plugins.catalog.capabilities import ReopensGenerations, require_capability


def has_failed_refresh(info: JobInfo, index: int, history: SinkHistory) -> bool:
    """Check whether a command has begun a refresh of this sink that `roll_back_refresh` can withdraw."""
    identity = decode_identity(history.identity)
    if identity is None or not identity.is_command or identity.generation <= history.generation:
        return False
    if identity.log or identity.target_log:  # a change stream replaces the rows without publishing
        return False

    # The run "0" stands for the rows of others, which the refresh has taken over.
    has_earlier_copy = history.run not in ("", "0") and identity.before_refresh != ""
    return has_earlier_copy and info.get_sink_traits(index).has(ReopensGenerations)


async def roll_back_refresh(sink: Sink, task: str, history: SinkHistory) -> None:
    """Withdraw a failed refresh: reopen the sink's published generation, and restore the identity from before.

    The identity is written last, so that the next call of the command repeats a rollback that was interrupted.
    """
    failed = decode_identity(history.identity)
    assert failed is not None
    # If the earlier identity is unknown, assume that the rows are a history, which protects them.
    assumed = replace(failed, generation=history.generation, keeps_rows=True)

    await require_capability(sink, ReopensGenerations).reopen_generation(task)
    await require_capability(sink, Verifiable).write_identity(task, failed.before_refresh or encode_identity(assumed))
