"""Writes facts to the replicas of a slot, and applies what other replicas send.

A write is applied here, appended to the log and sent to the slot's other live replicas in one step. It is
*settled* when it is durable here and on the fastest other replica. After `ACK_TIMEOUT` it settles at the level that it
has reached. If the log is only slow, not stalled, the write waits up to `DISK_TIMEOUT` longer. An envelope that arrives
is acknowledged (`StoredAck`) only once it is durable here.

Lost messages show up as gaps or as different digests. From time to time (`SyncSchedule`) each peer gets a
digest. If it differs, the peers compare digests by slot, then heads, and a replica that has the missing
envelopes sends them from its log. The copy of a slot in another region is updated only in this way. A node that
is no longer a replica of a slot offers it to the replicas in the same way, so no accepted write is lost.

Compaction (`compact_slot`) moves finished submissions to the archive and allows the old log to be deleted. A replica
that lacks envelopes from before that gets the snapshot and the archive instead (`SendSnapshot`, `merge_snapshot`).

Invariant (I1): `WriteSettled(level=n)` is never reported before n disks hold the write.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import cast

from gossip.identity import NodeId
from sharding.placement import Placement
from sharding.slots import is_valid_slot
from state import envelope as envelopes
from state.envelope import BadEnvelope, Envelope, Writer, chunk_by_size, get_writer_boot
from state.facts import Fact, parse_author
from state.ledger import FactChange, Ledger, SequenceGap
from state.replication import antientropy, messages
from state.replication.antientropy import SharedSlots, SyncSchedule
from state.replication.messages import Append, Effect, Resend, Send, SendSnapshot, WriteSettled
from state.snapshot import Snapshot, StoredFact

ACK_TIMEOUT = 1.0
"""The seconds that a write waits for a second replica to store it.

With a longer time, fewer writes are reported as being on only one disk while a replica is slow.
"""

DISK_TIMEOUT = 9.0
"""Seconds that a write waits for this node's disk in addition to ACK_TIMEOUT. A busy disk has not failed."""
MESSAGE_BYTES = 4 << 20


@dataclass(slots=True, eq=False)
class PendingWrite:
    """A write of this node that waits to become durable.

    Attributes:
        peers: For each other replica, the slot and sequence number of the envelopes that it has not yet stored.

    """

    required_disks: int
    deadline: float
    locally_durable: bool = False
    peers: dict[NodeId, set[tuple[int, int]]] = field(default_factory=dict)

    @property
    def level(self) -> int:
        """The number of disks that hold the write; at most 2 are counted."""
        # A peer with an empty set has stored all envelopes of the write.
        return (1 + (set() in self.peers.values())) if self.locally_durable else 0

    def is_overdue(self, now: float, *, stalled: bool) -> bool:
        """Check whether the write has waited long enough.

        Args:
            stalled: Whether this node's log cannot be written, so that waiting longer for it is useless.

        """
        return now >= self.deadline + (0.0 if self.locally_durable or stalled else DISK_TIMEOUT)


LATENCY_SAMPLE_INTERVAL = 0.01
"""Seconds between two measured writes. Sampling by time lets slow periods count by their length."""
MAX_LATENCY_SAMPLES = 6_000
"""Number of latencies that are remembered: about a minute of a busy node with one peer."""
MAX_UNACKED_SAMPLES = 1_000
"""How many unconfirmed writes are timed for one peer. The limit matters for a peer that died or was cut off."""

WritePosition = tuple[int, int]
"""The slot and the sequence number of an envelope that this node has written."""


