"""Scripted peers that send packets as real nodes do, and helpers that decode a state machine's answers."""

import random
from collections.abc import Sequence

from gossip.codec import decode_packet, encode, encode_header, encode_packet
from gossip.config import SwimConfig
from gossip.effects import Changed, Effect, Received, Send, Tick
from gossip.identity import Boot, NodeId
from gossip.member import MemberState, Meta, encode_meta, first_incarnation
from gossip.messages import Alive, Dead, Departed, MemberRecord, Message, Suspect, Sync
from gossip.swim import Swim

ME = NodeId("me")


def make_meta(name: str = "x", **facts: object) -> Meta:
    return Meta(name=name, **facts)  # type: ignore[arg-type]  # facts are Meta's own fields


def make_swim(*, config: SwimConfig | None = None, boot: int = 1, seed: int = 1, **more: object) -> Swim:
    """A started machine named `me` at me:1."""
    swim = Swim(
        me=ME,
        boot=Boot(boot),
        address="me:1",
        meta=make_meta("me"),
        config=config or SwimConfig.lan(),
        rng=random.Random(seed),
        **more,  # type: ignore[arg-type]  # contacts
    )
    swim.handle(Tick(), 0.0)
    return swim


def make_incarnation(boot: int, step: int = 0) -> int:
    return first_incarnation(Boot(boot)) + step


class Peer:
    """One node as others see it; `step` is how often it raised its incarnation in this life."""

    def __init__(self, name: str, *, boot: int = 1, step: int = 0, address: str | None = None, **facts: object) -> None:
        self.id = NodeId(name)
        self.boot = Boot(boot)
        self.step = step
        self.address = address or f"{name}:1"
        self.meta = make_meta(name, **facts)

    @property
    def incarnation(self) -> int:
        return make_incarnation(self.boot, self.step)

    def make_alive(self) -> Alive:
        return Alive(self.id, self.boot, self.incarnation, self.address, encode_meta(self.meta))

    def make_suspect(self, accuser: str = "accuser") -> Suspect:
        return Suspect(self.id, self.boot, self.incarnation, NodeId(accuser))

    def make_dead(self) -> Dead:
        return Dead(self.id, self.boot, self.incarnation)

    def make_departed(self) -> Departed:
        return Departed(self.id, self.boot, self.incarnation)

    def make_record(self, state: MemberState = MemberState.ALIVE, age: int = 0) -> MemberRecord:
        return MemberRecord(self.id, self.boot, self.incarnation, state, self.address, encode_meta(self.meta), age)

    def make_packet(self, *messages: Message) -> bytes:
        return encode_packet(
            encode_header(self.boot, self.incarnation, self.address), [encode(message) for message in messages]
        )

    def send(self, swim: Swim, *messages: Message, now: float = 1.0) -> list[Effect]:
        return swim.handle(Received(self.id, self.make_packet(*messages)), now)

    def send_sync(self, swim: Swim, *records: MemberRecord, answer: bool = False, now: float = 1.0) -> list[Effect]:
        return self.send(swim, Sync(answer, list(records)), now=now)


def add_peers(swim: Swim, *names: str, now: float = 0.0) -> list[Peer]:
    """Create peers, and make the state machine see them alive."""
    peers = [Peer(name) for name in names]
    for peer in peers:
        peer.send(swim, peer.make_alive(), now=now)
    return peers


def sent_messages(effects: Sequence[Effect], to: str | None = None) -> list[Message]:
    """All messages sent, or those to one node."""
    return [
        message
        for effect in effects
        if isinstance(effect, Send) and to in (None, effect.to)
        for message in decode_packet(effect.payload).messages
    ]


def list_changes(effects: Sequence[Effect]) -> list[tuple[str, MemberState, MemberState | None]]:
    return [(effect.member.id, effect.member.state, effect.before) for effect in effects if isinstance(effect, Changed)]


def run_ticks(swim: Swim, start: float, end: float) -> list[tuple[float, Effect]]:
    """Ticks in time, with nobody answering."""
    effects: list[tuple[float, Effect]] = []
    now = start
    while (due := swim.next_deadline()) is not None and due <= end:
        now = max(now, due)
        effects += [(now, effect) for effect in swim.handle(Tick(), now)]
    return effects
