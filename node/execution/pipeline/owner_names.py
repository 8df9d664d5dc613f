"""Names the other task in the refusal of a sink, which knows only its id. A task of another tenant stays unnamed."""

from collect_node._plugin.tables import OwnedByTask
from collect_node.plugin import CollectError, Verifiable
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.other_writers import read_all_writers
from node.execution.pipeline.task_identity import decode_identity
from plugins.shared.tables.scopes import name_main_task, name_shared_owner


async def insert_owner_name(plugins: JobPlugins, error: Exception) -> None:
    """Replace the other task's id by its name, in place, in the message of a sink's refusal.

    This applies to an `OwnedByTask` and to an error that one has caused. Other errors are left alone.
    """
    refusal = error if isinstance(error, OwnedByTask) else error.__cause__
    if not (isinstance(error, CollectError) and isinstance(refusal, OwnedByTask)):
        return

    task = name_main_task(refusal.owner.removesuffix(name_shared_owner("")))
    known = await plugins.find_sink_owner(task)
    name = known.name if known else await _read_stored_name(plugins, refusal.owner)
    if name:
        error.message = error.message.replace(f"task {refusal.owner}", f"task {name}")
        error.args = (str(error).replace(f"task {refusal.owner}", f"task {name}"),)


async def _read_stored_name(plugins: JobPlugins, owner: str) -> str:
    """Return the name that a command, or a task of another mesh, has left in a sink; "" if there is none."""
    info = plugins.info
    for index in range(len(info.spec.sink)):
        if not info.get_sink_traits(index).has(Verifiable):
            continue
        try:
            writers = await read_all_writers(plugins, index)
        except (CollectError, OSError):  # it must not hide the refusal
            continue

        identity = decode_identity(writers.get(owner, ""))
        if identity and identity.tenant == info.spec.tenant:
            return identity.name
    return ""
