"""Writes facts to the replicas of a slot, and applies what other replicas send.

A write is applied here, appended to the log and sent to the slot's other live replicas in one step. It is
*settled* when it is durable here and on the fastest other replica. After `ACK_TIMEOUT` it settles at the level that it
has reached. If the log is only slow, not stalled, the write waits up to `DISK_TIMEOUT` longer. An envelope that arrives
is acknowledged (`Stored`) only once it is durable here.

Lost messages show up as gaps or as different digests. From time to time (`SyncSchedule`) each peer gets a
digest. If it differs, the peers compare digests by slot, then heads, and a replica that has the missing
envelopes sends them from its log. The copy of a slot in another region is updated only in this way. A node that
is no longer a replica of a slot offers it to the replicas in the same way, so no accepted write is lost.

Compaction (`compact`) moves finished batches to the archive and allows the old log to be deleted. A replica
that lacks envelopes from before that gets the snapshot and the archive instead (`SendBase`, `adopt`).

Invariant (I1): `Settled(level=n)` is never reported before n disks hold the write.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import cast

from gossip.identity import NodeId
from sharding.placement import Placement
from sharding.slots import valid
from state import envelope as envelopes
from state.envelope import BadEnvelope, Envelope, Writer, chunk_by_size
from state.facts import Fact, author_in
from state.ledger import Change, Gap, Ledger
from state.replication import antientropy, messages
from state.replication.antientropy import Overlap, SyncSchedule
from state.replication.messages import Append, Effect, Resend, Send, SendBase, Settled
from state.snapshot import Base, Kept

ACK_TIMEOUT = 1.0
"""Seconds that a write waits for a second disk. Longer: fewer answers with durability 1 while a replica is slow."""

DISK_TIMEOUT = 9.0
"""Seconds that a write waits for this node's disk in addition to ACK_TIMEOUT. A busy disk has not failed."""
MESSAGE_BYTES = 4 << 20


class PendingWrite:
    """A write that waits to become durable. peers: what each other replica has not yet stored, as (slot,
    sequence).
    """

    __slots__ = ("deadline", "local", "peers", "want")

    def __init__(self, want: int, deadline: float) -> None:
        self.want = want
        self.local = False
        self.peers: dict[NodeId, set[tuple[int, int]]] = {}
        self.deadline = deadline

    @property
    def level(self) -> int:
        """The number of disks that hold the write; at most 2 are counted."""
        return (1 + (set() in self.peers.values())) if self.local else 0

    def late(self, now: float, *, stalled: bool) -> bool:
        """Returns True if the write has waited long enough. stalled: this node's log cannot be written, so
        waiting for it is useless.
        """
        return now >= self.deadline + (0.0 if self.local or stalled else DISK_TIMEOUT)


EVERY = 0.01
"""Seconds between two measured writes. Sampling by time lets slow periods count by their length."""
KEPT = 6_000
"""Number of latencies that are remembered: about a minute of a busy node with one peer."""
MAX_OPEN = 1_000
"""Writes that one peer has not confirmed yet. The limit matters for a peer that died or was cut off."""

Place = tuple[int, int]
"""Slot, and sequence of this node's envelope."""


