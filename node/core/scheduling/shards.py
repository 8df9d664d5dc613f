"""The shards of a run in the memory of its steward."""

import functools
import math
from collections import OrderedDict, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.faults import Fault
from gossip.identity import NodeId
from sharding.ownership import Token
from state import facts as model
from state.facts import EndedShard, PlannedShard, ShardProgress, Totals

LEASED_STATES = ("leased", "running")
OPEN_STATES = ("pending", *LEASED_STATES)
_BEGUN = "begun"
_ZERO_TOTALS = Totals()


def _has_advanced(before: Any, after: Any) -> bool:
    """Check whether a position has advanced. The checkpoint with which a change stream opens its log does not count."""
    match before, after:
        case {"log": _, "step": int(last)}, {"log": _, "step": int(step)} if step in (1, last + 1):
            return False
    return bool(before != after)


@dataclass(slots=True, eq=False, repr=False)
class LiveShard:
    """One shard of a run: its plan, its progress, and the node that runs it."""

    plan: PlannedShard
    key: str
    _by_state: "ByState | None" = None
    _state: str = "pending"
    node: NodeId | None = None
    lost_node: NodeId | None = None
    """The node that ran the shard until that node or the steward was lost. The next lease clears it."""
    sink_nodes: tuple[str, ...] = ()
    """The nodes that run the sinks under the shard's last lease, as in `Job.sink_nodes`."""
    failed_nodes: dict[NodeId, bool] | None = None
    """Node whose host may have caused a failure -> whether that error is retryable. The oldest comes first."""
    is_probe: bool = False
    """Whether this attempt tests a host that has failed before; see `avoidance`."""
    rate: float | None = None
    """The rate limit that was last sent to the shard's executor."""
    attempt: int = 1
    stalled_attempts: int = 0
    """Failed attempts in a row that did not advance the position."""
    throttled_attempts: int = 0
    """Attempts since the last progress that ended because the source asked to wait, or in a tolerated outage."""
    stuck_since: float = math.inf
    """When the first failure since the shard's last progress reached this steward."""
    _failed_position: Any = None
    position: Any = None
    reached: Any = None
    """How far the current attempt has read, committed or not."""
    base: Totals = _ZERO_TOTALS
    """Totals of the attempts before the current lease."""
    totals: Totals = _ZERO_TOTALS
    error: str = ""
    code: str = ""
    fault: Fault | None = None
    max_cursor: Any = None
    retry_at: float = 0.0
    retry_ms: int = 0
    leased_at: float = 0.0
    at_ms: int = 0
    spent: model.StageTimes = ()

    @property
    def state(self) -> str:
        return self._state

    @state.setter
    def state(self, state: str) -> None:
        if self._by_state is not None:
            del self._by_state[self._state][self.key]
            self._by_state[state][self.key] = self
        self._state = state
        self._mark_begun()

    def _mark_begun(self) -> None:
        if self._by_state is not None:
            self._by_state[_BEGUN][self.key] = self

    def to_progress(self, token: Token) -> ShardProgress:
        return ShardProgress(
            token, self.state, self.node or "", self.attempt, self.position, self.totals, self.error, self.code,
            self.at_ms, self.retry_ms, self.max_cursor, self.spent, self.fault, self.throttled_attempts,
        )  # fmt: skip

    def to_ended_shard(self, token: Token, at_ms: int) -> EndedShard:
        return EndedShard(
            self.key, token, self.state, self.position, self.totals, self.node or "", self.attempt, self.error,
            self.code, self.max_cursor, at_ms, self.spent, self.fault,
        )  # fmt: skip

    def count_failure(self, now: float, *, throttled: bool) -> None:
        """Count a failed attempt. If it has advanced the position, the count starts again, because the next one may
        get further too.
        """
        is_first_failure = not (self.stalled_attempts or self.throttled_attempts)
        if _has_advanced(self._failed_position, self.position) or is_first_failure:
            self.stalled_attempts = 0
            self.throttled_attempts = 0
            self.stuck_since = now
        self.stuck_since = min(self.stuck_since, now)  # the earlier failures may have reached another steward
        self._failed_position = self.position
        if throttled:
            self.throttled_attempts += 1
        else:
            self.stalled_attempts += 1

    def mark_node_failed(self, node: NodeId, *, retryable: bool) -> None:
        self.failed_nodes = self.failed_nodes or {}
        self.failed_nodes.pop(node, None)
        self.failed_nodes[node] = retryable

    def mark_working(self) -> None:
        """Note that this attempt makes progress, so its nodes no longer count as failed."""
        self.is_probe = False
        if self.failed_nodes:
            working = (self.node, *self.sink_nodes)
            self.failed_nodes = {node: retries for node, retries in self.failed_nodes.items() if node not in working}

    @property
    def has_recovered(self) -> bool:
        """Whether the shard has committed since its last error."""
        return bool(self.position != self._failed_position)

    def release(self) -> None:
        """End the lease of a shard that is not done. It can be leased again, from its last known position."""
        self.state = "pending"
        self.node = self.reached = None
        self.is_probe = False
        self.base = self.totals = _trim_to_committed_totals(self.totals)

    def resume_from_shard(self, ended: EndedShard) -> None:
        """Continue where the shard of an earlier run has stopped."""
        self.position = ended.position
        self.max_cursor = ended.max_cursor
        self.base = self.totals = ended.totals
        if ended.position is not None or ended.totals != _ZERO_TOTALS:
            self._mark_begun()

    def restore_progress(self, progress: ShardProgress) -> None:
        self._mark_begun()
        if progress.node and progress.state in LEASED_STATES:
            self.lost_node = NodeId(progress.node)
        self.attempt = progress.attempt
        self.position = progress.position
        if progress.position is None:
            self.throttled_attempts = progress.waits
            self.stalled_attempts = max(progress.attempt - 1 - progress.waits, 0)
        self._failed_position = progress.position
        self.base = self.totals = _trim_to_committed_totals(progress.totals)
        self.error = progress.error
        self.code = progress.code
        self.fault = progress.fault
        self.max_cursor = progress.max_cursor
        self.at_ms = progress.at_ms

    def restore_outcome(self, ended: EndedShard) -> None:
        self.state = ended.state
        self.position = ended.position
        self.attempt = ended.attempt
        self.base = self.totals = ended.totals
        self.error = ended.error
        self.code = ended.code
        self.fault = ended.fault
        self.max_cursor = ended.max_cursor
        self.node = NodeId(ended.node) if ended.node else None
        self.at_ms = ended.at_ms
        self.spent = ended.spent


