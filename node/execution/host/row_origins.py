"""What a job knows of the origin of an upsert's rows. `node.execution.pipeline.provenance` has the rules."""

from dataclasses import dataclass
from typing import Any, Literal

import msgspec

Doubt = Literal["went-back", "no-cursor", "other-source", "added-rows", "uncounted", "emptied", "history"]
"""`history`: the table has kept deleted rows even with `on_delete`; see `node.spec.kept_history`.
`emptied`: a run has missed many of the copy's keys in the source, which may be incomplete; see `delete_holds`.
`added-rows`: somebody has inserted rows before the sink began to record the keys of the job.
`uncounted`: no count could have shown such rows, because the table was too large, or full runs have filled it.
`no-cursor`: nothing could have shown that the source went back.

An earlier version takes an identity with a doubt that it does not know for a damaged one."""


class DeleteCount(msgspec.Struct, frozen=True, kw_only=True):
    """Of the `stored` rows of a job, the source lacks the `missing` ones."""

    missing: int
    stored: int


@dataclass
class SourceFindings:
    """What the job that plans a stream has seen of its source.

    `rewind`: the id of the warning that it went back. `server`: digests of the id of its database, of its address and
    of the running server; each is "" if it is unknown. `highest`: its `highest_cursor`.
    `lacks_cursor`: neither a stored cursor nor a column of the copy can be compared with the source.
    """

    rewind: str = ""
    lacks_cursor: bool = False
    highest: Any = None
    server: tuple[str, ...] = ()


class Provenance(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the runs of an upsert pass on about the rows in its table.

    Attributes:
        name: That of a command, for `node.copy.twins`.
        generation: That of the published rows when the record was written.
        source: Digests of the table, the filter and the transforms. A command and a task name a table differently, so
            only the entries that two runs share are compared.
        server: See `SourceFindings`. Only runs with `on_delete` ask for it.
        has_cursor: An incremental run has written rows.
        has_untracked_rows: A run has written rows whose keys the sink may not have recorded.
        has_deleted: A run has had `on_delete`.
        first_sweep: The first incremental run with `on_delete`.
        doubts: Each with the id that dismisses it.
        hold: The count that has raised the doubt "emptied".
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
