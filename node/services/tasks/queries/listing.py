"""Lists tasks over all slots. `TaskLists` asks each node once and merges the answers; `SlotSearch` gives them."""

import asyncio
import contextlib
import difflib
import heapq
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from http import HTTPStatus
from itertools import chain, islice
from operator import itemgetter
from typing import Annotated, Any, Literal, NamedTuple, TypeVar
from urllib.parse import unquote

import msgspec
from aiohttp import web
from msgspec import Meta
from pyroaring import BitMap

from collect_node.grouping import group_by
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import TASK_STATES, TERMINAL, FailureGroup, FailureSummary, Task, TaskPage
from gossip.identity import NodeId
from node.api.context import Caller
from node.api.request import FilterText, PageSize, TenantFilter
from node.api.response import JSON, NDJSON, cancel_on_disconnect, respond_json, respond_list, wants_ndjson
from node.api.route import get
from node.api.signature import From, Param
from node.base.calls import ListSortedTasks, R, SortedTasks, TaskSearch, handles
from node.base.clock import read_wall_ms
from node.base.error_summary import describe_similar_errors, matches_error
from node.base.problems import Refused, build_parameter_error, build_refusal
from node.core.task_rows import Failure, Ranking, SubmissionRows, TaskRow
from node.core.task_view import FAILING, TaskReader, format_timestamp
from node.runtime.calls import NoAnswer
from node.runtime.task_index import ITEMS_PER_SUBMISSION, MAX_CACHED_ARCHIVE_ITEMS, IndexEntry, TaskIndex, run_paced
from node.service import ServiceHost
from node.services.tasks.queries.candidates import Candidates, expand_states
from node.services.tasks.queries.site_summaries import add_site_summaries
from node.services.tasks.storage.replicas import CALL_TIMEOUT, FindIdsByPrefix, FindSimilarNames, ListTasks, Replicas
from node.spec.endpoints import add_endpoints, build_label
from sharding.ids import TaskId, parse_task_id
from sharding.slots import SLOTS, format_slot, get_region, make_slot
from state.storage.archive_index import ALL_STATES

MIN_SORTED_GROUPS = 50
"""A sorted search collects this many more groups of tasks than it needs, before it sorts them and drops the rest."""
RESORT_GROWTH = 1.05
"""Before it opens an archived submission, it sorts them if they have grown by this factor."""
MAX_COMPARED_NAMES = 200
MAX_EXAMINED_NAMES = 5000
"""A node ends its search for a mistyped name after this many similar tasks, or this many tasks in all."""
MAX_PREFIX_MATCHES = 3
ITEMS_PER_YIELD = 200
"""Tasks or submissions in one turn of the loop, 8 ms at most."""
MAX_FAILURE_EXAMPLES = 1000
"""How many of the tasks that failed last are named for each cause."""
MAX_FAILURE_LABELS = 5
"""How many of them get a label if they have no name. Each label costs the reading of a spec."""
MAX_SUMMARIZED_ITEMS = MAX_CACHED_ARCHIVE_ITEMS // 2
"""Limits the archived failures that a node groups by cause, newest first. So they stay decoded between two calls."""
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
BEST_ARCHIVED_VALUES = {"next": None, "-next": None, "-progress": 1.0}
"""Order -> the value that no task surpasses once it has ended."""

_States = Annotated[str, Param(shape=Annotated[str, Meta(pattern="^({0})(,({0}))*$".format("|".join(TASK_STATES)))])]
_RunEnd = Annotated[str | None, Param(shape=Literal["succeeded", "partial", "failed", "cancelled"])]
_SortOrder = Annotated[str | None, Param(shape=Annotated[str, Meta(pattern=f"^-?({'|'.join(SORT_VALUES)})$")])]
_Batched = Annotated[bool | None, Param("`false`: only tasks that are in no batch. `true`: only tasks of batches.")]
_Description = Annotated[str | None, Param("Only tasks whose description contains this text, in any case.")]
_Text = Annotated[str | None, Param("Like `description`, but the text may also be in the URL or path of the source.")]
PageCursor = Annotated[str | None, Param("`next` of the page before.")]


Sortable = TypeVar("Sortable", bound=tuple[Any, ...])


