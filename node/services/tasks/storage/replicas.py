"""Finds the task that a request names, and decides which replica answers.

A write goes to this node if it is a replica of the task's slot, else to the steward, else to the other replicas one
after the other. A read goes to the steward, or to a copy in this region. If the first node does not know the task, all
others are asked at once: a replica may have heard of it already.

If no replica in the task's home region answers, the copy in another region stores the write. The user is told so.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Annotated, Any, NamedTuple, TypeVar

from collect_node.schema.spec import MAX_SINKS
from collect_node.schema.tasks import ProblemItem, Task
from gossip.identity import NodeId
from node.api.request import PathId, TenantFilter
from node.api.signature import From
from node.base.calls import Call, R, TaskSearch
from node.base.problems import PROBLEM_TYPE_PREFIX, Refused, build_not_found, build_refusal
from node.core.machine import Core
from node.core.scheduling.dependencies import UpstreamTask
from node.runtime.calls import NoAnswer, Rpc, SlotRouter, run_concurrently
from node.runtime.health import NodeHealth
from node.spec.problems import find_closest_word
from sharding.ids import TaskId, derive_submission_id, parse_task_id
from sharding.slots import digest_to_slot, format_slot, get_region, hash_task_name, make_slot

Named = TypeVar("Named", Task, UpstreamTask)

CALL_TIMEOUT = 3.0
"""Seconds that a replica has to answer before the next one is asked."""
READ_TIMEOUT = 0.8
"""The timeout instead if this node can answer itself, though its answer may be a second older."""


class ReadTask(Call[Task], name="task"):
    """Any node -> a replica: read one task. `run`: describe this run in place of the latest one."""

    id: str
    run: str | None = None


class CheckTenant(Call[None], name="belongs"):
    """Any node -> a replica: refuse with 404 unless the task belongs to this tenant."""

    id: str
    tenant: str


class ListTasks(TaskSearch[list[Task]], name="query", kw_only=True):
    """Any node -> a replica: list the matching tasks by (slot, submission, index), from the task after `after`."""

    after: tuple[int, str, int] | None = None


class FindIdsByPrefix(Call[list[str]], name="resolve"):
    """Any node -> all nodes: find up to three task ids in these slots that begin with the prefix."""

    prefix: str
    slots: list[int]
    tenant: str | None = None


class FindSimilarNames(Call[list[str]], name="similar-names"):
    """Any node -> a replica: find up to three names like `name` among the tenant's tasks in these slots."""

    name: str
    tenant: str
    slots: list[int]


class TaskRef(NamedTuple):
    """A task as a request names it.

    `text`: an id, a unique prefix of one, or a name. With a `tenant`, other tenants' tasks count as missing.
    """

    text: str
    tenant: str | None = None


def _read_task_ref(text: PathId, tenant: TenantFilter) -> TaskRef:
    """Read which task the path names.

    Args:
        text: The task's id, a unique prefix of its id, or its name.

    """
    return TaskRef(text, tenant)


PathTask = Annotated[TaskRef, From(_read_task_ref)]
READ_TASK: dict[str, Any] = {"role": "viewer", "scope": "tenant", "problems": (404, 409, 503)}
"""The options of a route that reads a `PathTask`."""


