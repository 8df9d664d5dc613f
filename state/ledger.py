"""Keeps one slot's ledger: its segments, the sequence of each author, and the index of its facts.

Invariant (contiguous): exactly the envelopes `1..heads[author]` of each author have been applied, in order.
Those up to `floors[author]` are compacted: their facts are in `_snapshot_values`, in a `PackedRun` or in the archive,
and their documents are gone. A packed run is unpacked before a fact about it is stored; the next compaction packs it.
"""

import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

import xxhash
from msgspec.structs import replace

from sharding.ownership import Token
from state import facts as model
from state.document import MAX_KEYS, Document, MalformedUpdate, ParsedUpdate, UpdateItem, parse_update
from state.entries import RunHistory, SubmissionFacts
from state.envelope import VERSION, BadEnvelope, Envelope, SegmentId, Writer, chunk_by_size
from state.facts import DEAD_LETTER_KINDS, KINDS_WITH_RECORDS, MUTABLE_KINDS, FactKind, LetterList
from state.index import DECODE_ERRORS, FactIndex, decode_specs, pack_run
from state.snapshot import VERSION as SNAPSHOT_VERSION
from state.snapshot import Snapshot, StoredFact, encode_snapshot, parse_submission_id, unpack_facts

_UNKNOWN_SEQ = 1 << 62
"""The sequence number given to a `SubmitPart` that was restored from the archive.

It is above every real one, so that no snapshot seems to include that part.
"""
MAX_SEGMENT_BYTES = 1 << 20
MAX_SEGMENT_TASKS = 10_000
CHUNK_BYTES = 256 << 10
"""Writes are split into envelopes of this size, far below the limit of 1 MiB."""
_KEY_BYTES = CHUNK_BYTES // MAX_KEYS
"""Added to the size of each fact, so that no envelope has too many keys."""

FactChange = tuple[str, object]
"""A key that changed, and its decoded fact."""


class SequenceGap(Exception):
    """The envelope is not its author's next one; `expected` is. Nothing was applied."""

    def __init__(self, expected: int) -> None:
        super().__init__(f"expected sequence {expected}")
        self.expected = expected


class _ValueLocation(NamedTuple):
    """Says where the newest value of a key that may be overwritten is stored.

    Attributes:
        segment: The segment that holds the value, or None if it was compacted into `Ledger._snapshot_values`.
        client: The client id of the CRDT entry that holds the value.
        clock: The clock of that entry.
        seq: The sequence number of the envelope that brought the value.

    """

    segment: SegmentId | None
    client: int
    clock: int
    seq: int


@dataclass(slots=True, eq=False)
class _Segment:
    document: Document
    bytes: int = 0
    tasks: int = 0


