"""The shards of one run as the API shows them.

Clients ask every second, and a run may have 100,000 shards. So sums come from the steward's counters or from the end of
the run, and only the shards of one page are read in detail.
"""

import functools
from collections import Counter
from collections.abc import Iterable
from itertools import islice

from node.core.scheduling.run import LiveRun
from node.core.scheduling.shards import OPEN_STATES, interpolate_weight
from state import merge
from state.entries import RunFacts
from state.facts import EndedShard, PlannedShard, ShardProgress, Totals

STATE_ORDER = ("running", "leased", "failed", "pending", "cancelled", "succeeded")
MAX_ERRORS = 1000
MAX_SHARDS_FOR_NODES = 1000
"""The nodes of a run are taken from this many of its ended shards."""

ShardStatus = ShardProgress | EndedShard


class ShardReader:
    """Reads the shards of one run. `live` is the run itself, if it is in progress and this node is its steward."""

    def __init__(self, facts: RunFacts, live: LiveRun | None) -> None:
        self._facts = facts
        self.live = live
        self.fact = merge.pick_run_fact(facts.facts)
        self._final_fact = self.fact if self.fact and self.fact.state in merge.TERMINAL else None

    def count_states(self) -> dict[str, int]:
        if self.live:
            return self.live.shards.count_states()
        if self._final_fact and self._final_fact.shards:
            return dict(self._final_fact.shards)
        return dict(Counter(map(self._get_state, self._plans)))

    def sum_totals(self) -> Totals:
        if self._final_fact and self._final_fact.published:
            return self._final_fact.totals
        summed = self.live.shards.sum_totals() if self.live else merge.sum_totals(self._facts)
        if not self._final_fact:
            return summed
        return max(summed, self._final_fact.totals, key=lambda totals: (totals.written, totals.read))

    def compute_progress(self) -> float | None:
        """Return the fraction of the work that is done, by shard weight; None before the run is planned."""
        if self.live:
            done = self.live.shards.sum_weight_done()
            total = self.live.shards.weight
        else:
            done = sum(map(self._get_weight_done, self._plans))
            total = sum(plan.weight for plan in self._plans)
        return round(min(1.0, done / total), 4) if total else None

    def read_page(self, page: slice, *, by_state: bool) -> list[tuple[str, PlannedShard, ShardStatus | None]]:
        """Return state, plan and last progress of a page of shards: by `STATE_ORDER` if `by_state`, else as planned."""
        if live := self.live:
            shards = live.shards.list_shards_in_states(*STATE_ORDER) if by_state else live.shards.values()
            return [
                (shard.state, shard.plan, shard.to_progress(live.token))
                for shard in islice(shards, page.start, page.stop)
            ]
        plans = self._plans
        ranks = {state: rank for rank, state in enumerate(STATE_ORDER)}
        if by_state and len(self.count_states()) > 1:
            plans = sorted(plans, key=lambda plan: ranks.get(self._get_state(plan), 0))
        return [(self._get_state(plan), plan, self._get_status(plan)) for plan in plans[page]]

    def collect_nodes(self) -> set[str]:
        """Return the ids of the nodes that work on the run now, or else of the nodes that have worked on it."""
        if self.live and (leased := self.live.list_leased_shards()):
            return {shard.node for shard in leased if shard.node}

        ended = islice(reversed(self._facts.ended.values()), MAX_SHARDS_FOR_NODES)
        statuses: list[ShardStatus] = [*ended, *self._running.values()]
        nodes = {status.node for status in statuses if status.node}
        # The planning job copies small tables itself.
        return nodes or {plan.node for plan in self._facts.plans.values() if plan.node}

    def list_errors(self) -> list[tuple[str, ShardStatus]]:
        """Return the first shards whose last attempt has failed, by key."""
        statuses: Iterable[tuple[str, ShardStatus | None]]
        if live := self.live:
            statuses = ((shard.key, shard.to_progress(live.token)) for shard in live.shards.values() if shard.error)
        else:
            statuses = ((plan.key, self._get_status(plan)) for plan in self._plans)

        with_error = ((key, status) for key, status in statuses if status and status.error)
        failing = ((key, status) for key, status in with_error if status.state != "succeeded")
        return list(islice(failing, MAX_ERRORS))

    # ---- from the ledger

    @functools.cached_property
    def _running(self) -> dict[str, ShardProgress]:
        return merge.merge_live_shards(self._facts)

    @functools.cached_property
    def _plans(self) -> list[PlannedShard]:
        if len(self._facts.plans) == 1:
            return next(iter(self._facts.plans.values())).shards
        plan = merge.pick_plan(self._facts)
        planned = plan.shards if plan else []
        others = {*self._running, *self._facts.ended} - {"plan", "publish", "steps", *(shard.key for shard in planned)}
        return [*planned, *map(PlannedShard, sorted(others))]

    def _get_status(self, plan: PlannedShard) -> ShardStatus | None:
        return self._facts.ended.get(plan.key) or self._running.get(plan.key)

    def _get_state(self, plan: PlannedShard) -> str:
        status = self._get_status(plan)
        state = status.state if status else "pending"
        if self._final_fact and state in OPEN_STATES:
            return "cancelled" if self._final_fact.state == "cancelled" else "failed"
        return state

    def _get_weight_done(self, plan: PlannedShard) -> float:
        if (status := self._get_status(plan)) is None:
            return 0.0
        return plan.weight if status.state == "succeeded" else interpolate_weight(plan, status.position)
