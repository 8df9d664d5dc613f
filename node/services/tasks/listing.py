"""Lists tasks over all slots. `TaskLists` asks each node once and merges the answers; `SlotSearch` gives them."""

import asyncio
import contextlib
import difflib
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from aiohttp import web
from msgspec import Meta
from pyroaring import BitMap

from collect_node.grouping import group_by
from collect_node.schema.tasks import TASK_STATES, TERMINAL, FailureGroup, FailureSummary, Task, TaskPage
from gossip.identity import NodeId
from node.api.context import Caller
from node.api.request import PageSize, TenantFilter
from node.api.response import JSON, NDJSON, respond_json, respond_list, wants_ndjson
from node.api.route import get
from node.api.signature import From, Param
from node.calls import ListSortedTasks, R, SortedTasks, TaskSearch, handles
from node.clock import read_wall_ms
from node.core.machine import Core
from node.core.task_view import FAILING, TaskReader
from node.error_summary import describe_similar_errors, matches_error, normalize_error
from node.problems import Refused, build_parameter_error, build_refusal
from node.runtime.calls import NoAnswer
from node.runtime.compaction import Compactor
from node.service import ServiceHost
from node.services.tasks.replicas import CALL_TIMEOUT, FindIdsByPrefix, FindSimilarNames, ListTasks, Replicas
from node.services.tasks.site_summaries import add_site_summaries
from node.spec.companions import is_companion_name
from node.spec.endpoints import add_endpoints
from sharding.ids import TaskId, parse_task_id
from sharding.slots import format_slot
from state import merge
from state.entries import SubmissionFacts
from state.ledger import Ledger
from state.storage.archive import ArchiveRow

MAX_SORTED_TASKS = 2000
"""Maximum tasks that one node reads for sorting: about a third of a second's work."""
MAX_EXAMINED_TASKS = 5000
"""Maximum tasks that one node examines to find them. Most may not match."""
MAX_COMPARED_NAMES = 200
MAX_EXAMINED_NAMES = 5000
"""A node ends its search for a mistyped name after this many similar tasks, or this many tasks in all."""
ITEMS_PER_YIELD = 200
"""Tasks or submissions in one turn of the loop, 8 ms at most."""
MAX_FAILURES = 1000
"""How many of the tasks that failed last are grouped by cause."""
MAX_NAME_PATTERN = 256
"""Characters. The time to compile a pattern grows with the square of its length."""

SORT_VALUES: dict[str, Callable[[Task], Any]] = {
    "name": lambda task: task.name or task.id,
    "state": lambda task: task.state,
    "priority": lambda task: task.priority,
    "created": lambda task: task.created_at,
    "updated": lambda task: task.updated_at,
    "next": lambda task: task.next_run_at,
    "records": lambda task: task.run and task.run.records.written,
    "lag": lambda task: task.changes.lag_s if task.changes else task.lag_s,
    "progress": lambda task: task.run and task.run.progress,
    "rate": lambda task: task.run and task.run.rate,
}
"""Sort key -> its value for a task. A minus before the key reverses the order."""
SORT_ORDERS = [sign + key for key in SORT_VALUES for sign in ("", "-")]

_States = Annotated[str, Param(shape=Annotated[str, Meta(pattern="^({0})(,({0}))*$".format("|".join(TASK_STATES)))])]
_RunEnd = Annotated[str | None, Param(shape=Literal["succeeded", "partial", "failed", "cancelled"])]
_SortOrder = Annotated[str | None, Param(shape=Annotated[str, Meta(pattern=f"^-?({'|'.join(SORT_VALUES)})$")])]
PageCursor = Annotated[str | None, Param("`next` of the page before.")]


class TaskSelector(NamedTuple):
    """Selects tasks for a list, or for a change of many tasks."""

    state: tuple[str, ...] = ()
    tenant: str | None = None
    name: str | None = None
    last_run: str | None = None
    dead_letters: bool = False
    batch: str | None = None
    error: str | None = None


