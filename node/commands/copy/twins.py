"""Finds the twin of an upsert: the command that copies the same rows into the same table, with or without a cursor.

The two have different default names, and a sink tells its writers apart by name. So the one that comes second takes
the name of the first. Otherwise a weekly run with `on_delete` would spare the rows that the nightly one has written.
"""

import re

from node.commands.copy.call import CopyCall
from node.execution.pipeline.task_identity import TaskIdentity, decode_identity
from plugins.catalog.capabilities import DeletesByKey
from plugins.catalog.traits import get_traits


def find_twin_name(call: CopyCall) -> str:
    """Return the task name of the twin, which this call must take; "" if the call keeps its own.

    For example, a nightly `--incremental updated_at` upsert and a weekly full upsert of the same table are twins.
    """
    sinks = call.list_sinks()
    # A sink has an `identity` if a call has written there under the present name, which must then stay. A change stream
    # reports its deletes itself, so it needs no twin.
    if call.job.is_named or call.follows or any(sink.identity for sink in sinks):
        return ""

    names = set[str]()
    for sink in sinks:
        deletes_by_key = issubclass(call.registry.get_sink(str(sink.table["plugin"])), DeletesByKey)
        # In these sinks, `on_delete` depends on which name has written the rows. A lake is a Delta or Iceberg table.
        if sink.upserts and (deletes_by_key or get_traits(sink.table).is_lake):
            others = filter(None, map(decode_identity, sink.content.history.others.values()))
            twins = [other for other in others if other.copies_same_rows(call.node.request, call.job.task.spec)]
            names.update(_name_twin(call, twin) for twin in twins)
    names -= {"", call.job.task.name}
    # All tables are copied under one name, so several candidates count as none.
    return names.pop() if len(names) == 1 else ""


def _name_twin(call: CopyCall, other: TaskIdentity) -> str:
    own = str(call.job.task.name)
    if other.provenance is None:  # so its name is unknown
        return _strip_digest(own) if other.run and not call.is_incremental else ""
    if call.is_incremental:
        return other.provenance.name if _strip_digest(other.provenance.name) == own else ""
    return other.provenance.name if other.provenance.has_cursor else ""


def _strip_digest(name: str) -> str:
    """Turn the default name of a full upsert into that of an incremental one; see `arguments._make_name_unique`."""
    return re.sub(r"-[0-9a-f]{8}$", "", name)
