"""Keeps roster, commons and cluster key equal on all members.

`Exchange` is the protocol: pure, with the time as a parameter. `Spread` decides when to send: changes at once to
all live members, offers regularly to one of them, questions when a key is missing.

Offers repair what news missed. An offer has a digest of each bucket of the roster. For each bucket that differs,
the receiver answers with all its entries there, and gets back the entries that it lacks. An offer also has digests
of the cluster key and of each kind of record in the commons (`node.security.shared_records`).

Buckets keep messages small. 4096 entries of 150 bytes in 16 buckets are 38 kB a bucket; the control plane allows 64
KiB. A larger bucket is sent in pieces, as news. The other side's own offers then bring the entries missing here.

Rules:
- The cluster key never travels without the revocation list. A member that gets the key thus refuses revoked nodes
  from then on, and does not pass the key on to them.
- No node can undo its own revocation. An entry that a node sends about itself keeps the verdicts that are known here.
- Gossip knows the current boot of each live member. Other members cannot submit entries with a later boot. If such
  an entry came first, the member's own entry replaces it. Otherwise one member could publish false addresses for
  another, which could never correct them.
"""

import asyncio
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

import msgspec
from structlog import get_logger

from gossip.identity import Boot, NodeId
from node.security.join_tokens import JoinTokens
from node.security.keyring import KeyRing
from node.security.roster import BUCKETS, BadRoster, Entry, Roster, bucket
from node.security.shared_records import Commons, R
from state.envelope import chunk_by_size

PIECE = 48 * 1024
"""Bytes of entries or token records in one message. The largest token record has 15 kB."""

ASK_PAUSE = 0.05  # seconds between two rounds of asking for missing keys
ASK_ROUNDS = 40  # for one key; the next mention of its node starts again
ASK_FANOUT = 2  # members asked in a round

log = get_logger(__name__)
T = TypeVar("T")

SendTo = Callable[[NodeId, bytes], None]


