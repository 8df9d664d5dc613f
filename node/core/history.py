"""The history of a submission: all facts about its tasks, outside of a mesh. A restore and a move bring it into one.

A node may write only keys with its own name, and the tokens of one mesh mean nothing in another. So
`SubmissionHistory.rewrite_facts` keeps the facts that count by the rules of `state.merge`, under one writer and with
the smallest token. The ids of tasks and runs stay. Therefore the sinks recognise them, and an interrupted run continues
from its last commit.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import TypeVar

from msgspec.structs import replace

from node.core.scheduling.task import LiveTask
from node.core.user_facts import FactWrite
from node.spec.edits import apply_spec_changes
from node.spec.effective import validate_fact
from sharding.ids import TaskId
from sharding.ownership import NO_TOKEN
from state import facts as model
from state import merge
from state.entries import RunFacts
from state.envelope import Writer
from state.facts import (
    DEAD_LETTER_KINDS,
    Fact,
    FactKind,
    FinishedShards,
    RunProgress,
    SubmitPart,
    build_plan_facts,
    split_into_fragments,
)
from state.ledger import Ledger
from state.snapshot import StoredFact, parse_submission_id
from state.summaries import ALL_WRITERS, is_run_pruned

MAX_SHARDS_PER_FACT = 200
"""Finished shards per fact. With their positions and errors they stay far below the 1 MiB of an envelope."""

FencedFact = TypeVar("FencedFact", model.RunFact, model.RunPlan, model.ShardProgress, model.EndedShard)


class SubmissionHistory:
    """The facts of one submission, in a ledger of their own. Facts that cannot be read are left out.

    Raises ValueError if the facts lack a task of the submission.
    """

    def __init__(self, slot: int, submission_id: str, facts: Iterable[StoredFact]) -> None:
        self.id = TaskId(slot, submission_id, 0)
        self.ledger = Ledger(slot, lambda: 1, validate_fact)
        self.ledger.restore_submission(fact for fact in facts if parse_submission_id(fact.key) == submission_id)
        submission = self.ledger.submissions.get(submission_id)
        if submission is None or 0 not in submission.present or len(submission.present) < submission.count:
            raise ValueError("the submit of the task is missing")
        self.submission = submission

    def build_task(self, index: int = 0) -> LiveTask:
        desired = merge.merge_commands(self.submission.list_commands(index))
        spec = apply_spec_changes(self.ledger.get_spec(self.id.submission, index), desired)
        return LiveTask(self.id._replace(task_index=index), self.submission, spec, desired)

    def count_tasks(self) -> int:
        """Count the tasks that are not deleted."""
        tasks = self.submission.tasks
        deleted = sum(merge.merge_commands(task.commands).deleted for task in tasks.values())
        deleted += sum(index not in tasks for index in self.submission.bulk_state.deleted)
        return self.submission.count - deleted

    def list_unfinished_tasks(self) -> list[LiveTask]:
        """Return the tasks that have a run to do, now or by their schedule."""
        submission = self.submission
        tasks = (
            self.build_task(index)
            for index in submission.present
            if index in submission.tasks or index not in submission.done
        )
        kept = (task for task in tasks if not task.desired.deleted)
        return [task for task in kept if task.recurring or task.find_next_request()]

    def has_same_submit(self, other: "SubmissionHistory") -> bool:
        """Check whether both histories began with the same submit. Otherwise their tasks only share a name."""
        return (self.submission.key, self.submission.created_ms) == (other.submission.key, other.submission.created_ms)

    def is_superset(self, other: "SubmissionHistory") -> bool:
        """Check whether this history has all runs of the other, and all its user requests."""
        tasks = self.submission.tasks
        missing = other.collect_run_ids() - self.collect_run_ids()
        pruned = all(index in tasks and is_run_pruned(tasks[index].summaries, run) for index, run in missing)
        return (
            self.has_same_submit(other) and other.submission.command_names <= self.submission.command_names and pruned
        )

    def generalize_summaries(self) -> None:
        """Make the summaries of pruned runs cover the facts of all writers.

        Another mesh stores the same runs under other writers, and they must count as pruned there too.
        """
        for task in self.submission.tasks.values():
            late = [name for name in sorted(task.runs) if is_run_pruned(task.summaries, name)]
            task.summaries = tuple(
                replace(summary, through={**summary.through, ALL_WRITERS: summary.last}, unfinished=late)
                for summary in task.summaries
            )

    def collect_run_ids(self) -> set[tuple[int, str]]:
        return {(index, run) for index, task in self.submission.tasks.items() for run in task.runs}

    def rewrite_facts(self, writer: Writer, *, origin: str, roots: Mapping[str, str]) -> Iterator[FactWrite]:
        """Yield the facts under keys that this writer may write.

        `origin` and `roots` replace the home node and the folders in each `SubmitPart`.
        """
        for stored in self.ledger.iter_facts():
            kind, _, *key_parts = stored.key.split("|")
            fact = model.decode_fact(stored.key, stored.value)
            if isinstance(fact, SubmitPart):
                # Several nodes may have accepted a submit under the same name. Keep only the one that counts.
                if self.submission.parts[fact.start].key == stored.key:
                    yield self._build_write(replace(fact, origin=origin, roots=dict(roots)), kind, fact.start, writer)
            elif kind == FactKind.COMMAND:
                yield self._build_write(fact, kind, key_parts[0], writer, _hash_fact(fact))
            elif kind == FactKind.OUTCOMES:
                yield self._build_write(fact, kind, writer, _hash_fact(fact))
            elif kind in DEAD_LETTER_KINDS:
                yield self._build_write(fact, kind, *key_parts[:2], writer, _hash_fact(fact))

        for index, task in self.submission.tasks.items():
            for summary in task.summaries:
                key = model.make_fact_key(FactKind.SUMMARY_FRAGMENT, self.id.submission, index, summary.name, writer)
                yield from ((self.id.submission, *fragment) for fragment in split_into_fragments(key, summary))
            for name, run in task.runs.items():
                yield from self._rewrite_run(run, index, name, writer)

    def _rewrite_run(self, run: RunFacts, *key_parts: object) -> Iterator[FactWrite]:
        if known := merge.pick_run_fact(run.facts):
            yield self._build_write(_clear_token(known), FactKind.RUN, *key_parts)
        if plan := merge.pick_plan(run):
            for key, fact in build_plan_facts(_clear_token(plan), self.id.submission, *key_parts):
                yield self.id.submission, key, fact
        if running := merge.merge_live_shards(run):
            yield self._build_write(
                RunProgress({key: _clear_token(live) for key, live in running.items()}), FactKind.PROGRESS, *key_parts
            )
        ends = [_clear_token(end) for end in run.ended.values()]
        for start in range(0, len(ends), MAX_SHARDS_PER_FACT):
            finished = FinishedShards(ends[start : start + MAX_SHARDS_PER_FACT])
            yield self._build_write(finished, FactKind.FINISHED_SHARDS, *key_parts, _hash_fact(finished))

    def _build_write(self, fact: Fact, kind: str, *key_parts: object) -> FactWrite:
        return self.id.submission, model.make_fact_key(kind, self.id.submission, *key_parts), fact


def _clear_token(fact: FencedFact) -> FencedFact:
    return replace(fact, token=NO_TOKEN)


def _hash_fact(fact: Fact) -> str:
    """Return the hash that ends the key of an immutable fact, so that equal facts get the same key."""
    return hashlib.blake2b(model.encode_fact(fact), digest_size=8).hexdigest()
