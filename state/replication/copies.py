"""Tracks which nodes hold a durable copy of the slots that this node holds.

Draining, handing over slots and the warning about missing replicas depend on it. A node sends the heads of its
slots (`Hold`). The other node answers (`Held`) with the slots for which it has all that data on disk.

- A node that holds a slot without being a replica asks all replicas until they have its present data. Only then
  may it stop.
- The first live replica of a slot asks each new or returning replica once. Until they confirm, the slot counts
  as having too few copies.

Invariant (I19): a copy counts only after its holder has confirmed that it is durable. Nothing is ever deleted
here.
"""

from collections.abc import Callable, Iterable, Mapping

import msgspec

from gossip.identity import NodeId
from sharding.ownership import Ownership
from sharding.placement import Placement
from sharding.slots import region_of
from state.envelope import Writer
from state.replication import messages
from state.replication.messages import Effect, Send
from state.replication.replicator import Replicator

ASK_INTERVAL = 0.5
"""Seconds between two questions to one node. Shorter: a drain shows its progress in smaller steps."""
MAX_PAUSE = 30.0
"""Longest pause, in seconds, between two questions to a node that does not answer. It may run an earlier version."""
MAX_ASKED = 512
"""Slots in one question; about 64 KiB."""

Heads = Mapping[Writer, int]


class MissingCopies(msgspec.Struct, frozen=True):
    """Slots with data that have too few copies. Counts only slots of which this node is the first live replica.

    slots: how many there are.
    dead: dead replica -> how many of these slots lack its copy.
    copying: live replica -> how many of these slots it has not copied completely.
    """

    slots: int
    dead: dict[NodeId, int]
    copying: dict[NodeId, int]


