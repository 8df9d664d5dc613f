"""Computes the state of a task from all facts about it. The order in which the facts arrived does not matter.

Rules:

- Run: a terminal state is final, succeeded > partial > cancelled > failed. Otherwise the larger token wins.
- Cancel: it ends every run that was requested up to the revision of the cancel, and no later fact of a user
  undoes it. Only the restore of a deleted task does.
- Edits: if some were concurrent, `node.spec.edits` merges them part by part.
- Bulk failure: it ends the first run until a later requeue. Any record of that run wins over it.
- Other commands: the latest by (revision, time, kind) wins.
- Plan: the one with the lowest token counts.
- Shard: if it ended for one steward, it has ended for all. If it has two outcomes, the better one counts.
"""

import functools
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from operator import attrgetter
from typing import Any, TypeVar

import msgspec
from pyroaring import BitMap

from collect_node._plugin.final_state import read_final_state
from state.commands import (
    AbandonRun,
    Cancel,
    ChangeLimits,
    ChangeRetryPolicy,
    Command,
    Delete,
    Edit,
    FailWaiting,
    Home,
    MarkNormal,
    MarkUnusual,
    NoteDuplicate,
    Pause,
    ReplaceSpec,
    ReplayLetters,
    Requeue,
    Resume,
    RetryRun,
    RunCommand,
    SetHome,
    SetPriority,
    StartRun,
    Undelete,
    decode_command,
)
from state.entries import BulkCommand, BulkFailure, BulkState, RunFacts, SubmissionFacts, TaskFacts
from state.facts import (
    FIRST_RUN,
    AwaitedTaskBatch,
    CarriedState,
    CommandFact,
    EndedShard,
    Fields,
    LetterFact,
    PrunedRunsSummary,
    RunFact,
    RunPlan,
    ShardProgress,
    StreamState,
    Totals,
    merge_fields,
    split_shard_key,
)

TAKEOVER = "takeover"
"""The word that marks the id of a run with which a task continues a `collect copy`."""
TERMINAL = frozenset({"succeeded", "partial", "cancelled", "failed"})
_FINALITY = {"running": 0, "failed": 1, "cancelled": 2, "partial": 3, "succeeded": 4}
MAX_CACHED_FOLDS = 24
"""How many results of `fold_runs` are cached for one task.

An ordinary task needs fewer than ten. Each edit and retry leaves a few that are no longer used.
"""

Value = TypeVar("Value")
RunState = TypeVar("RunState", CarriedState, StreamState)


class RunRequest(msgspec.Struct, frozen=True):
    """A run that a user asked for: by submitting, submitting again, retrying, or replaying dead letters.

    The fields from `origin` on are copied from the command; see `StartRun`, `RetryRun` and `ReplayLetters`.

    Attributes:
        run: The id of the run.
        revision: The revision of the command, or 0 for the first submit.
        at_ms: When the run was requested.
        kind: The kind of the command: "run", "retry" or "letters".
        due_ms: The past time that the run is for, if the user has named one.

    """

    run: str
    revision: int
    at_ms: int
    kind: str
    origin: str = ""
    letters: list[dict[str, Any]] = []
    force: bool = False
    accept_sink: bool = False
    refreshes: int | None = None
    streams: tuple[str, ...] = ()
    accepted: Fields = {}
    targets: tuple[str, ...] = ()
    refreshes_targets: bool = False
    reloads_targets: bool = False
    may_take_over: bool = False
    awaited: AwaitedTaskBatch | None = None
    due_ms: int | None = None

    @property
    def is_from_submit(self) -> bool:
        """Whether the first or a later submit has asked for the run, or for the run whose place it takes."""
        return "-submit" in self.run


class EditRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One edit of a task's definition, with all that is needed to merge it with concurrent edits.

    Attributes:
        kind: The kind of the command that made the edit.
        data: The new spec. For an edit of the priority, limits or retry policy, the new value as MessagePack.
        base: The spec that the edit's author saw.
        is_concurrent: Whether the author was unaware of an edit that comes before this one.
        starts_over: Whether the edit begins a new generation of the task.
        missed_start_over: Whether the author was unaware of an edit that started the task over.

    """

    kind: str
    data: bytes
    base: bytes
    at_ms: int
    is_concurrent: bool
    starts_over: bool
    missed_start_over: bool


class DesiredState(msgspec.Struct, frozen=True, kw_only=True):
    """The state that the user wants for a task: the result of all commands."""

    revision: int = 0
    updated_ms: int = 0
    paused: bool = False
    paused_by: str = ""
    paused_with_tenant: bool = False
    """Whether the task is `paused` only because its tenant is. `apply_tenant_pause` sets this, and no command does."""
    quarantine: str = ""
    """Why the steward has paused the task; "" if it is not quarantined."""
    superseded_by: str = ""
    """If this task is paused because a task in another region has the same name, the id of that task."""
    noted_duplicates: frozenset[str] = frozenset()
    """The ids of the tasks in other regions that had the same name, and that this task has superseded."""
    duplicates: frozenset[str] = frozenset()
    """The ids of the tasks of the same name that this task has superseded since a user last edited it."""
    cancelled_at: int = -1
    """The revision of the last cancel or deletion, or -1. All runs that were requested up to it are cancelled."""
    deleted: bool = False
    priority: int | None = None
    limits: dict[str, Any] | None = None
    retry: dict[str, Any] | None = None
    spec: bytes | None = None
    """The spec of the last edit. It counts only if `concurrent_edits` is empty."""
    edit_count: int = 0
    concurrent_edits: tuple[EditRecord, ...] = ()
    """The edits that must be merged because some were concurrent. Empty if there is no conflict.

    They begin with the last edit that replaced the spec and whose author knew all earlier edits.
    """
    spec_revision: int = 0
    generation: int = 0
    reset_generation: int = 0
    """The last generation that began because the user started the task over, and not because its spec changed."""
    rescheduled_ms: int = 0
    """When the schedule took effect, if a replacement of the spec changed it."""
    requests: tuple[RunRequest, ...] = ()
    cursor: Any = None
    cursor_revision: int = 0
    """The revision at which the user set `cursor`. The cursors and source state of earlier runs no longer count."""
    stream_cursors: dict[str, tuple[int, int, Any]] | None = None
    """Stream -> the revision at which the user set its cursor, its generation then, and that cursor."""
    adopted_ms: int = 0
    """If the task has taken over a `collect copy --follow`, that copy's creation time, which counts as the task's."""
    normal: frozenset[str] = frozenset()
    """The ids of the runs that the user has marked as normal, so that forecasts accept their unusual figures."""
    abandoned: frozenset[str] = frozenset()
    """The runs that are cancelled by name. Unlike a cancel of the task, this leaves its schedule in force."""
    checkpoint_key: str = ""
    """The key that encrypts the task's checkpoints, if an edit has added one.

    The first such key stays. It is used only if the submit has stored no key.
    """
    home: Home | None = None
    """The root folders and the node to which the task was moved. None if it is still where it was submitted."""

    def get_home(self, submission: SubmissionFacts) -> Home:
        return self.home or Home(submission.roots, submission.origin)

    def is_cancelled(self, request: RunRequest) -> bool:
        return request.revision <= self.cancelled_at

    @property
    def has_own_pause(self) -> bool:
        return self.paused and not self.paused_with_tenant

    def apply_tenant_pause(self, *, is_tenant_paused: bool) -> "DesiredState":
        """Return the state while the task's tenant is paused, or after it was resumed."""
        if self.has_own_pause or self.deleted or self.paused == is_tenant_paused:
            return self
        return msgspec.structs.replace(self, paused=is_tenant_paused, paused_with_tenant=is_tenant_paused)


DEFAULT_DESIRED = DesiredState()


def _command_sort_key(fact: CommandFact) -> tuple[int, int, str, bytes]:
    """Order commands by revision, time and kind.

    The last element decides only between commands of one kind in the same millisecond. It uses the encoded bytes,
    which are equal on all replicas. JSON could not encode every value that a hostile author might put into the
    arguments.
    """
    return (fact.revision, fact.at_ms, fact.kind, msgspec.msgpack.encode(fact))


def sort_commands(facts: Iterable[CommandFact]) -> list[CommandFact]:
    """List the facts of one task's commands in the order in which they count, without repetitions."""
    ordered = dict(sorted(((_command_sort_key(fact), fact) for fact in facts), key=lambda pair: pair[0]))
    return list(ordered.values())


def list_commands(facts: Iterable[CommandFact]) -> list[Command]:
    """List the commands of one task in the order in which they count, without repetitions."""
    return [command for fact in sort_commands(facts) if (command := decode_command(fact)) is not None]