class Offer(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """From any member to another, every few seconds.

    Answered by `Entries` for each bucket that differs, by `KeyNews`, and by `RecordNews` for the commons that differ.
    `generation`: the cluster key's generation; -1 if the offer covers the roster only. `commons`: name -> digest.
    """

    digests: tuple[bytes, ...]
    generation: int = -1
    key: bytes = b""
    commons: dict[str, bytes] = {}


class Entries(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Changed entries (bucket -1), or all of the sender's entries in a bucket. The latter is answered
    by the entries it lacks.
    """

    entries: list[Entry]
    bucket: int = -1


class KeyNews(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The cluster key and the revocation list, sent to members with an older key. Not answered."""

    key: bytes
    revoked: list[Entry]


class RecordNews(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Changed records of the commons, sent to all; or all of one kind, sent to a member whose digest differs."""

    name: str
    records: msgspec.Raw


Message = Offer | Entries | KeyNews | RecordNews
_encode = msgspec.msgpack.Encoder().encode
_messages: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


class Exchange:
    """One side of the exchange.

    Without `join_tokens` and `ring` it covers the roster only. `lives`: returns the current boot of a live node,
    this node included, or None for any other node. `commons`: what members share besides the join tokens.
    """

    def __init__(
        self,
        roster: Roster,
        join_tokens: JoinTokens | None = None,
        ring: KeyRing | None = None,
        lives: Callable[[NodeId], Boot | None] = lambda _: None,
        commons: Iterable[Commons[Any]] = (),
    ) -> None:
        self._roster = roster
        self._lives = lives
        self._commons = {each.name: each for each in (join_tokens, *commons) if each is not None}
        self._join_tokens = join_tokens
        self._ring = ring

    def offer(self, now: float = 0.0) -> bytes:
        digests = self._roster.view.digests
        if self._join_tokens is None or self._ring is None:
            return _encode(Offer(digests))
        generation = self._ring.current.generation
        commons = {name: each.digest(now) for name, each in self._commons.items()}
        return _encode(Offer(digests, generation, self._ring.digest(), commons))

    def news(self, ids: Iterable[NodeId]) -> list[bytes]:
        """Return messages with the entries of `ids`."""
        held = self._roster.view.entries
        entries = [held[id_] for id_ in sorted(ids) if id_ in held]
        return [_encode(Entries(piece)) for piece in _pieces(entries)]

    def key_news(self) -> list[bytes]:
        """Return messages with the revocation list and the cluster key. The last one has the key."""
        assert self._ring is not None
        *more, last = list(_pieces(self._roster.revoked())) or [[]]
        return [
            *(_encode(Entries(piece)) for piece in more),
            _encode(KeyNews(self._ring.current.packed(), last)),
        ]

    def receive(
        self, payload: bytes, sender: NodeId | None = None, now: float = 0.0
    ) -> tuple[Sequence[bytes], frozenset[NodeId]]:
        """Merge a message. Returns the answers for its sender, and the ids whose entries changed. Raises BadRoster."""
        try:
            message = _messages.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise BadRoster(f"not a roster message: {error}") from error
        match message:
            case Offer():
                return self._compared(message, now), frozenset()
            case Entries():
                changed = self.take(message.entries, sender)
                return self._lacking(message), changed
            case RecordNews():
                return self._merge_records(message, now)
            case KeyNews():
                changed = self.take(message.revoked, sender)
                if self._ring is not None:
                    self._ring.join(message.key, now)
                return [], changed

    def take(self, entries: Iterable[Entry], sender: NodeId | None = None) -> frozenset[NodeId]:
        """Merge entries from `sender`, without claims that it may not make. Returns the ids that
        changed. Raises BadRoster.
        """
        credible = [self._credible(entry, sender) for entry in entries]
        return self._roster.join(credible) | self._roster.correct(
            entry for entry in credible if entry.id == sender and entry.boot == self._lives(entry.id)
        )

    def _credible(self, entry: Entry, sender: NodeId | None) -> Entry:
        """Return the entry without claims that `sender` may not make."""
        known = self._roster.entry(entry.id)
        if entry.id == sender:
            return entry.judged(0 if known is None else known.judgement)
        boot = self._lives(entry.id)
        if known is not None and boot is not None and entry.boot > boot:
            return known.judged(max(known.judgement, entry.judgement))
        return entry

    def _compared(self, offer: Offer, now: float) -> list[bytes]:
        answers = self._differences(offer)
        if offer.generation < 0 or self._join_tokens is None or self._ring is None:
            return answers
        if offer.key != self._ring.digest():
            mine = self._ring.current.generation
            answers += self.key_news() if mine >= offer.generation else [self.offer(now)]
        for name, digest in offer.commons.items():
            commons = self._commons.get(name)
            if commons is not None and commons.digest(now) != digest:
                answers += record_news(commons, commons.all(now))
        return answers

    def _merge_records(self, message: RecordNews, now: float) -> tuple[Sequence[bytes], frozenset[NodeId]]:
        commons = self._commons.get(message.name)
        changed = [] if commons is None else commons.merge(message.records, now)
        if commons is not self._join_tokens:
            return [], frozenset()
        late = [node for join_token in changed for node in sorted(join_token.surplus)]
        revoked = frozenset(node for node in late if self._revoke_late(node))
        return self.news(revoked), revoked

    def _revoke_late(self, node: NodeId) -> bool:
        """Revoke a node that joined with a spent token, unless an operator has revoked or readmitted it since."""
        known = self._roster.entry(node)
        return known is not None and known.judgement == 0 and self._roster.revoke(node)

    def _differences(self, offer: Offer) -> list[bytes]:
        mine = self._roster.view.digests
        if len(offer.digests) != BUCKETS:
            raise BadRoster(f"an offer of {len(offer.digests)} buckets; expected {BUCKETS}")
        return [
            message
            for number in range(BUCKETS)
            if mine[number] != offer.digests[number]
            for message in self._all_of(number)
        ]

    def _all_of(self, number: int) -> list[bytes]:
        """Return messages with all entries of a bucket."""
        pieces = list(_pieces(self._bucket(number)))
        if len(pieces) <= 1:
            return [_encode(Entries(pieces[0] if pieces else [], number))]
        return [_encode(Entries(piece)) for piece in pieces]

    def _lacking(self, message: Entries) -> list[bytes]:
        if message.bucket < 0:
            return []
        theirs = {entry.id: entry for entry in message.entries}
        lacking = [entry for entry in self._bucket(message.bucket) if theirs.get(entry.id) != entry]
        return [_encode(Entries(piece)) for piece in _pieces(lacking)]

    def _bucket(self, number: int) -> list[Entry]:
        return [entry for entry in self._roster.entries() if bucket(entry.id) == number]


def record_news(commons: Commons[R], records: Sequence[R]) -> list[bytes]:
    """Return messages with these records."""
    pieces = [msgspec.Raw(_encode(piece)) for piece in _pieces(records)]
    return [_encode(RecordNews(commons.name, piece)) for piece in pieces]


def _pieces(items: Sequence[T]) -> Iterator[list[T]]:
    """Split items into lists that fit into one message each."""
    return chunk_by_size(items, lambda item: len(_encode(item)), PIECE)


class Spread:
    """Decides when to send roster messages.

    `send`: best effort. `live`: returns the other live members, sorted. `pause`: seconds between two offers.
    `lives`, `commons`: see `Exchange`. `on_learned`: called with the ids whose entries changed through another member.
    """

    def __init__(
        self,
        roster: Roster,
        rng: random.Random,
        *,
        join_tokens: JoinTokens | None = None,
        ring: KeyRing | None = None,
        send: SendTo,
        live: Callable[[], Sequence[NodeId]],
        on_learned: Callable[[frozenset[NodeId]], None],
        pause: float,
        lives: Callable[[NodeId], Boot | None] = lambda _: None,
        commons: Iterable[Commons[Any]] = (),
    ) -> None:
        self._roster = roster
        self._exchange = Exchange(roster, join_tokens, ring, lives, commons)
        self._rng = rng
        self._send = send
        self._live = live
        self._on_learned = on_learned
        self._pause = pause
        self._missing: dict[NodeId, int] = {}  # rounds left
        self._asking: asyncio.TimerHandle | None = None
        self._offering: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._offer_again()

    def close(self) -> None:
        for handle in (self._asking, self._offering):
            if handle is not None:
                handle.cancel()

    def received(self, sender: NodeId, payload: bytes) -> None:
        try:
            answers, changed = self._exchange.receive(payload, sender, time.time())
        except BadRoster as error:
            log.debug("roster message rejected", sender=sender, error=str(error))
            return
        for answer in answers:
            self._send(sender, answer)
        if changed:
            self._on_learned(changed)

    def met(self, entries: Iterable[Entry]) -> None:
        """Merge the roster that a member's join socket sent. Raises BadRoster."""
        self._exchange.take(entries)

    def news(self, ids: Iterable[NodeId]) -> None:
        """Send entries that changed here to all live members."""
        self._send_all(self._exchange.news(ids))

    def record_news(self, commons: Commons[R], *records: R) -> None:
        """Send records that changed here to all live members."""
        self._send_all(record_news(commons, records))

    def key_news(self) -> None:
        """Send the current cluster key to all live members."""
        self._send_all(self._exchange.key_news())

    def _send_all(self, messages: Iterable[bytes]) -> None:
        receivers = self._live()
        for message in messages:
            for node in receivers:
                self._send(node, message)

    def offer(self, node: NodeId) -> None:
        """Compare rosters with a member that has just appeared."""
        self._send(node, self._exchange.offer(time.time()))

    def ask(self, node: NodeId) -> None:
        """Ask the other members for the missing key of a node, a few at a time, until one of them has it."""
        if self._roster.entry(node) is None and node not in self._missing:
            self._missing[node] = ASK_ROUNDS
            self._ask_soon()

    def _ask_soon(self) -> None:
        if self._asking is None:
            self._asking = asyncio.get_running_loop().call_later(ASK_PAUSE, self._ask)

    def _ask(self) -> None:
        self._asking = None
        self._missing = {
            node: rounds - 1 for node, rounds in self._missing.items() if rounds and self._roster.entry(node) is None
        }
        if self._missing:
            self._offer_to(ASK_FANOUT)
            self._ask_soon()

    def _offer_again(self) -> None:
        self._offering = asyncio.get_running_loop().call_later(self._pause, self._offer_again)
        self._offer_to(1)

    def _offer_to(self, count: int) -> None:
        live = self._live()
        for node in self._rng.sample(live, min(count, len(live))):
            self.offer(node)