class AckLatency:
    """Measures how long other replicas take to confirm a write. Call `sent` for each write to a peer, and
    `stored` when the peer confirms it.
    """

    def __init__(self) -> None:
        self._open: dict[NodeId, dict[Place, float]] = {}
        self._next: dict[NodeId, float] = {}
        self._lags: deque[float] = deque(maxlen=KEPT)

    def sent(self, peer: NodeId, place: Place, now: float) -> None:
        if now < self._next.get(peer, 0.0):
            return
        self._next[peer] = now + EVERY
        waiting = self._open.setdefault(peer, {})
        if len(waiting) < MAX_OPEN:
            waiting[place] = now

    def stored(self, peer: NodeId, places: Iterable[Place], now: float) -> None:
        waiting = self._open.get(peer)
        if not waiting:
            return
        for place in places:
            since = waiting.pop(place, None)
            if since is not None:
                self._lags.append(now - since)

    def members(self, live: Iterable[NodeId]) -> None:
        """Drops the open measurements of nodes that are gone."""
        kept = set(live)
        self._open = {peer: waiting for peer, waiting in self._open.items() if peer in kept}

    def p99(self) -> float:
        """The 99th percentile in seconds. 0 if nothing was measured."""
        lags = sorted(self._lags)
        return lags[(len(lags) * 99 - 1) // 100] if lags else 0.0


class Replicator:
    """on_change(slot, changes, author): called within `handle` for every fact that becomes known here. It
    returns the keys for which it has meanwhile reported newer facts.

    on_gone(slot, batches): called for batches that left memory because they were archived or dropped.
    """

    def __init__(
        self,
        me: NodeId,
        writer: Writer,
        client_id: Callable[[], int],
        on_change: Callable[[int, list[Change], Writer], set[str]],
        on_gone: Callable[[int, list[str]], None] = lambda _slot, _names: None,
        sync_schedule: SyncSchedule | None = None,
        check: Callable[[Fact], None] = lambda _fact: None,
    ) -> None:
        self.me = me
        self.writer = writer
        self.ledgers: dict[int, Ledger] = {}
        self.placement = Placement((), slots=1)
        self.live: frozenset[NodeId] = frozenset()
        self.rejected = 0
        self.synced: set[NodeId] = set()
        self.sync_schedule = sync_schedule or SyncSchedule(me)
        self.ack_latency = AckLatency()
        self.stalled = False
        """This node's log cannot be written at the moment."""
        self.boot_reused = False
        """Another node holds envelopes of this boot that this node does not have. So an earlier run, whose data
        was lost, used the same boot.
        """
        self._client_id, self._check = client_id, check
        self._on_change = on_change
        self._on_gone = on_gone
        self._effects: list[Effect] = []
        self._pending: list[tuple[int, str, int, bytes]] = []
        self._waiting: list[tuple[int, NodeId | None, list[tuple[int, str, int]]]] = []
        self._outbox: dict[NodeId, list[bytes]] = {}
        self._batch = 0
        self._appending: dict[int, list[tuple[int, NodeId | None, list[tuple[int, str, int]]]]] = {}
        self._writes: dict[int, PendingWrite] = {}
        self._by_envelope: dict[tuple[int, int], int] = {}
        self._last_write_id = 0
        self._overlap = Overlap(me)
        self._asked: dict[tuple[NodeId, int], float] = {}
        self._offered: dict[tuple[NodeId, int], float] = {}
        self._now = 0.0

    # ---- writing

    def ledger(self, slot: int) -> Ledger:
        found = self.ledgers.get(slot)
        if found is None:
            found = self.ledgers[slot] = Ledger(slot, self._client_id, self._check)
        return found

    def peers(self, slot: int) -> list[NodeId]:
        """The other live replicas of the slot."""
        return [node for node in self.placement.owners(slot) if node != self.me and node in self.live]

    def write(self, slot: int, facts: Iterable[tuple[str | None, str, Fact]], now: float, *, disks: int = 2) -> int:
        """Writes facts of one slot. Returns the id that `Settled` will name. disks: how many to wait for, 1 or 2."""
        self._last_write_id += 1
        write_id = self._last_write_id
        produced, changes = self.ledger(slot).write(self.writer, facts)
        write = self._writes[write_id] = PendingWrite(disks, now + ACK_TIMEOUT)
        names = [(slot, str(item.author), item.seq) for item in produced]
        encoded = [envelopes.encode(item) for item in produced]
        self._pending.extend((*name, data) for name, data in zip(names, encoded, strict=True))
        for peer in self.peers(slot):
            self._outbox.setdefault(peer, []).extend(encoded)
            write.peers[peer] = {(slot, seq) for _, _, seq in names}
            if names:
                self.ack_latency.sent(peer, (slot, names[-1][2]), now)
        for _, _, seq in names:
            self._by_envelope[slot, seq] = write_id
        self._waiting.append((write_id, None, names))
        self._on_change(slot, changes, self.writer)
        return write_id

    def load(self, data: bytes) -> Envelope | None:
        """Applies an envelope from this node's log at start. Returns None if the ledger cannot take it, for
        example because damage left a gap.
        """
        item = envelopes.decode(data)
        try:
            self.ledger(item.slot).apply(item)
        except (Gap, BadEnvelope):
            return None
        return item

    # ---- compaction

    def restore(self, base: Base) -> None:
        """Loads a snapshot from this node's disk at start, before the log is read."""
        self.ledger(base.slot).adopt(base)

    def compact(self, slot: int, over: Iterable[str], gone: Iterable[str]) -> dict[str, list[Kept]]:
        """Compacts a slot and returns the facts of the batches `over`; see `Ledger.compact`."""
        over, gone = list(over), list(gone)
        rows = self.ledger(slot).compact(over, gone)
        if over or gone:
            self._on_gone(slot, [*over, *gone])
        return rows

    def adopt(self, base: Base, rows: Mapping[str, Sequence[Kept]]) -> None:
        """Merges another replica's snapshot. rows: see `Ledger.adopt`."""
        changes, dropped = self.ledger(base.slot).adopt(base, rows)
        if dropped:
            self._on_gone(base.slot, dropped)
        self._report_changes(base.slot, changes)

    def unarchive(self, slot: int, facts: Iterable[Kept]) -> set[str]:
        """Puts an archived batch back into its ledger. Returns the keys that changed."""
        changes = self.ledger(slot).unarchive(facts)
        self._report_changes(slot, changes)
        return {key for key, _ in changes}

    def _report_changes(self, slot: int, changes: list[Change]) -> None:
        by_author: dict[Writer, list[Change]] = {}
        for key, fact in changes:
            author = author_in(key)
            assert author is not None
            by_author.setdefault(author, []).append((key, fact))
        newer: set[str] = set()
        for author, some in by_author.items():
            newer |= self._on_change(slot, [one for one in some if one[0] not in newer], author)

    def flush(self) -> list[Effect]:
        """Returns the effects since the last flush, merged into as few as possible."""
        if not (self._pending or self._waiting or self._outbox or self._effects):
            return []
        if self._pending or self._waiting:
            self._batch += 1
            self._appending[self._batch] = self._waiting
            self._effects.append(Append(self._batch, self._pending))
            self._pending, self._waiting = [], []
        for peer, items in self._outbox.items():
            for chunk in chunk_by_size(items, len, MESSAGE_BYTES):
                self._effects.append(Send(peer, messages.Envelopes(chunk)))
        self._outbox.clear()
        effects, self._effects = self._effects, []
        return effects

    @property
    def unsettled(self) -> bool:
        """Returns True if a write of this node may not be on any disk yet."""
        return bool(self._writes)

    def barrier(self) -> int:
        """Returns a batch number. When `appended` is called with it, everything applied here until now is durable."""
        if not self._waiting:
            self._waiting.append((0, None, []))
        return self._batch + 1

    # ---- events

    def appended(self, batch: int) -> None:
        """The log has made a batch durable. Settles this node's writes and acknowledges those of others."""
        stored: dict[NodeId, list[tuple[int, str, int]]] = {}
        for write_id, sender, names in self._appending.pop(batch, []):
            if sender is not None:
                stored.setdefault(sender, []).extend(names)
            elif (write := self._writes.get(write_id)) is not None:
                write.local = True
                self._settle(write_id, write)
        for sender, names in stored.items():
            self._effects.append(Send(sender, messages.Stored(names)))

    def _settle(self, write_id: int, write: PendingWrite, *, late: bool = False) -> None:
        alone = self.live.isdisjoint(write.peers)
        if late or write.level >= write.want or (write.local and alone):
            del self._writes[write_id]
            self._effects.append(Settled(write_id, write.level))

    def tick(self, now: float) -> None:
        self._now = now
        late = [(i, one) for i, one in self._writes.items() if one.late(now, stalled=self.stalled)]
        for write_id, write in late:
            self._settle(write_id, write, late=True)
        if late or len(self._by_envelope) > 4 * len(self._writes) + 1000:
            self._by_envelope = {k: i for k, i in self._by_envelope.items() if i in self._writes}
        for peer in self.sync_schedule.due(self.live, self.synced, now):
            self._effects.append(Send(peer, messages.Digest(antientropy.root(self._common(peer)))))
            self._offer_strays(peer)

    def receive(self, sender: NodeId, message: messages.Message, now: float) -> None:
        self._now = now
        match message:
            case messages.Envelopes(items, more):
                self._take(sender, items, now)
                if more:
                    self._effects.append(Send(sender, messages.Digest(b"")))
            case messages.Stored(items):
                self._stored(sender, items)
                self.ack_latency.stored(
                    sender, ((slot, seq) for slot, author, seq in items if author == self.writer), now
                )
            case messages.Digest(root):
                self._compare_root(sender, root)
            case messages.SlotDigests(slots):
                self._compare_slots(sender, slots)
            case messages.Heads(slots, answer):
                self._compare_heads(sender, slots, answer=answer)
            case _:
                raise AssertionError(message)

    def members(
        self,
        placement: Placement,
        live: frozenset[NodeId],
        now: float,
        far: frozenset[NodeId] = frozenset(),
    ) -> None:
        """The placement or the live members changed. New members get a digest at once, and writes that waited
        only for dead replicas settle.
        """
        self.synced &= live
        self.ack_latency.members(live)
        self.sync_schedule.members(live, far, now)
        self.placement, self.live = placement, live
        for write_id, write in list(self._writes.items()):
            self._settle(write_id, write)

    # ---- receiving

    def _take(self, sender: NodeId, items: list[bytes], now: float) -> None:
        names: list[tuple[int, str, int]] = []
        for data in items:
            try:
                item = envelopes.decode(data)
                if not valid(item.slot):
                    raise BadEnvelope(f"there is no slot {item.slot}")
                if item.author == self.writer:
                    self.boot_reused |= item.seq > self.ledger(item.slot).heads.get(item.author, 0)
                    continue
                changes = self.ledger(item.slot).apply(item)
                self.sync_schedule.answered(sender, item.slot)
            except Gap:
                self._ask(sender, item.slot, now)
                continue
            except BadEnvelope:
                self.rejected += 1
                continue
            name = (item.slot, str(item.author), item.seq)
            if self.placement.copy(item.slot) != self.me:  # no write waits for the copy in another region
                names.append(name)
            if changes is not None:
                self._pending.append((*name, data))
                self._on_change(item.slot, changes, item.author)
        if names:
            self._waiting.append((0, sender, names))

    def _ask(self, sender: NodeId, slot: int, now: float) -> None:
        """Sends this node's heads for a slot in which something is missing, at most five times a second."""
        if self._asked.get((sender, slot), -1.0) + 0.2 > now:
            return
        self._asked[sender, slot] = now
        heads = dict(self.ledger(slot).heads)
        self._effects.append(Send(sender, messages.Heads({slot: _plain(heads)}, answer=False)))

    def _stored(self, sender: NodeId, items: list[tuple[int, str, int]]) -> None:
        for slot, author, seq in items:
            if author != self.writer:
                continue
            write_id = self._by_envelope.get((slot, seq))
            write = self._writes.get(write_id) if write_id is not None else None
            if write_id is None or write is None:
                continue
            left = write.peers.get(sender)
            if left is None:
                continue
            left.discard((slot, seq))
            if not left:
                self._settle(write_id, write)

    # ---- anti-entropy

    def _common(self, peer: NodeId) -> dict[int, bytes]:
        """Digests of the slots that both this node and the peer should hold."""
        return antientropy.digests(self.ledgers, self._overlap.of(peer, self.placement, self.ledgers).both)

    def _offer_strays(self, peer: NodeId) -> None:
        """Offers the peer the slots that it replicates and that this node still holds without being responsible
        for them.
        """
        found = antientropy.digests(self.ledgers, self._overlap.of(peer, self.placement, self.ledgers).strays)
        if found:
            self._effects.append(Send(peer, messages.SlotDigests(found)))

    def _compare_root(self, sender: NodeId, root: bytes) -> None:
        mine = self._common(sender)
        if antientropy.root(mine) == root:
            self.synced.add(sender)
            return
        self._effects.append(Send(sender, messages.SlotDigests(mine)))

    def _compare_slots(self, sender: NodeId, slots: Mapping[int, bytes]) -> None:
        holders = self.placement.holders
        differing = {
            slot: _plain(self.ledger(slot).heads)
            for slot, digest in slots.items()
            if self.placement.valid(slot)
            and (slot not in self.ledgers or self.ledgers[slot].hash != digest)
            and self.sync_schedule.asks(sender, slot, self._now)
        }
        for slot, ledger in self.ledgers.items():
            if slot not in slots and ledger.heads and self.me in (h := holders(slot)) and sender in h:
                differing[slot] = _plain(ledger.heads)
        if differing:
            self._effects.append(Send(sender, messages.Heads(differing)))

    def _compare_heads(self, sender: NodeId, slots: Mapping[int, Mapping[str, int]], *, answer: bool) -> None:
        ranges: list[tuple[int, str, int, int]] = []
        wanted: dict[int, dict[str, int]] = {}
        behind = False
        for slot, theirs in slots.items():
            if not self.placement.valid(slot):
                continue
            known = cast("Mapping[Writer, int]", theirs)
            ledger = self.ledger(slot)
            mine = ledger.heads
            self.boot_reused |= known.get(self.writer, 0) > mine.get(self.writer, 0)
            lacking = antientropy.missing(mine, known)
            if any(first <= ledger.floors.get(author, 0) for author, first, _ in lacking):
                self._offer_base(sender, slot)
            else:
                ranges.extend((slot, str(a), first, last) for a, first, last in lacking)
            if answer and antientropy.lacks(mine, known):
                behind = True
                if self.sync_schedule.asks(sender, slot, self._now):
                    wanted[slot] = _plain(mine)
        if answer and not behind:  # a far peer that writes all the time is never quite equal
            self.synced |= {sender} & self.sync_schedule.far
        if ranges:
            self._effects.append(Resend(sender, ranges))
        if wanted:
            self._effects.append(Send(sender, messages.Heads(wanted, answer=False)))

    def _offer_base(self, to: NodeId, slot: int) -> None:
        interval = self.sync_schedule.base_interval(to)
        if self._offered.get((to, slot), -interval) + interval <= self._now:
            self._offered[to, slot] = self._now
            self._effects.append(SendBase(to, slot))


def _plain(heads: Mapping[Writer, int]) -> dict[str, int]:
    return cast("dict[str, int]", dict(heads))