class FailedTasks(msgspec.Struct):
    """The `count` tasks of one node that have failed for one `cause`, on these `hosts`.

    `errors`: the first and the last of their errors by alphabet. `latest`: (time, id, name) of those that failed last.
    `has_older`: the node has not looked at its oldest failures. `latest_error`: the error of the task that failed last.
    `labels`: the labels of the last few tasks without a name, by id.
    """

    cause: str
    count: int
    errors: list[str]
    hosts: list[str]
    first_at: str
    latest: list[tuple[str, str, str]]
    has_older: bool = False
    latest_error: str = ""
    labels: dict[str, str] = {}


class SummarizeFailures(TaskSearch[list[FailedTasks]], name="failures", kw_only=True):
    """Any node -> each node: group all matching tasks by the cause of their failure, whatever `limit` is."""


class TaskSelector(NamedTuple):
    """Selects tasks for a list, or for a change of many tasks."""

    state: tuple[str, ...] = ()
    tenant: str | None = None
    name: str | None = None
    last_run: str | None = None
    dead_letters: bool = False
    batch: str | None = None
    error: str | None = None


class ListFilter(NamedTuple):
    """Narrows a list further than a change of many tasks can be narrowed; see `TaskSearch`."""

    batched: bool | None = None
    description: str | None = None
    searches_label: bool = False


NO_LIST_FILTER = ListFilter()


