"""What a job knows of where the rows in an upserted table have come from, which decides if `on_delete` is safe.

`node.execution.pipeline.provenance` has the rules.
"""

from dataclasses import dataclass
from typing import Any, Literal

import msgspec

Doubt = Literal["went-back", "no-cursor", "other-source", "added-rows", "uncounted", "emptied", "history"]
"""A reason to doubt that `on_delete` may delete the rows of a table which the source lacks.

- `went-back`: The highest cursor value of the source was below the task's cursor.
- `no-cursor`: No cursor could have shown that the source went back.
- `other-source`: The rows were written from another server or table, or with another filter or transforms.
- `added-rows`: Somebody has inserted rows before the sink began to record the keys of the job.
- `uncounted`: No count could have shown such rows, because the table was too large, or full runs have filled it.
- `emptied`: A run has missed many of the copy's keys in the source, which may be incomplete; see `delete_holds`.
- `history`: The table has kept deleted rows even with `on_delete`; see `node.spec.kept_history`.

A new doubt needs a new protocol, because a node takes an identity with an unknown doubt for damaged.
"""


class DeleteCount(msgspec.Struct, frozen=True, kw_only=True):
    """The number of rows that a job has `stored` in a sink, and how many of them are `missing` in the source."""

    missing: int
    stored: int


@dataclass
class SourceFindings:
    """What the job that plans a stream has seen of its source.

    Attributes:
        rewind: The id of the warning that the source's highest cursor value is below the task's cursor; "" if there
            is none.
        lacks_cursor: Whether neither a stored cursor nor a column of the copy can be compared with the source.
        highest: The highest cursor value in the source.
        server: Digests of the database's id, of its address and of the running server. Each is "" if it is unknown.

    """

    rewind: str = ""
    lacks_cursor: bool = False
    highest: Any = None
    server: tuple[str, ...] = ()


class Provenance(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Where the rows in an upserted table have come from. It decides whether `on_delete` may remove rows.

    It is stored in the task's identity in the sink, and each run passes it on to the next.

    Attributes:
        name: The name under which a command has written the rows, for `node.commands.copy.twins`.
        generation: The generation of the published rows when this record was written.
        source: Digests of the table, the filter and the transforms. A command and a task name a table differently, so
            only the entries that two runs share are compared.
        server: The digests that identify the source's server. Only runs with `on_delete` ask for them.
        has_cursor: An incremental run has written rows.
        has_untracked_rows: A run has written rows whose keys the sink may not have recorded.
        has_deleted: A run has had `on_delete`, whether or not it has removed a row.
        first_sweep: The id of the first incremental run with `on_delete`.
        doubts: The open doubts about the rows, each with the id by which the user dismisses it.
        hold: The count of missing rows that has caused the doubt "emptied".
        deleted_keys: Days since 1970 -> the digests of the keys that were deleted then.

    """

    name: str = ""
    generation: int = 0
    source: dict[str, str] = {}
    server: tuple[str, ...] = ()
    has_cursor: bool = False
    has_untracked_rows: bool = False
    has_deleted: bool = False
    first_sweep: str = ""
    doubts: dict[Doubt, str] = {}
    hold: DeleteCount | None = None
    deleted_keys: dict[int, bytes] = {}

    @property
    def tracks_keys(self) -> bool:
        """Whether every run must record its keys in the sink, so that `on_delete` knows the job's rows."""
        return self.has_cursor and self.has_deleted
