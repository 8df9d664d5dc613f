"""Finds the facts about a batch, a task or a run."""

import msgspec

from sharding.ownership import NO_TOKEN, Token
from state import facts, summaries
from state.entries import Batch, Outcome, RunFacts, TaskFacts
from state.envelope import SegmentId, Writer, writer_boot, writer_node
from state.facts import (
    MAX_INDEX,
    Cleared,
    CommandFact,
    Finished,
    Letter,
    Letters,
    Outcomes,
    Part,
    Piece,
    Plan,
    Progress,
    RunFact,
    StewardClaim,
    Summary,
    assemble_pieces,
)
from state.merge import better_end

UNREADABLE = (msgspec.DecodeError, ValueError, IndexError, OverflowError, RecursionError)
"""Errors that a malformed key or value can raise. No correct node writes such a fact, and it is skipped."""


def specs_in(key: str, value: bytes, check: facts.Check) -> list[bytes]:
    """The specs in a part. Empty if its author overwrote it with something else."""
    try:
        fact = facts.decode(key, value, check)
    except UNREADABLE:
        return []
    return fact.specs if isinstance(fact, Part) else []


class Index:
    """batches: by name. claim: the largest claim to be the slot's steward. Adding a fact twice does no harm."""

    def __init__(self) -> None:
        self.batches: dict[str, Batch] = {}
        self.claim: Token = NO_TOKEN
        self.pieces: dict[str, dict[int, bytes]] = {}
        """Pieces that wait for the rest of their fact."""

    def add(self, segment: SegmentId, key: str, fact: facts.Fact) -> None:
        parts = key.split("|")
        if isinstance(fact, StewardClaim):
            author = Writer(parts[1])
            self.claim = max(self.claim, (fact.epoch, writer_node(author), writer_boot(author)))
        elif isinstance(fact, Part):
            self._part(segment, key, parts[1], fact)
        else:
            batch = self.batches.get(parts[1])
            if batch is None:
                # A fact may arrive before the part that it is about, because another author wrote it.
                batch = self.batches[parts[1]] = Batch(segment, _UNKNOWN)
            self._fact(batch, parts, fact)

    def _part(self, segment: SegmentId, key: str, name: str, part: Part) -> None:
        if not 0 <= part.start <= MAX_INDEX - len(part.specs):
            raise ValueError(f"tasks from {part.start} on; the last one may be {MAX_INDEX}")
        batch = self.batches.get(name)
        if batch is None:
            batch = self.batches[name] = Batch(segment, part)
        elif not batch.parts:
            placeholder, batch = batch, Batch(segment, part)
            batch.done, batch.outcomes, batch.tasks = (
                placeholder.done,
                placeholder.outcomes,
                placeholder.tasks,
            )
            batch.heard = placeholder.heard
            self.batches[name] = batch
        batch.add_part(segment, key, part)

    def _fact(self, batch: Batch, parts: list[str], fact: facts.Fact) -> None:
        if isinstance(fact, Outcomes):
            for group in fact.groups:
                outcome = Outcome(fact.at_ms, group)
                batch.outcomes.append(outcome)
                batch.done |= outcome.bits
            return
        if isinstance(fact, CommandFact):
            batch.heard.add(parts[2])
            for index in fact.indices:
                batch.task(index).commands.append(fact)
            return
        index = int(parts[2])
        if not 0 <= index <= MAX_INDEX:
            raise ValueError(f"task {index}; the last one may be {MAX_INDEX}")
        self._of_task(batch.task(index), parts, fact)

    def _of_task(self, task: TaskFacts, parts: list[str], fact: facts.Fact) -> None:
        kind, name, author = parts[0], parts[3], Writer(parts[4])
        if task.summaries and summaries.replaced(task.summaries, kind, name, author):
            return
        if isinstance(fact, Piece) and kind == "s":
            if summary := assemble_pieces(self.pieces, "|".join(parts), fact, Summary):
                summaries.add(task, summary)
        elif isinstance(fact, Cleared) and fact.erased:
            task.erased |= set(fact.ids)
            if not summaries.is_past(task.summaries, name):
                task.run(name).writers.setdefault(author, [])
        elif not (task.summaries and summaries.replaced(task.summaries, "r", name, author)):
            self._of_run(task.run(name), parts, fact)
        elif isinstance(fact, Letters):
            _add_letters(task.old_letters.setdefault((name, author), {}), fact)

    def _of_run(self, run: RunFacts, parts: list[str], fact: facts.Fact) -> None:
        author = Writer(parts[4])
        letters = run.writers.setdefault(author, [])
        if isinstance(fact, RunFact):
            run.facts[author] = fact
        elif isinstance(fact, Plan):
            run.plans[author] = fact
        elif isinstance(fact, Piece):
            if plan := assemble_pieces(self.pieces, "|".join(parts), fact, Plan):
                run.plans[author] = plan
        elif isinstance(fact, Progress):
            run.live[author] = fact
        elif isinstance(fact, Finished):
            for ended in fact.shards:
                known = run.ended.get(ended.key)
                run.ended[ended.key] = ended if known is None else better_end(known, ended)
        elif isinstance(fact, Letters):
            letters += [letter.id for letter in fact.letters]
            _add_letters(run.letters, fact)
        elif isinstance(fact, Cleared):
            run.cleared.update(fact.ids)

    def replaced(self, key: str) -> bool:
        """Whether a summary has taken the place of this fact."""
        try:
            kind, batch, index, name, author, *_ = key.split("|")
            known = self.batches[batch].tasks[int(index)].summaries
            return kind in "rpzqdlxs" and summaries.replaced(known, kind, name, author)
        except (KeyError, ValueError):
            return False


def _add_letters(letters: dict[str, Letter], fact: Letters) -> None:
    for letter in fact.letters:
        known = letters.get(letter.id)
        if known is None or _letter_order(known) < _letter_order(letter):
            letters[letter.id] = letter


def _letter_order(letter: Letter) -> tuple[int, bytes]:
    """The later dead letter wins. Within one millisecond the encoded bytes decide, so that all replicas agree."""
    return letter.at_ms, msgspec.msgpack.encode(letter)


_UNKNOWN = Part(tenant="", key="", created_ms=1 << 62, start=0, count=0, specs=[], origin="")