def _read_task_filter(
    request: web.Request,
    tenant: TenantFilter,
    *,
    state: _States = "",
    name: FilterText = None,
    last_run: _RunEnd = None,
    dead_letters: bool = False,
    batch: FilterText = None,
    error: FilterText = None,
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
            raise build_empty_filter_error(parameter)
    return TaskSelector(states, tenant, name, last_run, dead_letters, batch, error)


QueryFilter = Annotated[TaskSelector, From(_read_task_filter)]


def build_empty_filter_error(parameter: str) -> Refused:
    return build_parameter_error(parameter, "is empty; give a value, or leave the parameter out")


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
        problems=(503,),
    )
    async def list_tasks(
        self, request: web.Request, selection: QueryFilter, *,
        batched: _Batched = None, description: _Description = None, text: _Text = None,
        sort: _SortOrder = None, limit: PageSize = 100, cursor: PageCursor = None,
    ) -> web.Response:  # fmt: skip
        """List one page of the tasks that match. They are sorted by id, or by `sort`; a leading `-` reverses it."""
        if sort is not None and sort not in SORT_ORDERS:
            raise build_parameter_error("sort", "is not a sort order", value=sort[:64], allowed=SORT_ORDERS)
        if text and description:
            raise build_parameter_error("text", "cannot be combined with description, which it searches too")

        narrowing = ListFilter(batched, text or description, searches_label=bool(text))
        with cancel_on_disconnect(request):
            if sort is None:
                page = await self.fetch_page(selection, limit=limit, cursor=cursor, narrowing=narrowing)
            else:
                page = await self._fetch_sorted_page(selection, sort, narrowing, limit=limit, cursor=cursor or "0")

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
    async def read_failures(self, request: web.Request, caller: Caller) -> FailureSummary:
        """Summarise why tasks failed: one group for each cause, the most common first.

        Scheduled tasks whose last run failed count too. Retry all tasks of a group when its cause is removed.
        """
        call = SummarizeFailures(slots=[], limit=0, state=("failed",), tenant=caller.tenant)
        with cancel_on_disconnect(request):
            answers, missing = await self.search_mesh(call)
        by_cause = group_by((part for answer in answers for part in answer), lambda part: part.cause)
        groups = sorted(map(_merge_failures, by_cause.values()), key=lambda group: (-group.count, group.cause))
        has_older = any(part.has_older for answer in answers for part in answer)
        return FailureSummary(groups=groups, more=bool(missing) or has_older)

    async def fetch_page(
        self,
        selection: TaskSelector,
        *,
        limit: int,
        cursor: str | None = None,
        narrowing: ListFilter = NO_LIST_FILTER,
    ) -> TaskPage:
        """Fetch one page, sorted by id. The cursor is the id of the last task before the page."""
        after = parse_task_id(cursor) if cursor else None
        if cursor and after is None:
            raise _build_cursor_error()
        call = ListTasks(slots=[], limit=limit, after=after, **narrowing._asdict(), **selection._asdict())
        answers, missing = await self.search_mesh(call, first_slot=after.slot if after else 0)
        tasks = sorted((task for answer in answers for task in answer), key=lambda task: parse_task_id(task.id) or ())
        next_cursor = tasks[limit - 1].id if len(tasks) > limit else None
        return TaskPage(items=tasks[:limit], next=next_cursor, partial=bool(missing), missing=missing)

    async def _fetch_sorted_page(
        self, selection: TaskSelector, sort: str, narrowing: ListFilter, *, limit: int, cursor: str
    ) -> TaskPage:
        """Fetch one page in this order. The cursor is the number of tasks before the page."""
        start = parse_offset(cursor)
        end = start + limit
        # Which tasks are on a later page is known only when all nodes have answered. They are described afterwards.
        call = ListSortedTasks(
            slots=[],
            limit=end,
            sort=sort,
            keys_only=start > 0,
            **narrowing._asdict(),
            **selection._asdict(),
        )
        answers, missing = await self.search_mesh(call)
        tasks = {task.id: task for answer in answers for task in answer.tasks}
        keys = _list_sort_keys(tasks.values(), sort) + [key for answer in answers for key in answer.keys]
        ids = [task_id for _, task_id in _sort_by_value(keys, sort)[start:end]]

        if undescribed := [task_id for task_id in ids if task_id not in tasks]:
            described, also_missing = await self.search_mesh(msgspec.structs.replace(call, ids=undescribed))
            tasks |= {task.id: task for answer in described for task in answer.tasks}
            missing = sorted({*missing, *also_missing})
        return TaskPage(
            items=[tasks[task_id] for task_id in ids if task_id in tasks],
            next=str(end) if len(keys) > end else None,
            partial=bool(missing),
            missing=missing,
        )

    async def search_mesh(self, search: TaskSearch[R], *, first_slot: int = 0) -> tuple[list[R], list[str]]:
        """Return the nodes' answers for the slots from `first_slot` on, and the slots for which no node answered."""
        self._replicas.require_node_caught_up()
        by_node, missing = self._replicas.routes.group_slots_by_node()

        async def search_node(node: NodeId, slots: list[int]) -> R:
            call = msgspec.structs.replace(search, slots=[slot for slot in slots if slot >= first_slot])
            try:
                with contextlib.suppress(NoAnswer):
                    return await self._rpc.call_node(node, call, timeout=CALL_TIMEOUT)
            except Refused as refused:
                if refused.problem.status != HTTPStatus.NOT_IMPLEMENTED:  # an older node does not know every search
                    raise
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
    by_id = {task.id: task for task in tasks}
    return [by_id[task_id] for _, task_id in _sort_by_value(_list_sort_keys(tasks, order), order)]


def _list_sort_keys(tasks: Iterable[Task], order: str) -> list[tuple[Any, str]]:
    value_of = SORT_VALUES[order.removeprefix("-")]
    return [(value_of(task), task.id) for task in tasks]


def _sort_by_value(items: list[Sortable], order: str) -> list[Sortable]:
    """Sort tuples that begin with a sort value and an id. Those without a value come last. Ids decide ties."""
    is_descending = order.startswith("-")
    with_value = [item for item in items if item[0] is not None]
    without_value = [item for item in items if item[0] is None]
    with_value.sort(key=itemgetter(0, 1), reverse=is_descending)
    without_value.sort(key=itemgetter(1), reverse=is_descending)
    return with_value + without_value


def _merge_failures(parts: list[FailedTasks]) -> FailureGroup:
    """Merge what the nodes have found for one cause."""
    errors = {error for part in parts for error in part.errors}
    latest = heapq.nlargest(MAX_FAILURE_EXAMPLES, (task for part in parts for task in part.latest))
    newest = max(parts, key=lambda part: max(part.latest))
    labels = {task_id: label for part in parts for task_id, label in part.labels.items()}
    return FailureGroup(
        cause=parts[0].cause if len(errors) > 1 else min(errors),
        summary=describe_similar_errors(errors, newest.latest_error) if len(errors) > 1 else "",
        count=sum(part.count for part in parts),
        first_at=min(part.first_at for part in parts),
        last_at=latest[0][0],
        tasks={task_id: name for _, task_id, name in latest},
        hosts=sorted({host for part in parts for host in part.hosts}),
        labels={task_id: labels[task_id] for _, task_id, _ in latest[:MAX_FAILURE_LABELS] if task_id in labels},
    )