ByState = defaultdict[str, OrderedDict[str, LiveShard]]
"""An index of shards by state and then by key, in the order in which they entered the state.

The extra state `_BEGUN` holds the shards for `ShardSet.list_begun_shards`.
"""


class ShardSet(dict[str, LiveShard]):
    """The shards of a run by key, with an index by state, because there may be a hundred thousand of them."""

    def __init__(self, plans: Iterable[PlannedShard] = ()) -> None:
        self._by_state: ByState = defaultdict(OrderedDict)  # a dict is slow to find its first item after deletions
        super().__init__((plan.key, LiveShard(plan, plan.key, self._by_state)) for plan in plans)
        self._by_state["pending"].update(self)
        self.weight = sum(shard.plan.weight for shard in self.values())
        self._ended = _ZERO_TOTALS
        self._succeeded = 0.0

    def list_begun_shards(self) -> list[LiveShard]:
        """Return the open shards on which work has begun.

        As a side effect, the shards that have ended since the last call are added to the cached totals.
        """
        begun = self._by_state[_BEGUN]
        for shard in [shard for shard in begun.values() if shard.state not in OPEN_STATES]:
            del begun[shard.key]
            self._ended = self._ended.add(shard.totals)
            if shard.state == "succeeded":
                self._succeeded += shard.plan.weight
        return list(begun.values())

    def sum_totals(self) -> Totals:
        running = [shard.totals for shard in self.list_begun_shards()]
        return functools.reduce(Totals.add, running, self._ended)

    def add_totals(self, unreported: Totals) -> None:
        self._ended = self._ended.add(unreported)

    def sum_weight_done(self) -> float:
        running = sum(
            interpolate_weight(shard.plan, shard.reached or shard.position) for shard in self.list_begun_shards()
        )
        return self._succeeded + running

    def list_shards_in_states(self, *states: str) -> list[LiveShard]:
        return [shard for state in states for shard in self._by_state[state].values()]

    @property
    def open_count(self) -> int:
        """How many shards have not ended."""
        return sum(len(self._by_state[state]) for state in OPEN_STATES)

    def find_leasable_shard(self, now: float) -> LiveShard | None:
        """Return the first shard that waits for a node, and not for its retry."""
        return next((shard for shard in self._by_state["pending"].values() if shard.retry_at <= now), None)

    def lease_next(self, shard: LiveShard) -> None:
        """Make a shard that was held back leasable, and move it to the front of the pending shards."""
        shard.retry_at = 0.0
        if shard.state == "pending":
            self._by_state["pending"].move_to_end(shard.key, last=False)

    def reopen_shards(self, shards: Iterable[LiveShard]) -> None:
        """Run finished shards again from their beginning."""
        for shard in shards:
            shard.totals = Totals(fields=shard.totals.fields)
            shard.position = None
            shard.max_cursor = None
            shard.attempt += 1
            shard.release()
        self._ended = _ZERO_TOTALS
        self._succeeded = 0.0
        self._by_state[_BEGUN].update((key, shard) for key, shard in self.items() if shard.state not in OPEN_STATES)

    def count_states(self) -> dict[str, int]:
        """Count the shards in each state, leaving out the states that no shard has."""
        return {state: len(shards) for state, shards in self._by_state.items() if shards and state != _BEGUN}


def interpolate_weight(plan: PlannedShard, position: Any) -> float:
    """Return the part of a shard's weight that lies before `position`; 0 if its positions are not numbers."""
    start = plan.start or 0
    if isinstance(position, dict):  # such as the position in a list of targets
        position = position.get("done")
    if not all(isinstance(number, int | float) for number in (position, start, plan.end)) or plan.end <= start:
        return 0.0
    return plan.weight * float(max(0.0, min(1.0, (position - start) / (plan.end - start))))


def _trim_to_committed_totals(totals: Totals) -> Totals:
    """Return the totals on which the next attempt builds. It reads again what was read after the last commit."""
    return replace(totals, read=min(totals.read, totals.written + totals.skipped + totals.dead))
