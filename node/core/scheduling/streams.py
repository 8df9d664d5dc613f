"""Decides when each stream of a run is published, and how a run of several streams ends.

The shard that publishes a stream is leased, retried and recorded like any other (see `stream_state`). It is held back
until the stream's other shards have succeeded. If one of them fails, it is cancelled, and the other streams continue.

If the sinks have foreign keys, a stream is read only after the streams that it refers to are published or have failed.
Rows can only be deleted in the opposite order, and a cycle has no order. So a stream is *deferred* if a sink refuses to
publish it alone, or if its plan says `together`. The streams that refer to a deferred one are read and deferred too.
Then the job of the first, their *leader*, publishes them all in one transaction. The jobs of the others follow; they
publish what is left, such as other sinks.

A run that may start again (see `restarts`) publishes a stream only when all have been read, unless another stream
refers to it and so cannot be read before.
"""

import functools
import graphlib
import itertools
import math
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from collect_node._data.ordering import advance_cursor
from collect_node.plugin import Since
from collect_node.plurals import format_count
from node.core.protocol.jobs import SNAPSHOT_LOST, explain_missing_cursor, explain_unusable_run
from node.core.scheduling.shards import OPEN_STATES, LiveShard, ShardSet
from state.facts import StreamPlan, StreamState, Totals, make_publish_key, split_shard_key

MAX_PUBLISHING = 4
"""Streams of a run that are published at the same time. Each holds a connection to its sinks."""
MIN_CONCURRENCY = 16
"""Shards that run at once by default, unless a single stream has more. Each connects to the source and to the sinks,
and PostgreSQL allows 100 connections by default.
"""
MAX_NAMED_STREAMS = 5
"""Failed streams that the error of a run names."""


