"""Keeps one slot's ledger: its segments, the sequence of each author, and the index of its facts.

Invariant (contiguous): exactly the envelopes `1..heads[author]` of each author have been applied, in order.
Those up to `floors[author]` are compacted: their facts are in `_kept` or in the archive, and their documents
are gone.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple

import xxhash
from msgspec.structs import replace

from sharding.ownership import Token
from state import facts as model
from state.document import MAX_KEYS, Document, Item, Malformed, Shape, inspect
from state.entries import Batch
from state.envelope import VERSION, BadEnvelope, Envelope, SegmentId, Writer, chunk_by_size
from state.facts import Letters
from state.index import UNREADABLE, Index, specs_in
from state.snapshot import OVERWRITTEN, Base, Kept, batch_of
from state.snapshot import VERSION as BASE_VERSION

_ANY = 1 << 62
SEAL_BYTES = 1 << 20
SEAL_TASKS = 10_000
CHUNK_BYTES = 256 << 10
"""Writes are split into envelopes of this size, far below the limit of 1 MiB."""
_KEY_BYTES = CHUNK_BYTES // MAX_KEYS
"""Added to the size of each fact, so that no envelope has too many keys."""

Change = tuple[str, object]
"""A key that changed, and its decoded fact."""


class Gap(Exception):
    """The envelope is not its author's next one; `expected` is. Nothing was applied."""

    def __init__(self, expected: int) -> None:
        super().__init__(f"expected sequence {expected}")
        self.expected = expected


class _Place(NamedTuple):
    """Where a key's newest value is stored. segment: None if it is in `_kept`. Other fields: see `snapshot.Kept`."""

    segment: SegmentId | None
    client: int
    clock: int
    seq: int


class _Segment:
    __slots__ = ("bytes", "document", "tasks")

    def __init__(self, document: Document) -> None:
        self.document = document
        self.bytes = 0
        self.tasks = 0