class Replicas:
    """Sends a call about a task to its replicas.

    `read` and `write` raise Refused: the replica's own, 404 if no replica knows the task, or 503 if some of them
    did not answer.
    """

    def __init__(self, core: Core, rpc: Rpc, health: NodeHealth) -> None:
        self.core = core
        self._rpc = rpc
        self._health = health
        self.routes = SlotRouter(core)

    async def read(self, slot: int, call: Call[R], *, home_only: bool = False) -> R:
        """Ask the first replica, then all others at once. `home_only`: a copy in this region cannot answer the call."""
        nodes = self.routes.list_replicas(slot, near=not home_only)
        timeout = READ_TIMEOUT if self.core.me in nodes else CALL_TIMEOUT
        misses: list[NoAnswer | Refused] = []
        for group in (nodes[:1], nodes[1:]):
            requests = (self._rpc.call_node(node, call, timeout=timeout) for node in group)
            async with run_concurrently(*requests) as answers:
                for answer in answers:
                    try:
                        return await answer
                    except (NoAnswer, Refused) as error:
                        _record_miss(misses, error)
        raise self._build_no_replica_error(slot, misses)

    async def wait_at_replica(self, slot: int, call: Call[None], seconds: float) -> bool:
        """Send a call that takes up to `seconds` to the replica that `read` asks first. Return whether it succeeded."""
        nodes = self.routes.list_replicas(slot, near=True)
        if not nodes:
            return False
        try:
            await self._rpc.call_node(nodes[0], call, timeout=seconds + READ_TIMEOUT)
        except (NoAnswer, Refused):
            return False
        return True

    async def write(self, slot: int, call: Call[R]) -> R:
        """Ask one replica after the other. This node comes first if it is one."""
        answer, _ = await self.write_and_locate(slot, call)
        return answer

    async def write_and_locate(self, slot: int, call: Call[R]) -> tuple[R, str | None]:
        """Like `write`, but also return the slot's home region if the write has not reached it."""
        nodes = self.routes.list_replicas(slot)
        me = self.core.me
        is_first = nodes[:1] == [me]
        if not is_first and me in self.core.ownership.placement.get_replicas(slot):
            nodes = [me, *(node for node in nodes if node != me)]
        misses: list[NoAnswer | Refused] = []
        for node in nodes:
            try:
                return await self._write_at_node(node, slot, call)
            except (NoAnswer, Refused) as error:
                _record_miss(misses, error)
        raise self._build_no_replica_error(slot, misses)

    async def write_at_steward(self, slot: int, call: Call[R]) -> tuple[R, str | None]:
        """Like `write_and_locate`, but the steward comes first: only it knows a run that has just begun or ended."""
        misses: list[NoAnswer | Refused] = []
        has_older_replica = False
        for node in self.routes.list_replicas(slot):
            try:
                return await self._write_at_node(node, slot, call)
            except (NoAnswer, Refused) as error:
                is_unknown_action = isinstance(error, Refused) and error.problem.type == PROBLEM_TYPE_PREFIX + "action"
                if is_unknown_action:
                    has_older_replica = True
                else:
                    _record_miss(misses, error)

        if has_older_replica and not misses:
            detail = "all nodes that hold this task run an older version, which cannot do this; upgrade one of them"
            raise build_refusal(409, "outdated", detail)
        raise self._build_no_replica_error(slot, misses)

    async def _write_at_node(self, node: NodeId, slot: int, call: Call[R]) -> tuple[R, str | None]:
        answer = await self._rpc.call_node(node, call, timeout=CALL_TIMEOUT)
        return answer, get_region(slot) if self.routes.is_outside_home(slot, node) else None

    def _build_no_replica_error(self, slot: int, misses: list[NoAnswer | Refused]) -> Refused:
        """Build the refusal for a call that no replica has carried out."""
        self.require_node_caught_up()
        not_found = [miss for miss in misses if isinstance(miss, Refused)]
        if not_found and self.routes.is_region_dead(slot):
            detail = f"no node of region {get_region(slot)} can be reached, and its copy has no such task"
        elif not_found and len(not_found) == len(misses):
            return not_found[-1]
        else:
            which = "not every" if not_found else "no"
            detail = f"{which} live replica of slot {format_slot(slot, self.core.config.region)} answered"
        return build_refusal(503, "no-replica", detail, retry_after=1.0)

    def require_node_caught_up(self) -> None:
        """Raise Refused 503 if this node has just started: a task that it does not know may still exist."""
        if not self._health.is_authoritative:
            raise build_refusal(
                503, "comparing", "this node is comparing its state with its peers; ask another one", retry_after=1.0
            )

    async def read_about(self, ref: TaskRef, build_call: Callable[[str], Call[R]], *, home_only: bool = False) -> R:
        """Find the task, and ask a replica about it. `build_call` gets the task's id."""
        task = await self.find_task_id(ref)
        return await self.read(task.slot, build_call(str(task)), home_only=home_only)

    async def find_task_id(self, ref: TaskRef) -> TaskId:
        """Find the id of a task. Raises Refused 404, or 409 if `ref` stands for several tasks."""
        if (task := parse_task_id(ref.text)) is not None:
            if ref.tenant:
                await self.read(task.slot, CheckTenant(str(task), ref.tenant))
            return task
        if (task := await self.find_named_task(ref.text, ref.tenant or "default")) is not None:
            return task
        if sinks := await self.find_sink_tasks(ref.text, ref.tenant or "default"):
            message = f"task {ref.text} has several sinks; name one of its tasks"
            errors = [ProblemItem(pointer="", message=message, allowed=list(sinks))]
            raise build_refusal(409, "several-sinks", message, errors=errors)
        return await self._find_task_by_prefix(*ref)

    async def find_named_task(self, name: str, tenant: str) -> TaskId | None:
        """Find the task with this name. Raises Refused as `read_named_task` does."""
        answer = await self.read_named_task(name, tenant, ReadTask)
        return answer[0] if answer else None

    async def read_named_task(
        self, name: str, tenant: str, build_call: Callable[[str], Call[Named]]
    ) -> tuple[TaskId, Named] | None:
        """Ask about the task with this name. All regions are asked at once, because each is far away. This node's
        region takes precedence, unless its task is superseded. Raises Refused if no region has a task that is not
        superseded, and at least one could not answer.
        """
        digest = hash_task_name(tenant, name)
        tasks = [TaskId(slot, derive_submission_id(digest), 0) for slot in self._list_slots(digest)]
        refusal: Refused | None = None
        superseded = None
        async with run_concurrently(*(self.read(task.slot, build_call(str(task))) for task in tasks)) as answers:
            for task, answer in zip(tasks, answers, strict=True):
                try:
                    named = await answer
                except Refused as refused:
                    if refused.problem.status != 404:
                        refusal = refused
                    continue
                if named.superseded_by is None:
                    return task, named
                superseded = superseded or (task, named)
        if refusal is not None:
            raise refusal
        return superseded

    async def find_sink_tasks(self, name: str, tenant: str) -> dict[str, str]:
        """Find the tasks that were made for the `sinks` of this one: name -> region. They share its slot."""
        slots = self._list_slots(hash_task_name(tenant, name))
        answers = await asyncio.gather(
            *(self.read(slot, ListTasks(slots=[slot], tenant=tenant, name=name, limit=MAX_SINKS)) for slot in slots)
        )
        regions = sorted((task.name or "", task.region) for tasks in answers for task in tasks)
        return {sink: region for sink, region in regions if sink.startswith(f"{name}.")}

    def _list_slots(self, digest: bytes) -> list[int]:
        """List the slot of a name in each region, beginning with this node's region."""
        slot = digest_to_slot(digest, self.core.config.slots)
        return [make_slot(region, slot) for region in (self.core.config.region, *self.routes.list_other_regions())]

    async def _find_similar_name(self, name: str, tenant: str) -> str | None:
        """Find the task that a mistyped name may mean. Nodes that do not answer at once are left out."""
        by_node, _ = self.routes.group_slots_by_node()
        calls = (
            self._rpc.call_node(node, FindSimilarNames(name[:64], tenant, slots), timeout=READ_TIMEOUT)
            for node, slots in by_node.items()
        )
        answers = await asyncio.gather(*calls, return_exceptions=True)
        return find_closest_word(name, (each for answer in answers if isinstance(answer, list) for each in answer))

    async def _find_task_by_prefix(self, prefix: str, tenant: str | None) -> TaskId:
        """Find the only task whose id begins with `prefix`. Raises Refused 404 or 409."""
        is_like_id = any(prefix.startswith(f"{region}-") for region in self.routes.list_regions())
        if not is_like_id:  # it is probably a mistyped name
            name = await self._find_similar_name(prefix, tenant or "default")
            remedy = f"did you mean {name!r}?" if name else "give an id, the beginning of one, or a name"
            raise build_not_found(f"there is no task {prefix!r}; {remedy}")

        by_node, _ = self.routes.group_slots_by_node()
        call = FindIdsByPrefix(prefix, [slot for slots in by_node.values() for slot in slots], tenant)
        answers = await self._rpc.call_all(self.core.ownership.get_live_nodes(), call)
        ids = sorted({task for answer in answers.values() for task in answer or ()})
        if not ids:
            raise build_not_found(f"{prefix!r} is the beginning of no task")
        if len(ids) > 1:
            detail = f"{prefix!r} is the beginning of more than one task ({', '.join(ids[:3])} …)"
            raise build_refusal(409, "ambiguous", detail)
        task = parse_task_id(ids[0])
        assert task is not None
        return task


def explain_unconfirmed_command(action: str, regions: Iterable[str], subject: str = "the task") -> str:
    """Warn that a command is stored, but has not reached the home regions of its tasks."""
    command = "pause" if action == "pause" else "command"
    return (
        f"the {command} is stored, but not confirmed by region {', '.join(sorted(regions))}, which cannot be reached: "
        f"{subject} may go on there as before until the {command} arrives"
    )


def _record_miss(misses: list[NoAnswer | Refused], error: NoAnswer | Refused) -> None:
    """Note that a replica is silent or lacks the task. Any other refusal is final, and is raised."""
    if isinstance(error, Refused) and error.problem.status != 404:
        raise error
    misses.append(error)
