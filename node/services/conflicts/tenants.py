"""Finds the tasks that a tenant has submitted on a node that did not know of its deletion.

Only a tenant without tasks can be deleted, so the admin could not have seen them. Those that are older than the
deletion are deleted with the tenant. The newer ones remain and fail: a node cannot tell them from the tasks of a later
tenant of that name, of whose creation it may not have heard yet.
"""

from node.base.calls import ChangeAuthor
from node.config.setting import TENANT_EPOCHS, TENANTS
from node.runtime.settings import MeshSettings
from node.services.conflicts.log import ConflictRecord, RecordedChange, derive_conflict_id
from state import merge
from state.commands import Delete, decode_command
from state.entries import SubmissionFacts


def find_deletion_conflict(entry: SubmissionFacts, settings: MeshSettings) -> ConflictRecord | None:
    """Return the conflict between a submission and the deletion of its tenant, or None if there is none.

    All such submissions of a tenant share two records: one for those that were deleted, and one for those that remain.
    """
    epoch = settings.get_tenant_epoch(entry.tenant)
    if not epoch:
        return None

    is_older = entry.created_ms < epoch
    is_name_reused = settings.get(TENANTS, entry.tenant) is not None
    if is_older and _was_deleted_with_tenant(entry):
        action = "submitted tasks that were deleted with it"
        remedy = ""
    elif not is_older and not is_name_reused and _has_undeleted_task(entry):
        action = "submitted tasks that can no longer run"
        remedy = f"collect task delete --tenant {entry.tenant}"
    else:
        return None

    deletion = settings.current[TENANT_EPOCHS.prefix + entry.tenant]
    deleter = ChangeAuthor(deletion.who, deletion.node, deletion.at_ms)
    submitter = ChangeAuthor(dict(entry.submitters).get(entry.created_ms, ""), entry.origin, entry.created_ms)
    return ConflictRecord(
        id=derive_conflict_id(entry.tenant, epoch, action),
        kind="tenant",
        name=entry.tenant,
        tenant=None,  # a later tenant of this name must learn nothing of its predecessor
        kept=RecordedChange(action="deleted the tenant", author=deleter),
        lost=RecordedChange(action=action, author=submitter),
        remedy=remedy,
    )


def _was_deleted_with_tenant(entry: SubmissionFacts) -> bool:
    """Check whether a task was deleted only because its tenant was. A stale replica may repeat a user's deletion."""
    for index in entry.present:
        commands = map(decode_command, entry.list_commands(index))
        deletions = [command for command in commands if isinstance(command, Delete)]
        if deletions and all(deletion.with_tenant for deletion in deletions):
            return True
    return False


def _has_undeleted_task(entry: SubmissionFacts) -> bool:
    return any(not merge.merge_commands(entry.list_commands(index)).deleted for index in entry.present)