def _read_task_filter(
    request: web.Request,
    tenant: TenantFilter,
    *,
    state: _States = "",
    name: str | None = None,
    last_run: _RunEnd = None,
    dead_letters: bool = False,
    batch: str | None = None,
    error: str | None = None,
) -> TaskSelector:
    """Read the filter from the query.

    Args:
        request: The request, because `state` may be repeated in it.
        tenant: The tenant of the token or of the query.
        state: Task states, separated by commas.
        name: The task name. `*` matches any text, as in `feed-*`. The name of a task with `sinks` finds all its tasks.
        last_run: How the last run has ended, as in `failed`. This finds scheduled tasks too.
        dead_letters: Only tasks that have dead letters.
        batch: Only tasks of this batch.
        error: Only tasks whose last run ended with this error: a `cause` of failures, or any part of the text.

    """
    states = tuple(word for text in request.query.getall("state", [state]) for word in text.split(",") if word)
    _check_states("state", states, TASK_STATES)
    _check_states("last_run", [last_run] if last_run else [], sorted(TERMINAL))
    if name and len(name) > MAX_NAME_PATTERN:
        raise build_parameter_error("name", f"is longer than {MAX_NAME_PATTERN} characters")
    for parameter, value in (("batch", batch), ("error", error)):
        if value == "":  # an unset variable of a script must not select the tasks of all batches
            raise build_parameter_error(parameter, "is empty; give a value, or leave the parameter out")
    return TaskSelector(states, tenant, name, last_run, dead_letters, batch, error)


QueryFilter = Annotated[TaskSelector, From(_read_task_filter)]


def _check_states(parameter: str, states: Iterable[str], known: Sequence[str]) -> None:
    for state in states:
        if state not in known:
            raise build_parameter_error(
                parameter, f"unknown state {state[:64]!r}", value=state[:64], allowed=list(known)
            )


class TaskLists:
    tag = "tasks"

    def __init__(self, host: ServiceHost, replicas: Replicas) -> None:
        self._core = host.core
        self._rpc = host.rpc
        self._replicas = replicas

    @get(
        "/v1/tasks",
        role="viewer",
        scope="tenant",
        answers={200: TaskPage},
        answer_media=(JSON, NDJSON),
        problems=(409, 503),
    )
    async def list_tasks(
        self, request: web.Request, selection: QueryFilter, *,
        sort: _SortOrder = None, limit: PageSize = 100, cursor: PageCursor = None,
    ) -> web.Response:  # fmt: skip
        """List one page of the tasks that match. They are sorted by id, or by `sort`; a leading `-` reverses it."""
        if sort is None:
            page = await self.fetch_page(selection, limit=limit, cursor=cursor)
        elif sort in SORT_ORDERS:
            page = await self._fetch_sorted_page(selection, sort, limit=limit, cursor=cursor or "0")
        else:
            raise build_parameter_error("sort", "is not a sort order", value=sort[:64], allowed=SORT_ORDERS)
        for task in page.items:
            add_endpoints(task)
        await add_site_summaries(page.items, self._rpc.call_local)
        if not wants_ndjson(request):
            return respond_json(page)
        answer = respond_list(request, page.items)
        if page.next:
            answer.headers["X-Collect-Next"] = page.next
        return answer

    @get("/v1/failures", role="viewer", scope="tenant", problems=(503,))
    async def read_failures(self, caller: Caller) -> FailureSummary:
        """Summarise why tasks failed: one group for each cause, from the 1000 tasks that failed last.

        Scheduled tasks whose last run failed count too. Retry all tasks of a group when its cause is removed.
        """
        page = await self._fetch_sorted_page(TaskSelector(("failed",), caller.tenant), "-updated", limit=MAX_FAILURES)
        by_cause = group_by(page.items, lambda task: normalize_error(_get_failure_cause(task)))
        ranked = sorted(by_cause.items(), key=lambda group: len(group[1]), reverse=True)
        return FailureSummary(
            groups=[_group_failures(cause, tasks) for cause, tasks in ranked],
            more=bool(page.next or page.unsorted),
        )

    async def fetch_page(self, selection: TaskSelector, *, limit: int, cursor: str | None = None) -> TaskPage:
        """Fetch one page, sorted by id. The cursor is the id of the last task before the page."""
        after = parse_task_id(cursor) if cursor else None
        if cursor and after is None:
            raise _build_cursor_error()
        call = ListTasks(slots=[], limit=limit, after=after, **selection._asdict())
        answers, missing = await self.search_mesh(call, first_slot=after.slot if after else 0)
        tasks = sorted((task for answer in answers for task in answer), key=lambda task: parse_task_id(task.id) or ())
        next_cursor = tasks[limit - 1].id if len(tasks) > limit else None
        return TaskPage(items=tasks[:limit], next=next_cursor, partial=bool(missing), missing=missing)

    async def _fetch_sorted_page(
        self, selection: TaskSelector, sort: str, *, limit: int, cursor: str = "0"
    ) -> TaskPage:
        """Fetch one page in this order. The cursor is the number of tasks before the page."""
        start = parse_offset(cursor)
        end = start + limit
        call = ListSortedTasks(slots=[], limit=end, sort=sort, **selection._asdict())
        answers, missing = await self.search_mesh(call)
        tasks = sort_tasks([task for answer in answers for task in answer.tasks], sort)
        return TaskPage(
            items=tasks[start:end],
            next=str(end) if len(tasks) > end else None,
            partial=bool(missing),
            missing=missing,
            unsorted=any(answer.more for answer in answers),
        )

    async def search_mesh(self, search: TaskSearch[R], *, first_slot: int = 0) -> tuple[list[R], list[str]]:
        """Return the nodes' answers for the slots from `first_slot` on, and the slots for which no node answered."""
        self._replicas.require_node_caught_up()
        # Version 3.2.0 ignores these filters. It would answer with all its tasks, and a cancel would hit them.
        if (search.batch or search.error) and self._core.scheduler.has_outdated_members:
            names = ", ".join(sorted(self._core.scheduler.outdated_nodes)) or "the other nodes"
            detail = f"the filters 'batch' and 'error' need this version on all nodes; upgrade {names}"
            raise build_refusal(409, "outdated", detail)

        by_node, missing = self._replicas.routes.group_slots_by_node()

        async def search_node(node: NodeId, slots: list[int]) -> R:
            call = msgspec.structs.replace(search, slots=[slot for slot in slots if slot >= first_slot])
            with contextlib.suppress(NoAnswer):
                return await self._rpc.call_node(node, call, timeout=CALL_TIMEOUT)
            held_here = [slot for slot in slots if self._core.is_slot_holder(slot)]
            missing.extend(set(slots).difference(held_here))
            return await self._rpc.call_local(msgspec.structs.replace(search, slots=held_here))

        answers = await asyncio.gather(*(search_node(node, slots) for node, slots in sorted(by_node.items())))
        return answers, [format_slot(slot, self._core.config.region) for slot in sorted(missing)]


