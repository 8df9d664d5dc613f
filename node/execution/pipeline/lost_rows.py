"""Lets an incremental run go on if somebody has erased rows of its table, or has restored it from a backup.

`TableReview` looks at a sink that `TracksNewestRows` for `gather_sink_inputs`, and then carries out what was decided.

The sink is checked after the source was planned, so that small tables can share their statements. If the run must
begin at a lower value, `RewindNeeded` therefore makes its job plan again. The cursor itself never moves back.

A run that fails half-way may already have brought back the newest rows, which would hide the rest of the gap. So the
`Reread` is first stored in the sink's identity, and stays there until a run that has begun at its value is published.
"""

import dataclasses
import shlex
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.spelling import spell_like
from collect_node._plugin.final_state import KNOWN_ROWS_KEY
from collect_node._plugin.notices import as_warning
from collect_node._plugin.outcomes import LOST_ROWS
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Permanent
from node.core.protocol.jobs import Job
from node.core.starts.answers import StartReason, TableStart
from node.core.starts.inputs import NewestRows, RowLoss
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.highest_value import find_highest_value
from node.spec.effective import compute_lower_bound, deletes_rows, has_keys_in_all_sinks
from plugins.catalog.capabilities import TracksNewestRows
from plugins.shared.tables.row_marks import RowCheck

DISMISS_RESTORED = "rewind-000000"
"""In `expect.dismiss`, it lets an append go on in a restored table. Task files may have it."""
REWOUND_HINT = "rewound"
"""In `Job.hints`: the indexes of the sinks for which `rewind_job` has lowered the job's starting cursor."""
_NODE_KEY_PREFIX = "\n"
"""The prefix of the keys that the node itself keeps in a source state."""


