"""Plans the incremental run of a stream: the types of its columns, its upper bound, and its shards."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import msgspec

from collect_node._data import ordering
from collect_node.plugin import Batch, CollectRequest, PluginContext, Schema, ShardPlan, Since
from plugins.shared.reading.boundary import BoundaryState, find_restore_doubt
from plugins.shared.reading.future import EARLIEST_CURSOR, HighestValue
from plugins.shared.reading.overlap import Search, search_late_rows
from plugins.shared.reading.ties import TieCheck
from plugins.sql.database import Database
from plugins.sql.reading.horizon import OpenWriters, PendingBound
from plugins.sql.reading.overlap_rows import TableSearch, read_ties
from plugins.sql.reading.probing import probe_fields, sample_fields
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.shards import UpperBound, ValueBoundaryState, plan_incremental_shards

PENDING_BOUND_KEY = ""
"""The key of the source state that holds a `PendingBound`. The other keys are names of tables."""
MIN_CURSORS: dict[int | None, Any] = {ordering.NUMBER: 0, ordering.INSTANT: EARLIEST_CURSOR}
"""Cursors below any value that an open transaction may write."""
PROBED_FIELDS_KEY = "fields of {}"
"""The key of the source state that holds what `probe_fields` has found in a table."""


@dataclasses.dataclass
class IncrementalPlanner:
    """The planner of one stream. Call its methods in their order. They add their changes to `source_state`."""

    plugin: PluginContext
    db: Database
    request: CollectRequest
    since: Since
    source_state: dict[str, Any]
    _late_starts: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The result of `search_overlap` for each table."""

    async def probe_fields(self, table: Relation) -> Schema:
        """Probe the table, unless an earlier run has. A search of all rows in each run would be slow."""
        key = PROBED_FIELDS_KEY.format(table.name)
        if self.since.value is not None:
            known = msgspec.convert(self.request.source_state.get(key, {}), Schema).index_fields()
            columns = table.columns.values()
            fields = (await sample_fields(self.db, table)).index_fields()
            fields |= {
                column.name: known[column.name] for column in columns if column.inferred and column.name in known
            }
            fallbacks = (column.fallback[1] for column in columns if column.fallback and column.name in known)
            return Schema((*fields.values(), *fallbacks))

        if (probed := await probe_fields(self.db, table, is_final=False)).fields:
            self.source_state[key] = msgspec.to_builtins(probed)
        return probed

    def keep_overlap(self, highest: HighestValue) -> Any:
        """Return the value up to which the run reads. An overlap stays at the cursor if the newest rows are gone."""
        if highest.has_cursor_ahead(self.since) or (not self.since.keyed and highest.value is not None):
            return ordering.pick_higher(highest.value, self.since.value)
        return highest.value

    def find_settled_value(self, highest: HighestValue) -> Any:
        """Return the value below which later runs do not look. An open transaction must not commit rows below it."""
        if highest.is_ahead or highest.has_cursor_ahead(self.since):
            return highest.present or EARLIEST_CURSOR
        return self.keep_overlap(highest)

    async def choose_bound(
        self, sources: Sequence[str], highest: HighestValue, max_time: str, writers: OpenWriters
    ) -> UpperBound:
        """Fix the upper bound. `highest`: the highest cursor value in `sources`, the SQL after FROM of each table."""
        since = self.since
        top = self.keep_overlap(highest)
        if top is None:
            return UpperBound(since.value, max_time)

        pending = msgspec.convert(self.request.source_state.get(PENDING_BOUND_KEY), PendingBound | None)
        settled = self.find_settled_value(highest)
        horizon = await writers.find_horizon(sources, settled, pending)
        still_pending = None if horizon is None else horizon.pending
        if still_pending != pending:
            self.source_state[PENDING_BOUND_KEY] = msgspec.to_builtins(still_pending)
        if horizon is None:
            limit = highest.find_cursor_limit(since)
            return UpperBound(top, max_time, limit, highest.find_future_start(since), present=limit or highest.present)

        safe = ordering.pick_higher(since.value, horizon.value)
        if since.keyed:  # rows may come again, so collect them all and hold back only the cursor
            if safe is None:
                safe = MIN_CURSORS.get(ordering.get_domain(top))
            if safe is not None:
                return UpperBound(top, max_time, horizon=safe, present=safe)

        # Open transactions keep the cursor where it is, although there are rows above it.
        is_stuck = safe == since.value and ordering.build_cursor_filter(safe)(top)
        if is_stuck:
            await self.plugin.alert(
                f"{self.db.label}: new rows are not collected until open transactions end (process ids: "
                f"{list(horizon.processes)}), because these may still commit rows with a lower {since.field!r}",
                recurring=True,
            )
        start = ordering.move_back(horizon.value, since.lag)
        return UpperBound(safe, max_time, future_start=start, is_held=True, present=safe)

    def search_overlap(self, table: Relation, bound: UpperBound) -> TableSearch:
        """Return the search for the late rows of one table. The caller runs it, together with those of other tables."""
        key = table.columns if table.keyless else [column.name for column in table.key]

        def keep_result() -> Search[None]:
            self._late_starts[table.name] = yield from search_late_rows(
                self.plugin, self.request, self.source_state, table=table.name, key=key, high=bound.present
            )

        return TableSearch(table, table.get_column(self.since.field), keep_result())

    def leave_out_known_ties(self, table: Relation, bound: UpperBound, batch: Batch) -> None:
        """Compare the ties of a small table, whose run has only this batch. That needs no further statement."""
        check = self._build_tie_check(table, bound)
        if check.is_useful and check.compare_ties(check.select_ties(batch.records), self._late_starts.get(table.name)):
            batch.records = [row for row in batch.records if not check.is_tie(row[self.since.field])]

    def _build_tie_check(self, table: Relation, bound: UpperBound) -> TieCheck:
        return TieCheck(self.plugin, self.request, self.source_state, table=table.name, high=bound.present)

    async def plan_shards(self, table: Relation, bound: UpperBound, *, is_small: bool = False) -> list[ShardPlan]:
        """Return the shards of one table.

        `is_small`: the caller reads all rows at once, so they are not cut into ranges. It calls `leave_out_known_ties`.
        """
        late_start = self._late_starts.get(table.name)
        skips_ties = False
        check = self._build_tie_check(table, bound)
        if check.is_useful and not is_small:
            ties = await read_ties(self.db, table, table.get_column(self.since.field), check)
            skips_ties = check.compare_ties(ties, late_start)

        stored = self.request.source_state.get(table.name, ())
        last = msgspec.convert(stored, ValueBoundaryState if isinstance(stored, dict) else BoundaryState)
        refresh = self.plugin.refresh
        if not bound.is_held and (doubt := find_restore_doubt(self.since, bound.present, last, table.name, refresh)):
            self.plugin.report(doubt)
        plans, boundary = await plan_incremental_shards(
            self.db, table, self.request, bound, last, late_start=late_start, skips_ties=skips_ties, splits=not is_small
        )
        if boundary.state != last:
            self.source_state[table.name] = msgspec.to_builtins(boundary.state)
        if loss := boundary.describe_loss(table.name, self.since.field, refresh):
            self.plugin.report(loss)
        return plans
