"""Finds the facts about a submission, a task or a run."""

from collections.abc import Iterable

import msgspec
from pyroaring import BitMap

from sharding.ownership import NO_TOKEN, Token
from state import facts, summaries
from state.entries import BulkCommand, BulkOutcome, RunFacts, SubmissionFacts, TaskFacts
from state.envelope import SegmentId, Writer, get_writer_boot, get_writer_node
from state.facts import (
    MAX_INDEX,
    ClearedLetters,
    CommandFact,
    FactFragment,
    FinishedShards,
    LetterFact,
    LetterList,
    Outcomes,
    PrunedRunsSummary,
    RunFact,
    RunPlan,
    RunProgress,
    StewardClaim,
    SubmitPart,
    assemble_fragments,
)
from state.merge import merge_bulk_commands, pick_shard_outcome

DECODE_ERRORS = (msgspec.DecodeError, ValueError, IndexError, OverflowError, RecursionError)
"""Errors that a malformed key or value can raise. No correct node writes such a fact, and it is skipped."""


def decode_specs(key: str, value: bytes, check: facts.FactValidator) -> list[bytes]:
    """Return the specs in a part. Empty if its author overwrote it with something else."""
    try:
        fact = facts.decode_fact(key, value, check)
    except DECODE_ERRORS:
        return []
    return fact.specs if isinstance(fact, SubmitPart) else []