class _Match(NamedTuple):
    """The tasks of a submission that a search selects."""

    entry: IndexEntry
    rows: SubmissionRows
    indices: BitMap


class _FirstTasks:
    """Collects the tasks that come first in an order, as groups with one sort value and one submission."""

    def __init__(self, order: str, limit: int) -> None:
        self._order = order
        self._limit = limit
        self._groups: list[tuple[Any, str, BitMap, IndexEntry]] = []
        self._sorted_groups = 0
        self._is_descending = order.startswith("-")
        self._last: tuple[Any, str] | None = None
        """The value and the id prefix of the last group at the last `trim`. None while there are too few tasks."""

    def is_ahead_of(self, ranking: Ranking, id_prefix: str) -> bool:
        """Check whether enough tasks came before all those of a submission, at the last `trim`."""
        return self._is_behind(ranking.highest if self._is_descending else ranking.lowest, id_prefix)

    def excludes_value(self, value: Any, id_prefix: str) -> bool:
        """Check whether enough tasks come before those of a submission that have this value."""
        if not self._is_behind(value, id_prefix) and len(self._groups) > self._sorted_groups * RESORT_GROWTH:
            self.trim()
        return self._is_behind(value, id_prefix)

    def _is_behind(self, best: Any, id_prefix: str) -> bool:
        if self._last is None:
            return False
        last_value, last_prefix = self._last
        if best is None and last_value is None:
            return id_prefix < last_prefix if self._is_descending else id_prefix > last_prefix
        if best is None or last_value is None:
            return best is None
        return (best, id_prefix) < self._last if self._is_descending else (best, id_prefix) > self._last

    def add(self, match: _Match, ranking: Ranking) -> None:
        entry, rows, selected = match
        for value, ranked in ranking.groups.items():
            indices = ranked if selected is rows.tasks else ranked & selected
            if indices:
                self._groups.append((value, rows.id_prefix, indices, entry))
        if len(self._groups) > 2 * self._limit + MIN_SORTED_GROUPS:
            self.trim()

    def trim(self) -> None:
        """Sort the groups, and drop those that are too far back."""
        distinct = {group[:2]: group for group in self._groups}  # a submission is found once for each of its states
        self._groups = _sort_by_value(list(distinct.values()), self._order)
        count = 0
        for position, (value, id_prefix, indices, _) in enumerate(self._groups, 1):
            count += len(indices)
            if count >= self._limit:
                self._last = value, id_prefix
                del self._groups[position:]
                break
        self._sorted_groups = len(self._groups)

    def iter_tasks(self) -> Iterator[tuple[Any, IndexEntry, int]]:
        """Yield the value, the submission and the index of each of the first tasks, in order."""
        self.trim()
        left = self._limit
        for value, _, indices, entry in self._groups:
            for index in sorted(indices, reverse=self._is_descending)[:left]:
                yield value, entry, index
            left -= len(indices)


class _FailureTally:
    """Collects the failed tasks of one cause."""

    def __init__(self, cause: str) -> None:
        self._cause = cause
        self._count = 0
        self._errors: list[str] = []
        self._hosts: set[str] = set()
        self._first_at = "~"  # it sorts after every time
        self._latest: list[tuple[str, str, str]] = []
        self._newest = ("", "", "")
        """The time, the id and the error of the task that failed last."""

    def add(self, failure: Failure, id_prefix: str, indices: BitMap, name: str | None) -> None:
        self._count += len(indices)
        self._first_at = min(self._first_at, failure.at)
        self._hosts.add(failure.host)
        self._newest = max(self._newest, (failure.at, f"{id_prefix}{indices.max():03x}", failure.error))
        if failure.error not in self._errors:
            errors = [*self._errors, failure.error]
            self._errors = [min(errors), max(errors)]

        for index in reversed(indices.to_array()):
            task_id = f"{id_prefix}{index:03x}"
            example = failure.at, task_id, name or task_id
            if len(self._latest) < MAX_FAILURE_EXAMPLES:
                heapq.heappush(self._latest, example)
            elif example > self._latest[0]:
                heapq.heapreplace(self._latest, example)
            else:  # the remaining ones sort lower still
                break

    def summarize(self) -> FailedTasks:
        hosts = sorted(self._hosts - {""})
        _, _, error = self._newest
        return FailedTasks(
            self._cause, self._count, self._errors, hosts, self._first_at, self._latest, latest_error=error
        )