def parse_offset(cursor: str) -> int:
    """Parse a cursor that is the number of items before a page. Raises Refused."""
    if not (cursor.isascii() and cursor.isdigit() and len(cursor) < 10):
        raise _build_cursor_error()
    return int(cursor)


def _build_cursor_error() -> Refused:
    return build_refusal(400, "cursor", "this cursor was not made by this mesh")


def sort_tasks(tasks: list[Task], order: str) -> list[Task]:
    """Sort tasks by one of `SORT_ORDERS`. Tasks without the value come last."""
    value_of = SORT_VALUES[order.removeprefix("-")]
    with_value = [task for task in tasks if value_of(task) is not None]
    with_value.sort(key=lambda task: (value_of(task), task.id), reverse=order.startswith("-"))
    return with_value + [task for task in tasks if value_of(task) is None]


def _get_failure_cause(task: Task) -> str:
    return task.last_error or task.reason or "no reason is known"


def _group_failures(common: str, tasks: list[Task]) -> FailureGroup:
    times = sorted(task.updated_at for task in tasks)
    causes = {_get_failure_cause(task) for task in tasks}
    return FailureGroup(
        cause=common if len(causes) > 1 else _get_failure_cause(tasks[0]),
        summary=describe_similar_errors(causes) if len(causes) > 1 else "",
        first_at=times[0],
        last_at=times[-1],
        tasks={task.id: task.name or task.id for task in tasks},
        hosts=sorted({task.last_fault.host for task in tasks if task.last_fault} - {""}),
    )


