"""The closing lines that say what a copy lacks besides rows. A job that runs every night prints each of them once.

The state folder has a digest of each line of the last call. A fresh container has none, and the sink cannot store them
with the rows, because they are known only afterwards. There the lines about definitions count as new only together
with a table, or with a column that is added to earlier rows. A table that is no longer updated matters more, so it is
named in every call there.
"""

import contextlib
import json
import shlex
from collections.abc import Iterable, Iterator, Mapping
from typing import get_args

from collect_node._plugin.remedies import Rerun, SetOption
from collect_node.schema.copy import CopyResult
from node.commands.copy.files import hash_value, locate_state_folder
from node.commands.copy.job import CopyJob
from plugins.shared.tables.definitions import STANDALONE_KINDS, ObjectKind, abbreviate_names

MAX_TYPES = 8
"""Replaced types that the summary names."""


def select_new_notes(job: CopyJob, result: CopyResult, remedies: Iterable[str], *, has_new_columns: bool) -> list[str]:
    """Return the lines that the last call of the job did not have, and remember all of them for the next call."""
    file = locate_state_folder() / "notes" / job.folder.name
    lines = [*_describe_definitions(result), *remedies]
    known = list(map(hash_value, lines))
    if result.stale_tables:
        lines.append(f"Gone from the source, but still in the copy: {abbreviate_names(result.stale_tables)}")

    with contextlib.suppress(OSError, ValueError):
        known = file.read_text().split()
    with contextlib.suppress(OSError):  # the copy itself is complete
        file.parent.mkdir(exist_ok=True)
        file.write_text(" ".join(map(hash_value, lines)))
    return [line for line in lines if has_new_columns or hash_value(line) not in known]


def suggest_remedies(
    job: CopyJob, result: CopyResult, other_tables: Mapping[str, list[str]], *, follows_log: bool
) -> Iterator[str]:
    """Say how to get what the user has probably expected. `other_tables`: see `Differences`."""
    if numbers := result.replaced_types.get("numeric as VARCHAR"):
        column = numbers[0].rpartition(".")[2]
        quoted = column if column.isidentifier() else json.dumps(column, ensure_ascii=False)
        option = SetOption(f"sink.types.{quoted}", "decimal(18,2)")
        yield f"To store {column} as a number, choose its digits: {option}, and {Rerun()}"
    for pattern, names in other_tables.items():
        wider = shlex.quote(f"*.{pattern}")
        yield f"Left out in other schemas: {abbreviate_names(names)}; to include them, add --table {wider}"
    named = {*job.task.spec.streams, *job.task.spec.source.get("tables", ())}
    views = [name for name in result.left_out.get("view", ()) if name in named]
    if views and follows_log:
        yield f"A view has no log to follow; copy {abbreviate_names(views)} separately, without --follow"


def _describe_definitions(result: CopyResult) -> list[str]:
    """Return the lines that say which objects of the source the copy lacks, and which types it has replaced.

    For example: "Left out: 1 view (totals), 3 indexes".
    """
    objects = []
    for kind in get_args(ObjectKind):
        if names := result.left_out.get(kind):
            suffix = ""
            if len(names) != 1:
                suffix = "es" if kind.endswith("index") else "s"
            # Most parts of a table, such as indexes and defaults, are only counted.
            is_named = kind in (*STANDALONE_KINDS, "full-text rowid", "primary key")
            examples = f" ({abbreviate_names(names)})" if is_named else ""
            objects.append(f"{len(names):,} {kind}{suffix}{examples}")

    changes = [f"{change} ({abbreviate_names(names, 1)})" for change, names in result.replaced_types.items()]
    lines = [f"Left out: {', '.join(objects)}"] if objects else []
    # The source hides some kinds of objects from a user without a privilege, such as triggers without TRIGGER.
    if result.unlisted:
        kinds = " and ".join(f"{kind}s" for kind in result.unlisted)
        privileges = " and ".join(result.unlisted.values())
        lines.append(f"Not copied, and could not be listed: any {kinds} (the source's user lacks {privileges})")
    if changes:
        lines.append(f"Stored as another type: {abbreviate_names(changes, MAX_TYPES)}")
    return lines