class SlotSearch:
    """Finds tasks in the slots that this node holds. The index selects them, and only those of the answer are read."""

    def __init__(self, index: TaskIndex) -> None:
        self.index = index
        self.core = index.core

    # ---- selecting

    def _iter_matches(self, entries: Iterable[IndexEntry | None], search: TaskSearch[Any]) -> Iterator[_Match | None]:
        """Yield the matching tasks of each submission, and None wherever other work may run."""
        states = expand_states(search.state)
        for entry in entries:
            rows = entry.rows if entry else None
            if entry and (rows is None or rows.is_stale):
                rows = yield from self.index.read_rows(entry)
            if entry is None or rows is None or (states and states.isdisjoint(rows.states)):
                yield None
                continue
            indices = _select_tasks(rows, search, states)
            if indices and search.description:
                indices = self._select_described(entry, indices, search)
            yield _Match(entry, rows, indices) if indices else None

    def _select_described(self, entry: IndexEntry, indices: BitMap, search: TaskSearch[Any]) -> BitMap:
        """Select the tasks whose description contains a text. The index has no descriptions, so each spec is read."""
        readers = self._iter_readers(entry.slot, entry.submission, indices, read_wall_ms())
        matching = (reader for reader in readers if _has_text(reader.effective.spec, search))
        return BitMap(reader.id.task_index for reader in matching)

    def _iter_readers(self, slot: int, submission: str, indices: Iterable[int], wall_ms: int) -> Iterator[TaskReader]:
        """Open tasks of a submission. Use each reader before the next await, because it may be archived then."""
        ledger = None
        for index in indices:
            if ledger is None or submission not in ledger.submissions:
                ledger = self.index.open_ledger(slot, submission)
            if ledger is None:  # it has expired
                return
            if index in ledger.submissions[submission].present:
                yield TaskReader(self.core, TaskId(slot, submission, index), wall_ms, ledger)

    # ---- by id

    @handles
    async def list_by_id(self, call: ListTasks) -> list[Task]:
        return await run_paced(_describe_tasks(self._iter_matching(call, call.after or (-1, "", -1)), call.limit + 1))

    def iter_named_first(self, search: TaskSearch[Any]) -> Iterable[TaskReader | None]:
        """Yield as `_iter_matching` does, but the tasks with a name first: a bulk submit must not crowd them out."""
        yield from self.iter_named(search)
        yield from self.iter_unnamed(search)

    def iter_named(self, search: TaskSearch[Any]) -> Iterable[TaskReader | None]:
        return self._iter_matching(search, (-1, "", -1), is_named=True)

    def iter_unnamed(self, search: TaskSearch[Any]) -> Iterable[TaskReader | None]:
        return self._iter_matching(search, (-1, "", -1), is_named=False)

    def _iter_matching(
        self, search: TaskSearch[Any], after: tuple[int, str, int], *, is_named: bool | None = None
    ) -> Iterable[TaskReader | None]:
        """Yield a reader for each matching task after the id `after`, and None wherever other work may run.

        Use each reader before the next await, because its submission may be archived then.
        """
        search = msgspec.structs.replace(search, slots=[slot for slot in search.slots if slot >= after[0]])
        candidates = Candidates(self.index, search, is_named=is_named).iter_by_id()
        entries = (entry if entry and (entry.slot, entry.submission) >= after[:2] else None for entry in candidates)
        for match in self._iter_matches(entries, search):
            if match is None:
                yield None
                continue
            slot, submission = match.entry.slot, match.entry.submission
            indices = (index for index in match.indices if (slot, submission, index) > after)
            for reader in self._iter_readers(slot, submission, indices, read_wall_ms()):
                # The task may have changed while the caller awaited.
                yield reader if not reader.desired.deleted and _has_state(reader, search.state) else None

    def iter_newest_first(self, search: TaskSearch[Any]) -> Iterator[TaskReader | None]:
        """Yield as `_iter_matching` does, but roughly from the task that has ended last to the one that ended first."""
        candidates = Candidates(self.index, search)
        in_memory = yield from candidates.list_in_memory()
        in_memory.sort(key=self._get_creation_time, reverse=True)

        entries = chain(in_memory, candidates.iter_archived(by_end=True, is_descending=True))
        for match in self._iter_matches(entries, search):
            if match is None:
                yield None
                continue
            indices = reversed(match.indices.to_array())
            for reader in self._iter_readers(match.entry.slot, match.entry.submission, indices, read_wall_ms()):
                yield reader if not reader.desired.deleted and _has_state(reader, search.state) else None

    def _get_creation_time(self, entry: IndexEntry) -> int:
        """Return Unix milliseconds, or 0 if the submission has left the memory meanwhile."""
        ledger = self.core.replicator.ledgers.get(entry.slot)
        submission = ledger.submissions.get(entry.submission) if ledger else None
        return submission.created_ms if submission else 0

    # ---- sorted

    @handles
    async def list_sorted(self, call: ListSortedTasks) -> SortedTasks:
        wall_ms = read_wall_ms()
        if call.ids is not None:
            slots = set(call.slots)
            ids = [task for task in map(parse_task_id, call.ids) if task and task.slot in slots]
            return SortedTasks(await self._describe_by_id(ids, wall_ms))

        first = _FirstTasks(call.sort, call.limit + 1)
        await run_paced(self._rank_matches(call, first))
        if call.keys_only:
            keys = (_build_sort_key(call.sort, *task, wall_ms) for task in first.iter_tasks())
            return SortedTasks([], keys=await run_paced(keys))
        ids = [TaskId(entry.slot, entry.submission, index) for _, entry, index in first.iter_tasks()]
        return SortedTasks(sort_tasks(await self._describe_by_id(ids, wall_ms), call.sort))

    def _rank_matches(self, call: ListSortedTasks, first: _FirstTasks) -> Iterator[None]:
        key = call.sort.removeprefix("-")

        def is_too_far_back(rows: SubmissionRows | None) -> bool:
            if rows is None or rows.is_stale:
                return False
            ranking = rows.find_ranking(key, self.core.scheduler.wall_ms)
            return ranking is not None and first.is_ahead_of(ranking, rows.id_prefix)

        candidates = Candidates(self.index, call)
        in_memory = yield from candidates.list_in_memory()
        # Ties are decided by id. In this order, those that come later lose them and are skipped.
        if call.sort.startswith("-"):
            in_memory.reverse()

        contenders = chain(in_memory, _iter_archived_contenders(candidates, call, first))
        entries = (None if entry is None or is_too_far_back(entry.rows) else entry for entry in contenders)
        for match in self._iter_matches(entries, call):
            if match is not None:
                first.add(match, (yield from self.index.rank_tasks(match.rows, key)))
            yield

    async def _describe_by_id(self, ids: list[TaskId], wall_ms: int) -> list[Task]:
        readers = (
            reader
            for (slot, submission), tasks in group_by(ids, lambda task: (task.slot, task.submission)).items()
            for reader in self._iter_readers(slot, submission, [task.task_index for task in tasks], wall_ms)
        )
        return await run_paced(_describe_tasks(readers, len(ids)))

    # ---- failures

    @handles
    async def summarize_failures(self, call: SummarizeFailures) -> list[FailedTasks]:
        tallies: dict[str, _FailureTally] = {}
        has_older = any(await run_paced(self._tally_failures(call, tallies)))
        parts = [msgspec.structs.replace(tally.summarize(), has_older=has_older) for tally in tallies.values()]
        await run_paced(self._add_labels(parts))
        return parts

    def _add_labels(self, parts: list[FailedTasks]) -> Iterator[None]:
        """Fill in the `labels` of each part, and yield wherever other work may run."""
        for part in parts:
            for _, task_id, name in heapq.nlargest(MAX_FAILURE_LABELS, part.latest):
                task = parse_task_id(task_id)
                if task is None or name != task_id:
                    continue
                for reader in self._iter_readers(task.slot, task.submission, [task.task_index], read_wall_ms()):
                    part.labels[task_id] = build_label(reader.effective.spec)
                yield

    def _tally_failures(self, search: TaskSearch[Any], tallies: dict[str, _FailureTally]) -> Iterator[bool | None]:
        """Yield None wherever other work may run, and at last True if `MAX_SUMMARIZED_ITEMS` has ended the search."""
        candidates = Candidates(self.index, search)
        in_memory = yield from candidates.list_in_memory()
        entries = chain(in_memory, candidates.iter_archived(by_end=True, is_descending=True))

        archived_items = 0
        for match in self._iter_matches(entries, search):
            if match is not None:
                if archived_items >= MAX_SUMMARIZED_ITEMS:
                    yield True
                    return
                entry, rows, indices = match
                for failure, failed in rows.iter_failures(indices):
                    if failure.cause not in tallies:
                        tallies[failure.cause] = _FailureTally(failure.cause)
                    tallies[failure.cause].add(failure, rows.id_prefix, failed, entry.name)
                if entry.ended_ms is not None:
                    archived_items += ITEMS_PER_SUBMISSION + len(rows.rows)
            yield None

    # ---- names and ids

    @handles
    async def _find_similar_names(self, call: FindSimilarNames) -> list[str]:
        def is_similar(name: str) -> bool:
            return bool(name and difflib.get_close_matches(call.name, [name], cutoff=0.6))

        search = ListTasks(slots=call.slots, limit=MAX_COMPARED_NAMES, tenant=call.tenant)
        examined = islice(Candidates(self.index, search, is_named=True).iter_by_id(), MAX_EXAMINED_NAMES)
        similar = (entry if entry and is_similar(entry.name or "") else None for entry in examined)
        matches = await run_paced(self._iter_matches(similar, search))
        return difflib.get_close_matches(call.name, [match.entry.name or "" for match in matches[:MAX_COMPARED_NAMES]])

    @handles
    async def _find_ids_by_prefix(self, call: FindIdsByPrefix) -> list[str]:
        def may_continue(text: str) -> bool:
            """An id consists of the slot, the submission and the index. The prefix may end within any of them."""
            return text.startswith(call.prefix) or call.prefix.startswith(text)

        slots = [slot for slot in call.slots if may_continue(f"{format_slot(slot)}-")]
        candidates = Candidates(self.index, ListTasks(slots=slots, limit=MAX_PREFIX_MATCHES, tenant=call.tenant))
        candidates.row_search = candidates.row_search._replace(states=ALL_STATES)  # a deleted task can be restored

        matches: list[str] = []
        for entry in filter(None, candidates.iter_by_id()):
            stem = _format_id_prefix(entry)
            if may_continue(stem) and (ledger := self.index.open_ledger(entry.slot, entry.submission)):
                ids = (f"{stem}{index:03x}" for index in ledger.submissions[entry.submission].present)
                matches += (task for task in ids if task.startswith(call.prefix))
            if len(matches) >= MAX_PREFIX_MATCHES:
                break
        return matches[:MAX_PREFIX_MATCHES]