@dataclass(eq=False, repr=False)
class SlotSearch:
    """Finds tasks in the slots that this node holds."""

    core: Core
    compactor: Compactor

    @handles
    async def list_by_id(self, call: ListTasks) -> list[Task]:
        tasks, _ = await _take_tasks(self._iter_matching(call, call.after or (-1, "", -1)), call.limit + 1, math.inf)
        return tasks

    @handles
    async def _list_sorted(self, call: ListSortedTasks) -> SortedTasks:
        tasks, more = await _take_tasks(self._iter_matching(call, (-1, "", -1)), MAX_SORTED_TASKS, MAX_EXAMINED_TASKS)
        return SortedTasks(sort_tasks(tasks, call.sort)[: call.limit + 1], more)

    def iter_named_first(self, search: TaskSearch[Any]) -> Iterable[TaskReader | None]:
        """Yield as `_iter_matching` does, but the tasks with a name first: a bulk submit must not crowd them out."""
        yield from self.iter_named(search)
        yield from self.iter_unnamed(search)

    def iter_named(self, search: TaskSearch[Any]) -> Iterable[TaskReader | None]:
        return self._iter_matching(search, (-1, "", -1), bool)

    def iter_unnamed(self, search: TaskSearch[Any]) -> Iterable[TaskReader | None]:
        return self._iter_matching(search, (-1, "", -1), lambda name: not name)

    def _iter_matching(
        self, search: TaskSearch[Any], after: tuple[int, str, int], accepts_name: Callable[[str], bool] | None = None
    ) -> Iterable[TaskReader | None]:
        """Yield a reader for each matching task after the id `after`, and None for each submission or other task
        examined.

        The Nones let the caller limit its work and yield to the event loop. A submission that is archived meanwhile is
        read from the archive.

        Use each reader before the next await, because its submission may be archived then.
        """
        for slot in sorted(search.slots):
            if slot < after[0]:
                continue
            for submission, outline in self._list_submissions(slot):
                yield None
                ledger = self.core.replicator.ensure_ledger(slot)
                row = outline
                if row is None and submission not in ledger.submissions:  # it has left the memory since it was listed
                    rows = self.compactor.submissions.list_row_headers(slot)
                    row = next((header for header in rows if header.submission == submission), None)
                    if row is None:
                        continue

                if not _matches_submission(row or ledger.submissions[submission], search, accepts_name):
                    continue
                # The submission is archived. Its facts are read only if the outline of its row allows a match.
                if row is not None:
                    if not _may_have_matches(row, search):
                        continue
                    ledger = self.compactor.read_archived(slot, submission) or ledger
                if submission in ledger.submissions:
                    yield from self._iter_submission_tasks(ledger, submission, search, after)

    def _list_submissions(self, slot: int) -> list[tuple[str, ArchiveRow | None]]:
        """List the slot's submissions by name. An archived submission comes with the outline of its row."""
        archived = self.compactor.submissions
        rows = archived.list_row_headers(slot) if slot in archived.archive.counts else []  # saves 4,096 queries
        submissions: dict[str, ArchiveRow | None] = {row.submission: row for row in rows}
        ledger = self.core.replicator.ledgers.get(slot)
        if ledger is not None:
            for submission, entry in ledger.submissions.items():
                if entry.parts or submission not in submissions:
                    submissions[submission] = None
        return sorted(submissions.items())

    def _iter_submission_tasks(
        self, ledger: Ledger, submission: str, search: TaskSearch[Any], after: tuple[int, str, int]
    ) -> Iterable[TaskReader | None]:
        """Yield a reader for each matching task of a submission, and None for each other candidate."""
        slot = ledger.slot
        entry = ledger.submissions[submission]
        states = frozenset(search.state)
        last_run = search.last_run
        if search.batch and entry.batch != search.batch:
            return
        candidates = self._select_candidate_tasks(slot, submission, entry, states)
        if search.error:
            candidates &= BitMap(entry.tasks)  # a run that has ended in bulk has no error
        if search.dead_letters:
            candidates &= BitMap(index for index, facts in entry.tasks.items() if merge.collect_letter_ids(facts))
        if last_run:
            candidates &= BitMap(entry.tasks) | entry.done  # no other task has run

        for index in candidates:
            if (slot, submission, index) <= after:
                continue
            if submission not in ledger.submissions:  # it was archived while the caller awaited
                archived = self.compactor.read_archived(slot, submission)
                if archived is None or submission not in archived.submissions:
                    return
                ledger = archived

            reader = TaskReader(self.core, TaskId(slot, submission, index), read_wall_ms(), ledger)
            wanted = not reader.desired.deleted and (not states or _has_state(reader, states))
            wanted = wanted and (not last_run or reader.get_last_run_state() == last_run)
            wanted = wanted and (not search.error or matches_error(reader.find_failure_cause(), search.error))
            yield reader if wanted else None

    def _select_candidate_tasks(
        self, slot: int, submission: str, entry: SubmissionFacts, states: frozenset[str]
    ) -> BitMap:
        """Select the tasks that may be in one of the states. Those with only a spec and an end are not read singly."""
        if not states:
            return BitMap(entry.present)

        live = self.core.scheduler.tasks
        plain = entry.present - BitMap(entry.tasks)  # the tasks without facts of their own
        # `done` has the tasks whose first run ended without incident. Their states are in `entry.outcomes`.
        left = plain - entry.done
        candidates = entry.present & BitMap(entry.tasks)
        if not states.isdisjoint(("pending", "scheduled", "paused", "cancelled")):
            candidates |= left
        elif live or "running" in states:
            groups = self.core.scheduler.bulk.get((slot, submission), ())
            leased = BitMap(index for group in groups for index in group.leased)
            candidates |= left & (leased | BitMap(index for index in left if (slot, submission, index) in live))

        for outcome in entry.outcomes:
            if outcome.group.state in states:
                candidates |= outcome.bits & plain
        return candidates

    @handles
    async def _find_similar_names(self, call: FindSimilarNames) -> list[str]:
        search = ListTasks(slots=call.slots, limit=MAX_COMPARED_NAMES, tenant=call.tenant)
        examined = self._iter_matching(
            search, (-1, "", -1), lambda name: bool(difflib.get_close_matches(call.name, [name], cutoff=0.6))
        )
        tasks, _ = await _take_tasks(examined, MAX_COMPARED_NAMES, MAX_EXAMINED_NAMES)
        return difflib.get_close_matches(call.name, [task.name or "" for task in tasks])

    @handles
    async def _find_ids_by_prefix(self, call: FindIdsByPrefix) -> list[str]:
        prefix = call.prefix
        tenant = call.tenant
        matches = []
        for slot in call.slots:
            stem = f"{format_slot(slot)}-"
            # An id consists of the slot, the submission and the index. The prefix may end within any of them.
            if not (stem.startswith(prefix) or prefix.startswith(stem)):
                continue
            for submission, _ in self._list_submissions(slot):
                if (stem + submission).startswith(prefix) or prefix.startswith(stem + submission):
                    ledger = self.compactor.read_archived(slot, submission) or self.core.replicator.ensure_ledger(slot)
                    if tenant and ledger.submissions[submission].tenant != tenant:
                        continue
                    ids = (f"{stem}{submission}{index:03x}" for index in ledger.submissions[submission].present)
                    matches += [task for task in ids if task.startswith(prefix)][:3]
        return matches[:3]


