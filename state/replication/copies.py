"""Tracks which nodes hold a durable copy of the slots that this node holds.

Draining, handing over slots and the warning about missing replicas depend on it. A node sends the heads of its
slots (`CopyQuery`). The other node answers (`CopyReply`) with the slots for which it has all that data on disk.

- A node that holds a slot without being a replica asks all replicas until they have its present data. Only then
  may it stop.
- The first live replica of a slot asks each new or returning replica once. Until they confirm, the slot counts
  as having too few copies.

Invariant (I19): a copy counts only after its holder has confirmed that it is durable. Nothing is ever deleted
here.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import islice

import msgspec

from gossip.identity import NodeId
from sharding.ownership import Ownership
from sharding.placement import Placement
from sharding.slots import get_region
from state.envelope import Writer
from state.replication import messages
from state.replication.messages import Effect, Send
from state.replication.replicator import Replicator

QUERY_INTERVAL = 0.5
"""Seconds between two queries to one node. Shorter: a drain shows its progress in smaller steps."""
MAX_QUERY_BACKOFF = 30.0
"""Longest pause, in seconds, between two queries to a node that does not answer."""
MAX_QUERY_SLOTS = 512
"""The most slots that one `CopyQuery` asks about. Such a query has about 64 KiB."""
COPIES_BEFORE_STOP = 2
"""How many confirmed copies of each slot a stopping node waits for.