class FactIndex:
    """Groups the facts of one slot by submission, task and run. Adding a fact twice does no harm.

    submissions: by name. claim: the largest claim to be the slot's steward.
    """

    def __init__(self) -> None:
        self.submissions: dict[str, SubmissionFacts] = {}
        self.claim: Token = NO_TOKEN
        self.fragments: dict[str, dict[int, bytes]] = {}
        """Fragments that wait for the rest of their fact."""

    def add(self, segment: SegmentId, key: str, fact: facts.Fact) -> None:
        parts = key.split("|")
        if isinstance(fact, StewardClaim):
            author = Writer(parts[1])
            self.claim = max(self.claim, (fact.epoch, get_writer_node(author), get_writer_boot(author)))
        elif isinstance(fact, SubmitPart):
            self._add_part(segment, key, parts[1], fact)
        else:
            # A fact of another author may arrive before the submission's first part.
            if parts[1] not in self.submissions:
                self.submissions[parts[1]] = SubmissionFacts(segment)
            self._add_submission_fact(self.submissions[parts[1]], parts, fact)

    def _add_part(self, segment: SegmentId, key: str, name: str, part: SubmitPart) -> None:
        if not 0 <= part.start <= MAX_INDEX - len(part.specs):
            raise ValueError(f"tasks from {part.start} on; the last one may be {MAX_INDEX}")
        if name not in self.submissions:
            self.submissions[name] = SubmissionFacts(segment)
        self.submissions[name].add_part(segment, key, part)

    def _add_submission_fact(self, submission: SubmissionFacts, parts: list[str], fact: facts.Fact) -> None:
        if isinstance(fact, Outcomes):
            for group in fact.groups:
                outcome = BulkOutcome(fact.at_ms, group, BitMap.deserialize(group.bits))
                submission.outcomes.append(outcome)
                submission.done |= outcome.bits
            if fact.findings:
                submission.findings += tuple((BitMap.deserialize(group.bits), group) for group in fact.findings)
            return
        if isinstance(fact, CommandFact):
            if fact.bits:
                _add_bulk_command(submission, BulkCommand(fact, BitMap.deserialize(fact.bits)))
            submission.command_names.add(parts[2])
            if fact.arguments.get("whole_batch"):
                submission.batch_cancelled_ms = max(submission.batch_cancelled_ms, fact.at_ms)
            for index in fact.indices:
                submission.ensure_task(index).commands.append(fact)
            return

        # All other facts are about one task of the submission.
        index = int(parts[2])
        if not 0 <= index <= MAX_INDEX:
            raise ValueError(f"task {index}; the last one may be {MAX_INDEX}")
        self._add_task_fact(submission.ensure_task(index), parts, fact)

    def _add_task_fact(self, task: TaskFacts, parts: list[str], fact: facts.Fact) -> None:
        """Add a fact about one task. `parts`: its key, split into kind, submission, index, run, author and the rest."""
        kind = parts[0]
        name = parts[3]
        author = Writer(parts[4])
        if task.summaries and summaries.is_fact_summarized(task.summaries, kind, name, author):
            return

        # Kinds of keys, as listed in `state.facts`: "s" is a fragment of a summary, and "r" the state of a run.
        if isinstance(fact, FactFragment) and kind == "s":
            if summary := assemble_fragments(self.fragments, "|".join(parts), fact, PrunedRunsSummary):
                summaries.add_summary(task, summary)
        elif isinstance(fact, ClearedLetters) and fact.erased:
            task.erased |= set(fact.ids)
            if not summaries.is_run_pruned(task.summaries, name):
                task.ensure_run(name).writers.setdefault(author, [])
        elif not (task.summaries and summaries.is_fact_summarized(task.summaries, "r", name, author)):
            # The usual case: the run has not been pruned.
            self._add_run_fact(task.ensure_run(name), parts, fact)
        elif isinstance(fact, LetterList):  # dead letters outlive their pruned run
            _add_letters(task.old_letters.setdefault((name, author), {}), fact)

    def _add_run_fact(self, run: RunFacts, parts: list[str], fact: facts.Fact) -> None:
        """Add a fact about one run. Of a kind that may be overwritten, it replaces its author's earlier value."""
        author = Writer(parts[4])
        letter_ids = run.writers.setdefault(author, [])

        if isinstance(fact, RunFact):
            run.facts[author] = fact
        elif isinstance(fact, RunPlan):
            run.plans[author] = fact
        elif isinstance(fact, FactFragment):
            if plan := assemble_fragments(self.fragments, "|".join(parts), fact, RunPlan):
                run.plans[author] = plan
        elif isinstance(fact, RunProgress):
            run.live[author] = fact
        elif isinstance(fact, FinishedShards):
            for ended in fact.shards:
                known = run.ended.get(ended.key)
                run.ended[ended.key] = ended if known is None else pick_shard_outcome(known, ended)
        elif isinstance(fact, LetterList):
            letter_ids += [letter.id for letter in fact.letters]
            _add_letters(run.letters, fact)
        elif isinstance(fact, ClearedLetters):
            run.cleared.update(fact.ids)

    def is_fact_summarized(self, key: str) -> bool:
        """Check whether a summary has replaced this fact."""
        try:
            kind, submission, index, name, author, *_ = key.split("|")
            task_summaries = self.submissions[submission].tasks[int(index)].summaries
            return kind in "rpzqdlxs" and summaries.is_fact_summarized(task_summaries, kind, name, author)
        except (KeyError, ValueError):
            return False


def _add_bulk_command(submission: SubmissionFacts, command: BulkCommand) -> None:
    submission.bulk_commands += (command,)
    submission.bulk_state = merge_bulk_commands(submission.bulk_commands)
    for index, task in submission.tasks.items():
        if index in command.bits:
            task.commands.append(command.fact)


def _add_letters(letters: dict[str, LetterFact], fact: LetterList) -> None:
    for letter in fact.letters:
        known = letters.get(letter.id)
        if known is None or _letter_sort_key(known) < _letter_sort_key(letter):
            letters[letter.id] = letter


def _letter_sort_key(letter: LetterFact) -> tuple[int, bytes]:
    """Rank the later dead letter higher. Within a millisecond the encoded bytes decide, so all replicas agree."""
    return letter.at_ms, msgspec.msgpack.encode(letter)


def list_affected_indexes(key: str, fact: object) -> Iterable[int]:
    """Return the indexes of the tasks that a fact is about."""
    match fact:
        case SubmitPart():
            return range(fact.start, fact.start + len(fact.specs))
        case Outcomes():
            return BitMap().union(*(BitMap.deserialize(group.bits) for group in fact.groups))
        case CommandFact():
            return BitMap.deserialize(fact.bits) if fact.bits else fact.indices
    return [int(key.split("|")[2])]