def _matches_submission(
    submission: ArchiveRow | SubmissionFacts, search: TaskSearch[Any], accepts_name: Callable[[str], bool] | None
) -> bool:
    """Check the tenant and the name that all tasks of a submission share.

    Companions of other tasks are never listed.
    """
    name = submission.name or ""
    if search.tenant and submission.tenant != search.tenant:
        return False
    if search.name and not _matches_name(name, search.name):
        return False
    if is_companion_name(submission.name):
        return False
    return accepts_name is None or accepts_name(name)


def _may_have_matches(row: ArchiveRow, search: TaskSearch[Any]) -> bool:
    """Check by the states of its tasks whether an archived submission is worth reading."""
    if search.state and frozenset(search.state).isdisjoint(row.states):
        return False
    return not search.dead_letters or "partial" in row.states  # see `SubmissionEnd`


async def _take_tasks(
    examined: Iterable[TaskReader | None], max_tasks: int, max_examined: float
) -> tuple[list[Task], bool]:
    """Take the matching tasks until a limit is reached. Return them, and whether a limit stopped the search."""
    tasks = []
    for count, reader in enumerate(examined, 1):
        if reader is not None:
            tasks.append(_describe_listed_task(reader))
        if count % ITEMS_PER_YIELD == 0:
            await asyncio.sleep(0)  # yield to other work
        if len(tasks) == max_tasks or count == max_examined:
            return tasks, True
    return tasks, False


def _describe_listed_task(reader: TaskReader) -> Task:
    task = reader.describe_task()
    task.recent_runs = reader.list_recent_outcomes()
    return task


def _has_state(reader: TaskReader, states: frozenset[str]) -> bool:
    """Check the state filter. "failed" also selects scheduled tasks whose last run failed."""
    return reader.get_state()[0] in states or ("failed" in states and reader.get_counted_state() == FAILING)


def _matches_name(name: str, pattern: str) -> bool:
    """Match a name. A pattern also finds the tasks NAME.SINK by NAME."""
    return fnmatchcase(name, pattern) or fnmatchcase(name.partition(".")[0], pattern)