def _select_tasks(rows: SubmissionRows, search: TaskSearch[Any], states: set[str]) -> BitMap:
    """Apply the filters to the tasks of a submission. Do not change the result."""
    if search.batch and rows.batch != search.batch:
        return BitMap()

    selected = rows.tasks
    if states and not states.issuperset(rows.states):
        selected = BitMap().union(*(indices for state, indices in rows.states.items() if state in states))
    if not (search.last_run or search.dead_letters or search.error):
        return selected

    matching = BitMap([index for index, row in rows.rows.items() if _matches_row(row, search)])
    # A bulk task has no dead letters, and only one run.
    if search.last_run == "succeeded" and not (search.dead_letters or search.error):
        matching.update(rows.bulk.get("succeeded", ()))
    if search.last_run in (None, "", "failed") and not search.dead_letters:
        for failure, failed in rows.bulk_failures:
            if not search.error or matches_error(failure.error, search.error):
                matching |= failed
    return selected & matching


def _has_text(spec: TaskSpec, search: TaskSearch[Any]) -> bool:
    text = search.description or ""
    if _contains_text(spec.description, text):
        return True
    address = unquote(text.rpartition("://")[2])  # a label has no scheme
    return search.searches_label and _contains_text(unquote(build_label(spec)), address)


def _contains_text(description: str, text: str) -> bool:
    return " ".join(text.casefold().split()) in " ".join(description.casefold().split())