class Reread(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Rows below the cursor that must be read again.

    Attributes:
        value: The cursor value at which they begin. None: all rows.
        run: The run that reads them; "" if that is left to the next one.
        cause: Whether the table was "restored" or "emptied". It is "unsure" if the table ends below the cursor, which
            the job's own filter or deletes may explain.

    """

    value: Any = None
    run: str = ""
    cause: Literal["restored", "emptied", "unsure"] = "restored"


class RewindNeeded(Permanent):
    """Raised if the sink at `index` lacks its newest rows, so that the job must plan again with `rewind_job`.

    The job has not stored any row at that point.
    """

    code = "sink-rewound"

    def __init__(self, index: int, reread: Reread) -> None:
        super().__init__("it lacks its newest rows, which the next run reads again")
        self.index = index
        self.reread = reread


@dataclasses.dataclass(kw_only=True)
class TableReview:
    """Finds out whether the table of the sink `index` has lost rows that the cursor of a run would skip.

    Attributes:
        check: The sink's count of its rows, and its lookup of the newest ones.
        pending: The reread that an earlier check has stored, if no published run has carried it out yet.
        went_back: The sink's own state is older than the last run, so the whole database was restored.
        has_begun: The run may have stored its plan or its rows, so it can no longer begin elsewhere.
        keeps_marks: The last run has recorded the keys of its newest rows (the *marks*), so they can be looked up.
        has_deleted: An earlier run, with or without a cursor, has had `on_delete`.
        is_settled: No run has written since the last publish.

    """

    plugins: JobPlugins
    index: int
    sink: TracksNewestRows
    check: RowCheck
    pending: Reread | None
    went_back: bool
    has_begun: bool
    keeps_marks: bool
    has_deleted: bool
    is_settled: bool

    def __post_init__(self) -> None:
        self._info = self.plugins.info
        self._appends = not has_keys_in_all_sinks(self._info.spec)
        self._run = "" if self.has_begun else self._info.job.sink_run
        self._highest: Any = None
        """The cursor value up to which a restored table has all rows of the job; None if it is unknown."""

    async def describe_rows(self) -> NewestRows:
        job = self._info.job
        loss = await self._inspect_table()
        return NewestRows(
            loss=loss,
            knows_highest_value=self._highest is not None,
            appends=self._appends,
            has_cursor=job.cursor is not None,
            has_begun=self.has_begun,
            accepts_restore=self._dismisses_restore,
            refills=job.run_policy.keeps_state_in_sink and bool(job.target),
        )

    async def carry_out(self, start: TableStart) -> Reread | None:
        """Warn of what the table has lost, and return the rows that must be read again, or None if there are none.

        `start` is the answer of `decide_start`, and must not be a refusal.
        """
        if start.reason is StartReason.OPEN_GAP:
            assert self.pending is not None
            return self._announce(await self._renew_reread(self.pending))
        if start.reason is StartReason.COPY_GONE:
            return self._announce(Reread(run=self._run, cause="emptied"))
        if start.reason is StartReason.RESTORED and not start.keeps_cursor:
            cause: Literal["restored", "unsure"] = "unsure" if self._is_unsure else "restored"
            return self._announce(Reread(value=self._highest, run=self._run, cause=cause))

        if start.reason in (StartReason.ROWS_ERASED, StartReason.RESTORED):
            self._warn_of_erased_rows()
        return None

    # ---- the inputs

    async def _inspect_table(self) -> RowLoss:
        """Return what the table has lost, and set `_highest` if it was restored.

        The sink has counted the rows, and has looked up the newest ones of the last run by their keys (the marks).
        Finding the highest cursor value may scan the table, so that is done only if a restore is suspected, or if there
        are no marks to rule it out.
        """
        check = self.check
        cursor = self._info.job.cursor
        if self.pending:
            return RowLoss.REWINDING
        if check.loss and not check.has_rows:
            return RowLoss.EMPTIED

        # A lower count alone means that old rows were deleted, as by a retention job. A restore loses the newest ones.
        by_count = RowLoss.ERASED if check.loss else RowLoss.NONE
        lacks_newest = self.went_back or self._has_lost_marked_row()
        # If the last run has left no marks, an upsert compares with its cursor instead.
        # It does so only before the run has begun, when it can still read from a lower value.
        is_first_check = not (self.keeps_marks or self.has_begun or self._appends)
        compares_cursor = not self._has_marks and bool(check.loss or is_first_check)
        # Without a cursor, the run skips no rows that a restore may have taken.
        if cursor is None or not (lacks_newest or compares_cursor):
            return by_count

        highest = await self._find_highest_value()
        if compares_cursor and not lacks_newest:
            # In doubt, an append stops: once it has added newer rows, nothing shows where the gap begins.
            lacks_newest = self._appends if highest is None else not _reaches_cursor(highest, cursor)
        # Reading again from the highest value could leave a gap, for example if another job has written that value.
        if not self._is_end_of_own_rows(highest):
            highest = None

        if self._appends and highest is not None and not _is_below(highest, cursor):
            # The table reaches the cursor, so there is no gap to read again. Either the user has moved the cursor back
            # after a restore (NONE), or a row was erased while others still have the newest value (ERASED).
            has_moved_back = self.went_back or _is_below(highest, check.marked_value)
            return RowLoss.NONE if has_moved_back else RowLoss.ERASED
        if not lacks_newest:
            return by_count

        self._highest = highest
        return RowLoss.RESTORED

    @property
    def _dismisses_restore(self) -> bool:
        """Whether the user accepts a restored table. Never with several sinks, as the others would get rows twice."""
        spec = self._info.spec
        return len(spec.sink) == 1 and DISMISS_RESTORED in spec.expect.dismissed

    @property
    def _has_marks(self) -> bool:
        return self.keeps_marks and bool(self.check.marks) and self.check.marks[0] != "unknown"

    @property
    def _is_unsure(self) -> bool:
        spec = self._info.spec
        has_evidence = self.went_back or self._has_marks or self.check.loss or self._has_lost_marked_row()
        return not has_evidence and bool(spec.transform or self.has_deleted or deletes_rows(spec.sink[self.index]))

    def _has_lost_marked_row(self) -> bool:
        check = self.check
        newest = check.marks[0] if check.marks else "unknown"
        if newest != "changed":
            return newest == "missing"

        is_older = _is_below(check.stored_value, check.marked_value)
        if check.has_other_writer:  # its upsert may have brought the older version, so that alone proves nothing
            return is_older and (bool(check.loss) or "missing" in check.marks)
        # Transformed values may have no order. Then any change counts, unless a run of this job has made it.
        return is_older if self._info.trace_cursor_field() else self.is_settled

    async def _find_highest_value(self) -> Any:
        """Return the table's highest cursor value, formatted like the cursor; None if the two cannot be compared."""
        cursor = self._info.job.cursor
        highest = await find_highest_value(self.plugins, self.index, self.sink)
        return spell_like(highest, cursor) if ordering.get_domain(highest) == ordering.get_domain(cursor) else None

    def _is_end_of_own_rows(self, highest: Any) -> bool:
        """Check whether a restored table has all rows of the job up to `highest`, so that reading can resume there.

        That is not certain if the table is shared, if it has rows above the last run's newest value, or if the source
        delivers its values in no order.
        """
        has_later_rows = _is_below(self.check.marked_value, highest)  # written after the loss, or by somebody else
        is_unordered = self._info.source_class.tracks_changes  # a late file may have brought any value
        return not (self.check.is_shared or has_later_rows or is_unordered)

    async def _renew_reread(self, pending: Reread) -> Reread:
        """Assign a pending reread to this run. Lower its start if a still older backup was restored meanwhile."""
        if self.has_begun:
            return pending
        value = pending.value
        if value is not None:
            highest = await self._find_highest_value()
            if highest is None or _is_below(highest, value):
                value = highest
        return replace(pending, value=value, run=self._run)

    # ---- the messages

    @property
    def _table(self) -> str:
        options = self._info.spec.sink[self.index]
        return f"table {options['table']!r}" if "table" in options else f"collection {options.get('collection')!r}"

    def _announce(self, reread: Reread) -> Reread:
        if reread.cause == "emptied":
            self.plugins.notices.report(
                as_warning(f"the earlier copy in {self._table} was gone, so all rows were copied again")
            )
        elif reread.cause == "restored":
            rows = "all rows again" if reread.value is None else f"again from {self._format_value(reread.value)}"
            problem = f"{self._table} lacked its newest rows, as after a restore"
            if reread.run == self._info.job.sink_run:
                self.plugins.notices.report(as_warning(f"{problem}; this run reads {rows}"))
            else:
                self.plugins.notices.report(LOST_ROWS.attach(problem, f"the next run reads {rows}"))
        return reread

    def _warn_of_erased_rows(self) -> None:
        """Warn that rows were deleted. The text has no count, so the checks before and after a run give one warning."""
        remedy = "" if self._appends else f"; to bring them back, {self._info.suggest_rerun('reload')}"
        self.plugins.notices.report(
            as_warning(f"rows were deleted from {self._table} since the last run, and stay deleted{remedy}")
        )

    def explain_restore(self) -> tuple[str, str]:
        """Return `(problem, repair)` for the error of an append whose table was restored from a backup.

        `repair` tells the user how to get the missing rows without a full refresh. It is "" if there is no way.
        """
        info = self._info
        highest = self._highest
        problem = f"published rows are missing: {self._table} lacks its newest rows, as after a restore"
        dismiss = f"{SetOption('expect.dismiss', DISMISS_RESTORED)} once"
        if highest is None and info.job.run_policy.inspects_sinks_first:
            return f"{problem}. To accept the gap, {dismiss}", ""
        if highest is None:  # the error offers --accept-sink
            return problem, ""

        problem += f", and ends at {self._format_value(highest)}"
        value = ordering.unwrap_cursor(highest)
        if len(info.spec.sink) > 1:  # the other sinks would get the rows twice
            return problem, ""
        if info.job.run_policy.keeps_state_in_sink or info.job.target:
            return problem, dismiss
        stream = f" --stream {shlex.quote(info.stream_name)}" if info.stream_name else ""
        command = f"collect state set {info.suggest_rerun().task} {shlex.quote(str(value))}{stream}"
        return problem, f"run `{command}`"

    def _format_value(self, value: Any) -> str:
        return f"{self._info.trace_cursor_field()} = {ordering.unwrap_cursor(value)}"


def require_rewound(job: Job, index: int, reread: Reread | None) -> None:
    """Raise RewindNeeded if the job's run is to read rows again, but the job still begins at the cursor."""
    if reread and reread.run == job.sink_run and index not in job.hints.get(REWOUND_HINT, ()):
        raise RewindNeeded(index, reread)


def rewind_job(plugins: JobPlugins, needed: RewindNeeded) -> JobPlugins:
    """Return the plugins of the same job with a lower starting cursor, so that it reads the lost rows again."""
    info = plugins.info
    job = info.job
    since = job.since
    assert since is not None

    value, inclusive = compute_lower_bound(info.spec, needed.reread.value)
    if value is None or not (since.value is None or _is_below(since.value, value)):
        since = replace(since, value=value, inclusive=inclusive)
    stream = job.stream
    if stream and stream.since is not None:
        stream = replace(stream, since=(since.value, since.inclusive))

    hints = job.hints | {REWOUND_HINT: [*job.hints.get(REWOUND_HINT, ()), needed.index]}
    notes = {key: note for key, note in job.notes.items() if key != KNOWN_ROWS_KEY}
    job = replace(job, since=since, stream=stream, hints=hints, notes=notes)
    if needed.reread.cause == "emptied":
        job = replace(job, cursor=None, notes={})
    elif info.source_class.tracks_changes:  # it would skip the files that it has read
        job = replace(job, notes={key: note for key, note in job.notes.items() if key.startswith(_NODE_KEY_PREFIX)})

    rewound = plugins.derive_plugins(job)
    rewound.build_bookmark = plugins.build_bookmark
    return rewound


def _is_below(value: Any, limit: Any) -> bool:
    low = ordering.to_sort_key(value)
    high = ordering.to_sort_key(limit)
    return low is not None and high is not None and low < high


def _reaches_cursor(highest: Any, cursor: Any) -> bool:
    """Check that a stored value is not below the cursor. MongoDB cuts times to milliseconds."""
    tolerance = 0.001 if ordering.get_domain(cursor) == ordering.INSTANT else 0
    return not _is_below(highest, ordering.move_back(cursor, tolerance))
