"""Decides whether the repair of a stream could destroy data, so that the user must confirm it."""

from collect_node.plugin import Verifiable
from collect_node.schema.diff import StreamDiff
from collect_node.schema.losses import Loss
from node.execution.checks.empty_input import trusts_empty_input
from node.execution.host.job_info import JobInfo
from node.execution.host.plugin_calls import ComparedTask
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.sink_check import has_added_rows, is_copy_edited
from node.execution.pipeline.task_identity import TaskIdentity, decode_identity, hash_transforms


async def find_repair_loss(plugins: JobPlugins, task: ComparedTask, differences: StreamDiff) -> Loss | None:
    """Return what a repair of these differences would destroy, if that is more than the faults of a copy.

    Args:
        plugins: The plugins of the compared task, narrowed to the stream.
        task: The compared task.
        differences: The rows of the source, and the differences.

    """
    info = plugins.info
    table = info.spec.sink[differences.sink]
    location = table.get("table") or table.get("collection") or table.get("path") or table["plugin"]
    place = differences.name or str(location)
    if info.job.site:
        effect = f"the repair would delete rows of the site {info.job.site} that its source does not have"
        return Loss(effect=effect, tables=(place,), rows=differences.extra) if differences.extra else None

    identity = None
    if info.get_sink_traits(differences.sink).has(Verifiable):
        identity = decode_identity((await plugins.read_sink_content(differences.sink)).history.identity)
        if effect := _explain_foreign_copy(info, task, identity):
            return Loss(
                effect=effect, tables=(place,), rows=differences.missing + differences.extra + differences.changed
            )

    if not differences.extra:  # the repair deletes nothing
        return None
    if not task.run_policy.tracks_edits and identity is not None and identity.keeps_rows:
        effect = "the repair would delete rows that the copy keeps although the source no longer has them"
        name_key = "to repair only the other rows, name the key, as in --set 'sink.key=[\"id\"]'"
        alternative = None if "key" in info.task_spec.sink[differences.sink] else name_key
        return Loss(effect=effect, tables=(place,), rows=differences.extra, alternative=alternative)
    if not differences.rows and not trusts_empty_input(info.spec, info.registry):
        effect = "the repair would delete all rows, because the input is empty"
        return Loss(effect=effect, tables=(place,), rows=differences.extra)
    if await _may_have_foreign_rows(plugins, differences.sink, task.copied_rows.get(differences.name)):
        effect = "the repair would delete rows that are not in the source, and that somebody else may have added"
        return Loss(effect=effect, tables=(place,), rows=differences.extra)
    return None


async def require_current_state(plugins: JobPlugins, index: int) -> None:
    """Raise Permanent if an older version has written the sink. A confirmation does not allow its repair."""
    if plugins.info.get_sink_traits(index).has(Verifiable) and not plugins.info.job.site:
        decode_identity((await plugins.read_sink_content(index)).history.identity)


async def _may_have_foreign_rows(plugins: JobPlugins, index: int, copied_rows: int | None) -> bool:
    """Check whether the extra rows of a copy can be other rows than those that the source has deleted since its run.

    A mirror has applied all deletes before it is compared.
    """
    if plugins.info.captures_changes:
        return True
    task = plugins.info.job.key.task
    async with plugins.open_sink(index) as sink:
        if not isinstance(sink, Verifiable):
            return True
        content = await sink.read_content(task)
        identity = decode_identity(content.history.identity)
        if content.is_foreign or await has_added_rows(sink, task, copied_rows):
            return True
        warnings = plugins.notices.pending.warnings  # a new warning means that the fingerprint cannot be read
        return (
            await is_copy_edited(plugins.info, plugins.notices, sink, content, identity)
            or plugins.notices.pending.warnings != warnings
        )


def _explain_foreign_copy(info: JobInfo, task: ComparedTask, identity: TaskIdentity | None) -> str:
    if identity is None or not (identity.created_ms in task.created_ms or identity.request == task.request):
        if task.run_policy.keeps_state_in_sink:
            return "the repair would overwrite data that `collect copy` has not copied from this source"
        return "the repair would overwrite data that this task was not the last to write"
    if not task.run_policy.tracks_edits and identity.transforms != hash_transforms(info.spec):
        return "the repair would overwrite a copy that was made with other transforms, which may have masked its values"
    return ""