class AckLatency:
    """Measures how long other replicas take to confirm a write. Call `record_send` for each write to a peer, and
    `record_ack` when the peer confirms it.
    """

    def __init__(self) -> None:
        self._unacked: dict[NodeId, dict[WritePosition, float]] = {}
        self._next_sample_at: dict[NodeId, float] = {}
        self._latencies: deque[float] = deque(maxlen=MAX_LATENCY_SAMPLES)

    def record_send(self, peer: NodeId, position: WritePosition, now: float) -> None:
        if now < self._next_sample_at.get(peer, 0.0):
            return
        self._next_sample_at[peer] = now + LATENCY_SAMPLE_INTERVAL
        waiting = self._unacked.setdefault(peer, {})
        if len(waiting) < MAX_UNACKED_SAMPLES:
            waiting[position] = now

    def record_ack(self, peer: NodeId, positions: Iterable[WritePosition], now: float) -> None:
        waiting = self._unacked.get(peer)
        if not waiting:
            return
        for position in positions:
            if (since := waiting.pop(position, None)) is not None:
                self._latencies.append(now - since)

    def update_members(self, live: Container[NodeId]) -> None:
        """Drop the open measurements of nodes that are gone."""
        self._unacked = {peer: waiting for peer, waiting in self._unacked.items() if peer in live}

    def compute_p99(self) -> float:
        """Return the 99th percentile in seconds. 0 if nothing was measured."""
        latencies = sorted(self._latencies)
        return latencies[(len(latencies) * 99 - 1) // 100] if latencies else 0.0


class Replicator:
    """Holds the ledgers of this node, and keeps them equal to the ledgers of the other replicas.

    Args:
        client_id: Returns a fresh random id for each CRDT document.
        on_change: Called as `on_change(slot, changes, author)` as soon as facts become known here. It may restore
            archived submissions to which they refer, and returns the keys of the restored facts, which are then not
            reported again.
        on_gone: Called as `on_gone(slot, submissions)` when submissions leave memory, because they were archived or
            dropped.
        check: Called with each fact that is decoded. It raises ValueError if no node could use the fact.

    Attributes:
        rejected: The number of envelopes that were refused as malformed.
        synced: The peers with which this node has been in sync since they appeared.

    """

    def __init__(
        self,
        me: NodeId,
        writer: Writer,
        client_id: Callable[[], int],
        on_change: Callable[[int, list[FactChange], Writer], set[str]],
        on_gone: Callable[[int, list[str]], None],
        sync_schedule: SyncSchedule,
        check: Callable[[Fact], None],
    ) -> None:
        self.me = me
        self.writer = writer
        self.ledgers: dict[int, Ledger] = {}
        self.placement = Placement((), slots=1)
        self.live: frozenset[NodeId] = frozenset()
        self.rejected = 0
        self.synced: set[NodeId] = set()
        self.sync_schedule = sync_schedule
        self.ack_latency = AckLatency()
        self.stalled = False
        """Whether this node's log cannot be written at the moment."""
        self.boot_reused = False
        """Whether an earlier process, whose data was lost, has used the same boot number as this one.

        It shows when another node holds envelopes of this boot that this node does not have.
        """

        self._client_id = client_id
        self._check = check
        self._on_change = on_change
        self._on_gone = on_gone

        self._effects: list[Effect] = []
        self._pending: list[tuple[int, str, int, bytes]] = []
        """The envelopes for the next append to the log; see `Append.items`."""
        self._waiting: list[tuple[int, NodeId | None, list[tuple[int, str, int]]]] = []
        """What waits for the next append: `(write id, None, envelopes)` for a write of this node,
        `(0, sender, envelopes)` for an acknowledgement, and `(0, None, [])` for a barrier.
        """
        self._outbox: dict[NodeId, list[bytes]] = {}
        self._append_serial = 0
        self._appending: dict[int, list[tuple[int, NodeId | None, list[tuple[int, str, int]]]]] = {}
        """For each append that is not durable yet, by serial: the writes, acknowledgements and barriers that wait for
        it.
        """
        self._writes: dict[int, PendingWrite] = {}
        self._by_envelope: dict[tuple[int, int], int] = {}
        """`(slot, sequence)` of an envelope of this node -> the id of its write."""
        self._last_write_id = 0

        self._shared_slots = SharedSlots(me, self.ledgers)
        self._peer_roots: dict[NodeId, bytes] = {}
        """The last digest of each peer, if it was equal to this node's when it arrived."""
        self._heads_sent_at: dict[tuple[NodeId, int], float] = {}
        self._snapshot_offered_at: dict[tuple[NodeId, int], float] = {}
        self._now = 0.0

    # ---- writing

    def ensure_ledger(self, slot: int) -> Ledger:
        if slot not in self.ledgers:
            self.ledgers[slot] = Ledger(slot, self._client_id, self._check, self._shared_slots.changed.add)
        return self.ledgers[slot]

    def list_peers(self, slot: int) -> list[NodeId]:
        """Return the other live replicas of the slot."""
        return [node for node in self.placement.get_replicas(slot) if node != self.me and node in self.live]

    def write(self, slot: int, facts: Iterable[tuple[str | None, str, Fact]], now: float, *, disks: int = 2) -> int:
        """Write facts to a slot's ledger, and queue them for the log and for the other replicas.

        Args:
            facts: The submission id, the key and the value of each fact.
            disks: The number of disks to wait for, 1 or 2.

        Returns:
            The id under which the effect `WriteSettled` will report the write.

        """
        self._last_write_id += 1
        write_id = self._last_write_id
        produced, changes = self.ensure_ledger(slot).write(self.writer, facts)
        write = self._writes[write_id] = PendingWrite(disks, now + ACK_TIMEOUT)

        names = [(slot, str(item.author), item.seq) for item in produced]
        encoded = [envelopes.encode_envelope(item) for item in produced]
        self._pending += [(*name, data) for name, data in zip(names, encoded, strict=True)]

        for peer in self.list_peers(slot):
            self._outbox.setdefault(peer, []).extend(encoded)
            write.peers[peer] = {(slot, seq) for _, _, seq in names}
            if names:
                self.ack_latency.record_send(peer, (slot, names[-1][2]), now)

        for _, _, seq in names:
            self._by_envelope[slot, seq] = write_id
        self._waiting.append((write_id, None, names))
        self._on_change(slot, changes, self.writer)
        return write_id

    def load_envelope(self, data: bytes) -> Envelope | None:
        """Apply an envelope from this node's log at start, and return it decoded.

        Returns None if the ledger cannot take it, for example because damage left a gap. Raises BadEnvelope if the
        bytes are not an envelope.
        """
        item = envelopes.decode_envelope(data)
        try:
            self.ensure_ledger(item.slot).apply_envelope(item)
        except (SequenceGap, BadEnvelope):
            return None
        return item

    # ---- compaction

    def load_snapshot(self, snapshot: Snapshot) -> None:
        """Load a snapshot from this node's disk at start, before the log is read."""
        self.ensure_ledger(snapshot.slot).merge_snapshot(snapshot)

    def compact_slot(self, slot: int, finished: Iterable[str], expired: Iterable[str]) -> dict[str, list[StoredFact]]:
        """Compact a slot's ledger, and drop its `finished` and `expired` submissions from memory.

        Returns the facts of the finished submissions, which the caller must archive.
        """
        finished = list(finished)
        expired = list(expired)
        rows = self.ensure_ledger(slot).compact(finished, expired)
        if finished or expired:
            self._on_gone(slot, [*finished, *expired])
        return rows

    def merge_snapshot(self, snapshot: Snapshot, rows: Mapping[str, Sequence[StoredFact]]) -> None:
        """Merge another replica's snapshot into the slot's ledger, and report the changes.

        Args:
            rows: The facts of submissions that the other replica has archived, but that are still in memory here.

        """
        changes, dropped = self.ensure_ledger(snapshot.slot).merge_snapshot(snapshot, rows)
        self.sync_schedule.on_snapshot(snapshot.slot)
        if dropped:
            self._on_gone(snapshot.slot, dropped)
        self._report_changes(snapshot.slot, changes)

    def restore_submission(self, slot: int, facts: Iterable[StoredFact]) -> set[str]:
        """Put an archived submission back into its ledger. Returns the keys that changed."""
        changes = self.ensure_ledger(slot).restore_submission(facts)
        self._report_changes(slot, changes)
        return {key for key, _ in changes}

    def _report_changes(self, slot: int, changes: list[FactChange]) -> None:
        by_author: dict[Writer, list[FactChange]] = {}
        for key, fact in changes:
            if self.ledgers[slot].is_fact_summarized(key):  # it may be older than the value that was pruned here
                continue
            author = parse_author(key)
            assert author is not None
            by_author.setdefault(author, []).append((key, fact))

        newer: set[str] = set()
        for author, authored in by_author.items():
            newer |= self._on_change(slot, [change for change in authored if change[0] not in newer], author)

    def flush(self) -> list[Effect]:
        """Return the effects since the last flush, merged into as few as possible."""
        if not (self._pending or self._waiting or self._outbox or self._effects):
            return []
        if self._pending or self._waiting:
            self._append_serial += 1
            self._appending[self._append_serial] = self._waiting
            self._effects.append(Append(self._append_serial, self._pending))
            self._pending = []
            self._waiting = []
        for peer, items in self._outbox.items():
            for chunk in chunk_by_size(items, len, MESSAGE_BYTES):
                self._effects.append(Send(peer, messages.Envelopes(chunk)))
        self._outbox.clear()
        effects = self._effects
        self._effects = []
        return effects

    @property
    def has_pending_writes(self) -> bool:
        """Whether a write of this node may not be on any disk yet."""
        return bool(self._writes)

    def add_barrier(self) -> int:
        """Request an append to the log, even an empty one, and return its serial.

        When `on_log_appended` is called with that serial, everything that was applied here until now is durable.
        """
        if not self._waiting:
            self._waiting.append((0, None, []))
        return self._append_serial + 1

    # ---- events

    def on_log_appended(self, serial: int) -> None:
        """Handle the news that the `Append` with this serial is durable.

        The envelopes of other nodes in it are acknowledged. This node's own writes are reported with `WriteSettled`,
        unless they still wait for another replica.
        """
        stored: dict[NodeId, list[tuple[int, str, int]]] = {}
        for write_id, sender, names in self._appending.pop(serial, []):
            if sender is not None:
                stored.setdefault(sender, []).extend(names)
            elif (write := self._writes.get(write_id)) is not None:
                write.locally_durable = True
                self._try_settle(write_id, write)
        for sender, names in stored.items():
            self._effects.append(Send(sender, messages.StoredAck(names)))

    def _try_settle(self, write_id: int, write: PendingWrite, *, late: bool = False) -> None:
        alone = self.live.isdisjoint(write.peers)
        level = write.level
        if late or level >= write.required_disks or (write.locally_durable and alone):
            del self._writes[write_id]
            self._effects.append(WriteSettled(write_id, level))

    def tick(self, now: float) -> None:
        self._now = now
        late = [(i, pending) for i, pending in self._writes.items() if pending.is_overdue(now, stalled=self.stalled)]
        for write_id, write in late:
            self._try_settle(write_id, write, late=True)
        # Envelopes of settled writes are not removed one by one, but here in bulk.
        if late or len(self._by_envelope) > 4 * len(self._writes) + 1000:
            self._by_envelope = {k: i for k, i in self._by_envelope.items() if i in self._writes}

        self._send_digests(now)

    def handle_message(self, sender: NodeId, message: messages.ReplicaMessage, now: float) -> None:
        self._now = now
        match message:
            case messages.Envelopes(items, more):
                self._apply_envelopes(sender, items, now)
                if more:  # the answer has reached its limit, and the remaining slots must be requested again
                    self.sync_schedule.forget_requests({sender})
                    self._effects.append(Send(sender, messages.Digest(b"")))
            case messages.StoredAck(items):
                self._handle_ack(sender, items)
                self.ack_latency.record_ack(
                    sender, ((slot, seq) for slot, author, seq in items if author == self.writer), now
                )
            case messages.Digest(root, asks):
                self._compare_root(sender, root, asks=asks)
            case messages.SlotDigests(slots):
                self._compare_slots(sender, slots)
            case messages.Heads(slots, answer):
                self._compare_heads(sender, slots, answer=answer)
            case _:
                raise AssertionError(message)

    def update_members(
        self,
        placement: Placement,
        live: frozenset[NodeId],
        now: float,
        far: frozenset[NodeId] = frozenset(),
    ) -> None:
        """Record a change of the placement or of the live members.

        New members get a digest at once, and writes stop waiting for replicas that have died.

        Args:
            far: The live nodes of other regions.

        """
        self.synced &= live
        self._peer_roots = {peer: root for peer, root in self._peer_roots.items() if peer in live}
        self._shared_slots.update_placement(placement)
        for peer in live - self.live:
            if self._shared_slots.collect_strays(peer):  # it may have missed offers while it was away
                self.sync_schedule.activate_strays(peer, now)
        self.ack_latency.update_members(live)
        self.sync_schedule.update_members(live, far, now)
        self.placement = placement
        self.live = live
        for write_id, write in list(self._writes.items()):
            self._try_settle(write_id, write)

    # ---- receiving

    def _apply_envelopes(self, sender: NodeId, items: list[bytes], now: float) -> None:
        """Apply a peer's envelopes, queue the new ones for the log, and acknowledge them once they are durable."""
        names: list[tuple[int, str, int]] = []
        for data in items:
            try:
                item = envelopes.decode_envelope(data)
                if not is_valid_slot(item.slot):
                    raise BadEnvelope(f"there is no slot {item.slot}")
                if item.author == self.writer:  # a new envelope under this node's own name shows a reused boot
                    self.boot_reused |= item.seq > self.ensure_ledger(item.slot).heads.get(item.author, 0)
                    continue
                changes = self.ensure_ledger(item.slot).apply_envelope(item)
                self.sync_schedule.on_response(sender, item.slot, now)
            except SequenceGap:
                self._request_missing(sender, item.slot, now)
                continue
            except BadEnvelope:
                self.rejected += 1
                continue

            name = (item.slot, str(item.author), item.seq)
            if self.placement.get_remote_copy(item.slot) != self.me:  # no write waits for the copy in another region
                names.append(name)
            if changes is not None:  # a repeated envelope is acknowledged again, but not logged again
                self._pending.append((*name, data))
                self._on_change(item.slot, changes, item.author)
        if names:
            self._waiting.append((0, sender, names))

    def _request_missing(self, sender: NodeId, slot: int, now: float) -> None:
        """Ask a peer for the missing envelopes of a slot by sending it `Heads`, at most five times a second."""
        if self._heads_sent_at.get((sender, slot), -1.0) + 0.2 > now:
            return
        self._heads_sent_at[sender, slot] = now
        self._effects.append(
            Send(sender, messages.Heads({slot: _copy_heads(self.ensure_ledger(slot).heads)}, answer=False))
        )

    def _handle_ack(self, sender: NodeId, items: list[tuple[int, str, int]]) -> None:
        for slot, author, seq in items:
            write_id = self._by_envelope.get((slot, seq)) if author == self.writer else None
            if write_id is None:
                continue
            write = self._writes.get(write_id)
            if write is None or sender not in write.peers:
                continue
            unacked = write.peers[sender]
            unacked.discard((slot, seq))
            if not unacked:
                self._try_settle(write_id, write)

    # ---- anti-entropy

    def _send_digests(self, now: float) -> None:
        schedule = self.sync_schedule
        if now >= schedule.next_round_at:
            for peer in self._shared_slots.take_peers_with_new_strays():
                schedule.activate_strays(peer, now)
            urgent = [peer for peer in schedule.peers if not self._is_confirmed(peer)]
            schedule.start_round(urgent, now)

        for peer in schedule.take_due_peers(self.synced, now):
            digest = messages.Digest(self._shared_slots.get_root(peer), asks=not self._is_confirmed(peer))
            self._effects.append(Send(peer, digest))
            if schedule.should_offer_strays(peer, now):
                self._offer_strays(peer)

    def _is_confirmed(self, peer: NodeId) -> bool:
        """Check whether the peer has shown that it holds exactly what this node now holds of their shared slots."""
        return peer in self.synced and self._peer_roots.get(peer) == self._shared_slots.get_root(peer)

    def _offer_strays(self, peer: NodeId) -> None:
        """Offer the peer its slots that this node still holds without being responsible for them."""
        digests = self._shared_slots.collect_strays(peer)
        if not digests:
            return
        self._effects.append(Send(peer, messages.SlotDigests(digests)))

        # The steward of a stray learns only through an offer that another node has claimed the slot.
        claimant = (self.me, get_writer_boot(self.writer))
        if any(self.ledgers[slot].get_claim()[1:] == claimant for slot in digests):
            self.sync_schedule.activate_strays(peer, self._now)

    def _compare_root(self, sender: NodeId, root: bytes, *, asks: bool) -> None:
        if root != self._shared_slots.get_root(sender):
            self._peer_roots.pop(sender, None)
            self._effects.append(Send(sender, messages.SlotDigests(self._shared_slots.collect_shared(sender))))
            return

        self.synced.add(sender)
        self._peer_roots[sender] = root
        if asks:
            self._effects.append(Send(sender, messages.Digest(root)))

    def _compare_slots(self, sender: NodeId, slots: Mapping[int, bytes]) -> None:
        """Compare a peer's digest of each slot with this node's, and answer with `Heads` for the slots that differ."""
        shared = self._shared_slots.collect_shared(sender)
        differing = {}
        for slot, digest in slots.items():
            if shared.get(slot) == digest or not self.placement.is_valid_slot(slot):
                continue
            differs = slot not in self.ledgers or self.ledgers[slot].hash != digest
            if differs and self.sync_schedule.should_request_slot(sender, slot, self.synced, self._now):
                differing[slot] = _copy_heads(self.ensure_ledger(slot).heads)

        is_stray_offer = bool(slots) and not any(self._is_holder(sender, slot) for slot in slots)
        if is_stray_offer and not differing:
            return

        # The peer sends no digest for a slot of which it has no data.
        for slot in sorted(shared.keys() - slots.keys()):
            differing[slot] = _copy_heads(self.ledgers[slot].heads)

        if differing:
            self._effects.append(Send(sender, messages.Heads(differing)))

    def _is_holder(self, node: NodeId, slot: int) -> bool:
        return self.placement.is_valid_slot(slot) and node in self.placement.get_holders(slot)

    def _compare_heads(self, sender: NodeId, slots: Mapping[int, Mapping[str, int]], *, answer: bool) -> None:
        """Send a peer the envelopes that it lacks, given its last sequence number for each slot and author.

        If some of them were compacted, it gets the slot's snapshot instead. With `answer`, also ask the peer for the
        envelopes that this node lacks.
        """
        ranges: list[tuple[int, str, int, int]] = []
        wanted: dict[int, dict[str, int]] = {}
        behind = False
        for slot, raw_heads in slots.items():
            if not self.placement.is_valid_slot(slot):
                continue
            if not self._is_holder(self.me, slot):  # a stray differs, and may take many offers to send
                self.sync_schedule.activate_strays(sender, self._now)
            peer_heads = cast("Mapping[Writer, int]", raw_heads)
            ledger = self.ensure_ledger(slot)
            local_heads = ledger.heads
            self.boot_reused |= peer_heads.get(self.writer, 0) > local_heads.get(self.writer, 0)

            lacking = antientropy.find_missing_ranges(local_heads, peer_heads)
            if any(first <= ledger.floors.get(author, 0) for author, first, _ in lacking):
                self._offer_snapshot(sender, slot, peer_heads)  # some of these envelopes were compacted away
            else:
                ranges.extend((slot, str(a), first, last) for a, first, last in lacking)
            if answer and antientropy.is_behind_peer(local_heads, peer_heads):
                behind = True
                if self.sync_schedule.should_request_slot(sender, slot, self.synced, self._now):
                    wanted[slot] = _copy_heads(local_heads)

        is_far = sender in self.sync_schedule.far
        if is_far and answer and not behind:  # a far peer that writes all the time is never quite equal
            self.synced |= {sender}
        if ranges:
            self._effects.append(Resend(sender, ranges))
        if wanted:
            self._effects.append(Send(sender, messages.Heads(wanted, answer=False)))

    def _offer_snapshot(self, to: NodeId, slot: int, heads: Mapping[Writer, int]) -> None:
        interval = self.sync_schedule.get_snapshot_interval(to)
        if self._snapshot_offered_at.get((to, slot), -interval) + interval <= self._now:
            self._snapshot_offered_at[to, slot] = self._now
            self._effects.append(SendSnapshot(to, slot, dict(heads)))


def _copy_heads(heads: Mapping[Writer, int]) -> dict[str, int]:
    return cast("dict[str, int]", dict(heads))