def _matches_row(row: TaskRow, search: TaskSearch[Any]) -> bool:
    if search.last_run and row.last_run != search.last_run:
        return False
    if search.dead_letters and not row.has_dead_letters:
        return False
    return not search.error or (row.failure is not None and matches_error(row.failure.error, search.error))


def _iter_archived_contenders(
    candidates: Candidates, call: ListSortedTasks, first: _FirstTasks
) -> Iterator[IndexEntry | None]:
    """Yield the archived submissions that can be among the `first`. For some orders, only their facts can tell."""
    key = call.sort.removeprefix("-")
    is_descending = call.sort.startswith("-")

    def iter_by_id(find_best: Callable[[IndexEntry], Any], **changes: Any) -> Iterator[IndexEntry | None]:
        """Stop at the first that is too far back, even with the best value that its tasks can have."""
        for region in sorted(set(map(get_region, call.slots))):  # only within a region do ids sort as slots do
            slots = range(make_slot(region, 0), make_slot(region, 0) + SLOTS)
            for entry in candidates.iter_archived(slots=slots, is_descending=is_descending, **changes):
                if entry and first.excludes_value(find_best(entry), _format_id_prefix(entry)):
                    break
                yield entry

    if call.sort in ("-created", "-updated"):
        yield from _iter_newest_contenders(candidates, first)
    elif key == "name":
        for entry in candidates.iter_archived(is_named=True):
            yield None if entry and first.excludes_value(entry.name, _format_id_prefix(entry)) else entry
        yield from (None if entry and entry.name else entry for entry in iter_by_id(_format_id_prefix))
    elif key == "state" and not call.dead_letters:
        for state in sorted(candidates.row_search.states, reverse=is_descending):
            yield from iter_by_id(lambda _: state, states=[state])  # noqa: B023 -- it is used up here
    elif call.sort in BEST_ARCHIVED_VALUES:
        yield from iter_by_id(lambda _: BEST_ARCHIVED_VALUES[call.sort])
    else:
        yield from candidates.iter_archived(is_descending=is_descending)


