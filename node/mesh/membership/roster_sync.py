"""Keeps the roster, the shared records and the cluster key equal on all members.

`RosterExchange` is the protocol: pure, with the time as a parameter. `RosterSync` decides when to send: changes at once
to all live members, digests regularly to one of them, and to several when a key is missing.

Digests repair what updates missed. A `RosterDigest` covers each bucket of the roster. For each bucket that differs, the
receiver answers with all its entries there, and gets back the entries that it lacks. It also covers the cluster key and
each kind of shared record (`node.security.shared_records`).

Buckets keep messages small. 4096 entries of 150 bytes in 16 buckets are 38 kB a bucket; the control plane allows 64
KiB. A larger bucket is sent in chunks, as updates. The other side's own digests then bring the entries missing here.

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
from dataclasses import dataclass, field
from typing import Any, TypeVar

import msgspec

from gossip.identity import Boot, NodeId
from node.base.logs import get_logger
from node.security.join_tokens import JoinTokens
from node.security.keyring import KeyRing
from node.security.roster import BUCKETS, BadRoster, Roster, RosterEntry, get_roster_bucket
from node.security.shared_records import R, SharedRecords
from state.envelope import chunk_by_size

MAX_CHUNK_BYTES = 48 * 1024
"""Bytes of entries or token records in one message. The largest token record has 15 kB."""

KEY_REQUEST_INTERVAL = 0.05  # seconds between two rounds of asking for missing keys
KEY_REQUEST_ROUNDS = 40  # for one key; the next mention of its node starts again
KEY_REQUEST_FANOUT = 2  # members asked in a round

log = get_logger(__name__)
T = TypeVar("T")

SendTo = Callable[[NodeId, bytes], None]


class RosterDigest(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """From any member to another, every few seconds.

    Answered by `EntryUpdate` for each bucket that differs, by `KeyUpdate`, and by `RecordUpdate` for shared records.
    `generation`: the cluster key's; -1 if only the roster is covered. `record_digests`: by kind of shared record.
    """

    digests: tuple[bytes, ...]
    generation: int = -1
    key: bytes = b""
    record_digests: dict[str, bytes] = {}


class EntryUpdate(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Changed entries (bucket -1), or all of the sender's entries in a bucket, answered by those that it lacks."""

    entries: list[RosterEntry]
    bucket: int = -1