class RunStreams:
    """Tracks the streams of a run in progress. `states` is their state before the run; None until it is needed."""

    def __init__(self, plans: Sequence[StreamPlan], shards: ShardSet, min_records: int) -> None:
        self.plans = {plan.name: plan for plan in plans}
        self.states: dict[str, StreamState] | None = None
        self._shards = shards
        self.has_earlier_streams = any(plan.status == "succeeded" for plan in plans)
        """Whether the run is a retry that leaves out already published streams. If so, `min_records` was reached."""
        self._min_records = 0 if self.has_earlier_streams else min_records

        self._readers: dict[str, list[LiveShard]] = {plan.name: [] for plan in plans if not plan.status}
        for key, shard in shards.items():
            stream = split_shard_key(key)[0]
            if key == make_publish_key(stream):
                shard.retry_at = math.inf  # held back until `lease_next`
            else:
                self._readers[stream].append(shard)

        self.concurrency = max(MIN_CONCURRENCY, max(map(len, self._readers.values()), default=0))
        # Each such stream starts a program that calls the same API, so by default they run one at a time.
        if any(plan.serial for plan in plans):
            self.concurrency = 1
        self._may_restart = any(shard.plan.restarts for shard in shards.values())

        self._reading = dict.fromkeys(self._readers)
        self._ready = deque[LiveShard]()
        self._publishing: list[LiveShard] = []

        self._held = {name: self.plans[name].after for name in self._readers if self.plans[name].after}
        """The streams that are not read yet -> the streams that they wait for."""
        self._children: dict[str, list[str]] = {name: [] for name in self._readers}
        for name, parents in self._held.items():
            for parent in parents:
                self._children[parent].append(name)

        self._deferred: set[str] = set()
        self._groups: dict[str, list[str]] = {}
        """Maps each stream that is released for publishing with a group to that group, whose leader comes first."""
        for shard in (shard for name in self._held for shard in self._readers[name]):
            shard.retry_at = math.inf

    def list_reading_shards(self, stream: str) -> list[LiveShard]:
        """Return the shards that read the stream from the source."""
        return self._readers[stream]

    def sum_totals(self, stream: str) -> Totals:
        return functools.reduce(Totals.add, (shard.totals for shard in self._readers[stream]), Totals())

    def advance_streams(self, ended: LiveShard | None) -> list[LiveShard]:
        """Make the shards leasable that can now read or publish their streams.

        Returns the shards that this call has ended without a job, such as the publishing shard of a failed stream.

        Args:
            ended: The shard that has just ended. None: look at all streams.

        """
        names = list(self._reading) if ended is None else [split_shard_key(ended.key)[0]]
        closed = [shard for name in names if name in self._reading for shard in self._finish_reading(name)]
        blocker = explain_unusable_run(0, self._shards.sum_totals().written, {}, min_records=self._min_records)
        closed += self._cancel_before_restart()
        self._release_waiting_streams(publishes=not blocker)
        closed += self._cancel_before_restart()
        if blocker:  # too few records so far; that is final once all streams have been read
            while self._ready and not self._reading:
                closed.append(_close_shard(self._ready.popleft(), "failed", blocker))
            return closed

        self._publishing = [shard for shard in self._publishing if shard.state in OPEN_STATES]
        for shard in list(itertools.islice(self._iter_publishable(), MAX_PUBLISHING - len(self._publishing))):
            self._ready.remove(shard)
            self._publishing.append(shard)
            self._shards.lease_next(shard)
        return closed

    def _cancel_before_restart(self) -> Iterator[LiveShard]:
        """Cancel the streams that wait to be published, if the run has lost its snapshot and will start again."""
        if not self._may_restart:
            return
        if any(shard.code == SNAPSHOT_LOST for shard in self._shards.list_shards_in_states("failed")):
            while self._ready:
                yield _close_shard(self._ready.popleft(), "cancelled", "")

    def _iter_publishable(self) -> Iterator[LiveShard]:
        """Yield the publishing shards of the streams that have been read, unless they must still wait.

        In a run that may start again, a stream waits until all are read, unless another needs it in order to be read.
        In a group that is published together, the others wait for the first stream.
        """
        publishes_all = not (self._may_restart and self._reading)
        awaited = set() if publishes_all else {name for parents in self._held.values() for name in parents}
        for shard in self._ready:
            name = split_shard_key(shard.key)[0]
            leader = self._groups.get(name, [name])[0]
            if (publishes_all or name in awaited) and (leader == name or not self._is_open(leader)):
                yield shard

    def _is_open(self, name: str) -> bool:
        return self._shards[make_publish_key(name)].state in OPEN_STATES

    def _finish_reading(self, name: str) -> Iterator[LiveShard]:
        """Queue the stream for publishing if its shards have ended. Yields the shards that end without a job."""
        readers = self._readers[name]
        publish = self._shards[make_publish_key(name)]
        plan = self.plans[name]
        if plan.copied is not None:  # the job that planned has copied the stream already
            readers[0].totals = plan.copied
            publish.max_cursor = plan.cursor
            yield from [
                _close_shard(shard, "succeeded", "") for shard in (*readers, publish) if shard.state in OPEN_STATES
            ]

        if any(shard.state in OPEN_STATES for shard in readers):
            return
        del self._reading[name]
        if publish.state not in OPEN_STATES:
            return

        totals = self.sum_totals(name)
        since = plan.since and Since(plan.cursor_field, *plan.since)
        max_cursor = next((shard.max_cursor for shard in readers if shard.max_cursor is not None), None)
        blocker = explain_unusable_run(totals.read, totals.written, totals.drops, min_records=0)
        if any(shard.state != "succeeded" for shard in readers):
            yield _close_shard(publish, "cancelled", "")
        elif blocker := blocker or explain_missing_cursor(since, max_cursor, totals.written):
            yield _close_shard(publish, "failed", blocker)
        elif name not in self._groups and (plan.together or not self._deferred.isdisjoint(plan.after)):
            self._deferred.add(name)
        else:
            self._ready.append(publish)

    def _release_waiting_streams(self, *, publishes: bool) -> None:
        """Let the streams be read or published that no longer wait for others because of foreign keys.

        `publishes` says whether the run has enough records to publish anything yet.
        """

        def holds_back(name: str) -> bool:
            if publishes:
                return self._is_open(name) and name not in self._deferred
            return name in self._reading

        for name in [name for name, parents in self._held.items() if not any(map(holds_back, parents))]:
            del self._held[name]
            for shard in self._readers[name]:
                self._shards.lease_next(shard)

        # A group of deferred streams is released once no open stream outside it refers to a member.
        unseen = set(self._deferred)
        while unseen:
            group = self._find_group(min(unseen))
            unseen -= group
            if not any(self._is_open(child) for name in group for child in set(self._children[name]) - group):
                self._release_group(group)

    def _find_group(self, first: str) -> set[str]:
        """Among the streams that cannot be published alone, find those that foreign keys connect with this one.

        The result includes this stream.
        """
        group = {first}
        queue = [first]
        while queue:
            name = queue.pop()
            neighbours = self._deferred.intersection([*self.plans[name].after, *self._children[name]]) - group
            group |= neighbours
            queue += neighbours
        return group

    def _release_group(self, group: set[str]) -> None:
        parents = {name: sorted(group.intersection(self.plans[name].after)) for name in sorted(group)}
        ordered = list(graphlib.TopologicalSorter(parents).static_order())
        self._deferred -= group
        self._groups |= dict.fromkeys(ordered, ordered)
        self._ready += [self._shards[make_publish_key(name)] for name in ordered]

    def list_related_shards(self, shard: LiveShard) -> list[LiveShard]:
        """If `shard` publishes the first stream of a group that is published together, return the others' open shards.

        These are their publishing shards. For any other shard, the list is empty.
        """
        name = split_shard_key(shard.key)[0]
        leader, *others = self._groups.get(name, [name])
        if shard.key != make_publish_key(name) or name != leader:
            return []
        return [self._shards[make_publish_key(other)] for other in others if self._is_open(other)]

    def defer_publish(self, publish: LiveShard) -> bool:
        """After a stream could not be published alone, hold it back to publish it with the streams that refer to it.

        Returns False if that cannot help, because no foreign key ties it to other streams, or it was tried with them.
        """
        name = split_shard_key(publish.key)[0]
        is_related = self._children[name] or any(map(self._is_open, self.plans[name].after))
        if not is_related or name in self._groups:
            return False
        self._deferred.add(name)
        self._hold_publish(publish)
        return True

    def _hold_publish(self, publish: LiveShard) -> None:
        publish.release()
        publish.attempt = publish.attempt + 1
        publish.retry_at = math.inf
        self._publishing = [shard for shard in self._publishing if shard is not publish]
        self._ready = deque(shard for shard in self._ready if shard is not publish)

    def repeat_shards(self, publish: LiveShard, lost: Collection[str]) -> None:
        """Put off publishing a stream, and run its `lost` shards again, given by their keys in the sinks."""
        name = split_shard_key(publish.key)[0]
        self._shards.reopen_shards([shard for shard in self._readers[name] if split_shard_key(shard.key)[1] in lost])
        self._hold_publish(publish)
        self._reading[name] = None

    def compute_cursor(self, name: str) -> Any:
        """Return the cursor that the stream has once this run is published."""
        plan = self.plans[name]
        if plan.since is not None and not plan.cursor_field:
            return next((shard.position for shard in self._readers[name]), None)
        highest = (shard.max_cursor for shard in self._readers[name])
        return None if plan.since is None else advance_cursor(plan.cursor, highest)

    def list_published_streams(self) -> list[StreamPlan]:
        return [self.plans[name] for name in self._readers if self._shards[make_publish_key(name)].state == "succeeded"]

    def describe_failures(self) -> str:
        """Name the streams that have failed, with the error of the first. Returns "" if none has."""
        errors = {plan.name: plan.error for plan in self.plans.values() if plan.status == "failed"}
        for shard in self._shards.list_shards_in_states("failed"):
            errors.setdefault(split_shard_key(shard.key)[0], shard.error)
        if not errors:
            return ""
        names = sorted(errors)
        total = len({*errors, *self._readers})
        if len(names) == 1:
            return f"table {names[0]} failed: {errors[names[0]]}"
        listed = ", ".join(names[:MAX_NAMED_STREAMS]) + (", …" if len(names) > MAX_NAMED_STREAMS else "")
        return f"{len(names)} of {format_count(total, 'table')} failed ({listed}); {names[0]}: {errors[names[0]]}"


def _close_shard(shard: LiveShard, state: str, error: str) -> LiveShard:
    shard.state = state
    shard.error = error
    shard.code = "nothing-usable" if error else ""
    return shard