def _iter_newest_contenders(candidates: Candidates, first: _FirstTasks) -> Iterator[IndexEntry | None]:
    """No task of a submission was created or updated after its end."""
    highest_id = "~"  # the next submission may have ended in the same millisecond
    for entry in candidates.iter_archived(by_end=True, is_descending=True):
        if entry and first.excludes_value(format_timestamp(entry.ended_ms or 0), highest_id):
            return
        yield entry


def _format_id_prefix(entry: IndexEntry) -> str:
    return f"{format_slot(entry.slot)}-{entry.submission}"


def _build_sort_key(order: str, value: Any, entry: IndexEntry, index: int, wall_ms: int) -> tuple[Any, str]:
    """Turn a value of the index into that of `SORT_VALUES`, and add the task's id."""
    task_id = str(TaskId(entry.slot, entry.submission, index))
    if order.endswith("name"):
        return entry.name or task_id, task_id
    if order.endswith("lag") and value is not None:
        return (value + wall_ms) / 1000, task_id
    return value, task_id


def _describe_tasks(readers: Iterable[TaskReader | None], limit: int) -> Iterator[Task | None]:
    """Describe the first `limit` tasks for a list. Each None is passed on."""
    for reader in readers:
        if reader is None:
            yield None
            continue
        task = reader.describe_task()
        task.recent_runs = reader.list_recent_outcomes()
        yield task
        limit -= 1
        if limit == 0:
            return


def _has_state(reader: TaskReader, states: Collection[str]) -> bool:
    """Check the state filter. "failed" also selects scheduled tasks whose last run failed."""
    if not states or reader.get_state()[0] in states:
        return True
    return "failed" in states and reader.get_counted_state() == FAILING