class KeyUpdate(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The cluster key and the revocation list, sent to members with an older key. Not answered."""

    key: bytes
    revoked: list[RosterEntry]


class RecordUpdate(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Changed shared records, sent to all; or all of one kind, sent to a member whose digest differs."""

    name: str
    records: msgspec.Raw


RosterMessage = RosterDigest | EntryUpdate | KeyUpdate | RecordUpdate
_encode = msgspec.msgpack.Encoder().encode
_messages: msgspec.msgpack.Decoder[RosterMessage] = msgspec.msgpack.Decoder(RosterMessage)


class RosterExchange:
    """One side of the exchange.

    Without `join_tokens` and `ring` it covers the roster only. `get_boot`: returns the current boot of a live node,
    this node included, or None for any other node. `shared_records`: what members share besides the join tokens.
    """

    def __init__(
        self,
        roster: Roster,
        join_tokens: JoinTokens | None = None,
        ring: KeyRing | None = None,
        get_boot: Callable[[NodeId], Boot | None] = lambda _: None,
        shared_records: Iterable[SharedRecords[Any]] = (),
    ) -> None:
        self.roster = roster
        self._join_tokens = join_tokens
        self._ring = ring
        self._get_boot = get_boot
        self._stores = {store.name: store for store in (join_tokens, *shared_records) if store is not None}

    def encode_digest(self, now: float = 0.0) -> bytes:
        digests = self.roster.view.digests
        if self._join_tokens is None or self._ring is None:
            return _encode(RosterDigest(digests))
        generation = self._ring.current.generation
        record_digests = {name: store.compute_digest(now) for name, store in self._stores.items()}
        return _encode(RosterDigest(digests, generation, self._ring.compute_digest(), record_digests))

    def encode_entries(self, ids: Iterable[NodeId]) -> list[bytes]:
        """Return messages with the entries of `ids`."""
        known = self.roster.view.entries
        entries = [known[id_] for id_ in sorted(ids) if id_ in known]
        return [_encode(EntryUpdate(chunk)) for chunk in _chunk_items(entries)]

    def encode_key_update(self) -> list[bytes]:
        """Return messages with the revocation list and the cluster key. The last one has the key."""
        assert self._ring is not None
        *more, last = list(_chunk_items(self.roster.list_revoked_entries())) or [[]]
        return [
            *(_encode(EntryUpdate(chunk)) for chunk in more),
            _encode(KeyUpdate(self._ring.current.to_bytes(), last)),
        ]

    def handle_message(
        self, payload: bytes, sender: NodeId | None = None, now: float = 0.0
    ) -> tuple[Sequence[bytes], frozenset[NodeId]]:
        """Merge a message. Returns the answers for its sender, and the ids whose entries changed. Raises BadRoster."""
        try:
            message = _messages.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise BadRoster(f"not a roster message: {error}") from error
        match message:
            case RosterDigest():
                return self._answer_digest(message, now), frozenset()
            case EntryUpdate():
                changed = self.merge_entries(message.entries, sender)
                return self._encode_missing_entries(message), changed
            case RecordUpdate():
                return self._merge_records(message, now)
            case KeyUpdate():
                changed = self.merge_entries(message.revoked, sender)
                if self._ring is not None:
                    self._ring.merge_key(message.key, now)
                return [], changed

    def merge_entries(self, entries: Iterable[RosterEntry], sender: NodeId | None = None) -> frozenset[NodeId]:
        """Merge entries, without claims that `sender` may not make. Returns the ids that changed. Raises BadRoster."""
        credible = [self._sanitize_entry(entry, sender) for entry in entries]
        return self.roster.merge_entries(credible) | self.roster.apply_self_reports(
            entry for entry in credible if entry.id == sender and entry.boot == self._get_boot(entry.id)
        )

    def _sanitize_entry(self, entry: RosterEntry, sender: NodeId | None) -> RosterEntry:
        """Return the entry without claims that `sender` may not make."""
        known = self.roster.get_entry(entry.id)
        if entry.id == sender:
            return entry.with_verdicts(0 if known is None else known.verdict_count)
        boot = self._get_boot(entry.id)
        if known is not None and boot is not None and entry.boot > boot:
            return known.with_verdicts(max(known.verdict_count, entry.verdict_count))
        return entry

    def _answer_digest(self, offer: RosterDigest, now: float) -> list[bytes]:
        answers = self._encode_differing_buckets(offer)
        if offer.generation < 0 or self._join_tokens is None or self._ring is None:
            return answers  # one of the two sides covers only the roster

        if offer.key != self._ring.compute_digest():
            if self._ring.current.generation >= offer.generation:
                answers += self.encode_key_update()
            else:  # the sender has the later key, and answers this digest with it
                answers.append(self.encode_digest(now))
        for name, digest in offer.record_digests.items():
            store = self._stores.get(name)
            if store is not None and store.compute_digest(now) != digest:
                answers += encode_records(store, store.list_records(now))
        return answers

    def _merge_records(self, message: RecordUpdate, now: float) -> tuple[Sequence[bytes], frozenset[NodeId]]:
        store = self._stores.get(message.name)
        changed = [] if store is None else store.merge_encoded_records(message.records, now)
        if store is not self._join_tokens:
            return [], frozenset()
        late = [node for join_token in changed for node in sorted(join_token.excess_users)]
        revoked = frozenset(node for node in late if self._revoke_late_joiner(node))
        return self.encode_entries(revoked), revoked

    def _revoke_late_joiner(self, node: NodeId) -> bool:
        """Revoke a node that joined with a spent token, unless an operator has revoked or readmitted it since."""
        known = self.roster.get_entry(node)
        return known is not None and known.verdict_count == 0 and self.roster.revoke_node(node)

    def _encode_differing_buckets(self, offer: RosterDigest) -> list[bytes]:
        own_digests = self.roster.view.digests
        if len(offer.digests) != BUCKETS:
            raise BadRoster(f"an offer of {len(offer.digests)} buckets; expected {BUCKETS}")
        return [
            message
            for number in range(BUCKETS)
            if own_digests[number] != offer.digests[number]
            for message in self._encode_bucket(number)
        ]

    def _encode_bucket(self, number: int) -> list[bytes]:
        """Return messages with all entries of a bucket."""
        chunks = list(_chunk_items(self._list_bucket_entries(number))) or [[]]
        return [_encode(EntryUpdate(chunk, number if len(chunks) == 1 else -1)) for chunk in chunks]

    def _encode_missing_entries(self, message: EntryUpdate) -> list[bytes]:
        if message.bucket < 0:
            return []
        peer_entries = {entry.id: entry for entry in message.entries}
        lacking = [entry for entry in self._list_bucket_entries(message.bucket) if peer_entries.get(entry.id) != entry]
        return [_encode(EntryUpdate(chunk)) for chunk in _chunk_items(lacking)]

    def _list_bucket_entries(self, number: int) -> list[RosterEntry]:
        return [entry for entry in self.roster.list_entries() if get_roster_bucket(entry.id) == number]


def encode_records(store: SharedRecords[R], records: Sequence[R]) -> list[bytes]:
    """Return messages with these records."""
    chunks = [msgspec.Raw(_encode(chunk)) for chunk in _chunk_items(store.restore_fields(records))]
    return [_encode(RecordUpdate(store.name, chunk)) for chunk in chunks]


def _chunk_items(items: Sequence[T]) -> Iterator[list[T]]:
    """Split items into lists that fit into one message each."""
    return chunk_by_size(items, lambda item: len(_encode(item)), MAX_CHUNK_BYTES)


@dataclass(eq=False)
class RosterSync:
    """Decides when to send roster messages.

    `send`: best effort. `live`: returns the other live members, sorted. `pause`: seconds between two digests.
    `on_learned`: called with the ids that another member changed.
    """

    exchange: RosterExchange
    rng: random.Random
    send: SendTo
    live: Callable[[], Sequence[NodeId]]
    on_learned: Callable[[frozenset[NodeId]], None]
    pause: float
    _missing: dict[NodeId, int] = field(default_factory=dict)  # rounds left
    _key_request_timer: asyncio.TimerHandle | None = None
    _digest_timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Send a digest now, and again after each pause."""
        self._digest_timer = asyncio.get_running_loop().call_later(self.pause, self.start)
        self._send_digests(1)

    def close(self) -> None:
        for handle in (self._key_request_timer, self._digest_timer):
            if handle is not None:
                handle.cancel()

    def handle_message(self, sender: NodeId, payload: bytes) -> None:
        try:
            answers, changed = self.exchange.handle_message(payload, sender, time.time())
        except BadRoster as error:
            log.debug("roster message rejected", sender=sender, error=str(error))
            return
        for answer in answers:
            self.send(sender, answer)
        if changed:
            self.on_learned(changed)

    def broadcast_entries(self, ids: Iterable[NodeId]) -> None:
        """Send entries that changed here to all live members."""
        self._broadcast_messages(self.exchange.encode_entries(ids))

    def broadcast_records(self, store: SharedRecords[R], *records: R) -> None:
        """Send records that changed here to all live members."""
        self._broadcast_messages(encode_records(store, records))

    def broadcast_key(self) -> None:
        """Send the current cluster key to all live members."""
        self._broadcast_messages(self.exchange.encode_key_update())

    def _broadcast_messages(self, messages: Iterable[bytes]) -> None:
        receivers = self.live()
        for message in messages:
            for node in receivers:
                self.send(node, message)

    def send_digest(self, node: NodeId) -> None:
        """Compare rosters with a member that has just appeared."""
        self.send(node, self.exchange.encode_digest(time.time()))

    def request_key(self, node: NodeId) -> None:
        """Ask the other members for the missing key of a node, a few at a time, until one of them has it."""
        if self.exchange.roster.get_entry(node) is None and node not in self._missing:
            self._missing[node] = KEY_REQUEST_ROUNDS
            self._schedule_key_request()

    def _schedule_key_request(self) -> None:
        if self._key_request_timer is None:
            self._key_request_timer = asyncio.get_running_loop().call_later(
                KEY_REQUEST_INTERVAL, self._request_missing_keys
            )

    def _request_missing_keys(self) -> None:
        self._key_request_timer = None
        self._missing = {
            node: rounds - 1
            for node, rounds in self._missing.items()
            if rounds and self.exchange.roster.get_entry(node) is None
        }
        if self._missing:
            self._send_digests(KEY_REQUEST_FANOUT)
            self._schedule_key_request()

    def _send_digests(self, count: int) -> None:
        live = self.live()
        for node in self.rng.sample(live, min(count, len(live))):
            self.send_digest(node)
