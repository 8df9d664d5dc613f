"""Finds the facts about a submission, a task or a run."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

import msgspec
from pyroaring import BitMap

from sharding.ownership import NO_TOKEN, Token
from state import facts, merge, summaries
from state.entries import BulkCommand, BulkOutcome, RunFacts, RunHistory, SubmissionFacts, TaskFacts
from state.envelope import SegmentId, Writer, get_writer_boot, get_writer_node
from state.facts import (
    MAX_INDEX,
    RESTARTED,
    RUN_KINDS,
    TASK_HISTORY_KINDS,
    ClearedLetters,
    CommandFact,
    FactFragment,
    FactKind,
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
from state.snapshot import StoredFact, pack_facts, unpack_facts

DECODE_ERRORS = (msgspec.DecodeError, ValueError, IndexError, OverflowError, RecursionError)
"""Errors that a malformed key or value can raise. No correct node writes such a fact, and it is skipped."""
_NO_RUNS = RunHistory()


def decode_specs(key: str, value: bytes, check: facts.FactValidator) -> list[bytes]:
    """Return the specs in an encoded `SubmitPart`. The list is empty if a faulty author has overwritten the fact."""
    try:
        fact = facts.decode_fact(key, value, check)
    except DECODE_ERRORS:
        return []
    return fact.specs if isinstance(fact, SubmitPart) else []


@dataclass(frozen=True, slots=True, eq=False)
class PackedRun:
    """An old run that is kept encoded, which takes a fraction of the memory. It is the only copy of the run's facts.

    Attributes:
        data: The facts, as `pack_facts` has encoded them.
        shard_count: The number of the run's shards that have ended.

    """

    data: bytes
    shard_count: int

    def decode_run(self) -> RunFacts:
        return _decode_run(unpack_facts(self.data), {})

    def decode_run_facts(self) -> dict[Writer, RunFact]:
        states = (fact for fact in unpack_facts(self.data) if fact.key[0] == FactKind.RUN)
        return _decode_run(states, {}).facts


class FactIndex:
    """Groups the facts of one slot by submission, task and run. Adding a fact twice does no harm.

    Attributes:
        submissions: The facts of each submission, by its id.
        claim: The largest claim to be the slot's steward.

    """

    def __init__(self) -> None:
        self.submissions: dict[str, SubmissionFacts] = {}
        self.claim: Token = NO_TOKEN
        self.fragments: dict[str, dict[int, bytes]] = {}
        """Fragments that wait for the rest of their fact."""
        self.added_runs = 0
        """Counts the runs that have followed another run of their task. The ledger resets it when it packs runs."""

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
        """Add a fact about one task.

        Args:
            parts: The fact's key, split into kind, submission, index, run, author and the rest.

        """
        kind = parts[0]
        name = parts[3]
        author = Writer(parts[4])
        if task.summaries and summaries.is_fact_summarized(task.summaries, kind, name, author):
            return

        if isinstance(fact, FactFragment) and kind == FactKind.SUMMARY_FRAGMENT:
            if summary := assemble_fragments(self.fragments, "|".join(parts), fact, PrunedRunsSummary):
                _prune_packed_runs(task, summary)
                summaries.add_summary(task, summary)
        elif isinstance(fact, ClearedLetters) and fact.erased:
            task.erased |= set(fact.ids)
            if not summaries.is_run_pruned(task.summaries, name):
                task.runs.open_run(name).writers.setdefault(author, [])
        elif not (task.summaries and summaries.is_fact_summarized(task.summaries, FactKind.RUN, name, author)):
            # The usual case: the run has not been pruned.
            self._update_run(task.runs, parts, fact)
        elif isinstance(fact, LetterList):  # dead letters outlive their pruned run
            _add_letters(task.old_letters.setdefault((name, author), {}), fact)

    def _update_run(self, runs: RunHistory, parts: list[str], fact: facts.Fact) -> None:
        name = parts[3]
        if runs.newest and name > runs.newest:
            self.added_runs += 1
        run = runs.open_run(name)
        if isinstance(fact, RunFact):
            runs.add_times(fact)
            if fact.origin > name:
                runs.has_early_retry = True
            if name != runs.newest or (run.facts and _has_ended(run)):
                runs.late_changes += 1
        _add_run_fact(run, parts, fact, self.fragments)
        if _is_settled(run):
            runs.settle(name)

    def locate_run(self, key: str) -> tuple[RunHistory, str]:
        """Return the run history and the run id to which a fact's key refers.

        Returns an empty history and "" if the fact is not about a run, or if its task is unknown.
        """
        if key[:1] not in RUN_KINDS:
            return _NO_RUNS, ""
        try:
            _, submission, index, name, _ = key.split("|", 4)
            return self.submissions[submission].tasks[int(index)].runs, name
        except (KeyError, ValueError):
            return _NO_RUNS, ""

    def unpack_run(self, runs: RunHistory, name: str) -> list[StoredFact]:
        """Replace a `PackedRun` by its decoded form, so that it can change.

        Returns its encoded facts, which the caller must store again. The list is empty if the run was not packed.
        """
        if (packed := runs.find_packed(name)) is None:
            return []
        stored = unpack_facts(packed.data)
        runs.replace_form(name, _decode_run(stored, self.fragments))
        return stored

    def is_fact_summarized(self, key: str) -> bool:
        """Check whether a summary has replaced this fact."""
        try:
            kind, submission, index, name, author, *_ = key.split("|")
            task_summaries = self.submissions[submission].tasks[int(index)].summaries
            return kind in TASK_HISTORY_KINDS and summaries.is_fact_summarized(task_summaries, kind, name, author)
        except (KeyError, ValueError):
            return False


def _add_run_fact(run: RunFacts, parts: list[str], fact: facts.Fact, fragments: dict[str, dict[int, bytes]]) -> None:
    """Add a fact to a run. A state, a plan or a progress report replaces the earlier one of the same author."""
    author = Writer(parts[4])
    letter_ids = run.writers.setdefault(author, [])

    if isinstance(fact, RunFact):
        run.facts[author] = fact
    elif isinstance(fact, RunPlan):
        run.plans[author] = fact
    elif isinstance(fact, FactFragment):
        if plan := assemble_fragments(fragments, "|".join(parts), fact, RunPlan):
            run.plans[author] = plan
    elif isinstance(fact, RunProgress):
        run.live[author] = fact
    elif isinstance(fact, FinishedShards):
        for ended in fact.shards:
            known = run.ended.get(ended.key)
            run.ended[ended.key] = ended if known is None else merge.pick_shard_outcome(known, ended)
    elif isinstance(fact, LetterList):
        letter_ids += [letter.id for letter in fact.letters]
        _add_letters(run.letters, fact)
    elif isinstance(fact, ClearedLetters):
        run.cleared.update(fact.ids)


def _has_ended(run: RunFacts) -> bool:
    fact = merge.pick_run_fact(run.facts)
    return fact is not None and fact.state in merge.TERMINAL


def _is_settled(run: RunFacts) -> bool:
    """Check whether a run needs no more attention: it has ended, was not restarted, and involves no dead letters."""
    if run.letters or run.cleared or not _has_ended(run):
        return False
    return all(fact.error_code != RESTARTED for fact in run.facts.values())


def pack_run(runs: RunHistory, name: str, stored: Collection[StoredFact]) -> None:
    """Replace a decoded run by a `PackedRun` of its encoded facts, to save memory.

    The index must have accepted all these facts, because they are later decoded without validation.
    """
    runs.replace_form(name, PackedRun(pack_facts(stored), runs.count_ended_shards(name)))


def _decode_run(stored: Iterable[StoredFact], fragments: dict[str, dict[int, bytes]]) -> RunFacts:
    run = RunFacts()
    for fact in stored:
        _add_run_fact(run, fact.key.split("|"), facts.decode_checked_fact(fact.key, fact.value), fragments)
    return run


def _prune_packed_runs(task: TaskFacts, summary: PrunedRunsSummary) -> None:
    """Drop the facts of packed runs that the summary replaces."""
    for name in summaries.list_covered_runs(task, summary):
        if (packed := task.runs.find_packed(name)) is None:
            continue
        stored = unpack_facts(packed.data)
        kept = [
            fact
            for fact in stored
            if not summaries.is_fact_summarized([summary], FactKind.RUN, name, fact.key.split("|")[4])
        ]
        if not kept:
            task.runs.remove(name)
        elif len(kept) < len(stored):  # the summary did not know all its writers, and the others may not have ended it
            pack_run(task.runs, name, kept)
            task.runs.unsettle(name)


def _add_bulk_command(submission: SubmissionFacts, command: BulkCommand) -> None:
    submission.bulk_commands += (command,)
    submission.bulk_state = merge.merge_bulk_commands(submission.bulk_commands)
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
