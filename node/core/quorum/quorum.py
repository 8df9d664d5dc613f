"""One node's part in all majority leases: it votes, asks other voters, and holds slot leases."""

import math
import random
from collections.abc import Callable, Collection, Mapping

import msgspec

from gossip.identity import Boot, NodeId
from gossip.member import LIVE, Member, MemberState, PeerRotation
from node.core.protocol import messages
from node.core.protocol.effects import Effect, SavePromises
from node.core.protocol.jobs import JobKey
from node.core.protocol.leases import (
    LeaseToken,
    Promise,
    VoteReply,
    VoteRequest,
    VoterRecord,
    VoterStatus,
    compute_lease_margin,
)
from node.core.quorum.electorate import Electorate, Electorates, PeerView, hash_statuses
from node.core.quorum.holder import SlotLeases
from node.core.quorum.request import ROUND_TIMEOUT, LeaseResult, VotingRound
from node.core.quorum.voter import Voter
from sharding.ids import parse_task_id
from sharding.placement import Candidate
from state.replication.messages import Send

EXCHANGE_INTERVAL = 0.5
"""Seconds between two queries to members that have not confirmed the newest electorate."""
MAX_REPEATED_QUERIES = 32
"""Members that one round asks again. Without a limit, late answers in a large mesh would cause ever more queries."""
LISTED_MEMBERS_PER_ROUND = 64
"""Limits the queries with lists: a mesh of 8 nodes may send 8 in a round, and one of 320 nodes one in 5 rounds."""
UPDATE_INTERVAL_PER_MEMBER = 0.0005
"""Seconds between two checks for a new electorate. A check goes through all members, so a large mesh makes fewer."""
POLL_NUMBER = -1
"""The number of a query that only asks which electorates a member uses. Its answer is not a confirmation."""
FORGET_INTERVAL = 600.0
FORGET_AFTER = 3600.0
"""Seconds between two searches for unused locks, and for which a lock must be unused to be forgotten."""
MAX_TRIES = 8
"""How often one request is repeated with a larger epoch."""
ALONE_REMEDY = (
    "start another node of the mesh, or name a running one with `--seed HOST`; if this is the only node, found the "
    "mesh: run its `collect-node` command once with `--found-mesh` added, then restart it"
)
"""What an operator can do while `QuorumLeases.waits_alone` is true."""


class LeaseConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of majority leases.

    Attributes:
        ttl: The seconds that a slot's lease lasts. A shorter lease moves work sooner after a node has died, but needs
            faster disks and networks.
        stable_after: The seconds for which the members must be unchanged before a new electorate is added.

    """

    ttl: float = 15.0
    stable_after: float = 10.0

    @classmethod
    def local(cls) -> "LeaseConfig":
        return cls(ttl=5.0, stable_after=1.0)


_decoder: "msgspec.msgpack.Decoder[VoterRecord]" = msgspec.msgpack.Decoder(VoterRecord)

SyncMessage = messages.ElectorateSync | messages.ElectorateDigest


class QueryPacer:
    """Decides which members are asked to confirm an electorate in each round, and which get full lists, not hashes.

    It only delays messages, so it has no part in the safety of leases. Gossip usually brings all nodes to the same
    lists within moments. So the larger the mesh, the longer a node waits before it sends its own.
    """

    def __init__(self, me: NodeId) -> None:
        self._rotation = PeerRotation(me, MAX_REPEATED_QUERIES)
        self._asked: set[NodeId] = set()
        self._unreadable: set[NodeId] = set()
        """Members whose answer had an unknown hash."""

        self._list_size = 0
        self._list_budget = 0.0
        """How many more list entries may be sent. Like `_list_size`, it is counted in members."""
        self._got_lists: set[NodeId] = set()
        self._has_denied_lists = False

    def restart(self, *, needs_lists: bool) -> None:
        """Start to ask all members again.

        Set `needs_lists` if this node is new, because gossip then cannot tell it what the others know.
        """
        self._asked.clear()
        self._got_lists.clear()
        self._list_budget = math.inf if needs_lists else 0.0

    def start_round(self, unconfirmed: set[NodeId], *, list_size: int) -> list[NodeId]:
        """Return the members to ask: all that have not been asked yet, and some of the others."""
        self._list_size = list_size
        max_budget = max(list_size, LISTED_MEMBERS_PER_ROUND)
        self._list_budget = min(self._list_budget + LISTED_MEMBERS_PER_ROUND, max_budget)
        if not self._has_denied_lists:  # otherwise the member that answers first would get them each time
            self._got_lists.clear()
        self._has_denied_lists = False

        recipients = sorted(unconfirmed - self._asked) + self._rotation.take_turn(unconfirmed & self._asked)
        self._asked.update(recipients)
        return recipients

    def ask_again(self, node: NodeId) -> None:
        self._asked.discard(node)

    def on_unknown_hash(self, node: NodeId) -> None:
        self._unreadable.add(node)

    def on_lists_received(self) -> None:
        """Ask the members with unknown hashes again, because these may be known now."""
        self._asked -= self._unreadable
        self._unreadable.clear()

    def try_grant_lists(self, node: NodeId) -> bool:
        """Return whether the node may be sent lists now. If so, they count as sent."""
        if node in self._got_lists:
            return False
        if self._list_budget < self._list_size:
            self._has_denied_lists = True
            return False
        self._list_budget -= self._list_size
        self._got_lists.add(node)
        return True


class QuorumLeases:
    """One node's part in all leases that need a majority of a slot's replicas: it votes, requests and holds them.

    Args:
        founded: Whether this node founds a new mesh, so that it votes without hearing from other members first.
        list_enrolled: Lists the nodes that have been admitted to the mesh (the roster), except revoked ones.

    """

    def __init__(
        self,
        me: NodeId,
        boot: Boot,
        config: LeaseConfig,
        *,
        replicas: int,
        slots: int,
        rng: random.Random,
        founded: bool = False,
        list_enrolled: Callable[[], Collection[NodeId]] = tuple,
    ) -> None:
        self.me = me
        self.boot = boot
        self.config = config
        self.electorates = Electorates(me, replicas=replicas, slots=slots)
        self.electorates.resignations.merge_statuses({me: (boot, VoterStatus.STAYING)})
        self._is_stopping = False
        self._peer_versions: dict[NodeId, bytes] = {}
        """The electorates that other nodes have reported since this node began to stop."""
        self._asked_again: set[NodeId] = set()
        self._pacer = QueryPacer(me)
        self._poll_rotation = PeerRotation(me, MAX_REPEATED_QUERIES)

        self.voter = Voter()
        self.slot_leases = SlotLeases(me, boot, config.ttl, rng, self._propose_slot_lease)
        self.founded = founded
        self._list_enrolled = list_enrolled
        self.live: frozenset[NodeId] = frozenset()
        self.now = 0.0
        """The time of the last event."""
        self._present: dict[NodeId, Candidate] = {}
        self._rounds: dict[int, VotingRound] = {}
        self._used_epochs: dict[str, int] = {}
        self._failed_takes: dict[int, tuple[str, LeaseToken, float, set[NodeId]]] = {}
        """This node's failed attempts to take a lease, by their round.

        Each has the lease's name, the token, the time until which a voter may be bound by it, and the voters that were
        told to undo it.
        """

        # Numbers of an earlier boot never come again, so late answers to it match no question.
        self._serial = self.electorates.query_number = int(boot) << 32
        self._votes_from = self._settled_at = 0.0
        self._next_update = self._next_exchange = self._next_forget = 0.0
        self._dirty = False
        self._save_serial = self._durable_serial = 0

        self._outbox: list[Send] = []
        self._vote_requests: dict[tuple[NodeId, bytes], list[VoteRequest]] = {}
        """Requests to send, by voter and by the version of their round."""
        self._replies: list[Send] = []
        self._deferred_replies: list[tuple[int, Send]] = []

    # ---- the durable part

    def load_record(self, data: bytes) -> None:
        """Load one item from the file of promises; call it in order. Raises msgspec.DecodeError."""
        item = _decoder.decode(data)
        if isinstance(item, Promise):
            self.voter.promises[item.name] = item
        else:
            self.electorates.load_state(item)

    def encode_state(self) -> list[bytes]:
        """Encode everything that must be on disk, in as few items as possible."""
        return [msgspec.msgpack.encode(item) for item in (self.electorates.dump_state(), *self.voter.promises.values())]

    def on_promises_saved(self, serial: int) -> None:
        self._durable_serial = max(self._durable_serial, serial)

    # ---- events

    def start(self, now: float) -> None:
        self.now = now
        self.voter.start(now)

    def update_members(self, members: Mapping[NodeId, Member], now: float) -> None:
        """Apply the member list from gossip, and add a new electorate if one is due.

        A member that is dead or has left keeps its vote until an operator removes it, unless it was drained or has
        resigned.
        """
        self.now = now
        self.live = frozenset(n for n, m in members.items() if m.state in LIVE)
        self.electorates.suspected = frozenset(n for n, m in members.items() if m.state is MemberState.SUSPECT)
        self._present = {
            node: Candidate(node, member.meta.weight, member.meta.zone, member.meta.region)
            for node, member in members.items()
        }
        self.forget_nodes(frozenset(n for n, m in members.items() if m.state is MemberState.LEFT and not m.meta.weight))
        self._record_resignations(members)
        self._update_electorates()

    def _record_resignations(self, members: Mapping[NodeId, Member]) -> None:
        self._is_stopping = self.me in members and bool(members[self.me].meta.stopping)
        self.electorates.accepts_resignations = all(members[node].meta.stopping is not None for node in self.live)
        self._dirty |= self.electorates.resignations.merge_statuses(
            {
                node: (member.boot, VoterStatus.RESIGNING if member.meta.stopping else VoterStatus.STAYING)
                for node, member in members.items()
            }
        )

    def forget_nodes(self, nodes: frozenset[NodeId]) -> None:
        """Take the vote from nodes that an operator has removed, or that were drained and have left. They get it back
        when they are alive again.
        """
        nodes -= self.live
        if not nodes <= self.electorates.forgotten:
            self.electorates.forgotten |= nodes
            self._dirty = True

    @property
    def is_vote_needed(self) -> bool:
        """Whether other nodes still count this node's vote. They stop when all live members have confirmed an
        electorate without this node.
        """
        electorates = self.electorates
        if not (electorates.settled and electorates.active):
            return False
        if self.me in electorates.active[-1].members or self.now < self._settled_at + 2 * EXCHANGE_INTERVAL:
            return True  # other nodes may still ask for its promises
        return len(electorates.active) > 1 and not self.live.isdisjoint(electorates.list_unconfirmed_members())

    @property
    def waits_alone(self) -> bool:
        """Whether this node knows no other node, and has not founded the mesh. Then it grants no leases."""
        known = self._present.keys() | self.electorates.members | set(self._list_enrolled())
        return not self.electorates.for_requests and known <= {self.me}

    def list_unmet_nodes(self) -> list[NodeId]:
        """List the nodes that may be voters, but that this node knows only from the roster of admitted nodes.

        The list is empty once this node has heard from a voter, because the roster also has nodes that left long ago.
        """
        electorates = self.electorates
        if electorates.for_requests:
            return []
        known = {self.me, *self._present, *electorates.members, *electorates.forgotten}
        return sorted(node for node in self._list_enrolled() if node not in known)

    def list_waiting_members(self) -> list[NodeId]:
        """List the live nodes that should vote on majority leases but cannot yet, as far as this node knows."""
        electorates = self.electorates
        waiting = set() if electorates.settled else {self.me}
        if electorates.for_requests:
            waiting |= self.live - electorates.for_requests[0].members
        waiting -= electorates.resignations.resigning | electorates.removed
        return sorted(node for node in waiting & self.live if self._present[node].weight)

    @property
    def is_handing_over(self) -> bool:
        """Whether this stopping node should delay its exit until the members agree on which nodes vote from now on.

        It is False if a member that must confirm that is not live, because waiting would then be useless.
        """
        electorates = self.electorates
        if not (electorates.settled and electorates.accepts_resignations):
            return False
        if electorates.needs_confirmation:
            return electorates.find_awaited_members() <= self.live
        return electorates.members <= self.live and not self._is_electorate_agreed()

    def _is_electorate_agreed(self) -> bool:
        """Check whether all members have reported that only this node's newest electorate is in force."""
        others = self.electorates.members - {self.me}
        return all(self._peer_versions.get(node) == self.electorates.active[-1].version for node in others)

    def handle_message(self, sender: NodeId, message: messages.ReplicaMessage, now: float) -> None:
        self.now = now
        match message:
            case messages.VoteRequests(version, items):
                self._cast_votes(sender, version, items)
            case messages.VoteReplies(items, electorates):
                self._handle_votes(sender, items, [self.electorates.build_electorate(plain) for plain in electorates])
            case messages.ElectorateSync() | messages.ElectorateDigest():
                self._handle_sync(sender, message)

    def handle_permit_request(
        self, sender: NodeId, request: messages.PermitRequest, not_leased: list[JobKey], now: float
    ) -> None:
        """Tell an executor how long its jobs may run. `not_leased` lists its jobs that another node may run by now."""
        self.now = now
        slot_by_job = {key: task.slot for key in request.jobs if (task := parse_task_id(key.task)) is not None}
        unleased_slots = {slot_by_job[key] for key in not_leased if key in slot_by_job}
        leased_slots = {slot for key, slot in slot_by_job.items() if key not in not_leased}
        without_leases = unleased_slots - leased_slots

        granted = self.slot_leases.grant_run_time(
            sender, [slot for slot in request.slots if slot not in without_leases], now
        )
        self._outbox.append(Send(sender, messages.PermitReply(request.stamp, granted, not_leased)))

    def tick(self, now: float) -> None:
        self.now = now
        if now >= self._next_update:
            self._next_update = now + UPDATE_INTERVAL_PER_MEMBER * len(self._present)
            self._update_electorates()
        self.slot_leases.tick(now)
        for request in list(self._rounds.values()):
            if now >= request.deadline:
                self._try_finish_round(request)

        if self._failed_takes:
            self._failed_takes = {number: take for number, take in self._failed_takes.items() if now < take[2]}
        if now >= self._next_forget:
            self._next_forget = now + FORGET_INTERVAL
            self.voter.forget_idle_locks(now, FORGET_AFTER)
        if (self.electorates.needs_confirmation or self._is_stopping) and now >= self._next_exchange:
            self._next_exchange = now + EXCHANGE_INTERVAL
            self._query_electorates()

    def propose_lease(
        self,
        kind: str,
        name: str,
        slot: int,
        token: LeaseToken,
        done: Callable[[LeaseResult], None],
        *,
        ttl: float = 0.0,
        note: str = "",
        now: float | None = None,
    ) -> None:
        """Send a request about a lease to the voters of its slot.

        Args:
            kind: "take", "renew", "release" or "read". A take chooses the epoch itself.
            done: Is called once, with the result.

        """
        if now is not None:
            self.now = now
        if not self.electorates.for_requests:
            done(LeaseResult(won=False, token=token, ready=False))
            return

        self._serial += 1
        request = VotingRound(
            self._serial, kind, name, slot, token, ttl, note, done, self.now, self.now + ROUND_TIMEOUT
        )
        if kind == "take":
            request.token = (self._next_epoch(name), *token[1:])
        request.add_electorates(self.electorates.for_requests)
        self._rounds[request.number] = request
        self._send_round(request)

    def _next_epoch(self, name: str, above: int = 0) -> int:
        """Return an epoch that this node has not used since its start, so that late messages for an old token never
        match a new one.
        """
        epoch = max(self.voter.get_promised_epoch(name), self._used_epochs.get(name, 0), above) + 1
        self._used_epochs[name] = epoch
        return epoch

    # ---- as a voter

    def _cast_votes(self, sender: NodeId, version: bytes, items: list[VoteRequest]) -> None:
        if self.electorates.settled and self.now >= self._votes_from:
            replies = [self.voter.handle_request(sender, vote_request, self.now) for vote_request in items]
        else:
            replies = [VoteReply(vote_request.round, ok=False, votes=False) for vote_request in items]
        known = [] if version == self.electorates.version else self.electorates.dump_state().maps
        self._replies.append(Send(sender, messages.VoteReplies(replies, known)))

    # ---- as a proposer

    def _send_round(self, request: VotingRound) -> None:
        for node, vote_request in request.take_requests():
            self._queue_request(node, request.version, vote_request)

    def _queue_request(self, voter: NodeId, version: bytes, request: VoteRequest) -> None:
        """Queue a request for a vote, which the next `flush` sends.

        `version` must be the `VotingRound.version` of the request, which can differ from this node's own. A voter names
        its electorates only if their hashes differ from it, and the round must learn of all that it does not count yet.
        """
        self._vote_requests.setdefault((voter, version), []).append(request)

    def _handle_votes(self, sender: NodeId, items: list[VoteReply], electorates: list[Electorate]) -> None:
        for reply in items:
            request = self._rounds.get(reply.round)
            if request is not None and self.now >= request.deadline:
                self._try_finish_round(request)
                request = None
            if request is None:
                self._handle_late_vote(sender, reply)
                continue
            request.add_electorates(electorates)
            request.replies[sender] = reply
            self._send_round(request)
            self._try_finish_round(request)

    def _try_finish_round(self, request: VotingRound) -> None:
        seen = request.rejecting_epoch
        if seen is not None and request.retries < MAX_TRIES and self.now < request.deadline:
            self._retry_round(request, seen)
            return
        if (result := request.decide_result(self.now)) is None:
            return
        del self._rounds[request.number]
        if request.kind == "take" and not result.won:
            self._undo_partial_grant(request)
        request.done(result)

    def _retry_round(self, request: VotingRound, seen: int) -> None:
        self._undo_partial_grant(request)
        del self._rounds[request.number]
        self._serial += 1
        request.restart_with_epoch(self._serial, self._next_epoch(request.name, seen), self.now)
        self._rounds[request.number] = request
        self._send_round(request)

    def _undo_partial_grant(self, request: VotingRound) -> None:
        """Ask the voters that granted a failed take to undo their grant. `_handle_late_vote` does the same for grants
        that arrive later.
        """
        granted = request.list_granting_voters()
        self._failed_takes[request.number] = (request.name, request.token, self.now + request.ttl, set(granted))
        for node in granted:
            self._queue_request(node, request.version, VoteRequest(request.number, "undo", request.name, request.token))

    def _handle_late_vote(self, sender: NodeId, reply: VoteReply) -> None:
        """Handle a vote that arrives after its round. If it grants a lease that this node failed to take, undo that.

        Late grants are common, because a voter sends a refusal at once, but a grant only when it is on disk. Without
        the undo, voters whose grants end at different times would each stay bound to a different attempt.
        """
        if reply.ok and reply.round in self._failed_takes:
            name, token, _, undone = self._failed_takes[reply.round]
            if sender in undone:  # the answer to the undo
                return
            undone.add(sender)
            self._queue_request(sender, self.electorates.version, VoteRequest(reply.round, "undo", name, token))

    def _propose_slot_lease(self, kind: str, slot: int, token: LeaseToken, done: Callable[[LeaseResult], None]) -> None:
        self.propose_lease(kind, f"slot/{slot:03x}", slot, token, done, ttl=self.config.ttl, note=f"node {self.me}")

    # ---- electorates

    def _update_electorates(self) -> None:
        if self.founded:
            self.founded = False  # only at the start: later, a node without an electorate may know of voters
            self._dirty |= self.electorates.bootstrap_mesh()
        self._dirty |= self.electorates.add_electorate_if_stable(
            self._present, self.live, self.now, self.config.stable_after
        )
        self._settle_electorates()

    def _settle_electorates(self) -> None:
        electorates = self.electorates
        had_settled = self.electorates.settled
        majority_lost = electorates.is_confirmed and electorates.majority_forgotten
        if electorates.try_drop_old_electorates(self.now, self.config.stable_after):
            self._dirty = True
            self._settled_at = self.now
            if not had_settled:
                # A promise of an earlier boot may still be on its way to the proposer.
                self._votes_from = self.now + 2 * ROUND_TIMEOUT
            if majority_lost:
                self._votes_from = self.now + self.config.ttl + compute_lease_margin(self.config.ttl)

    def _query_electorates(self) -> None:
        electorates = self.electorates
        if not electorates.has_queried:
            self._pacer.restart(needs_lists=not electorates.settled)
        electorates.query_number += 1

        recipients = set(electorates.list_unconfirmed_members() if electorates.needs_confirmation else ())
        if not electorates.settled:  # a node without slots may have founded the mesh, and voted so far
            recipients.update(node for node in self.live - {self.me} if not self._present[node].weight)
        for node in self._pacer.start_round(recipients, list_size=len(electorates.members)):
            self._send_query(node, electorates.query_number)

        if self._is_stopping or recipients & electorates.resignations.resigning:
            others = (electorates.newest_members & self.live) - recipients - {self.me}
            # A stopping node must hear from all members. Any other needs only one that has completed the change.
            for node in sorted(others) if self._is_stopping else self._poll_rotation.take_turn(others):
                self._send_query(node, POLL_NUMBER)

    def _send_query(self, node: NodeId, number: int, *, lists: bool = False) -> None:
        """Ask a node for its electorates.

        With `lists`, the query has full lists instead of hashes. The answer then has full lists too, unless the query
        shows that this node already knows them.
        """
        query: SyncMessage
        if lists:
            query = self._build_lists(number, asks=True)
            if number == POLL_NUMBER:
                query = msgspec.structs.replace(query, maps=[], statuses={})
        else:
            query = self._build_digest(number, asks=True)
            if number == POLL_NUMBER:
                query = msgspec.structs.replace(query, versions=[])
        self._replies.append(Send(node, query))

    def _build_lists(self, number: int, *, asks: bool) -> messages.ElectorateSync:
        known = self.electorates.dump_state()
        return messages.ElectorateSync(number, asks, known.maps, known.settled, known.forgotten, [], known.statuses)

    def _build_digest(self, number: int, *, asks: bool) -> messages.ElectorateDigest:
        electorates = self.electorates
        versions = [electorate.version for electorate in electorates.active]
        return messages.ElectorateDigest(number, asks, versions, electorates.settled, electorates.hash_own_statuses())

    def _handle_sync(self, sender: NodeId, message: SyncMessage) -> None:
        """Merge what another node knows about the electorates. Then answer its query, or record its confirmation."""
        view: PeerView | None
        if isinstance(message, messages.ElectorateSync):
            view = self.electorates.read_lists(message.maps, message.forgotten, message.statuses)
            versions = [electorate.version for electorate in view.electorates]
            status_hash = hash_statuses(message.forgotten, message.statuses)
            self._pacer.on_lists_received()
        else:
            versions, status_hash = message.versions, message.status_hash
            view = self.electorates.find_view(versions, status_hash)
        if view is not None:
            self._merge_view(view, settled=message.settled)

        own = self._build_digest(message.number, asks=False)
        has_same_newest = bool(versions) and versions[-1:] == own.versions[-1:]
        has_same_statuses = status_hash == own.status_hash
        if message.asks:
            knows_our_hashes = has_same_statuses and set(own.versions) <= set(versions)
            wants_lists = isinstance(message, messages.ElectorateSync) and not knows_our_hashes
            self._answer_query(sender, message.number, lists=wants_lists, promises=has_same_newest)
            if has_same_newest:  # it can confirm now, which it perhaps could not when it was asked
                self._pacer.ask_again(sender)
            return

        if view is None:
            self._pacer.on_unknown_hash(sender)
        else:
            self._handle_answer(sender, message, view)

        # A node that has no electorate yet needs no lists. It will ask for them itself.
        if isinstance(message, messages.ElectorateDigest) and versions:
            may_lack_news = message.number != POLL_NUMBER and not (has_same_newest and has_same_statuses)
            if (view is None or may_lack_news) and self._pacer.try_grant_lists(sender):
                self._send_query(sender, message.number, lists=True)

    def _merge_view(self, view: PeerView, *, settled: bool) -> None:
        electorates = self.electorates
        if settled and view.electorates and not electorates.settled:
            electorates.borrowed = view.electorates

        before = len(electorates.forgotten)
        electorates.merge_peer_view(view.electorates, {NodeId(node) for node in view.forgotten} - self.live)
        self._dirty |= len(electorates.forgotten) != before
        if electorates.merge_resignations(view.electorates if settled else [], view.statuses):
            self._dirty = True
            self._update_electorates()  # a resignation must reach the disk together with the members that took over

    def _answer_query(self, sender: NodeId, number: int, *, lists: bool, promises: bool) -> None:
        answer: SyncMessage
        answer = self._build_lists(number, asks=False) if lists else self._build_digest(number, asks=False)
        if promises:
            answer = msgspec.structs.replace(answer, promises=self.voter.export_promises(self.now))
        self._replies.append(Send(sender, answer))

    def _handle_answer(self, sender: NodeId, message: SyncMessage, view: PeerView) -> None:
        """Adopt the promises in a member's answer, and record it as a confirmation of the newest electorate.

        An answer with a grant that contradicts one of this node's is ignored the first time. `view` has the
        electorates in force at the sender.
        """
        if sender not in self._asked_again and self.voter.has_rival_grant(message.promises, self.now):
            self._asked_again.add(sender)  # probably a failed take, soon undone; a merge would block the holder
            return
        self._asked_again.discard(sender)
        self.voter.merge_promises(message.promises, self.now)
        self.electorates.record_confirmation(sender, view.electorates, message.number, settled=message.settled)
        self._settle_electorates()

        if not (self._is_stopping and self.electorates.settled and message.settled):
            return
        # The news that a node has left overtakes the gossip of its resignation. A member that never hears of the
        # resignation waits for that node's confirmation in every later change of voters.
        if not self.electorates.is_own_resignation_known(view):
            return

        # A stopping node gives up its grants once all members use only an electorate in which it does not vote.
        self._peer_versions[sender] = b"".join(electorate.version for electorate in view.electorates)
        if self.me not in self.electorates.members and self._is_electorate_agreed():
            self.voter.drop_grants()

    # ---- effects

    def flush(self) -> list[Effect]:
        """Return all effects since the last flush. Replies wait until all promises made before them are on disk."""
        has_unsaved = self._dirty or self.voter.changed
        has_messages = self._replies or self._deferred_replies or self._outbox or self._vote_requests
        if not (has_unsaved or has_messages):
            return []

        out: list[Effect] = []
        if has_unsaved:
            items: list[VoterRecord] = list(self.voter.changed.values())
            if self._dirty:
                items.append(self.electorates.dump_state())
            self._dirty = False
            self.voter.changed = {}
            self._save_serial += 1
            out.append(SavePromises(self._save_serial, [msgspec.msgpack.encode(item) for item in items]))

        self._deferred_replies.extend((self._save_serial, answer) for answer in self._replies)
        self._replies = []
        out += [send for serial, send in self._deferred_replies if serial <= self._durable_serial]
        self._deferred_replies = [deferred for deferred in self._deferred_replies if deferred[0] > self._durable_serial]

        out += self._outbox
        self._outbox = []
        requests = self._vote_requests
        self._vote_requests = {}
        out += [Send(node, messages.VoteRequests(version, items)) for (node, version), items in requests.items()]
        return out