The other replicas usually have them already, so a restart waits for no transfer.
"""

HeadMap = Mapping[Writer, int]


class MissingCopies(msgspec.Struct, frozen=True):
    """Counts the slots that have data but too few copies, if this node is their first live replica.

    Attributes:
        slots: The number of such slots.
        dead: For each dead replica, how many of these slots lack its copy.
        copying: For each live replica, how many of these slots it has not copied completely.

    """

    slots: int
    dead: dict[NodeId, int]
    copying: dict[NodeId, int]


class CopyTracker:
    """Asks replicas to confirm that they hold durable copies of slots, and answers such queries.

    Args:
        stewarded: Returns whether this node is currently the steward of a slot.

    """

    def __init__(self, replicator: Replicator, ownership: Ownership, stewarded: Callable[[int], bool]) -> None:
        self.draining = False
        self.stopping = False
        self._replicator = replicator
        self._ownership = ownership
        self._stewarded = stewarded
        self._me = replicator.me

        self._confirmed: dict[int, dict[NodeId, HeadMap]] = {}
        """For slots of which this node is no replica: the heads that each replica has confirmed."""
        self._unconfirmed: dict[int, set[NodeId]] = {}
        """For slots of which this node is a replica: the new and returning replicas that have yet to confirm."""
        self._awaited_slots: set[int] = set()
        """The slots with unconfirmed copies that this node must ask about, because it is their first live replica."""
        self._pending_queries: dict[NodeId, tuple[int, dict[int, HeadMap]]] = {}
        """The number and the content of the last query to each node."""
        self._unanswered: dict[NodeId, int] = {}
        self._next_query_at: dict[NodeId, float] = {}
        self._pending_replies: list[tuple[int, NodeId, messages.CopyReply]] = []
        """Replies that wait for an append to the log to become durable: its serial, the receiver, the reply."""
        self._effects: list[Effect] = []
        self._query_number = 0
        self._next_round_at = 0.0

        self._placement = Placement((), slots=1)
        self._foreign_slots: list[int] = []
        """The slots with a ledger here of which this node is no replica. It covers the first `_seen_count` ledgers."""
        self._seen_count = 0
        self._live: frozenset[NodeId] = frozenset()
        self._wanted_copies: dict[str, int] = {}

    # ---- state

    def has_replica_confirmed(self, slot: int, node: NodeId) -> bool:
        """Return True if the replica has confirmed all data that this node, a former replica, held when it asked."""
        return node in self._confirmed.get(slot, {})

    def list_unsafe_slots(self) -> list[int]:
        """Return the slots that this node stores without being responsible for them, and that do not have enough
        copies elsewhere.
        """
        holders = self._placement.get_holders
        return [
            slot
            for slot in self._list_stray_slots()
            if self._me not in holders(slot) and not self._is_slot_replicated(slot)
        ]

    def count_missing_copies(self) -> MissingCopies:
        """Count the missing copies of slots of which this node is the first live replica."""
        ledgers = self._replicator.ledgers
        # Health checks call this often. While all nodes live, a slot lacks only copies that are being made.
        are_all_live = all(candidate.id in self._live for candidate in self._placement.candidates)

        slots = 0
        dead = Counter[NodeId]()
        copying = Counter[NodeId]()
        for slot in self._awaited_slots if are_all_live else ledgers:
            owners = self._placement.get_replicas(slot)
            live = [node for node in owners if node in self._live]
            if not ledgers[slot].heads or live[:1] != [self._me]:
                continue
            lagging = self._unconfirmed.get(slot, set()).intersection(live)
            if len(live) - len(lagging) >= self.get_wanted_copies(slot):
                continue
            slots += 1
            dead.update(node for node in owners if node not in self._live)
            copying.update(lagging)
        return MissingCopies(slots, dict(dead), dict(copying))

    def get_wanted_copies(self, slot: int) -> int:
        """Return how many copies a slot should have: the replication factor, or fewer if too few nodes are live."""
        region = get_region(slot)
        if region not in self._wanted_copies:
            eligible = sum(node in self._live for node in self._placement.list_eligible_nodes(slot))
            self._wanted_copies[region] = min(self._placement.replicas, eligible)
        return self._wanted_copies[region]

    def should_fetch_slot(self, slot: int) -> bool:
        """Return True if this node still fetches new data of the slot. A draining or stopping node does not, once
        the slot has moved away.
        """
        is_staying = not (self.draining or self.stopping)
        return is_staying or self._me in self._placement.get_holders(slot) or self._stewarded(slot)

    # ---- events

    def update_placement(self, placement: Placement, live: frozenset[NodeId]) -> None:
        """Record a change of the placement or the live nodes. New and returning replicas must confirm that they hold
        the slot's data.
        """
        old_placement = self._placement
        old_live = self._live
        self._placement = placement
        self._live = live
        self._wanted_copies = {}
        self._foreign_slots = []
        self._seen_count = 0
        self._awaited_slots = set()

        for slot, ledger in self._replicator.ledgers.items():
            owners = placement.get_replicas(slot)
            if not ledger.heads:
                continue
            if self._me not in owners:
                self._unconfirmed.pop(slot, None)
                continue

            self._confirmed.pop(slot, None)
            old_owners = old_placement.get_replicas(slot) if old_placement.is_valid_slot(slot) else ()
            live_before = old_live.intersection(old_owners)
            if new := {node for node in owners if node in live} - live_before - {self._me}:
                self._unconfirmed.setdefault(slot, set()).update(new)
            if slot in self._unconfirmed and [node for node in owners if node in live][:1] == [self._me]:
                self._awaited_slots.add(slot)

    def tick(self, now: float) -> None:
        if now < self._next_round_at:
            return
        self._next_round_at = now + QUERY_INTERVAL
        queries: dict[NodeId, list[int]] = {}
        for slot, node in self._iter_due_queries():
            queries.setdefault(node, []).append(slot)
        for node, slots in queries.items():
            if now >= self._next_query_at.get(node, 0.0):
                self._send_query(node, slots, now)

    def _send_query(self, node: NodeId, slots: list[int], now: float) -> None:
        """Ask a node to confirm that it has these slots on its disk, and set the time of the next query.

        One query names up to `MAX_QUERY_SLOTS` slots; of more, a different part is taken each time. The pause doubles
        while the node does not answer.
        """
        self._query_number += 1
        first = self._query_number * MAX_QUERY_SLOTS % len(slots) if len(slots) > MAX_QUERY_SLOTS else 0
        queried_slots = (slots[first:] + slots[:first])[:MAX_QUERY_SLOTS]
        heads: dict[int, HeadMap] = {slot: dict(self._replicator.ledgers[slot].heads) for slot in queried_slots}
        self._pending_queries[node] = (self._query_number, heads)
        self._unanswered[node] = self._unanswered.get(node, -1) + 1
        self._next_query_at[node] = now + min(MAX_QUERY_BACKOFF, QUERY_INTERVAL * 2 ** min(self._unanswered[node], 16))
        plain = {slot: {str(author): seq for author, seq in slot_heads.items()} for slot, slot_heads in heads.items()}
        self._effects.append(Send(node, messages.CopyQuery(self._query_number, plain)))

    def _iter_due_queries(self) -> Iterable[tuple[int, NodeId]]:
        """Yield the (slot, node) pairs that are still to be asked."""
        # Slots that this node holds without being a replica: ask the replicas that lack some of its data.
        # Confirmations are needed only before this node stops or hands the slot over.
        for slot in self._list_stray_slots(only_stewarded=not (self.draining or self.stopping)):
            yield from (
                (slot, node) for node in self._list_live_replicas(slot) if not self._is_replica_up_to_date(slot, node)
            )

        # Slots of which this node is the first live replica: ask the new and returning replicas.
        for slot in sorted(self._awaited_slots):
            nodes = self._unconfirmed.get(slot, set()).intersection(self._list_live_replicas(slot))
            if not nodes:  # all have confirmed, or are gone
                self._awaited_slots.remove(slot)
            yield from ((slot, node) for node in sorted(nodes))

    def handle_query(self, sender: NodeId, query: messages.CopyQuery) -> None:
        """Answer a query once everything that was applied here until now is durable."""
        slots = [slot for slot, heads in query.slots.items() if self._has_heads(slot, heads)]
        answer = messages.CopyReply(query.number, slots)
        self._pending_replies.append((self._replicator.add_barrier(), sender, answer))

    def on_log_appended(self, serial: int) -> None:
        if self._pending_replies:
            self._effects += [
                Send(sender, reply) for barrier, sender, reply in self._pending_replies if barrier <= serial
            ]
            self._pending_replies = [item for item in self._pending_replies if item[0] > serial]

    def handle_reply(self, sender: NodeId, answer: messages.CopyReply) -> None:
        number, slots = self._pending_queries.get(sender, (0, {}))
        if answer.number != number:  # it answers an earlier query
            return
        self._unanswered.pop(sender, None)
        self._next_query_at.pop(sender, None)

        for slot in answer.slots:
            if slot not in slots:
                continue
            if self._me not in self._placement.get_replicas(slot):
                self._confirmed.setdefault(slot, {})[sender] = slots[slot]
            elif (unconfirmed := self._unconfirmed.get(slot)) is not None:
                unconfirmed.discard(sender)
                if not unconfirmed:
                    del self._unconfirmed[slot]

    def flush(self) -> list[Effect]:
        effects = self._effects
        self._effects = []
        return effects

    # ---- helpers

    def _list_stray_slots(self, *, only_stewarded: bool = False) -> list[int]:
        """Return the slots that have data here although this node is not one of their replicas."""
        ledgers = self._replicator.ledgers
        if self._seen_count < len(ledgers):  # ledgers are only ever added, at the end
            added = islice(ledgers, self._seen_count, None)
            self._foreign_slots += [slot for slot in added if self._me not in self._placement.get_replicas(slot)]
            self._seen_count = len(ledgers)

        slots = filter(self._stewarded, self._foreign_slots) if only_stewarded else self._foreign_slots
        return [slot for slot in slots if ledgers[slot].heads]

    def _list_live_replicas(self, slot: int) -> list[NodeId]:
        """Return the live replicas of a slot, or else the live node that keeps its copy in another region."""
        live = [node for node in self._placement.get_replicas(slot) if node in self._live]
        copy = self._placement.get_remote_copy(slot)
        if not live and copy is not None and copy in self._live:
            return [copy]
        return live

    def _is_slot_replicated(self, slot: int) -> bool:
        """Check whether enough replicas have confirmed all data that this node holds of the slot."""
        copies = sum(self._is_replica_up_to_date(slot, node) for node in self._list_live_replicas(slot))
        return copies >= max(1, self.get_wanted_copies(slot)) or (self.stopping and copies >= COPIES_BEFORE_STOP)

    def _is_replica_up_to_date(self, slot: int, node: NodeId) -> bool:
        confirmed_heads = self._confirmed.get(slot, {}).get(node)
        return confirmed_heads is not None and all(
            confirmed_heads.get(author, 0) >= seq for author, seq in self._replicator.ledgers[slot].heads.items()
        )

    def _has_heads(self, slot: int, heads: Mapping[str, int]) -> bool:
        ledger = self._replicator.ledgers.get(slot)
        local_heads = ledger.heads if ledger else {}
        return all(local_heads.get(Writer(author), 0) >= seq for author, seq in heads.items())