class Ledger:
    """client_id: returns a fresh random 53-bit id for each document of this process. check: see `facts.decode`."""

    def __init__(self, slot: int, client_id: Callable[[], int], check: model.Check = model.unchecked) -> None:
        self.slot, self._check = slot, check
        self.heads: dict[Writer, int] = {}
        self.floors: dict[Writer, int] = {}
        self.growth = 0
        """Bytes of updates since the last compaction."""
        self.unresolved: dict[tuple[int, int], tuple[Item, int]] = {}
        """New values for keys of archived batches, by the CRDT entry that each one replaces. `unarchive` uses
        them.
        """
        self._index = Index()
        self.batches = self._index.batches
        self._chains: dict[Writer, bytes] = {}
        self._segments: dict[SegmentId, _Segment] = {}
        self._open: dict[Writer, SegmentId] = {}
        self._compacted: dict[Writer, int] = {}
        self._kept: dict[str, bytes] = {}
        self._places: dict[str, _Place] = {}
        """Where the newest value is stored, for keys that may be overwritten."""
        self._entries: dict[tuple[int, int], str] = {}
        """The reverse of `_places`: CRDT entry -> key."""
        self._client_id = client_id
        self._hash: bytes | None = None
        self._late: dict[str, int] = {}
        """Key of a part that arrived since the last compaction -> an upper bound of its sequence number."""
        self._parts: dict[str, list[bytes]] = {}
        self._checked: dict[str, int] = {}
        """Key of a part with several specs -> hash of the value that was checked. A faulty node may overwrite it."""

    def write(
        self, author: Writer, facts: Iterable[tuple[str | None, str, model.Fact]]
    ) -> tuple[list[Envelope], list[Change]]:
        """Writes facts, given as `(batch, key, fact)`. Returns the envelopes to log and send, and what changed.

        A fact goes into the segment of its batch, or into the author's open segment if there is none. An author
        writes only keys that contain its name.
        """
        written: dict[SegmentId, list[tuple[str, bytes]]] = {}
        changes: list[Change] = []
        for batch, key, fact in facts:
            known = self.batches.get(batch) if batch is not None else None
            segment = known.segment if known and known.segment in self._segments else self._open_segment(author)
            written.setdefault(segment, []).append((key, value := model.encode(fact)))
            self._note_checked(key, value, fact)
            self._add(segment, key, fact)
            changes.append((key, fact))
            if isinstance(fact, model.Part) and len(fact.specs) == 1:
                self._parts = {key: fact.specs}  # the answer to the submit reads it at once
        produced = [
            self._commit(author, segment, dict(portion))
            for segment, content in written.items()
            for portion in chunk_by_size(content, lambda item: len(item[1]) + _KEY_BYTES, CHUNK_BYTES)
        ]
        self._late.update((key, self.heads[author]) for key, _ in changes if key[0] == "b")
        return produced, changes

    def _commit(self, author: Writer, segment: SegmentId, content: Mapping[str, bytes]) -> Envelope:
        holder = self._segment(segment)
        update = holder.document.set(content, author=author)
        holder.bytes += len(update)
        seq = self.heads.get(author, 0) + 1
        self._resolve(holder.document.take_shape(), segment, seq)
        self._advance(author, seq, update)
        return Envelope(VERSION, segment, author, seq, update)

    def _advance(self, author: Writer, seq: int, update: bytes) -> None:
        chain = self._chains.get(author, b"")
        self._chains[author] = xxhash.xxh3_64_digest(chain + update)
        self.heads[author] = seq
        self.growth += len(update)
        self._hash = None

    def _open_segment(self, author: Writer) -> SegmentId:
        segment = self._open.get(author)
        if segment is not None:
            holder = self._segments[segment]
            if holder.bytes < SEAL_BYTES and holder.tasks < SEAL_TASKS:
                return segment
        number = segment.number if segment else self._compacted.get(author, 0)
        segment = self._open[author] = SegmentId(self.slot, author, number + 1)
        self._segment(segment)
        return segment

    def _segment(self, segment: SegmentId) -> _Segment:
        holder = self._segments.get(segment)
        if holder is None:
            holder = self._segments[segment] = _Segment(Document(self._client_id()))
        return holder

    # ---- merging

    def apply(self, envelope: Envelope) -> list[Change] | None:
        """Merges an envelope and returns what changed. None if it was applied before.

        Raises Gap if an earlier envelope of its author is missing. Raises BadEnvelope, and changes nothing, if no
        correct author could have written it.
        """
        head = self.heads.get(envelope.author, 0)
        if envelope.seq <= head:
            return None
        if envelope.seq != head + 1:
            raise Gap(head + 1)
        try:
            raw = self._merge(envelope)
        except Malformed as error:
            raise BadEnvelope(str(error)) from None
        self._advance(envelope.author, envelope.seq, envelope.update)
        changes: list[Change] = []
        for key, value in raw:
            try:
                fact = model.decode(key, value, self._check)
                if model.author_in(key) != envelope.author:
                    continue
                self._add(envelope.segment, key, fact)
            except UNREADABLE:
                continue
            changes.append((key, fact))
            if key[0] == "b":
                self._late[key] = envelope.seq
                self._note_checked(key, value, fact)
        return changes

    def _merge(self, envelope: Envelope) -> Iterable[tuple[str, bytes]]:
        segment = envelope.segment
        if segment.number <= self._compacted.get(segment.opener, 0):
            # The document was compacted away. A key has one author whose updates come in order, so the update
            # alone gives the newest values.
            found = self._resolve(inspect(envelope.update), None, envelope.seq)
            self._kept.update((k, v) for k, v in found.items() if model.author_in(k) == envelope.author)
            return found.items()
        holder = self._segments.get(segment) or _Segment(Document(self._client_id()))
        holder.document.apply(envelope.update, author=envelope.author)
        self._segments[segment] = holder
        holder.bytes += len(envelope.update)
        return self._resolve(holder.document.take_shape(), segment, envelope.seq).items()

    def _resolve(self, shape: Shape, segment: SegmentId | None, seq: int) -> dict[str, bytes]:
        """Returns the keys and values of an update, and notes which CRDT entry holds a key that may be
        overwritten.
        """
        found: dict[str, bytes] = {}
        for item in shape.items:
            assert shape.client is not None
            key = item.key or self._entries.pop((shape.client, item.origin), None)
            if key is None:
                self.unresolved[shape.client, item.origin] = item, seq
                continue
            known = self._places.get(key)
            if known is not None and known.seq > seq:  # an archived row had a later value
                self._entries[shape.client, item.clock] = key
                continue
            found[key] = item.value
            if key[:1] in OVERWRITTEN:
                self._place(key, _Place(segment, shape.client, item.clock, seq))
        return found

    def _place(self, key: str, place: _Place) -> None:
        before = self._places.get(key)
        if before is not None:
            self._entries.pop((before.client, before.clock), None)
        self._places[key] = place
        self._entries[place.client, place.clock] = key

    def _add(self, segment: SegmentId, key: str, fact: model.Fact) -> None:
        self._index.add(segment, key, fact)
        if isinstance(fact, model.Part) and segment in self._segments:
            self._segments[segment].tasks += len(fact.specs)

    def _note_checked(self, key: str, value: bytes, fact: model.Fact) -> None:
        if key[0] == "b" and isinstance(fact, model.Part) and len(fact.specs) > 1:
            self._checked[key] = hash(value)

    # ---- compaction

    def compact(self, over: Iterable[str] = (), gone: Iterable[str] = ()) -> dict[str, list[Kept]]:
        """Keeps only the newest value of each key and drops all documents.

        over: finished batches. Their facts are removed and returned, for the archive. gone: batches whose facts
        are deleted.
        """
        rows: dict[str, list[Kept]] = {name: [] for name in over}
        gone = dict.fromkeys(gone)
        kept: dict[str, bytes] = {}
        for key, value in self._newest():
            batch = batch_of(key)
            if batch is not None and (batch in rows or batch in gone):
                if batch in rows:
                    rows[batch].append(self._as_kept(key, value))
            else:
                kept[key] = value
        self._keep_only(kept)
        self._close_segments(kept)
        for name in [*rows, *gone]:
            self.batches.pop(name, None)
        self._parts = {}
        return rows

    def _newest(self) -> Iterable[tuple[str, bytes]]:
        """Every key once, with its newest value. Erased records are left out, and so are the facts of pruned runs."""
        erased: dict[str | None, set[tuple[int, str]]] = {}
        for name, batch in self.batches.items():
            erased[name] = {(index, letter) for index, task in batch.tasks.items() for letter in task.erased}
        pruned = {name for name, batch in self.batches.items() for task in batch.tasks.values() if task.summaries}
        for key, value in self._stored():
            if pruned and batch_of(key) in pruned and self._index.replaced(key):
                continue
            letters = erased.get(batch_of(key)) if key[:1] in "lw" else None
            yield key, remove_erased_records(key, value, letters) if letters else value

    def _stored(self) -> Iterable[tuple[str, bytes]]:
        for key, value in self._kept.items():
            if key not in self._places or self._places[key].segment is None:
                yield key, value
        for segment, holder in self._segments.items():
            for key, value in holder.document.items():
                if key not in self._places or self._places[key].segment == segment:
                    yield key, value

    def _close_segments(self, kept: dict[str, bytes]) -> None:
        for segment, holder in self._segments.items():
            holder.document.close()
            self._compacted[segment.opener] = max(self._compacted.get(segment.opener, 0), segment.number)
        self._segments, self._open, self._kept = {}, {}, kept
        self._places = {key: place._replace(segment=None) for key, place in self._places.items()}
        self._late = {key: seq for key, seq in self._late.items() if seq == _ANY and key in kept}
        self.floors, self.growth = dict(self.heads), 0

    def _keep_only(self, kept: Mapping[str, bytes]) -> None:
        self._checked = {key: value for key, value in self._checked.items() if key in kept}
        for key in self._places.keys() - kept.keys():
            place = self._places.pop(key)
            self._entries.pop((place.client, place.clock), None)
        waiting = self._index.pieces.items()
        self._index.pieces = {name: some for name, some in waiting if f"{name}|{min(some, default=0)}" in kept}

    def _as_kept(self, key: str, value: bytes) -> Kept:
        place = self._places.get(key)
        return Kept(key, value, *place[1:]) if place is not None else Kept(key, value)

    def base(self, archived: Sequence[str] = ()) -> Base:
        """The snapshot of the ledger. Call this directly after `compact`, before anything else is written or
        applied.
        """
        assert self.floors == self.heads
        return Base(
            BASE_VERSION,
            self.slot,
            {str(author): head for author, head in self.heads.items()},
            {str(author): chain for author, chain in self._chains.items()},
            {str(opener): number for opener, number in self._compacted.items()},
            [self._as_kept(key, value) for key, value in sorted(self._kept.items())],
            list(archived),
        )

    def adopt(self, base: Base, rows: Mapping[str, Sequence[Kept]] | None = None) -> tuple[list[Change], list[str]]:
        """Merges another replica's snapshot by the rule in `state.snapshot`.

        rows: the archived facts of batches that are still in memory here. Returns what changed, and the batches
        that are dropped because the other replica dropped them.
        """
        ahead = {Writer(a): head for a, head in base.heads.items() if head > self.heads.get(Writer(a), 0)}
        facts = [*base.facts, *(fact for name in sorted(rows or {}) for fact in (rows or {})[name])]
        known = {batch_of(fact.key) for fact in facts} | set(base.archived)
        dropped = [name for name, b in self.batches.items() if name not in known and self._includes(b, base)]
        self.compact(gone=dropped)
        for opener, number in base.folded.items():
            self._compacted[Writer(opener)] = max(self._compacted.get(Writer(opener), 0), number)
        changes = [change for fact in facts if (change := self._adopt_fact(fact, ahead)) is not None]
        self.heads.update(ahead)
        self._chains.update({author: base.chains.get(str(author), b"") for author in ahead})
        self.floors, self._hash = dict(self.heads), None
        return changes, dropped

    def _includes(self, batch: Batch, base: Base) -> bool:
        """Returns True if the snapshot includes all parts of the batch that are here."""
        return bool(batch.parts) and all(
            self._late.get(place.key, self.floors.get(author, 0)) <= base.heads.get(str(author), 0)
            for place in batch.parts.values()
            if (author := model.author_in(place.key)) is not None
        )

    def _adopt_fact(self, fact: Kept, ahead: Mapping[Writer, int] | None) -> Change | None:
        author = model.author_in(fact.key)
        if author is None or (ahead is not None and author not in ahead):
            return None
        if fact.key in self._kept:
            place = self._places.get(fact.key)
            if place is None or place.seq >= fact.seq:
                return None
        try:
            decoded = model.decode(fact.key, fact.value, self._check)
            self._index.add(SegmentId(self.slot, author, 0), fact.key, decoded)
        except UNREADABLE:
            return None
        self._kept[fact.key] = fact.value
        self._note_checked(fact.key, fact.value, decoded)
        if fact.key[:1] in OVERWRITTEN:
            self._place(fact.key, _Place(None, fact.client, fact.clock, fact.seq))
        return fact.key, decoded

    def unarchive(self, facts: Iterable[Kept]) -> list[Change]:
        """Puts the facts of an archived batch back and returns what changed."""
        changes: list[Change] = []
        for fact in facts:
            place = self._places.get(fact.key)
            if (place and place.seq >= fact.seq) or (fact.key in self._kept and place is None):
                continue
            if (change := self._adopt_fact(self._newest_value(fact), None)) is not None:
                changes.append(change)
                if fact.key[0] == "b":
                    self._late[fact.key] = _ANY
            if place is not None:  # the author's next update may refer to the older value
                self._entries[place.client, place.clock] = fact.key
        return changes

    def _newest_value(self, fact: Kept) -> Kept:
        """The newest value of an archived fact: its author may have changed it since."""
        while (found := self.unresolved.pop((fact.client, fact.clock), None)) is not None:
            item, seq = found
            fact = Kept(fact.key, item.value, fact.client, item.clock, seq)
        return fact

    # ---- reading

    @property
    def hash(self) -> bytes:
        """8 bytes over the heads. Two replicas have the same hash exactly if they hold the same envelopes."""
        if self._hash is None:
            text = ";".join(f"{author}:{seq}" for author, seq in sorted(self.heads.items()))
            self._hash = hashlib.blake2b(text.encode(), digest_size=8).digest()
        return self._hash

    def content_hash(self) -> bytes:
        """16 bytes over everything that each author ever wrote, compacted or not. For consistency checks
        between replicas.
        """
        digest = hashlib.blake2b(digest_size=16)
        for author in sorted(self.heads):
            digest.update(f"{author}:{self.heads[author]}".encode() + self._chains.get(author, b""))
        return digest.digest()

    def facts(self) -> Iterable[Kept]:
        """Every fact in memory, with its newest value."""
        return (self._as_kept(key, value) for key, value in self._newest())

    def spec(self, batch: str, index: int) -> bytes:
        """The canonical spec as submitted, or `facts.LOST`. Raises KeyError."""
        for start in sorted(self.batches[batch].parts, reverse=True):
            if start <= index < start + len(specs := self.specs(batch, start)):
                return specs[index - start]
        if index not in self.batches[batch].present:
            raise KeyError(index)
        return model.LOST

    def specs_at(self, batch: str, indices: Sequence[int]) -> list[bytes]:
        """`spec` for many tasks."""
        if self.batches[batch].parts.keys() == {0} and max(indices) < len(specs := self.specs(batch, 0)):
            return [specs[index] for index in indices]
        return [self.spec(batch, index) for index in indices]

    def specs(self, batch: str, start: int) -> list[bytes]:
        """The specs of the part that begins at `start`. The last part that was read stays decoded."""
        place = self.batches[batch].parts[start]
        key = place.key
        found = self._parts.get(key)
        if found is None:
            holder = self._segments.get(place.segment)
            value = (holder.document.get(key) if holder is not None else None) or self._kept[key]
            found = specs_in(key, value, model.unchecked if self._checked.get(key) == hash(value) else self._check)
            self._parts = {key: found}
        return found

    def drop_decoded(self) -> None:
        """Frees the cached specs. Call it if they will not be needed soon."""
        self._parts = {}

    def claim(self) -> Token:
        """The largest claim to be this slot's steward. `(0, "", 0)` if there is none."""
        return self._index.claim


def remove_erased_records(key: str, value: bytes, erased: AbstractSet[tuple[int, str]]) -> bytes:
    """Remove erased records from encoded dead letters, or from a request to replay them.

    No node may change another node's fact. So an erasure is a fact of its own, and each replica empties the dead
    letters when it compacts. Replicas stay comparable, because their digests cover envelopes, not values.
    `erased`: (task index, dead letter id).
    """
    try:
        fact = model.decode(key, value)
        if isinstance(fact, Letters):
            index = int(key.split("|")[2])
            fact.letters[:] = [
                replace(letter, record=None, reason="", position=None) if (index, letter.id) in erased else letter
                for letter in fact.letters
            ]
        else:
            for letter in fact.arguments.get("letters", ()):
                if (fact.indices[0], letter["id"]) in erased:
                    letter["record"] = None
    except (*UNREADABLE, KeyError, TypeError):
        return value
    return model.encode(fact)