def merge_commands(commands: Iterable[CommandFact]) -> DesiredState:
    """Merge all commands of one task. Neither their order nor repetition matters."""
    unordered = list(commands)
    ordered = sorted(unordered, key=_command_sort_key) if len(unordered) > 1 else unordered
    if not ordered:
        return DEFAULT_DESIRED

    state: dict[str, Any] = {"cancelled_at": -1, "generation": 0}
    requests: dict[str, RunRequest] = {}
    for fact, previous in zip(ordered, [None, *ordered], strict=False):
        if fact != previous:  # a repeated fact counts once
            _apply_command(state, requests, fact)

    edits = state.pop("edits", None)
    if edits and any(edit.is_concurrent for edit in edits):
        state["concurrent_edits"] = tuple(edits)
    return DesiredState(
        revision=ordered[-1].revision,
        updated_ms=max(fact.at_ms for fact in ordered),
        requests=tuple(sorted(requests.values(), key=lambda request: (request.revision, request.run))),
        **state,
    )


def merge_bulk_commands(commands: Iterable[BulkCommand]) -> BulkState:
    """Merge the bulk commands of a submission. For each task, the result agrees with `merge_commands`."""
    paused = BitMap()
    cancelled = BitMap()
    deleted = BitMap()
    priorities: dict[int, BitMap] = {}
    failures: list[BulkFailure] = []
    failed = BitMap()
    for fact, bits in sorted(commands, key=lambda command: _command_sort_key(command.fact)):
        match decode_command(fact):
            case Pause():
                paused |= bits
            case Resume():
                paused -= bits
            case Cancel():
                cancelled |= bits
            case Delete():
                paused -= bits
                cancelled |= bits
                deleted |= bits
            case SetPriority(priority=priority):
                priorities = {other: rest for other, indices in priorities.items() if (rest := indices - bits)}
                if priority is not None:
                    priorities[priority] = priorities.get(priority, BitMap()) | bits
            case FailWaiting(error=error, fault=fault):
                failures.append(BulkFailure(fact.at_ms, error, fault, bits - failed))  # two stewards may fail a task
                failed |= bits
            case Requeue():
                failures = [each._replace(bits=rest) for each in failures if (rest := each.bits - bits)]
                failed -= bits
    return BulkState(paused, cancelled, deleted, priorities, tuple(failures))


def _apply_command(state: dict[str, Any], requests: dict[str, RunRequest], fact: CommandFact) -> None:  # noqa: C901 -- one case for each command
    """Change the fields of `DesiredState` in `state`, or add a request for a run.

    Of a command that this version cannot read, only the revision counts.
    """
    command = decode_command(fact)
    if isinstance(command, Edit):
        _record_edit(state, command, fact)

    match command:
        case Pause():
            state["paused"] = True
            state["paused_by"] = fact.by
            state["quarantine"] = command.quarantine or state.get("quarantine", "")
            state["superseded_by"] = command.superseded_by or state.get("superseded_by", "")
        case Resume():
            state.update(paused=False, quarantine="", superseded_by="")
        case NoteDuplicate():
            for key in ("noted_duplicates", "duplicates"):
                state[key] = state.get(key, frozenset()) | {command.task}
        case Cancel():
            state["cancelled_at"] = max(state["cancelled_at"], fact.revision)
        case AbandonRun():
            state["abandoned"] = state.get("abandoned", frozenset()) | {command.run}
        case Delete():
            state.update(deleted=True, paused=False, quarantine="", superseded_by="")
            state["cancelled_at"] = max(state["cancelled_at"], fact.revision)
        case Undelete():
            state["deleted"] = False
            # A restore or an import brings back the state before the deletion. A new submit of the name does not.
            if command.cancelled_at is not None:
                state.update(cancelled_at=command.cancelled_at, paused=command.paused)
        case SetPriority():
            state["priority"] = command.priority
        case ChangeLimits():
            state["limits"] = _merge_overrides(state.get("limits"), command.limits)
        case ChangeRetryPolicy():
            state["retry"] = _merge_overrides(state.get("retry"), command.retry)
        case ReplaceSpec():
            _replace_spec(state, command, fact)
        case SetHome():
            state["home"] = Home(command.roots, command.node)
        case MarkNormal():
            state["normal"] = state.get("normal", frozenset()) | {command.run}
        case MarkUnusual():
            state["normal"] = state.get("normal", frozenset()) - {command.run}
        case StartRun() | RetryRun() | ReplayLetters():
            _add_request(requests, command, fact)