class CopyTracker:
    """stewarded(slot): returns True if this node is the slot's steward now."""

    def __init__(self, replicator: Replicator, ownership: Ownership, stewarded: Callable[[int], bool]) -> None:
        self.draining = False
        self._replicator, self._ownership, self._stewarded = replicator, ownership, stewarded
        self._me = replicator.me
        self._confirmed: dict[int, dict[NodeId, Heads]] = {}
        self._unconfirmed: dict[int, set[NodeId]] = {}
        self._asked: dict[NodeId, tuple[int, dict[int, Heads]]] = {}
        self._unanswered: dict[NodeId, int] = {}
        self._next_question: dict[NodeId, float] = {}
        self._answers: list[tuple[int, NodeId, messages.Held]] = []
        self._effects: list[Effect] = []
        self._number = 0
        self._next_ask = 0.0
        self._placement = Placement((), slots=1)
        self._own: set[int] = set()
        """Slots of which this node is known to be a replica under this placement."""
        self._live: frozenset[NodeId] = frozenset()
        self._wanted: dict[str, int] = {}

    # ---- state

    def holds(self, slot: int, node: NodeId) -> bool:
        """Returns True if the replica has confirmed all data that this node, a former replica, held when it asked."""
        return node in self._confirmed.get(slot, {})

    def unsafe(self) -> list[int]:
        """Slots that this node holds without being responsible for them, and that do not have enough copies
        elsewhere.
        """
        holders = self._placement.holders
        return [slot for slot in self._strays() if self._me not in holders(slot) and not self._safe(slot)]

    def short(self) -> MissingCopies:
        """The missing copies of slots of which this node is the first live replica."""
        slots, dead, copying = 0, dict[NodeId, int](), dict[NodeId, int]()
        for slot, ledger in self._replicator.ledgers.items():
            owners = self._placement.owners(slot)
            live = [node for node in owners if node in self._live]
            if not ledger.heads or live[:1] != [self._me]:
                continue
            lagging = self._unconfirmed.get(slot, set()).intersection(live)
            if len(live) - len(lagging) >= self.wanted(slot):
                continue
            slots += 1
            _count(dead, (node for node in owners if node not in self._live))
            _count(copying, lagging)
        return MissingCopies(slots, dead, copying)

    def wanted(self, slot: int) -> int:
        """Copies that the slot should have: R, or the number of live nodes in its region that can keep one, if
        that is smaller.
        """
        region = region_of(slot)
        if region not in self._wanted:
            able = sum(node in self._live for node in self._placement.keepers(slot))
            self._wanted[region] = min(self._placement.replicas, able)
        return self._wanted[region]

    def fetched(self, slot: int) -> bool:
        """Returns True if this node still fetches new data of the slot. A draining node does not, once the slot
        has moved away.
        """
        return not self.draining or self._me in self._placement.holders(slot) or self._stewarded(slot)

    # ---- events

    def placed(self, placement: Placement, live: frozenset[NodeId]) -> None:
        """The placement or the live nodes changed. New and returning replicas must confirm that they hold the
        slot's data.
        """
        old_placement, old_live, self._placement, self._live = self._placement, self._live, placement, live
        self._wanted, self._own = {}, set()
        for slot, ledger in self._replicator.ledgers.items():
            owners = placement.owners(slot)
            if not ledger.heads:
                continue
            if self._me not in owners:
                self._unconfirmed.pop(slot, None)
                continue
            self._confirmed.pop(slot, None)
            old_owners = old_placement.owners(slot) if old_placement.valid(slot) else ()
            new = {n for n in owners if n != self._me and n in live and not (n in old_owners and n in old_live)}
            if new:
                self._unconfirmed.setdefault(slot, set()).update(new)

    def tick(self, now: float) -> None:
        if now < self._next_ask:
            return
        self._next_ask = now + ASK_INTERVAL
        questions: dict[NodeId, list[int]] = {}
        for slot, node in self._questions():
            questions.setdefault(node, []).append(slot)
        for node, slots in questions.items():
            if now >= self._next_question.get(node, 0.0):
                self._ask(node, slots, now)

    def _ask(self, node: NodeId, slots: list[int], now: float) -> None:
        """Asks about up to MAX_ASKED slots, starting at a different slot each time. The pause doubles while the node
        does not answer.
        """
        self._number += 1
        first = self._number * MAX_ASKED % len(slots) if len(slots) > MAX_ASKED else 0
        asked_slots = (slots[first:] + slots[:first])[:MAX_ASKED]
        heads: dict[int, Heads] = {slot: dict(self._replicator.ledgers[slot].heads) for slot in asked_slots}
        self._asked[node] = (self._number, heads)
        self._unanswered[node] = self._unanswered.get(node, -1) + 1
        self._next_question[node] = now + min(MAX_PAUSE, ASK_INTERVAL * 2 ** min(self._unanswered[node], 16))
        plain = {slot: {str(author): seq for author, seq in one.items()} for slot, one in heads.items()}
        self._effects.append(Send(node, messages.Hold(self._number, plain)))

    def _questions(self) -> Iterable[tuple[int, NodeId]]:
        """The (slot, node) pairs that are still to be asked."""
        for slot in self._strays():
            if self.draining or self._stewarded(slot):
                yield from ((slot, node) for node in self._replicas(slot) if not self._covers(slot, node))
        for slot, nodes in sorted(self._unconfirmed.items()):
            live = [node for node in self._placement.owners(slot) if node in self._live]
            if live[:1] == [self._me]:
                yield from ((slot, node) for node in sorted(nodes) if node in live)

    def asked(self, sender: NodeId, question: messages.Hold) -> None:
        """Answers a question once everything applied here until now is durable."""
        slots = [slot for slot, heads in question.slots.items() if self._has(slot, heads)]
        answer = messages.Held(question.number, slots)
        self._answers.append((self._replicator.barrier(), sender, answer))

    def appended(self, batch: int) -> None:
        if not self._answers:
            return
        ready = [item for item in self._answers if item[0] <= batch]
        self._answers = [item for item in self._answers if item[0] > batch]
        self._effects.extend(Send(sender, answer) for _, sender, answer in ready)

    def answered(self, sender: NodeId, answer: messages.Held) -> None:
        number, slots = self._asked.get(sender, (0, {}))
        if answer.number != number:
            return
        self._unanswered.pop(sender, None)
        self._next_question.pop(sender, None)
        for slot in answer.slots:
            if slot not in slots:
                continue
            if self._me not in self._placement.owners(slot):
                self._confirmed.setdefault(slot, {})[sender] = slots[slot]
            elif (unconfirmed := self._unconfirmed.get(slot)) is not None:
                unconfirmed.discard(sender)
                if not unconfirmed:
                    del self._unconfirmed[slot]

    def flush(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return effects

    # ---- helpers

    def _strays(self) -> list[int]:
        """Slots that have data here although this node is not one of their replicas."""
        ledgers, owners = self._replicator.ledgers, self._placement.owners
        others = [slot for slot in ledgers if slot not in self._own]
        self._own.update(slot for slot in others if self._me in owners(slot))
        return [slot for slot in others if slot not in self._own and ledgers[slot].heads]

    def _replicas(self, slot: int) -> list[NodeId]:
        """The live replicas. If there are none, the node that keeps the copy in another region."""
        live = [node for node in self._placement.owners(slot) if node in self._live]
        copy = self._placement.copy(slot)
        return live or [node for node in (copy,) if node is not None and node in self._live]

    def _safe(self, slot: int) -> bool:
        """Returns True if enough replicas have all data that is here."""
        return sum(self._covers(slot, node) for node in self._replicas(slot)) >= max(1, self.wanted(slot))

    def _covers(self, slot: int, node: NodeId) -> bool:
        held = self._confirmed.get(slot, {}).get(node)
        return held is not None and all(
            held.get(author, 0) >= seq for author, seq in self._replicator.ledgers[slot].heads.items()
        )

    def _has(self, slot: int, heads: Mapping[str, int]) -> bool:
        ledger = self._replicator.ledgers.get(slot)
        mine = ledger.heads if ledger is not None else {}
        return all(mine.get(Writer(author), 0) >= seq for author, seq in heads.items())


def _count(found: dict[NodeId, int], nodes: Iterable[NodeId]) -> None:
    for node in nodes:
        found[node] = found.get(node, 0) + 1
