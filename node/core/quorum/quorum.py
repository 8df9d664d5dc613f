"""One node's part in all majority leases: it votes, asks other voters, and holds slot leases."""

import random
from collections.abc import Callable, Mapping

import msgspec

from gossip.identity import Boot, NodeId
from gossip.member import Member, State
from node.core.protocol import messages
from node.core.protocol.effects import Effect, Keep
from node.core.protocol.jobs import JobKey
from node.core.protocol.leases import Ask, Kept, LeaseToken, Promise, Told, margin
from node.core.quorum.electorate import Electorate, Electorates
from node.core.quorum.holder import SlotLeases
from node.core.quorum.request import ROUND_TIMEOUT, Result, Round
from node.core.quorum.voter import Voter
from sharding.ids import parse
from sharding.placement import Candidate
from state.replication.messages import Send

EXCHANGE_INTERVAL = 0.5
"""Seconds between two questions to members that have not confirmed the newest electorate."""
FORGET_INTERVAL, FORGET_AFTER = 600.0, 3600.0
"""Seconds between two searches for unused locks, and for which a lock must be unused to be forgotten."""
MAX_TRIES = 8
"""How often one request is repeated with a larger epoch."""


class LeaseConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`ttl`: seconds that a slot's lease lasts. A shorter lease moves work sooner after a node has died, but needs
    faster disks and networks. `stable_after`: seconds that the members must be unchanged before a new electorate is
    added.
    """

    ttl: float = 15.0
    stable_after: float = 10.0

    @classmethod
    def local(cls) -> "LeaseConfig":
        return cls(ttl=5.0, stable_after=1.0)


_encoder = msgspec.msgpack.Encoder()
_decoder: "msgspec.msgpack.Decoder[Kept]" = msgspec.msgpack.Decoder(Kept)


class Leases:
    """`founded`: this node founds a new mesh, so it votes without hearing from other members first."""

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
    ) -> None:
        self.me, self.boot, self.config = me, boot, config
        self.maps = Electorates(me, replicas=replicas, slots=slots)
        self.voter = Voter()
        self.slot_leases = SlotLeases(me, boot, config.ttl, rng, self._propose_slot)
        self.founded = founded
        self.live: frozenset[NodeId] = frozenset()
        self._rng = rng
        self._now = 0.0
        self._present: dict[NodeId, Candidate] = {}
        self._rounds: dict[int, Round] = {}
        self._used: dict[str, int] = {}
        self._tries: dict[int, int] = {}
        self._failed: dict[int, tuple[str, LeaseToken, float, set[NodeId]]] = {}
        """Takes that failed: name, token, time until which a voter may be bound by it, voters that were told to undo
        it.
        """
        # Numbers of an earlier boot never come again, so late answers to it match no question.
        self._serial = self.maps.number = int(boot) << 32
        self._votes_from = self._settled_at = 0.0
        self._next_exchange = self._next_forget = 0.0
        self._dirty = False
        self._batch = self._kept = 0
        self._outbox: list[Send] = []
        self._asks: dict[NodeId, list[Ask]] = {}
        self._answers: list[Send] = []
        self._held_back: list[tuple[int, Send]] = []

    # ---- the durable part

    def load(self, data: bytes) -> None:
        """Load one item from the file of promises; call it in order. Raises msgspec.DecodeError."""
        item = _decoder.decode(data)
        if isinstance(item, Promise):
            self.voter.load(item)
        else:
            self.maps.load(item)

    def snapshot(self) -> list[bytes]:
        """Everything that must be on disk, in as few items as possible."""
        return [_encoder.encode(item) for item in (self.maps.known(), *self.voter.promises.values())]

    def kept(self, batch: int) -> None:
        self._kept = max(self._kept, batch)

    # ---- events

    @property
    def now(self) -> float:
        """The time of the last event."""
        return self._now

    def start(self, now: float) -> None:
        self._now = now
        self.voter.start(now)

    def members(self, members: Mapping[NodeId, Member], now: float) -> None:
        """Gossip reports the current members. Members that are dead or have left count until they are forgotten."""
        self._now = now
        self.live = frozenset(n for n, m in members.items() if m.state in (State.ALIVE, State.SUSPECT))
        self._present = {
            node: Candidate(node, member.meta.weight, member.meta.zone, member.meta.region)
            for node, member in members.items()
        }
        self.forget(frozenset(n for n, m in members.items() if m.state is State.LEFT and not m.meta.weight))
        self._consider()

    def forget(self, nodes: frozenset[NodeId]) -> None:
        """These nodes are gone for good: an operator says so, or they were drained and have left. They have no vote
        until they are alive again.
        """
        nodes -= self.live
        if not nodes <= self.maps.forgotten:
            self.maps.forget(nodes)
            self._dirty = True

    @property
    def counted(self) -> bool:
        """Whether other nodes still count this node's vote. They stop when all live members have confirmed an
        electorate without this node.
        """
        maps = self.maps
        if not (maps.settled and maps.active):
            return False
        if self.me in maps.active[-1].members or self._now < self._settled_at + 2 * EXCHANGE_INTERVAL:
            return True  # other nodes may still ask for its promises
        return len(maps.active) > 1 and not self.live.isdisjoint(maps.missing())

    def receive(self, sender: NodeId, message: messages.Message, now: float) -> None:
        self._now = now
        match message:
            case messages.LeaseAsk(version, items):
                self._vote(sender, version, items)
            case messages.LeaseTold(items, maps):
                self._answered(sender, items, [self.maps.made(plain) for plain in maps])
            case messages.LeaseMaps():
                self._compare_maps(sender, message)

    def asked(self, sender: NodeId, asked: messages.PauseAsk, not_leased: list[JobKey], now: float) -> None:
        """An executor asks how long its jobs may run. `not_leased`: its jobs that another node may run by now."""
        self._now = now
        at = {key: task.slot for key in asked.jobs if (task := parse(key.task)) is not None}
        without_leases = {at[key] for key in not_leased if key in at} - {
            slot for key, slot in at.items() if key not in not_leased
        }
        granted = self.slot_leases.grant(sender, [slot for slot in asked.slots if slot not in without_leases], now)
        self._outbox.append(Send(sender, messages.PauseTold(asked.stamp, granted, not_leased)))

    def tick(self, now: float) -> None:
        self._now = now
        self._consider()
        self.slot_leases.tick(now)
        for number, request in list(self._rounds.items()):
            if now >= request.deadline:
                self._conclude(number, request)
        if self._failed:
            self._failed = {number: take for number, take in self._failed.items() if now < take[2]}
        if now >= self._next_forget:
            self._next_forget = now + FORGET_INTERVAL
            self.voter.forget(now, FORGET_AFTER)
        if self.maps.open and now >= self._next_exchange:
            self._next_exchange = now + EXCHANGE_INTERVAL
            self._ask_for_maps()

    def propose(
        self,
        kind: str,
        name: str,
        slot: int,
        token: LeaseToken,
        done: Callable[[Result], None],
        *,
        ttl: float = 0.0,
        note: str = "",
        now: float | None = None,
    ) -> None:
        """Ask the voters for a lease. `kind`: "take" (chooses the epoch itself), "renew", "release" or "read". `done`
        is called once, with the result.
        """
        self._now = self._now if now is None else now
        if not self.maps.settled:
            done(Result(won=False, token=token, ready=False))
            return
        self._serial += 1
        request = Round(self._serial, kind, name, slot, token, ttl=ttl, note=note, now=self._now, done=done)
        if kind == "take":
            request.token = (self._fresh_epoch(name), *token[1:])
        request.learn(self.maps.active)
        self._rounds[request.number] = request
        self._send(request)

    def _fresh_epoch(self, name: str, above: int = 0) -> int:
        """An epoch that this node has not used since its start, so that late messages for an old token never match a
        new one.
        """
        epoch = max(self.voter.epoch(name), self._used.get(name, 0), above) + 1
        self._used[name] = epoch
        return epoch

    # ---- as a voter

    def _vote(self, sender: NodeId, version: bytes, items: list[Ask]) -> None:
        if self.maps.settled and self._now >= self._votes_from:
            told = [self.voter.handle(sender, ask, self._now) for ask in items]
        else:
            told = [Told(ask.round, ok=False, votes=False) for ask in items]
        known = [] if version == self.maps.version else [one.plain() for one in self.maps.active]
        self._answers.append(Send(sender, messages.LeaseTold(told, known)))

    # ---- as a proposer

    def _send(self, request: Round) -> None:
        for node, ask in request.asks():
            self._asks.setdefault(node, []).append(ask)

    def _answered(self, sender: NodeId, items: list[Told], maps: list[Electorate]) -> None:
        for told in items:
            request = self._rounds.get(told.round)
            if request is not None and self._now >= request.deadline:
                self._conclude(told.round, request)
                request = None
            if request is None:
                self._late_answer(sender, told)
                continue
            request.learn(maps)
            request.hear(sender, told)
            self._send(request)
            self._conclude(told.round, request)

    def _conclude(self, number: int, request: Round) -> None:
        seen = request.outbid
        if seen is not None and self._tries.get(number, 0) < MAX_TRIES and self._now < request.deadline:
            self._try_again(number, request, seen)
            return
        result = request.result(self._now)
        if result is None:
            return
        del self._rounds[number]
        self._tries.pop(number, None)
        if request.kind == "take" and not result.won:
            self._undo_take(request)
        request.done(result)

    def _try_again(self, number: int, request: Round, seen: int) -> None:
        self._undo_take(request)
        del self._rounds[number]
        self._serial += 1
        self._tries[self._serial] = self._tries.pop(number, 0) + 1
        request.again(self._serial, self._fresh_epoch(request.name, seen), self._now)
        self._rounds[request.number] = request
        self._send(request)

    def _undo_take(self, request: Round) -> None:
        """A take has failed. Ask the voters that granted it to undo their grant. `_late_answer` asks voters whose grant
        arrives later.
        """
        granted = request.granted()
        self._failed[request.number] = (request.name, request.token, self._now + request.ttl, set(granted))
        for node in granted:
            self._asks.setdefault(node, []).append(Ask(request.number, "undo", request.name, request.token))

    def _late_answer(self, sender: NodeId, told: Told) -> None:
        """An answer arrives after the request has ended. If it grants a take that failed, ask the voter to undo it.

        A voter sends a refusal at once, but a grant only when it is on disk. Without the undo, voters whose grants
        end at different times would each stay bound to a different attempt.
        """
        if told.ok and told.round in self._failed:
            name, token, _, undone = self._failed[told.round]
            if sender in undone:  # the answer to the undo
                return
            undone.add(sender)
            self._asks.setdefault(sender, []).append(Ask(told.round, "undo", name, token))

    def _propose_slot(self, kind: str, slot: int, token: LeaseToken, done: Callable[[Result], None]) -> None:
        self.propose(kind, f"slot/{slot:03x}", slot, token, done, ttl=self.config.ttl, note=f"node {self.me}")

    # ---- maps

    def _consider(self) -> None:
        if self.founded and self.maps.found():
            self._dirty = True
        if self.maps.want(self._present, self.live, self._now, self.config.stable_after):
            self._dirty = True
        self._settle()

    def _settle(self) -> None:
        had_settled, majority_lost = (
            self.maps.settled,
            self.maps.open and not self.maps.missing() and self.maps.majority_forgotten,
        )
        if self.maps.settle(self._now, self.config.stable_after):
            self._dirty = True
            self._settled_at = self._now
            if not had_settled:
                # A promise of an earlier boot may still be on its way to the proposer.
                self._votes_from = self._now + 2 * ROUND_TIMEOUT
            if majority_lost:
                self._votes_from = self._now + self.config.ttl + margin(self.config.ttl)

    def _ask_for_maps(self) -> None:
        self.maps.number += 1
        asked = set(self.maps.missing())
        if not self.maps.settled:  # a node without slots may have founded the mesh, and voted so far
            asked.update(node for node in self.live - {self.me} if not self._present[node].weight)
        for node in sorted(asked):
            self._answers.append(Send(node, self._own_maps(self.maps.number, asks=True)))

    def _own_maps(self, number: int, *, asks: bool, promises: bool = False) -> messages.LeaseMaps:
        known = self.maps.known()
        promised = list(self.voter.promises.values()) if promises else []
        return messages.LeaseMaps(number, asks, known.maps, known.settled, known.forgotten, promised)

    def _compare_maps(self, sender: NodeId, theirs: messages.LeaseMaps) -> None:
        maps = [self.maps.made(plain) for plain in theirs.maps]
        before = len(self.maps.forgotten)
        self.maps.hear(maps, {NodeId(node) for node in theirs.forgotten} - self.live)
        self._dirty |= len(self.maps.forgotten) != before
        if theirs.asks:
            same = bool(maps and self.maps.active) and maps[-1].version == self.maps.active[-1].version
            self._answers.append(Send(sender, self._own_maps(theirs.number, asks=False, promises=same)))
            return
        self.voter.merge(theirs.promises, self._now)
        self.maps.answered(sender, maps, theirs.number, settled=theirs.settled)
        self._settle()

    # ---- effects

    def flush(self) -> list[Effect]:
        """All effects since the last flush. Answers wait until all promises made before them are on disk."""
        if not (self._dirty or self.voter.changed or self._answers or self._held_back or self._outbox or self._asks):
            return []
        out: list[Effect] = []
        if self._dirty or self.voter.changed:
            items: list[Kept] = [*self.voter.changed.values()]
            if self._dirty:
                items.append(self.maps.known())
            self._dirty = False
            self.voter.changed = {}
            self._batch += 1
            out.append(Keep(self._batch, [_encoder.encode(item) for item in items]))
        self._held_back.extend((self._batch, answer) for answer in self._answers)
        self._answers = []
        free = [send for batch, send in self._held_back if batch <= self._kept]
        self._held_back = [held for held in self._held_back if held[0] > self._kept]
        out += free
        out += self._outbox
        self._outbox = []
        asks, self._asks = self._asks, {}
        out += [Send(node, messages.LeaseAsk(self.maps.version, items)) for node, items in asks.items()]
        return out
