"""The shards of one run as the API shows them.

Clients ask every second, and a run may have 100,000 shards. So sums come from the steward's counters or from the end of
the run, and only the shards of one page are read in detail.
"""

import functools
from collections import Counter
from collections.abc import Iterable
from itertools import islice

from node.core.scheduling.run import OPEN, LiveRun, weight_before
from state import merge
from state.entries import RunFacts
from state.facts import Ended, Live, PlannedShard, Totals

ORDER = ("running", "leased", "failed", "pending", "cancelled", "succeeded")
MOST_ERRORS = 1000

Known = Live | Ended


class ShardReader:
    """`live`: the run, if it is in progress and this node is its steward."""

    def __init__(self, facts: RunFacts, live: LiveRun | None) -> None:
        self._facts, self.live, self.fact = facts, live, merge.run_fact(facts.facts)
        self._end = self.fact if self.fact and self.fact.state in merge.TERMINAL else None

    def states(self) -> dict[str, int]:
        if self.live:
            return self.live.shards.states()
        if self._end and self._end.shards:
            return dict(self._end.shards)
        return dict(Counter(map(self._state, self._plans)))

    def totals(self) -> Totals:
        if self._end and self._end.published:
            return self._end.totals
        found = self.live.totals() if self.live else merge.totals(self._facts)
        return max(found, self._end.totals, key=lambda one: (one.written, one.read)) if self._end else found

    def progress(self) -> float | None:
        """The part of the work that is done, by the weight of the shards; None before the run is planned."""
        if self.live:
            done, total = self.live.shards.weight_done(), self.live.shards.weight
        else:
            done, total = sum(map(self._weight_done, self._plans)), sum(plan.weight for plan in self._plans)
        return round(min(1.0, done / total), 4) if total else None

    def page(self, page: slice, *, by_state: bool) -> list[tuple[str, PlannedShard, Known | None]]:
        """State, plan and last known progress of some shards. Sorted by `ORDER` if `by_state`, else as planned."""
        if live := self.live:
            shards = live.shards.within(*ORDER) if by_state else live.shards.values()
            return [(one.state, one.plan, one.live(live.token)) for one in islice(shards, page.start, page.stop)]
        plans, ranks = self._plans, {state: rank for rank, state in enumerate(ORDER)}
        if by_state and len(self.states()) > 1:
            plans = sorted(plans, key=lambda plan: ranks.get(self._state(plan), 0))
        return [(self._state(plan), plan, self._known(plan)) for plan in plans[page]]

    def errors(self) -> list[tuple[str, Known]]:
        """The first shards whose last attempt has failed, by key."""
        found: Iterable[tuple[str, Known | None]]
        if live := self.live:
            found = ((one.key, one.live(live.token)) for one in live.shards.values() if one.error)
        else:
            found = ((plan.key, self._known(plan)) for plan in self._plans)
        failing = ((key, known) for key, known in found if known and known.error and known.state != "succeeded")
        return list(islice(failing, MOST_ERRORS))

    # ---- from the ledger

    @functools.cached_property
    def _running(self) -> dict[str, Live]:
        return merge.live_shards(self._facts)

    @functools.cached_property
    def _plans(self) -> list[PlannedShard]:
        if len(self._facts.plans) == 1:
            return next(iter(self._facts.plans.values())).shards
        planned = plan.shards if (plan := merge.plan_of(self._facts)) else []
        others = {*self._running, *self._facts.ended} - {"plan", "publish", *(shard.key for shard in planned)}
        return [*planned, *map(PlannedShard, sorted(others))]

    def _known(self, plan: PlannedShard) -> Known | None:
        return self._facts.ended.get(plan.key) or self._running.get(plan.key)

    def _state(self, plan: PlannedShard) -> str:
        state = known.state if (known := self._known(plan)) else "pending"
        if self._end and state in OPEN:
            return "cancelled" if self._end.state == "cancelled" else "failed"
        return state

    def _weight_done(self, plan: PlannedShard) -> float:
        if (known := self._known(plan)) is None:
            return 0.0
        return plan.weight if known.state == "succeeded" else weight_before(plan, known.position)