def _record_edit(state: dict[str, Any], edit: Edit, fact: CommandFact) -> None:
    """Append an `EditRecord` to `state["edits"]`, from which concurrent edits are merged.

    If a user has replaced the whole spec while knowing all earlier edits, these no longer matter and are removed.
    """
    count = state.get("edit_count", 0)
    is_concurrent = bool(edit.base) and edit.known_edits < count
    if isinstance(edit, ReplaceSpec):
        data = edit.spec
        if edit.edited and not is_concurrent:
            state.update(edits=[], duplicates=frozenset())
    else:  # every other edit has one field of its own, which comes first
        data = msgspec.msgpack.encode(msgspec.structs.astuple(edit)[0])

    record = EditRecord(
        kind=fact.kind,
        data=data,
        base=edit.base,
        at_ms=fact.at_ms,
        is_concurrent=is_concurrent,
        starts_over=isinstance(edit, ReplaceSpec) and edit.added_generations > 0,
        missed_start_over=edit.base_generation < state["generation"],
    )
    state.setdefault("edits", []).append(record)
    state["edit_count"] = count + 1


def _replace_spec(state: dict[str, Any], command: ReplaceSpec, fact: CommandFact) -> None:
    """Apply a new spec to the fields of `DesiredState` in `state`. It undoes the overrides of earlier edits."""
    state.update(spec=command.spec, spec_revision=fact.revision, priority=None, limits=None, retry=None)
    state["generation"] += command.added_generations
    if command.added_generations and not command.edited:
        state["reset_generation"] = state["generation"]

    # A task that starts over forgets the cursor that the user had set, unless this command sets one.
    if command.cursor is not msgspec.UNSET:
        state.update(cursor=command.cursor, cursor_revision=fact.revision)
    elif command.added_generations:
        state.update(cursor=None, cursor_revision=0)
    for name, given in (command.stream_cursors or {}).items():
        state.setdefault("stream_cursors", {})[name] = (fact.revision, *given)

    if command.adopted_ms:
        state["adopted_ms"] = command.adopted_ms
    if command.rescheduled:
        state["rescheduled_ms"] = fact.at_ms
    if command.checkpoint_key:
        state.setdefault("checkpoint_key", command.checkpoint_key)


def _merge_overrides(before: dict[str, Any] | None, changes: dict[str, Any] | None) -> dict[str, Any] | None:
    """Apply `changes`; keys that it does not name keep their earlier values. None undoes all changes."""
    return None if changes is None else {**(before or {}), **changes}


def _add_request(requests: dict[str, RunRequest], command: RunCommand, fact: CommandFact) -> None:
    """Add the run that a command asks for. A request that is repeated through another node gives only one run.

    Requests are told apart by the hash of their idempotency key, with which the run id ends. A run that continues a
    `collect copy` (`TAKEOVER`) counts separately. It shares the hash of the run whose place it takes, so that a client
    which waits for that run finds it.
    """
    for request in _list_command_runs(command, fact):
        key_hash = request.run.rpartition("-")[2]
        if TAKEOVER in request.run:
            key_hash += TAKEOVER

        known = requests.get(key_hash)
        if known is None or (request.revision, request.run) < (known.revision, known.run):
            requests[key_hash] = request


def _list_command_runs(command: RunCommand, fact: CommandFact) -> list[RunRequest]:
    """List the one run of a command, or a run for each of its `due_times`.

    The ids of these runs sort in the order of their times. Only the last id ends with the hash of the idempotency key,
    so a client that waits for that run waits for all.
    """
    fields = msgspec.structs.asdict(command)
    due_times = fields.pop("due_times", ())
    request = RunRequest(revision=fact.revision, at_ms=fact.at_ms, kind=fact.kind, **fields)
    if not due_times:
        return [request]

    start, _, key_hash = command.run.rpartition("-")
    runs = []
    for number, due_ms in enumerate(due_times, 1):
        end = key_hash if number == len(due_times) else f"{key_hash}n{number}"
        runs.append(msgspec.structs.replace(request, run=f"{start}{number:04d}-{end}", due_ms=due_ms))
    return runs


def pick_shard_outcome(first: EndedShard, second: EndedShard) -> EndedShard:
    """Pick the better of two outcomes of one shard: succeeded > cancelled > failed, then the larger token, then
    the later one. After that the encoded bytes decide, so that all replicas agree.
    """
    return max(
        first,
        second,
        key=lambda end: (_FINALITY.get(end.state, 0), end.token, end.at_ms, msgspec.msgpack.encode(end)),
    )