class Ledger:
    """The replicated store of all facts about the tasks of one slot.

    Args:
        client_id: Returns a fresh random 53-bit id for each CRDT document of this process.
        check: Called with each fact that is decoded. It raises ValueError if no node could use the fact.
        on_advance: Called with the slot whenever `heads` may have changed.

    Attributes:
        heads: For each author, the sequence number of its last envelope that was applied.
        floors: For each author, the sequence number of its last envelope that was compacted.
        submissions: The decoded facts of each submission in memory, by its id.

    """

    def __init__(
        self,
        slot: int,
        client_id: Callable[[], int],
        check: model.FactValidator = model.skip_validation,
        on_advance: Callable[[int], None] = lambda _slot: None,
    ) -> None:
        self.slot = slot
        self._check = check
        self._on_advance = on_advance
        self.heads: dict[Writer, int] = {}
        self.floors: dict[Writer, int] = {}
        self.uncompacted_bytes = 0
        """Bytes of updates since the last compaction."""
        self.unresolved: dict[tuple[int, int], tuple[UpdateItem, int]] = {}
        """Updates that overwrite a fact of an archived submission, each with the sequence number of its envelope.

        They are keyed by the CRDT entry that they replace, and wait until `restore_submission` applies them.
        """

        self._index = FactIndex()
        self.submissions = self._index.submissions
        self._chains: dict[Writer, bytes] = {}
        """Author -> a hash over all its updates so far."""
        self._segments: dict[SegmentId, _Segment] = {}
        self._open_segments: dict[Writer, SegmentId] = {}
        self._compacted: dict[Writer, int] = {}
        """For each writer that has opened segments, the number of its last compacted segment."""
        self._snapshot_values: dict[str, bytes] = {}
        self._locations: dict[str, _ValueLocation] = {}
        """Where the newest value is stored, for keys that may be overwritten."""
        self._keys_by_entry: dict[tuple[int, int], str] = {}
        """The reverse of `_locations`: CRDT entry -> key."""
        self._has_packed_runs = False
        self._ignored_keys: frozenset[str] = frozenset()
        """Keys that are stored, but whose value the index has not accepted. No correct node writes one."""

        self._client_id = client_id
        self._hash: bytes | None = None
        self._recent_parts: dict[str, int] = {}
        """For each `SubmitPart` since the last compaction, by key: an upper bound of its envelope's sequence number."""
        self._spec_cache: dict[str, list[bytes]] = {}
        self._validated: dict[str, int] = {}
        """For each `SubmitPart` with several specs, by key: a hash of the value that passed validation.

        A faulty node may overwrite the value, which must then be validated again.
        """

    def write(
        self, author: Writer, facts: Iterable[tuple[str | None, str, model.Fact]]
    ) -> tuple[list[Envelope], list[FactChange]]:
        """Write facts, given as `(submission id, key, fact)`. Each key must name `author` as its writer.

        Returns the envelopes to log and send, and the key and the value of each fact. A fact goes into the segment
        (CRDT document) of its submission, or into the author's current segment if the submission has none.
        """
        written: dict[SegmentId, list[tuple[str, bytes]]] = {}
        changes: list[FactChange] = []
        for submission, key, fact in facts:
            group = self.submissions.get(submission) if submission is not None else None
            # The segment of a submission is gone after a compaction.
            segment = group.segment if group and group.segment in self._segments else self._open_segment(author)
            value = model.encode_fact(fact)
            written.setdefault(segment, []).append((key, value))
            self._mark_fact_validated(key, value, fact)
            if self._has_packed_runs:
                self._unpack_run(key)
            self._index_fact(segment, key, fact)
            changes.append((key, fact))
            if isinstance(fact, model.SubmitPart) and len(fact.specs) == 1:
                self._spec_cache = {key: fact.specs}  # the response to the submit will read this spec at once

        envelopes = [
            self._build_envelope(author, segment, dict(chunk))
            for segment, content in written.items()
            for chunk in chunk_by_size(content, lambda item: len(item[1]) + _KEY_BYTES, CHUNK_BYTES)
        ]
        for key, _ in changes:
            if key[0] == FactKind.SUBMIT:
                self._recent_parts[key] = self.heads[author]
        return envelopes, changes

    def _build_envelope(self, author: Writer, segment: SegmentId, content: Mapping[str, bytes]) -> Envelope:
        stored_segment = self._ensure_segment(segment)
        update = stored_segment.document.set(content, author=author)
        stored_segment.bytes += len(update)
        seq = self.heads.get(author, 0) + 1
        self._resolve_keys(stored_segment.document.take_last_update(), segment, seq)
        self._advance_head(author, seq, update)
        return Envelope(VERSION, segment, author, seq, update)

    def _advance_head(self, author: Writer, seq: int, update: bytes) -> None:
        self._chains[author] = xxhash.xxh3_64_digest(self._chains.get(author, b"") + update)
        self.heads[author] = seq
        self.uncompacted_bytes += len(update)
        self._hash = None
        self._on_advance(self.slot)

    def _open_segment(self, author: Writer) -> SegmentId:
        """Return the segment (CRDT document) for the author's new facts. Starts one if it has none, or a full one."""
        if (segment := self._open_segments.get(author)) is not None:
            stored_segment = self._segments[segment]
            if stored_segment.bytes < MAX_SEGMENT_BYTES and stored_segment.tasks < MAX_SEGMENT_TASKS:
                return segment

        number = segment.number if segment else self._compacted.get(author, 0)
        segment = self._open_segments[author] = SegmentId(self.slot, author, number + 1)
        self._ensure_segment(segment)
        return segment

    def _ensure_segment(self, segment: SegmentId) -> _Segment:
        if segment not in self._segments:
            self._segments[segment] = _Segment(Document(self._client_id()))
        return self._segments[segment]

    # ---- merging

    def apply_envelope(self, envelope: Envelope) -> list[FactChange] | None:
        """Merge an envelope and return what changed. None if it was applied before.

        Raises SequenceGap if an earlier envelope of its author is missing. Raises BadEnvelope, and changes nothing, if
        no correct author could have written it.
        """
        head = self.heads.get(envelope.author, 0)
        if envelope.seq <= head:
            return None
        if envelope.seq != head + 1:
            raise SequenceGap(head + 1)

        try:
            raw = self._merge_update(envelope)
        except MalformedUpdate as error:
            raise BadEnvelope(str(error)) from None
        self._advance_head(envelope.author, envelope.seq, envelope.update)

        # Facts that cannot be read, or whose key names another author, are ignored.
        changes: list[FactChange] = []
        ignored = []
        for key, value in raw:
            try:
                fact = model.decode_fact(key, value, self._check)
                if model.parse_author(key) != envelope.author:
                    ignored.append(key)
                    continue
                self._index_fact(envelope.segment, key, fact)
            except DECODE_ERRORS:
                ignored.append(key)
                continue
            changes.append((key, fact))
            if key[0] == FactKind.SUBMIT:
                self._recent_parts[key] = envelope.seq
                self._mark_fact_validated(key, value, fact)
        if ignored:
            self._ignored_keys = self._ignored_keys.union(ignored)
        return changes

    def _merge_update(self, envelope: Envelope) -> Iterable[tuple[str, bytes]]:
        """Apply the envelope's update, and return its keys and encoded values. Raises MalformedUpdate."""
        segment = envelope.segment
        if segment.number <= self._compacted.get(segment.opener, 0):
            # The document was compacted away. A key has one author whose updates come in order, so the update
            # alone gives the newest values.
            values = self._resolve_keys(parse_update(envelope.update), None, envelope.seq)
            self._snapshot_values.update((k, v) for k, v in values.items() if model.parse_author(k) == envelope.author)
            return values.items()

        # A new segment is kept only after its first update was accepted.
        stored_segment = self._segments.get(segment) or _Segment(Document(self._client_id()))
        stored_segment.document.apply_update(envelope.update, author=envelope.author)
        self._segments[segment] = stored_segment
        stored_segment.bytes += len(envelope.update)
        return self._resolve_keys(stored_segment.document.take_last_update(), segment, envelope.seq).items()

    def _resolve_keys(self, parsed: ParsedUpdate, segment: SegmentId | None, seq: int) -> dict[str, bytes]:
        """Return the keys and values of an update, and record the CRDT entry of each key that may be overwritten.

        An entry that overwrites a fact of an archived submission is left out, and waits in `unresolved`.
        """
        values: dict[str, bytes] = {}
        for item in parsed.items:
            assert parsed.client is not None
            # An item without a key overwrites an earlier entry, and has that entry's key.
            key = item.key or self._pop_entry_key((parsed.client, item.origin))
            if key is None:  # that entry is in the archive
                self.unresolved[parsed.client, item.origin] = item, seq
                continue

            if self._has_packed_runs:
                self._unpack_run(key)
            known = self._locations.get(key)
            if known is not None and known.seq > seq:  # an archived row had a later value
                self._keys_by_entry[parsed.client, item.clock] = key
                continue
            values[key] = item.value
            if key[:1] in MUTABLE_KINDS:
                self._set_key_location(key, _ValueLocation(segment, parsed.client, item.clock, seq))
        return values

    def _pop_entry_key(self, entry: tuple[int, int]) -> str | None:
        """Remove and return the key of an overwritten CRDT entry `(client, clock)`. None if it is not in memory.

        If the entry belongs to a `PackedRun`, that run is decoded first.
        """
        # This is rare: a steward writes about a run that another one has ended, or the submission is archived.
        if entry not in self._keys_by_entry:
            for fact in list(self._iter_packed_facts(self.submissions)):
                if (fact.client, fact.clock) == entry:
                    self._unpack_run(fact.key)
        return self._keys_by_entry.pop(entry, None)

    def _set_key_location(self, key: str, location: _ValueLocation) -> None:
        if (before := self._locations.get(key)) is not None:
            self._keys_by_entry.pop((before.client, before.clock), None)
        self._locations[key] = location
        self._keys_by_entry[location.client, location.clock] = key

    def _index_fact(self, segment: SegmentId, key: str, fact: model.Fact) -> None:
        self._index.add(segment, key, fact)
        if isinstance(fact, model.SubmitPart) and segment in self._segments:
            self._segments[segment].tasks += len(fact.specs)

    def _mark_fact_validated(self, key: str, value: bytes, fact: model.Fact) -> None:
        if key[0] == FactKind.SUBMIT and isinstance(fact, model.SubmitPart) and len(fact.specs) > 1:
            self._validated[key] = hash(value)

    # ---- compaction

    def compact(self, finished: Iterable[str] = (), expired: Iterable[str] = ()) -> dict[str, list[StoredFact]]:
        """Keep only the newest value of each key, and drop all CRDT documents.

        Args:
            finished: The ids of the submissions to move to the archive.
            expired: The ids of the submissions to delete.

        Returns:
            The facts of each finished submission, which the caller must archive.

        """
        rows: dict[str, list[StoredFact]] = {name: [] for name in finished}
        expired = dict.fromkeys(expired)
        kept: dict[str, bytes] = {}
        for key, value in self._iter_current_facts():
            submission = parse_submission_id(key)
            if submission in rows:
                rows[submission].append(self._to_stored_fact(key, value))
            elif submission not in expired:
                kept[key] = value

        for name, facts in rows.items():
            facts.extend(self._iter_packed_facts([name]))

        self._prune_bookkeeping(kept)
        self._close_segments(kept)
        for name in [*rows, *expired]:
            self.submissions.pop(name, None)
        self._pack_old_runs()
        self._spec_cache = {}
        return rows

    def _iter_current_facts(self) -> Iterable[tuple[str, bytes]]:
        """Yield every key once, with its newest encoded value.

        Erased dead letters are emptied. Facts that a summary has replaced, or that are in a `PackedRun`, are left out.
        """
        erased: dict[str | None, set[tuple[int, str]]] = {
            name: {(index, letter) for index, task in submission.tasks.items() for letter in task.erased}
            for name, submission in self.submissions.items()
        }
        pruned = {
            name
            for name, submission in self.submissions.items()
            for task in submission.tasks.values()
            if task.summaries
        }

        for key, value in self._iter_stored_facts():
            if pruned and parse_submission_id(key) in pruned and self._index.is_fact_summarized(key):
                continue
            letters = erased.get(parse_submission_id(key)) if key[:1] in KINDS_WITH_RECORDS else None
            yield key, remove_erased_records(key, value, letters) if letters else value

    def _iter_stored_facts(self) -> Iterable[tuple[str, bytes]]:
        """Yield every key with its encoded value. Of a key that is stored in several places, only the newest."""
        for key, value in self._snapshot_values.items():
            if key not in self._locations or self._locations[key].segment is None:
                yield key, value
        for segment, stored_segment in self._segments.items():
            for key, value in stored_segment.document.items():
                if key not in self._locations or self._locations[key].segment == segment:
                    yield key, value

    def _close_segments(self, kept: dict[str, bytes]) -> None:
        for segment, stored_segment in self._segments.items():
            stored_segment.document.close()
            self._compacted[segment.opener] = max(self._compacted.get(segment.opener, 0), segment.number)
        self._segments = {}
        self._open_segments = {}
        self._snapshot_values = kept
        self._locations = {key: location._replace(segment=None) for key, location in self._locations.items()}
        self._recent_parts = {
            key: seq for key, seq in self._recent_parts.items() if seq == _UNKNOWN_SEQ and key in kept
        }
        self.floors = dict(self.heads)
        self.uncompacted_bytes = 0

    def _prune_bookkeeping(self, kept: Mapping[str, bytes]) -> None:
        """Forget the hashes, locations and waiting fragments of all keys that are not in `kept`."""
        self._validated = {key: value for key, value in self._validated.items() if key in kept}
        if self._ignored_keys:
            self._ignored_keys = self._ignored_keys.intersection(kept)
        for key in self._locations.keys() - kept.keys():
            location = self._locations.pop(key)
            self._keys_by_entry.pop((location.client, location.clock), None)
        waiting = self._index.fragments.items()
        self._index.fragments = {
            name: fragments for name, fragments in waiting if f"{name}|{min(fragments, default=0)}" in kept
        }

    def _to_stored_fact(self, key: str, value: bytes) -> StoredFact:
        location = self._locations.get(key)
        return StoredFact(key, value, *location[1:]) if location is not None else StoredFact(key, value)

    # ---- packed runs

    @property
    def packable_runs(self) -> int:
        """About how many old runs the next compaction would replace by a `PackedRun`, which takes less memory."""
        return self._index.added_runs

    def _pack_old_runs(self) -> None:
        """Save memory by replacing old runs that need no more attention by a `PackedRun` each.

        Call it only directly after a compaction.
        """
        self._index.added_runs = 0
        by_run: dict[tuple[int, str], tuple[RunHistory, str, list[str]]] = {}
        for key in self._snapshot_values:
            runs, name = self._index.locate_run(key)
            if runs.can_pack(name):
                by_run.setdefault((id(runs), name), (runs, name, []))[2].append(key)
        if not by_run:
            return

        for runs, name, keys in by_run.values():
            if all(map(self._can_pack_fact, keys)):
                pack_run(runs, name, [self._pop_stored_fact(key) for key in keys])
                self._has_packed_runs = True

        # A dict keeps the memory of its removed entries until it is built again.
        self._snapshot_values = dict(self._snapshot_values.items())
        self._locations = dict(self._locations.items())
        self._keys_by_entry = dict(self._keys_by_entry.items())

    def _can_pack_fact(self, key: str) -> bool:
        """Check whether a fact may be kept only in encoded form, in a `PackedRun`.

        It may not if decoding it could give another value than the index has: an erasure can change a fact about dead
        letters, the index may have rejected the fact, or a summary may have replaced it.
        """
        is_about_letters = key[0] in DEAD_LETTER_KINDS  # an erasure changes these facts
        return not (is_about_letters or key in self._ignored_keys or self._index.is_fact_summarized(key))

    def _pop_stored_fact(self, key: str) -> StoredFact:
        fact = self._to_stored_fact(key, self._snapshot_values.pop(key))
        if self._locations.pop(key, None) is not None:
            self._keys_by_entry.pop((fact.client, fact.clock), None)
        return fact

    def _unpack_run(self, key: str) -> None:
        """If the run that a fact's key refers to is packed, decode it, so that it can be changed."""
        for fact in self._index.unpack_run(*self._index.locate_run(key)):
            self._keep_stored_fact(fact)

    def _keep_stored_fact(self, fact: StoredFact) -> None:
        self._snapshot_values[fact.key] = fact.value
        if fact.key[:1] in MUTABLE_KINDS:
            self._set_key_location(fact.key, _ValueLocation(None, fact.client, fact.clock, fact.seq))

    def _is_packed_fact(self, fact: StoredFact) -> bool:
        """Check whether a packed run has exactly this fact."""
        runs, name = self._index.locate_run(fact.key)
        packed = runs.find_packed(name)
        return packed is not None and fact in unpack_facts(packed.data)

    def _iter_packed_data(self, submissions: Iterable[str]) -> Iterator[bytes]:
        if self._has_packed_runs:
            for submission in filter(None, map(self.submissions.get, submissions)):
                for task in submission.tasks.values():
                    yield from task.runs.list_packed_data()

    def _iter_packed_facts(self, submissions: Iterable[str]) -> Iterator[StoredFact]:
        return itertools.chain.from_iterable(map(unpack_facts, self._iter_packed_data(submissions)))

    # ---- snapshots

    def build_snapshot(self, archived: Sequence[str] = ()) -> Snapshot:
        """Return the snapshot of the ledger, with its facts sorted by key. Call this directly after `compact`, before
        anything else is written or applied.
        """
        snapshot = self._build_unpacked_part(archived)
        snapshot.facts.extend(self._iter_packed_facts(self.submissions))
        snapshot.facts.sort(key=lambda fact: fact.key)
        return snapshot

    def encode_snapshot(self, archived: Sequence[str] = ()) -> bytes:
        """Encode the snapshot of the ledger. Call this directly after `compact`.

        Unlike `build_snapshot`, it does not decode packed runs. Their facts are copied to the end, unsorted.
        """
        return encode_snapshot(self._build_unpacked_part(archived), self._iter_packed_data(self.submissions))

    def _build_unpacked_part(self, archived: Sequence[str]) -> Snapshot:
        assert self.floors == self.heads
        heads = {str(author): head for author, head in self.heads.items()}
        chains = {str(author): chain for author, chain in self._chains.items()}
        compacted = {str(opener): number for opener, number in self._compacted.items()}
        return Snapshot(
            SNAPSHOT_VERSION,
            self.slot,
            heads,
            chains,
            compacted,
            [self._to_stored_fact(key, value) for key, value in sorted(self._snapshot_values.items())],
            list(archived),
        )

    def merge_snapshot(
        self, snapshot: Snapshot, rows: Mapping[str, Sequence[StoredFact]] | None = None
    ) -> tuple[list[FactChange], list[str]]:
        """Merge another replica's snapshot: take the facts of each author for which the snapshot is ahead.

        This ledger is compacted first.

        Args:
            rows: The facts of submissions that the other replica has archived, but that are still in memory here.

        Returns:
            The facts that changed, and the ids of the submissions that were dropped because the other replica has
                dropped them.

        """
        ahead = {Writer(a): head for a, head in snapshot.heads.items() if head > self.heads.get(Writer(a), 0)}
        rows = rows or {}
        facts = [*snapshot.facts, *(fact for name in sorted(rows) for fact in rows[name])]

        # A submission has expired if the other replica had all its parts and no longer holds it.
        known = {parse_submission_id(fact.key) for fact in facts} | set(snapshot.archived)
        dropped = [
            name for name, b in self.submissions.items() if name not in known and self._is_in_snapshot(b, snapshot)
        ]
        self.compact(expired=dropped)

        for opener, number in snapshot.folded.items():
            self._compacted[Writer(opener)] = max(self._compacted.get(Writer(opener), 0), number)
        changes = [change for fact in facts if (change := self._merge_fact(fact, ahead)) is not None]
        self._pack_old_runs()
        self.heads.update(ahead)
        self._chains.update({author: snapshot.chains.get(str(author), b"") for author in ahead})
        self.floors = dict(self.heads)
        self._hash = None
        self._on_advance(self.slot)
        return changes, dropped

    def _is_in_snapshot(self, submission: SubmissionFacts, snapshot: Snapshot) -> bool:
        """Return True if the snapshot includes all parts of the submission that are here."""
        return bool(submission.parts) and all(
            self._recent_parts.get(location.key, self.floors.get(author, 0)) <= snapshot.heads.get(str(author), 0)
            for location in submission.parts.values()
            if (author := model.parse_author(location.key)) is not None
        )

    def _merge_fact(self, fact: StoredFact, ahead: Mapping[Writer, int] | None) -> FactChange | None:
        """Add a fact from a snapshot or the archive. Returns the change, or None if the fact is ignored.

        Args:
            ahead: The authors whose facts are accepted, or None to accept every author.

        """
        author = model.parse_author(fact.key)
        if author is None or (ahead is not None and author not in ahead):
            return None
        if self._has_packed_runs:
            if self._is_packed_fact(fact):
                return None
            self._unpack_run(fact.key)
        if fact.key in self._snapshot_values:
            location = self._locations.get(fact.key)
            if location is None or location.seq >= fact.seq:  # the fact is immutable, or ours is at least as new
                return None

        try:
            decoded = model.decode_fact(fact.key, fact.value, self._check)
            self._index.add(SegmentId(self.slot, author, 0), fact.key, decoded)
        except DECODE_ERRORS:
            return None

        self._keep_stored_fact(fact)
        self._mark_fact_validated(fact.key, fact.value, decoded)
        return fact.key, decoded

    def restore_submission(self, facts: Iterable[StoredFact]) -> list[FactChange]:
        """Put the facts of an archived submission back and return what changed."""
        changes: list[FactChange] = []
        for fact in facts:
            if self._has_packed_runs:
                self._unpack_run(fact.key)
            location = self._locations.get(fact.key)
            if (location and location.seq >= fact.seq) or (fact.key in self._snapshot_values and location is None):
                continue  # memory has a value that is at least as new, or the same immutable fact
            if (change := self._merge_fact(self._apply_overwrites(fact), None)) is not None:
                changes.append(change)
                if fact.key[0] == FactKind.SUBMIT:
                    self._recent_parts[fact.key] = _UNKNOWN_SEQ
            if location is not None:  # the author's next update may refer to the older value
                self._keys_by_entry[location.client, location.clock] = fact.key
        return changes

    def _apply_overwrites(self, fact: StoredFact) -> StoredFact:
        """Return the newest value of an archived fact: its author may have changed it since."""
        while (overwrite := self.unresolved.pop((fact.client, fact.clock), None)) is not None:
            item, seq = overwrite
            fact = StoredFact(fact.key, item.value, fact.client, item.clock, seq)
        return fact

    # ---- reading

    @property
    def hash(self) -> bytes:
        """An 8-byte hash of each author's last sequence number. Replicas with the same envelopes have the same hash."""
        if self._hash is None:
            text = ";".join(f"{author}:{seq}" for author, seq in sorted(self.heads.items()))
            self._hash = hashlib.blake2b(text.encode(), digest_size=8).digest()
        return self._hash

    def hash_content(self) -> bytes:
        """Hash everything that each author ever wrote, compacted or not, to 16 bytes. For consistency checks
        between replicas.
        """
        digest = hashlib.blake2b(digest_size=16)
        for author in sorted(self.heads):
            digest.update(f"{author}:{self.heads[author]}".encode() + self._chains.get(author, b""))
        return digest.digest()

    def iter_facts(self) -> Iterable[StoredFact]:
        """Yield every fact in memory, with its newest value."""
        unpacked = (self._to_stored_fact(key, value) for key, value in self._iter_current_facts())
        return itertools.chain(unpacked, self._iter_packed_facts(self.submissions))

    def is_fact_summarized(self, key: str) -> bool:
        """Check whether a summary of old runs has replaced this fact, so that it no longer counts."""
        return self._index.is_fact_summarized(key)

    def get_spec(self, submission: str, index: int) -> bytes:
        """Return the canonical spec with which a task was submitted. Raises KeyError for an unknown task.

        Returns `facts.LOST_SPEC` if a faulty node has overwritten the spec.
        """
        for start in sorted(self.submissions[submission].parts, reverse=True):
            if start <= index:
                specs = self.get_part_specs(submission, start)
                if index < start + len(specs):
                    return specs[index - start]
        if index not in self.submissions[submission].present:
            raise KeyError(index)
        return model.LOST_SPEC

    def get_specs(self, submission: str, indices: Sequence[int]) -> list[bytes]:
        """Return the canonical specs with which several tasks of one submission were submitted."""
        if self.submissions[submission].parts.keys() == {0}:
            specs = self.get_part_specs(submission, 0)
            if max(indices) < len(specs):
                return [specs[index] for index in indices]
        return [self.get_spec(submission, index) for index in indices]

    def get_part_specs(self, submission: str, start: int) -> list[bytes]:
        """Return the encoded specs in one `SubmitPart`, a fact that holds some consecutive tasks of a submission.

        `start` is the index of the part's first task within the submission. The last result is cached.
        """
        _, _, key, segment = self.submissions[submission].parts[start]
        if (specs := self._spec_cache.get(key)) is None:
            stored_segment = self._segments.get(segment)
            value = (stored_segment and stored_segment.document.get(key)) or self._snapshot_values[key]
            # A value that has not changed since it was validated is not checked again.
            check = model.skip_validation if self._validated.get(key) == hash(value) else self._check
            specs = decode_specs(key, value, check)
            self._spec_cache = {key: specs}
        return specs

    def clear_spec_cache(self) -> None:
        """Free the cached specs. Call it if they will not be needed soon."""
        self._spec_cache = {}

    def get_claim(self) -> Token:
        """Return the largest claim to be this slot's steward. `(0, "", 0)` if there is none."""
        return self._index.claim


def remove_erased_records(key: str, value: bytes, erased: AbstractSet[tuple[int, str]]) -> bytes:
    """Return an encoded list of dead letters, or a command to replay them, without the records that were erased.

    No node may change another node's fact. So an erasure is a fact of its own, and each replica empties the dead
    letters when it compacts. Replicas stay comparable, because their digests cover envelopes, not values.

    Args:
        erased: The task index and the id of each erased dead letter.

    """
    try:
        fact = model.decode_fact(key, value)
        if isinstance(fact, LetterList):
            index = int(key.split("|")[2])
            fact.letters[:] = [
                replace(letter, record=None, reason="", position=None, types="")
                if (index, letter.id) in erased
                else letter
                for letter in fact.letters
            ]
        else:  # a command, which may be a request to replay dead letters
            for letter in fact.arguments.get("letters", ()):
                if (fact.indices[0], letter["id"]) in erased:
                    letter["record"] = None
    except (*DECODE_ERRORS, KeyError, TypeError):
        return value
    return model.encode_fact(fact)
