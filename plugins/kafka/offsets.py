"""Decides which offsets a run reads, and divides them among shards.

The state of a task has, for each topic, its id and the next offset of each partition. A run reads from there up to the
offsets that are committed when it is planned. Offsets have gaps, so their differences are upper bounds for records.
"""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import LOST_MESSAGES
from collect_node.plugin import ShardPlan

MIN_SHARD_OFFSETS = 500_000
"""A further shard costs a worker, a connection and a file, and as much CPU as 100,000 small messages."""


class TopicOffsets(msgspec.Struct, frozen=True):
    """The next offset of some partitions of a topic. It is the state of a topic, and a position of a shard."""

    topic: str
    id: str
    offsets: dict[int, int]

    def to_json(self) -> dict[str, object]:
        return {"topic": self.topic, "id": self.id, "offsets": {str(key): value for key, value in self.offsets.items()}}

    @classmethod
    def from_json(cls, value: object) -> "TopicOffsets":
        return msgspec.convert(value, cls, str_keys=True)

    def select_partitions(self, partitions: Sequence[int]) -> "TopicOffsets":
        return TopicOffsets(self.topic, self.id, {partition: self.offsets[partition] for partition in partitions})


class TopicRange(NamedTuple):
    """What a run reads of a topic. `gaps`: a notice for each reason why the copy may lack records."""

    start: TopicOffsets
    end: TopicOffsets
    gaps: list[NoticeText]

    def count_offsets(self) -> dict[int, int]:
        """Count the offsets to read, by partition."""
        return {partition: end - self.start.offsets[partition] for partition, end in self.end.offsets.items()}


def choose_range(stored: TopicOffsets | None, first: TopicOffsets, end: TopicOffsets) -> TopicRange:
    """Continue at the stored offsets as far as the topic allows it. `first`, `end`: the offsets that it has now."""
    if stored is None:
        return TopicRange(first, end, [])

    went_back = [partition for partition, offset in stored.offsets.items() if offset > end.offsets.get(partition, -1)]
    has_ids = bool(stored.id and end.id)  # before Kafka 2.8, only lower offsets reveal a new topic
    is_new_topic = stored.id != end.id if has_ids else bool(went_back)
    if is_new_topic:
        gap = (
            f"the topic {end.topic} was created anew (its id is now {end.id or 'unknown'}): messages that were unread "
            "in the old one are missing, and all messages of the new one are added to the copy"
        )
        return TopicRange(first, end, [LOST_MESSAGES.attach(gap)])

    start = {}
    expired = {}
    for partition, oldest in first.offsets.items():
        offset = stored.offsets.get(partition, 0)
        start[partition] = min(max(offset, oldest), end.offsets[partition])
        if offset < oldest:
            expired[partition] = range(offset, oldest)

    gaps = [explain_expiry(end.topic, expired)] if expired else []
    if went_back:
        gaps.append(explain_truncation(end.topic, went_back[0], end.offsets.get(went_back[0], 0)))
    return TopicRange(TopicOffsets(end.topic, end.id, start), end, gaps)


def explain_expiry(topic: str, expired: dict[int, range]) -> NoticeText:
    """Describe the messages that have expired unread. `expired`: the offsets that each partition has lost."""
    partition, offsets = next(iter(expired.items()))
    others = ", and others" if len(expired) > 1 else ""
    return LOST_MESSAGES.attach(
        f"up to {sum(map(len, expired.values())):,} messages of {topic} expired before they were read (offsets "
        f"{offsets[0]} to {offsets[-1]} of partition {partition}{others})",
        "raise its retention, or read it more often",
    )


def explain_truncation(topic: str, partition: int, end: int) -> NoticeText:
    return LOST_MESSAGES.attach(
        f"partition {partition} of {topic} went back to offset {end}, as after a restore or an unclean leader "
        "election: the copy may have messages that the topic has lost, and lack some that were written since"
    )


def plan_shards(ranges: Sequence[TopicRange], max_shards: int) -> list[ShardPlan]:
    """Divide the partitions of each topic that has new offsets among up to `max_shards` shards of similar size."""
    shards = list[ShardPlan]()
    for topic in ranges:
        sizes = topic.count_offsets()
        unread = sum(map(bool, sizes.values()))
        if not unread:
            continue

        # The largest partitions come first, and each goes to the shard that has the least so far.
        count = max(1, min(max_shards, unread, sum(sizes.values()) // MIN_SHARD_OFFSETS))
        groups: list[list[int]] = [[] for _ in range(count)]
        weights = [0] * count
        for partition in sorted(sizes, key=sizes.__getitem__, reverse=True):
            lightest = weights.index(min(weights))
            groups[lightest].append(partition)
            weights[lightest] += sizes[partition]

        for group, weight in zip(groups, weights, strict=True):
            shards.append(
                ShardPlan(
                    key=str(len(shards)),
                    start=topic.start.select_partitions(sorted(group)).to_json(),
                    end=topic.end.select_partitions(sorted(group)).to_json(),
                    weight=weight,
                )
            )
    return shards