def pick_plan(run: RunFacts) -> RunPlan | None:
    """Return the plan that counts if several stewards have planned the run: the one with the lowest token.

    Returns None if there is no plan yet.
    """
    return min(run.plans.values(), key=lambda plan: plan.token, default=None)


def pick_run_fact(facts: Mapping[Any, RunFact]) -> RunFact | None:
    """Return the fact that determines the state of a run. None if no steward has started it."""
    if len(facts) == 1:  # the usual case, called for each run that is kept
        return next(iter(facts.values()))
    return max(
        facts.values(), key=lambda fact: (_FINALITY.get(fact.state, 0), fact.token, fact.finished_ms), default=None
    )


def find_run_fact(task: TaskFacts, name: str) -> RunFact | None:
    """Return the fact that determines the state of the task's run with this id. None if the run is unknown."""
    return pick_run_fact(task.runs.read_run_facts(name))


def fold_runs(task: TaskFacts, step: Callable[..., Value], initial: Value, *args: Hashable, without: str = "") -> Value:
    """Reduce a task's runs to one value, oldest first. Pruned runs are not included.

    The value of all runs but the newest is cached, so the cost normally does not depend on their number. It is computed
    again if one of them changes, or a summary arrives.

    Args:
        task: Its runs are reduced.
        step: `step(value, run id, run, *args)` returns the next value. With `args` it is the key of the cache, so it
            must be a function of a module. Neither it nor the caller may change a value in place.
        initial: The value before the first run. It may depend only on `args` and on the summaries.
        args: Passed to `step`.
        without: Skip this run and its retries.

    """
    runs = task.runs
    newest = runs.newest
    if not runs:
        return initial

    def add_run(value: Value, name: str) -> Value:
        run = runs[name]
        is_skipped = without and (without == name or without == _get_origin(run))
        return value if is_skipped else step(value, name, run, *args)

    value = initial
    if len(runs) > 1:
        # Usually `without` concerns none of the cached runs, and all callers can share one value.
        may_skip_cached = without < newest or runs.has_early_retry
        key = (step, args, without if may_skip_cached else "")
        last_cached, value = runs.folds.get(key, (None, initial))
        uncached = list(takewhile(lambda name: name != last_cached, reversed(runs)))[1:]
        if uncached:
            value = functools.reduce(add_run, reversed(uncached), value)
            if len(runs.folds) >= MAX_CACHED_FOLDS:
                runs.folds.clear()
            runs.folds[key] = uncached[0], value
    return add_run(value, newest)


def _get_origin(run: RunFacts) -> str:
    fact = pick_run_fact(run.facts)
    return fact.origin if fact else ""


def find_last_run(task: TaskFacts, matches: Callable[..., object], *args: Hashable) -> str:
    """Return the id of the newest run for which `matches(run id, run, *args)` is true, or "". See `fold_runs`."""
    newest = task.runs.newest
    if task.runs and matches(newest, task.runs[newest], *args):
        return newest
    return fold_runs(task, _pick_matching_run, "", matches, *args)


def _pick_matching_run(last: str, name: str, run: RunFacts, matches: Callable[..., object], *args: Hashable) -> str:
    return name if matches(name, run, *args) else last


def fold_run_states(
    task: TaskFacts,
    pruned: Iterable[RunState],
    list_states: Callable[..., Iterable[RunState]],
    step: Callable[..., Value],
    initial: Value,
    *args: Hashable,
    without: str = "",
) -> Value:
    """Reduce the states that a task's runs pass on to one value, in the order of the runs.

    The result is cached as in `fold_runs`. States of pruned and of kept runs are interleaved, because a run that became
    known late may be older than a pruned one.

    Args:
        pruned: The states of the pruned runs, from the task's summaries.
        list_states: `list_states(run id, run, *args)` returns the states of a run that is still kept.
        step: `step(value, states)` returns the next value.
        initial: The value before the first state.
        without: The id of a run to skip, together with its retries.

    """
    start = initial, sorted(pruned, key=attrgetter("run"))
    value, newer = fold_runs(task, _add_run_states, start, list_states, step, *args, without=without)
    return step(value, newer)


