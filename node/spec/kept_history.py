"""Lets a confirmed reload remove the rows that an incremental upsert has kept despite `on_delete`.

A table has such rows if it has a cursor but no `Provenance`; see `infer_provenance`.
"""

from msgspec.structs import replace

from collect_node.schema.spec import TaskSpec
from node.spec.effective import deletes_rows

HISTORY_ID = "rewind-000310"
"""The id in `expect.dismiss` for the warning about kept rows. Task files may have it, so it must not change."""
HISTORY_NOTICE = "kept-history"
"""The kind of the `Notice` that warns of rows which were kept despite `on_delete`."""
HISTORY_EFFECT = "the reload would delete or mark the rows that the source lacks, which earlier runs have kept"


def dismiss_history(spec: TaskSpec) -> TaskSpec:
    """Return the task with the warning about kept rows dismissed, if one of its sinks has `on_delete`."""
    if not any(map(deletes_rows, spec.sink)):
        return spec
    return replace(spec, expect=replace(spec.expect, dismiss=sorted({HISTORY_ID, *spec.expect.dismissed})))