def _add_run_states(
    before: tuple[Value, list[RunState]],
    name: str,
    run: RunFacts,
    list_states: Callable[..., Iterable[RunState]],
    step: Callable[..., Value],
    *args: Hashable,
) -> tuple[Value, list[RunState]]:
    value, pruned = before
    older: list[RunState] = [state for state in pruned if state.run <= name]
    return step(value, [*older, *list_states(name, run, *args)]), pruned[len(older) :]


def merge_live_shards(run: RunFacts) -> dict[str, ShardProgress]:
    """Return the progress of each shard that has not ended, by key. The steward with the largest token counts."""
    result: dict[str, ShardProgress] = {}
    for author in sorted(run.live):
        for key, live in run.live[author].shards.items():
            known = result.get(key)
            if key not in run.ended and (known is None or (live.token, live.at_ms) > (known.token, known.at_ms)):
                result[key] = live
    return result


def sum_totals(run: RunFacts) -> Totals:
    """Add up the records and bytes of all shards, ended or running."""
    shards: list[EndedShard | ShardProgress] = [*run.ended.values(), *merge_live_shards(run).values()]
    return functools.reduce(Totals.add, (shard.totals for shard in shards), Totals())


def list_dead_letters(task: TaskFacts, replay: str = "") -> list[tuple[str, LetterFact]]:
    """Return `(run id, dead letter)` for each dead letter that is neither erased nor replayed, sorted by run and id.

    A dead letter that was replayed successfully leaves the list when the replay is published.

    Args:
        replay: The id of a replaying run to treat as if it were already published.

    """
    listed = [(letter.origin or name, letter) for name, letter in list_stored_letters(task, replay)]
    return sorted(listed, key=lambda pair: (pair[0], pair[1].id))


def list_stored_letters(task: TaskFacts, replay: str = "") -> list[tuple[str, LetterFact]]:
    """Like `list_dead_letters`, but with the run that stores each. That is a replay if one has rejected it again."""
    cleared = _collect_cleared_ids(task, replay)
    letters = sorted(task.collect_letters().items())
    # A retry or a replay finds the same dead letters again. The latest run that has one decides.
    latest = {letter_id: name for (name, letter_id), _ in letters}
    return [
        (name, letter)
        for (name, letter_id), letter in letters
        if letter_id not in cleared and latest[letter_id] == name
    ]


def collect_letter_ids(task: TaskFacts) -> set[str]:
    """Return the ids of the dead letters that are neither erased nor replayed, without the cost of listing them."""
    stored = set[str]().union(*task.old_letters.values(), *(run.letters for _, run in task.runs.list_unsettled()))
    return stored - _collect_cleared_ids(task, "") if stored else stored


def _collect_cleared_ids(task: TaskFacts, replay: str) -> set[str]:
    """Return the ids of the dead letters that were erased, or replayed by a published run or by the run `replay`."""
    cleared = set(task.erased)
    for name, run in task.runs.list_unsettled():
        if run.cleared and (name == replay or _is_run_published(run)):
            cleared |= run.cleared - _find_undelivered_ids(task, run)
    return cleared


def _find_undelivered_ids(task: TaskFacts, run: RunFacts) -> set[str]:
    """Return the ids of the dead letters of the streams that a run has failed to publish."""
    failed = {split_shard_key(key)[0] for key, ended in run.ended.items() if ended.state != "succeeded"} - {""}
    letters = task.collect_letters().values() if failed else ()
    return {letter.id for letter in letters if split_shard_key(letter.shard)[0] in failed}


def _is_run_published(run: RunFacts) -> bool:
    fact = pick_run_fact(run.facts)
    return fact is not None and (fact.state in ("succeeded", "partial") or fact.loaded is not None)


def build_first_request(submission: SubmissionFacts) -> RunRequest:
    """Return the request for a task's first run, which the submit itself implies."""
    return RunRequest(FIRST_RUN, 0, submission.created_ms, "run", awaited=submission.awaited)


def pick_largest_summary(task: TaskFacts) -> PrunedRunsSummary | None:
    """Return the summary that has counted the most runs."""
    return max(task.summaries, key=lambda summary: sum(summary.states.values()), default=None)


def list_carried_state(task: TaskFacts, generation: int) -> list[CarriedState]:
    """Return the state that this generation's runs carry forward, oldest first. It reads every run."""
    return fold_carried_state(task, _append_states, [], generation)


def _append_states(earlier: list[CarriedState], states: Sequence[CarriedState]) -> list[CarriedState]:
    return [*earlier, *states]


def fold_carried_state(
    task: TaskFacts, step: Callable[..., Value], initial: Value, generation: int, revision: int = 0
) -> Value:
    """Reduce the `CarriedState` of one generation's runs to one value, oldest first.

    Args:
        step: `step(value, states)` returns the next value.
        revision: Runs of an earlier revision of the task are left out.

    """
    pruned = (
        carried
        for summary in task.summaries
        for carried in summary.collected
        if carried.generation == generation and carried.revision >= revision
    )
    return fold_run_states(task, pruned, _iter_carried_state, step, initial, generation, revision)


def _iter_carried_state(name: str, run: RunFacts, generation: int, revision: int) -> Iterator[CarriedState]:
    """Yield the `CarriedState` of one run, without `covered`.

    Yields nothing if the run has not started, or belongs to another generation or an earlier revision.
    """
    fact = pick_run_fact(run.facts)
    if fact is None or fact.generation != generation or fact.revision < revision:
        return
    # Only a published run passes on its source state and its fields.
    plan, new_fields = (pick_plan(run), fact.totals.fields) if fact.published else (None, {})
    notes = plan.notes if plan else {}
    if fact.published and (only_shard := run.ended.get("0")):
        notes = notes | read_final_state(only_shard.position)
    # A retry publishes under the id of the run that it continues, its `origin`.
    published = (fact.origin or name) if fact.published else ""
    yield CarriedState(name, fact.generation, fact.revision, fact.cursor, notes, new_fields, [], published)


def merge_source_state(task: TaskFacts, generation: int, revision: int = 0) -> dict[str, Any]:
    """Merge the source state of this generation's published runs since a revision. The latest wins."""
    notes: dict[str, Any] = fold_carried_state(task, _add_notes, {}, generation, revision)
    return dict(notes)


def _add_notes(notes: dict[str, Any], states: Sequence[CarriedState]) -> dict[str, Any]:
    for carried in states:
        if carried.notes:
            notes = notes | carried.notes
    return notes


def merge_seen_fields(task: TaskFacts, generation: int) -> Fields:
    """Return all fields that the published runs of this generation have found."""
    return fold_carried_state(task, _add_fields, {}, generation)


def _add_fields(fields: Fields, states: Sequence[CarriedState]) -> Fields:
    for carried in states:
        fields = merge_fields(fields, carried.fields)
    return fields


def find_last_published_run(task: TaskFacts, generation: int) -> str:
    """Return the last published run of this generation, by the id under which the sinks know it; "" if none is."""
    return fold_carried_state(task, _pick_last_published, "", generation)


def _pick_last_published(last: str, states: Sequence[CarriedState]) -> str:
    return max([last, *(carried.published for carried in states)])


CoveredRanges = dict[tuple[str, str], tuple[str, tuple[Any, Any]]]
"""The parts of a range that published runs have collected, each with the id of its run.

The key is the id under which the sinks know the run, and the part as text. So a retry does not add a part twice.
"""


def list_covered_ranges(task: TaskFacts, generation: int) -> list[tuple[str, tuple[Any, Any]]]:
    """Return `(run id, [from, to))` for every part of a range that a published run of this generation has collected.

    If several shards cover one part, all must have succeeded. A part that a retry completed appears once. The run id is
    "" for the parts of pruned runs.
    """
    ranges: CoveredRanges = {}
    for carried in (carried for summary in task.summaries for carried in summary.collected):
        if carried.generation == generation:
            ranges.update({("", repr(part)): ("", part) for part in carried.covered})

    ranges = fold_runs(task, _add_covered_ranges, ranges, generation)
    return [ranges[key] for key in sorted(ranges)]


def _add_covered_ranges(ranges: CoveredRanges, name: str, run: RunFacts, generation: int) -> CoveredRanges:
    fact = pick_run_fact(run.facts)
    plan = pick_plan(run)
    if fact is None or plan is None or fact.generation != generation or not fact.published:
        return ranges

    done = {key for key, ended in run.ended.items() if ended.state == "succeeded"}
    missing = {repr(shard.covers) for shard in plan.shards if shard.key not in done}
    covered = {
        (fact.origin or name, repr(shard.covers)): (name, shard.covers)
        for shard in plan.shards
        if shard.covers is not None and repr(shard.covers) not in missing
    }
    return ranges | covered if covered else ranges
