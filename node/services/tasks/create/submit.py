"""Creates tasks. `TaskSubmits` checks and places them on any node, and `TaskCreator` writes them on a replica."""

import contextlib
import copy
import functools
import itertools
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web

from collect_node.schema.batches import is_generated_batch
from collect_node.schema.losses import Loss
from collect_node.schema.spec import DEFAULT_ATTEMPTS, MANUAL, TaskFile, TaskSpec
from collect_node.schema.tasks import TERMINAL, ProblemItem, Task
from node.api.context import Caller
from node.api.request import Confirmed, GivenKey, decode_task, read_body
from node.api.response import JSON, TOML, respond_json, respond_task
from node.api.route import post
from node.api.signature import Param
from node.base.calls import Call, SubmitTaskFile, handles
from node.base.clock import read_wall_ms
from node.base.problems import Refused, build_refusal, build_validation_error, require_confirmation
from node.core import user_facts
from node.core.task_view import TaskReader
from node.core.user_facts import FactWrite, Submission, SubmitOrigin
from node.runtime.quotas import build_quota_error
from node.security.keyring import KeyRing
from node.service import ServiceHost
from node.services.tasks.batches.after_batch import TaskBatchWatcher
from node.services.tasks.batches.pauses import PausedTaskBatches
from node.services.tasks.create.default_mode import DefaultModes
from node.services.tasks.create.delays import DelayMs, mark_as_delayed, set_start_time
from node.services.tasks.create.dependencies import UpstreamReader
from node.services.tasks.create.group_commit import (
    GroupCommitter,
    StoredTasks,
    SubmitTerms,
    can_join_group,
    parse_grouped_key,
)
from node.services.tasks.create.losses import TaskLosses, should_keep_rows
from node.services.tasks.create.repeated_days import list_repeated_days
from node.services.tasks.hosts.addresses import AddressChecks
from node.services.tasks.hosts.home_node import HomeChoice, TaskHomes
from node.services.tasks.hosts.home_region import HomeRegions, get_pinned_region
from node.services.tasks.hosts.local_paths import PathLocator
from node.services.tasks.hosts.path_index import MAX_INDEXED_TASKS
from node.services.tasks.hosts.plugin_node import PluginNodes
from node.services.tasks.storage.diff_tasks import update_diff_tasks
from node.services.tasks.storage.replicas import ReadTask, Replicas, TaskRef
from node.services.tasks.storage.store import TaskStore, describe_changed_task, name_run, require_disks
from node.spec.check import CheckedSpec, CheckQueue, SpecChecker
from node.spec.connections import strip_connection_url
from node.spec.days import loads_days
from node.spec.defaults import align_defaults
from node.spec.effective import cache_checked_spec, decode_spec
from node.spec.endpoints import describe_endpoint
from node.spec.functions import DIGEST_MARK, SEND_REMEDY, list_sent_offers
from node.spec.masks import may_hide_values
from node.spec.outside_plugins import find_plugin_references
from node.spec.problems import InvalidSpec, diff_specs, redact_value
from node.spec.shapes import ShapeCache, ShapeChecker, pick_samples
from plugins.catalog.registry import Registry
from sharding.ids import TaskId, derive_submission_id, parse_task_id
from sharding.slots import hash_task_name
from state.commands import AbandonRun, Command, CommandSites, Home, ReplaceSpec, StartRun, Undelete
from state.entries import SubmissionFacts
from state.facts import AwaitedTaskBatch

Durability = Annotated[
    Literal[1, 2] | None,
    Param("How many disks must hold the task before the answer (1 or 2). If too few do, the answer is 503."),
]
Force = Annotated[bool, Param("Collect everything again: a covered range, or an incremental task from its start.")]
TASK_FILE: dict[str, Any] = {"role": "operator", "scope": "tenant", "body": TaskFile, "media": (JSON, TOML)}
"""The options of a route that takes a task file."""


class CreateTasks(Call[StoredTasks], name="submit", kw_only=True):
    """Any node -> a replica: create all these groups of tasks in one slot, or none. A repeat changes nothing.

    The answer has the task of each group that is a single task. With `each`, it has all tasks of larger groups too.
    """

    submissions: list[Submission]
    tenant: str
    key: str
    origin: str
    roots: dict[str, str]
    durability: int | None
    force: bool
    each: bool = False
    confirmed: bool = False
    batch: str = ""
    message_id: str = ""
    awaited: AwaitedTaskBatch | None = None
    who: str = ""


class FindGroupedTask(Call[StoredTasks], name="submitted"):
    """Any node -> a replica: answer a resent submit whose task was stored in a group. Refused with 404 if unknown."""

    id: str
    spec: bytes
    durability: int | None


class ListUndeleteLosses(Call[list[Loss]], name="undelete-losses"):
    """Any node -> a replica: what would a submit of this spec destroy, if the task with this id was deleted?"""

    id: str
    spec: bytes


class ConfirmStored(Call[bool], name="stored"):
    """Replica -> replica: answer True once your disk has these tasks. Refused if one is unknown."""

    slot: int
    ids: list[str]


class Submitted(msgspec.Struct, kw_only=True):
    """The result of a submit.

    `ids`: in the order of the specs. `created`: False if the tasks existed already. `tasks`: the tasks of a single
    spec, or of `sinks`. `key`: the key for resending the request. `warnings`: about local paths and a paused batch.
    `batch`, `deleted`: as in `StoredTasks`. If all tasks were deleted, the submit is refused instead.
    """

    key: str
    ids: list[str]
    created: bool
    durability: int
    tasks: list[Task] = []
    warnings: list[str] = []
    batch: str = ""
    deleted: list[str] = []


@contextlib.contextmanager
def refuse_invalid_spec() -> Iterator[None]:
    """Turn an InvalidSpec into a refusal that names all errors of the task."""
    try:
        yield
    except InvalidSpec as error:
        raise build_validation_error(error.items) from None


class TaskSubmits:
    tag = "tasks"

    def __init__(
        self,
        host: ServiceHost,
        replicas: Replicas,
        home_regions: HomeRegions,
        homes: TaskHomes,
        plugin_nodes: PluginNodes,
    ) -> None:
        self.plugin_nodes = plugin_nodes
        self._host = host
        self._replicas = replicas
        self._home_regions = home_regions
        self.homes = homes
        self.roots = homes.roots
        self.upstream = UpstreamReader(host, replicas)
        self.batches = TaskBatchWatcher(host)
        self.addresses = AddressChecks(host)
        self._paused_batches = PausedTaskBatches(host)
        self.check_queues = defaultdict[str | None, CheckQueue](CheckQueue)
        """By the tenant of the sender's token."""
        self._groups = GroupCommitter(self._write_group)
        self._shapes = ShapeCache()
        """Caches the results of checking tasks that were submitted one at a time."""

    @post(
        "/v1/tasks",
        answers={201: Task | list[Task], 200: Task | list[Task]},
        problems=(409, 422, 429, 503, 507),
        destroys=True,
        submits=True,
        **TASK_FILE,
    )
    async def create_task(
        self,
        request: web.Request,
        caller: Caller,
        delay_ms: DelayMs,
        *,
        key: GivenKey = None,
        durability: Durability = None,
        force: Force = False,
        confirmed: Confirmed = False,
    ) -> web.Response:
        """Create a task. Resubmitting a named task gives 200 and a new run, unless it is incremental and active.

        A task whose schedule loads days with `{due}` gets no new run either.

        201 with the task; 200 if it already exists under the same key or name. With `sinks`, the answer is a list with
        one task per sink. Either all of them are created, or none.
        """
        body = await read_body(request)
        self._host.health.throttle.admit_submit()
        specs, has_sinks = await self._check_submit_body(request, body, caller.tenant, delay_ms)
        submitted = await self.submit_tasks(
            specs, key=key, durability=durability, force=force, confirmed=confirmed, who=caller.name, delay_ms=delay_ms
        )
        for task, checked in zip(submitted.tasks, specs, strict=False):
            task.warnings += await self.addresses.fetch_warnings(checked.spec)

        status = 201 if submitted.created else 200
        headers = {"Idempotency-Key": submitted.key, "X-Collect-Durability": str(submitted.durability)}
        if has_sinks:
            return respond_json(submitted.tasks, status=status, headers=headers)
        (task,) = submitted.tasks
        return respond_task(task, status=status, headers={**headers, "Location": f"/v1/tasks/{task.id}"})

    @handles
    async def _submit_task_file(self, call: SubmitTaskFile) -> list[str]:
        self._host.health.throttle.admit_submit()
        task_file = copy.deepcopy(call.task)  # the check changes it
        try:
            specs = await self._check_task_file(task_file, self.build_checker())
        except InvalidSpec as error:
            choice = self.plugin_nodes.choose_nodes(find_plugin_references(call.task))
            if choice is None:
                raise build_validation_error(error.items) from None
            key = call.key or uuid.uuid4().hex
            forwarded = msgspec.structs.replace(call, key=key, is_forwarded=True)
            return await self.plugin_nodes.call_first_node(choice, forwarded, key=key, is_forwarded=call.is_forwarded)
        return (await self.submit_tasks(specs, key=call.key, durability=None, message_id=call.message_id)).ids

    def build_checker(self, own_tenant: str | None = None) -> SpecChecker:
        """Build a checker for what this node and the mesh have now. `own_tenant`: the tenant of the sender's token."""
        host = self._host
        return SpecChecker(
            host.registry,
            host.health.build_spec_context,
            find_connection=host.health.find_connection,
            tenants=host.quotas.tenants,
            own=own_tenant,
        )

    async def read_task_file(self, request: web.Request, own_tenant: str | None) -> list[CheckedSpec]:
        """Check the task file in a request, and return its tasks. Raises as `_forward_or_refuse` does."""
        body = await read_body(request)
        async with self._forward_or_refuse(request, body):
            return await self._check_task_file(decode_task(request, body), self.build_checker(own_tenant))

    async def _check_task_file(self, task_file: Any, checker: SpecChecker) -> list[CheckedSpec]:
        await self.build_default_modes(checker).add_mode(task_file)
        return await checker.check_file_async(task_file, self.check_queues[checker.token_tenant])

    def build_default_modes(self, checker: SpecChecker) -> DefaultModes:
        return DefaultModes(checker, self.check_queues[checker.token_tenant], self._replicas)

    async def read_replacement(self, request: web.Request, task: TaskRef, own_tenant: str | None) -> CheckedSpec:
        """Check the new spec of an existing task in a request. Raises as `_forward_or_refuse` does."""
        body = await read_body(request)
        task_file = decode_task(request, body)
        modes = self.build_default_modes(self.build_checker(own_tenant))
        if modes.lacks_mode(task_file):
            await modes.choose_mode(task_file, (await self._replicas.read_about(task, ReadTask)).spec)
        async with self._forward_or_refuse(request, body):
            return await self.check_replacement(task_file, own_tenant)

    @contextlib.asynccontextmanager
    async def _forward_or_refuse(self, request: web.Request, body: bytes) -> AsyncIterator[None]:
        """Handle an InvalidSpec from the check of a request's task.

        Raises:
            EarlyResponse: This node lacks a plugin or an option, and another node has answered the request.
            Refused: The task is invalid (422), or no node with its plugins answers (503).

        """
        try:
            yield
        except InvalidSpec as error:
            task_file = decode_task(request, body)  # the check has changed its own copy
            await self.plugin_nodes.forward_request(request, body, find_plugin_references(task_file))
            raise build_validation_error(error.items) from None

    async def check_replacement(self, task_file: Any, own_tenant: str | None) -> CheckedSpec:
        """Check the spec that is to replace that of an existing task. Raises InvalidSpec and Refused."""
        checker = self.build_checker(own_tenant)
        spec = await self.check_queues[own_tenant].run_check(lambda: checker.check_task_object(task_file))
        await self.run_service_checks([spec])
        return spec

    async def _check_submit_body(
        self, request: web.Request, body: bytes, own_tenant: str | None, delay_ms: int | None
    ) -> tuple[list[CheckedSpec], bool]:
        """Return the tasks of a submit, and whether it has `sinks`."""
        checker = self.build_checker(own_tenant)
        shapes = ShapeChecker(checker, self._shapes)
        # Shapes are found by the JSON text of the body, which lacks the start time of a delayed task.
        uses_shapes = request.content_type != TOML and delay_ms is None
        if uses_shapes and (checked := shapes.check_by_shape(body)):
            return [checked], False

        task_file = decode_task(request, body)
        if delay_ms is not None:
            set_start_time(task_file, delay_ms)
        async with self._forward_or_refuse(request, body):
            specs = await self._check_task_file(task_file, checker)
        has_sinks = "sinks" in task_file
        if uses_shapes and not has_sinks:
            shapes.add_shape(body, specs[0])
        return specs, has_sinks

    async def admit_tasks(self, specs: Sequence[CheckedSpec]) -> None:
        """Raise Refused if a quota or a service does not admit these tasks of one tenant."""
        if (exhausted := self._host.quotas.find_exhausted_quota(specs[0].tenant)) is not None:
            raise build_quota_error(exhausted)
        await self.run_service_checks(specs)

    async def run_service_checks(self, specs: Sequence[CheckedSpec]) -> None:
        """Raise Refused unless all services admit the tasks. A tenant at its quota may still change its tasks."""
        canonical = [checked.data for checked in specs]
        for service in self._host.services:
            for check in service.checks:
                await check(specs[0].tenant, canonical)

    def require_sent_code(self, specs: Sequence[CheckedSpec]) -> None:
        """Raise Refused 422 if a task names code that was not sent for its function and its tenant."""
        needed = {offer for checked in specs for offer in list_sent_offers(checked.spec)}
        if not needed:
            return
        if missing := needed - self._host.health.build_spec_context().programs:
            function = min(missing).partition(DIGEST_MARK)[0]
            message = f"no live node has this code for {function} and the tenant {specs[0].tenant}"
            raise build_validation_error([ProblemItem(pointer="", message=message, remedy=SEND_REMEDY)])

    async def fetch_undelete_losses(self, checked: CheckedSpec) -> list[Loss]:
        """List what a new task would replace of the copy that a deleted task of its name has left in this region."""
        config = self._host.core.config
        (group,) = user_facts.split_submit(
            [checked.data], tenant=checked.tenant, key="", region=get_pinned_region([checked]) or config.region,
            name=checked.name, slots=config.slots,
        )  # fmt: skip
        try:
            return await self._replicas.read(group.slot, ListUndeleteLosses(group.ids[0], checked.data))
        except Refused as refused:
            if refused.problem.status != 404:
                raise
        return []

    async def submit_tasks(
        self,
        specs: Sequence[CheckedSpec],
        *,
        key: str | None,
        durability: int | None,
        force: bool = False,
        confirmed: bool = False,
        batch: str = "",
        message_id: str = "",
        who: str = "",
        delay_ms: int | None = None,
    ) -> Submitted:
        """Create tasks of one tenant, all in one slot: one with a name, one for each of its `sinks`, or up to
        GROUP_LINES without a name. `key`: None if the client has sent none. `batch`: for specs that name none.
        All specs must have the same `batch` and `after_batch`. `message_id`, `who`: see `SubmitPart`.
        `delay_ms`: the delay from which the `schedule` of the specs was computed.
        """
        create_tasks = functools.partial(
            self._create_tasks, specs, key=key, durability=durability, force=force, confirmed=confirmed, batch=batch,
            message_id=message_id, who=who, delay_ms=delay_ms,
        )  # fmt: skip
        if not specs[0].spec.after:
            return await create_tasks()
        async with self.upstream.check_dependencies(specs) as warnings:
            submitted = await create_tasks()
        for task in submitted.tasks:
            task.warnings += warnings.values()
        return submitted

    async def _create_tasks(
        self,
        specs: Sequence[CheckedSpec],
        *,
        key: str | None,
        durability: int | None,
        force: bool,
        confirmed: bool,
        batch: str,
        message_id: str,
        who: str,
        delay_ms: int | None,
    ) -> Submitted:
        samples = pick_samples(specs)
        self.require_sent_code(samples)
        await self.admit_tasks(samples)
        awaited = await self.batches.read_awaited_batch(specs[0], batch)
        canonical = [checked.data for checked in specs]
        if len(specs) == 1:
            cache_checked_spec(canonical[0], specs[0].spec)

        choice = await self.homes.choose_home(samples, reserve=True)
        roots = choice.home.roots
        is_tied = bool(roots) and self.roots.has_local_root(roots)
        region = await self._home_regions.choose_region(specs, tied=is_tied)
        if durability is None and self._host.config.state.durability == 1:
            durability = 1  # the setting 2 stays None, because it accepts one disk if no second one answers
        terms = SubmitTerms(
            specs[0].tenant, region, tuple(roots.items()), choice.home.node, durability, force, confirmed,
            batch=specs[0].spec.batch or batch, message_id=message_id, awaited=awaited, delay_ms=delay_ms,
            who=who if specs[0].name else "",  # other tasks of several senders are stored as one group
        )  # fmt: skip
        submitted = await self._store_tasks(terms, key, specs, canonical)
        if submitted.created and terms.batch and not is_generated_batch(terms.batch):
            submitted.warnings = await self._paused_batches.list_warnings(terms.tenant, terms.batch)
            for task in submitted.tasks:
                task.warnings += submitted.warnings
        if not submitted.tasks and region in self._host.core.ownership.regions.unreachable:  # a bulk submit
            submitted.warnings.append(_explain_missed_home(region, is_pinned=get_pinned_region(specs) is not None))
        if choice.users:
            await self._add_path_warnings(submitted, specs, choice)
        return submitted

    async def _add_path_warnings(self, submitted: Submitted, specs: Sequence[CheckedSpec], choice: HomeChoice) -> None:
        for checked, task in itertools.zip_longest(specs[:MAX_INDEXED_TASKS], submitted.tasks[:MAX_INDEXED_TASKS]):
            has_earlier_home = task is not None and (task.revision or not submitted.created)
            if has_earlier_home:
                warnings = await self.homes.fetch_warnings(task, checked.spec)
            else:
                warnings = self.homes.list_new_warnings(checked.spec, choice)
            submitted.warnings += warnings
            if task is not None:  # a bulk submit gets only ids
                task.warnings += warnings

    async def _store_tasks(
        self, terms: SubmitTerms, key: str | None, specs: Sequence[CheckedSpec], canonical: list[bytes]
    ) -> Submitted:
        tenant = terms.tenant

        # Single tasks without a key that arrive together are written as one group.
        if key is None and len(specs) == 1 and can_join_group(specs[0]):
            self._host.quotas.reserve_tasks(tenant, 1)
            key, answer = await self._groups.join_group(terms, canonical[0])
            return self._build_submit_result(terms, key, answer, specs)

        key = key or uuid.uuid4().hex
        if specs[0].name is not None:
            groups = [group for spec in specs for group in self._place_groups(terms, key, [spec.data], spec.name)]
        else:
            # A client resends a task that was stored in a group with the key that it got for it then.
            place = parse_grouped_key(key)
            known = await self._find_resent_task(terms, *place, canonical[0]) if place else None
            if known:
                return self._build_submit_result(terms, key, known, specs)
            groups = self._place_groups(terms, key, canonical)

        reserved = await self._reserve_quota(tenant, groups, len(specs))
        answer = await self._write_groups(terms, key, groups, reserved=reserved)
        return self._build_submit_result(terms, key, answer, specs, [task for group in groups for task in group.ids])

    def _place_groups(
        self, terms: SubmitTerms, key: str, specs: list[bytes], name: str | None = None
    ) -> list[Submission]:
        groups = user_facts.split_submit(
            specs,
            tenant=terms.tenant,
            key=key,
            region=terms.region,
            name=name,
            slots=self._host.core.config.slots,
        )
        if terms.delay_ms is None:
            return groups
        return [mark_as_delayed(group, terms.delay_ms) for group in groups]

    async def _write_groups(
        self, terms: SubmitTerms, key: str, groups: list[Submission], *, reserved: int, each: bool = False
    ) -> StoredTasks:
        """Have a replica create the tasks. The quotas get `reserved` tasks back if none was created."""
        call = CreateTasks(
            submissions=groups, tenant=terms.tenant, key=key, origin=terms.origin, roots=dict(terms.roots),
            durability=terms.durability, force=terms.force, each=each, confirmed=terms.confirmed, batch=terms.batch,
            message_id=terms.message_id, awaited=terms.awaited, who=terms.who,
        )  # fmt: skip
        try:
            answer, missed_home = await self._replicas.write_and_locate(groups[0].slot, call)
        except Refused as refused:
            self._host.quotas.release_tasks(terms.tenant, 0 if refused.problem.state_changed else reserved)
            raise
        if not answer.created:
            self._host.quotas.release_tasks(terms.tenant, reserved)
        if missed_home:
            for task in answer.tasks:
                is_pinned = bool(task.spec.get("placement", {}).get("region"))
                task.warnings.append(_explain_missed_home(missed_home, is_pinned=is_pinned))
        return answer

    async def _write_group(self, terms: SubmitTerms, key: str, specs: list[bytes]) -> StoredTasks:
        groups = self._place_groups(terms, key, specs)
        return await self._write_groups(terms, key, groups, reserved=len(specs), each=True)

    async def _find_resent_task(self, terms: SubmitTerms, key: str, index: int, spec: bytes) -> StoredTasks | None:
        """Find a resent task of the group with this key. Return None if no replica knows it."""
        (group,) = self._place_groups(terms, key, [spec])
        task = TaskId(group.slot, group.id, index)
        try:
            return await self._replicas.read(task.slot, FindGroupedTask(str(task), spec, terms.durability))
        except Refused as refused:
            if refused.problem.status != 404:
                raise
        return None

    def _build_submit_result(
        self,
        terms: SubmitTerms,
        key: str,
        answer: StoredTasks,
        specs: Sequence[CheckedSpec],
        ids: list[str] | None = None,
    ) -> Submitted:
        if len(answer.deleted) == len(specs):  # nothing would run, so "accepted" would be untrue
            raise build_deleted_task_error()

        tasks = answer.tasks
        if answer.level == 1 and answer.created and terms.durability is None and tasks:
            self._warn_of_single_disk(tasks[0])
        for task, checked in zip(tasks, specs, strict=False):
            task.warnings += [*self.roots.list_warnings(checked.spec), *checked.hints]
        return Submitted(
            key=key, ids=ids or [tasks[0].id], created=answer.created, durability=answer.level, tasks=tasks,
            batch=answer.batch, deleted=answer.deleted,
        )  # fmt: skip

    def _warn_of_single_disk(self, task: Task) -> None:
        """Warn if the task has a second replica, which has not confirmed it in time."""
        placement = self._host.core.ownership.placement
        task_id = parse_task_id(task.id) if placement.candidates[1:] else None
        if task_id is not None and len(placement.get_replicas(task_id.slot)) > 1:
            task.warnings.append(
                "only one node has the task so far, because no other confirmed it in time; it is copied as soon "
                "as one answers. To require two copies, submit with --durability 2"
            )

    async def _reserve_quota(self, tenant: str, groups: Sequence[Submission], count: int) -> int:
        """Count the tasks against the quotas, and return their number. A resent request is not counted again."""
        try:
            self._host.quotas.reserve_tasks(tenant, count)
        except Refused:
            with contextlib.suppress(Refused):
                for group in groups:
                    await self._replicas.read(group.slot, ReadTask(group.ids[0]))
                return 0
            raise
        return count


class TaskCreator:
    """Answers the calls of `TaskSubmits` for the slots that this node holds."""

    def __init__(self, store: TaskStore, registry: Registry, ring: KeyRing, locator: PathLocator) -> None:
        self._locator = locator
        self._ring = ring
        self._core = store.core
        self._store = store
        self._registry = registry

    @handles
    async def create_tasks(self, call: CreateTasks) -> StoredTasks:
        """Write the new groups of tasks, and the commands for named tasks that are submitted again."""
        self._store.health.require_disk_room()
        slot = call.submissions[0].slot
        facts = list[FactWrite]()
        new = list[Submission]()
        revived = False
        batch = call.batch
        for submission in call.submissions:
            self._store.driver.compactor.restore_submission(slot, submission.id)
            ledger = self._core.replicator.ensure_ledger(slot)
            entry = ledger.submissions.get(submission.id)
            # An entry without `parts` has no specs yet: other facts about a submission may arrive before its submit.
            if entry is not None and entry.parts:
                if self._store.is_of_deleted_tenant(entry):
                    raise _build_predecessor_error(submission)
                _require_same_batch(entry, submission, call.batch)
                batch = entry.batch
                commands = self._plan_resubmit(entry, submission, call)
                revived = revived or Undelete() in commands
                facts += self._store.build_facts(TaskId(slot, submission.id, 0), commands, call.key, who=call.who)
            else:
                new.append(submission)
                self._check_name_conflict(submission, call.tenant)
                facts += self._build_creation_facts(submission, call)

        if facts:
            self._store.health.prepare_for_tasks()
            level = await self._store.write_facts(slot, facts, durability=call.durability)
        else:
            level = await self._count_disks(slot, [group.ids[-1] for group in call.submissions], call.durability)

        # While this write waited for its disks, another replica may have accepted the same key or name.
        for submission in new:
            entry = ledger.submissions.get(submission.id)
            if entry is not None and entry.content != submission.content:
                raise _refuse_conflict(submission)

        for submission in call.submissions:
            # A scheduled comparison is a diff task.
            if submission.name and decode_spec(submission.specs[0]).diff is not None:
                await update_diff_tasks(self._store, submission.ids[0], call.key)
        # A named task that was deleted has been restored or refused above.
        resent = [group for group in call.submissions if group.name is None and group not in new]
        deleted = [task for group in resent for task in group.ids if self._is_task_deleted(task)]
        return StoredTasks(revived or bool(new), level, self._describe_created_tasks(call), batch, deleted)

    def _is_task_deleted(self, task: str) -> bool:
        try:
            return self._store.open_possibly_deleted_task(task).desired.deleted
        except Refused:  # the part of a large submission that has this task has not reached this replica yet
            return False

    def _build_creation_facts(self, submission: Submission, call: CreateTasks) -> Sequence[FactWrite]:
        needs_key = submission.name or may_hide_values(b"".join(submission.specs))
        origin = SubmitOrigin(
            node=call.origin,
            writer=self._core.writer,
            roots=call.roots,
            checkpoint_key=self._ring.current.derive_checkpoint_key(submission.id) if needs_key else "",
            slots=self._core.config.slots,
            batch=call.batch,
            message_id=call.message_id,
            awaited=call.awaited,
            who=call.who,
        )
        now_ms = self._store.read_creation_time(call.tenant)
        return user_facts.build_submit_facts(submission, origin, tenant=call.tenant, key=call.key, now_ms=now_ms)

    def _describe_created_tasks(self, call: CreateTasks) -> list[Task]:
        """Describe the tasks that the answer lists; see `CreateTasks`."""
        tasks: list[Task] = []
        for group in call.submissions:
            if call.each or len(group.ids) == 1:
                for task in group.ids:
                    tasks.append(describe_changed_task(self._store.open_possibly_deleted_task(task), call.key))
        return tasks

    @handles
    async def _find_grouped_task(self, call: FindGroupedTask) -> StoredTasks:
        reader = self._store.open_possibly_deleted_task(call.id)
        if reader.raw_spec != call.spec:
            raise _build_key_reused_error()
        task = reader.describe_task()
        level = await self._count_disks(reader.id.slot, [call.id], call.durability)
        deleted = [call.id] if reader.desired.deleted else []
        return StoredTasks(created=False, level=level, tasks=[task], batch=reader.submission.batch, deleted=deleted)

    @handles
    async def _list_undelete_losses(self, call: ListUndeleteLosses) -> list[Loss]:
        reader = self._store.open_possibly_deleted_task(call.id)
        if not reader.desired.deleted or self._store.is_of_deleted_tenant(reader.submission):
            return []
        return self._list_losses(
            reader, decode_spec(call.spec), _build_undelete_commands(reader, call.spec, self._registry)
        )

    @handles
    async def _confirm_stored(self, call: ConfirmStored) -> bool:
        for task in call.ids:
            self._store.open_possibly_deleted_task(task)
        await self._store.write_facts(call.slot, [])  # it is durable only after all earlier writes
        return True

    async def _count_disks(self, slot: int, ids: list[str], durability: int | None) -> int:
        """Count the disks that have these known tasks. Their first request may still wait for its disks."""
        await self._store.write_facts(slot, [])
        peers = [] if durability == 1 else self._core.replicator.list_peers(slot)
        answers = await self._store.driver.rpc.call_all(peers, ConfirmStored(slot, ids))
        return require_disks(1 + any(answers.values()), durability)

    def _check_name_conflict(self, submission: Submission, tenant: str) -> None:
        """Raise Refused if the name would stand both for one task and for the tasks of its `sinks`."""
        if submission.name is None:
            return
        slot = submission.slot
        (name, several, _) = submission.name.partition(".")
        if several:
            self._store.driver.compactor.restore_submission(slot, derive_submission_id(hash_task_name(tenant, name)))

        prefix = f"{name}."
        for submission_id, entry in self._core.replicator.ensure_ledger(slot).submissions.items():
            taken = entry.name == name if several else (entry.name or "").startswith(prefix)
            if taken and entry.tenant == tenant and not self._open_first_task(slot, submission_id).desired.deleted:
                raise build_name_taken_error(name, several=bool(several))

    def _open_first_task(self, slot: int, submission: str) -> TaskReader:
        return TaskReader(self._core, TaskId(slot, submission, 0), read_wall_ms())

    def _plan_resubmit(self, entry: SubmissionFacts, submission: Submission, call: CreateTasks) -> list[Command]:
        """List the commands for a known submission: the request is a repeat, or a named task is submitted again."""
        key = call.key
        if submission.name is None:
            if entry.content != submission.content:
                raise _refuse_conflict(submission)
            return []

        reader = self._open_first_task(submission.slot, submission.id)
        # The same request has created the task, or has already run it again as a later submit.
        repeated = entry.key == key or user_facts.is_duplicate_command(entry, "run", key, [0])
        spec = reader.effective.spec if repeated else reader.effective.current
        submitted = decode_spec(submission.specs[0])
        if repeated and submission.is_delayed:
            # The hash of a request is stored only if it has created the task, and not if it has restored it.
            if entry.key == key and entry.content != submission.content:
                raise _build_key_reused_error()
            submitted = msgspec.structs.replace(submitted, schedule=spec.schedule)

        deleted = reader.desired.deleted
        if not (deleted or is_same_task(spec, submitted)):
            raise _build_other_spec_error(submission, spec, align_defaults(submitted, spec))
        if repeated and deleted:
            # The request was delayed: a node that was frozen still answers what it had received.
            raise build_deleted_task_error(submission.name)
        if repeated or (not deleted and needs_no_run(spec, reader.get_state()[0], self._registry, force=call.force)):
            return []
        return self._list_rerun_commands(reader, submission, submitted, call)

    def _list_rerun_commands(
        self, reader: TaskReader, submission: Submission, submitted: TaskSpec, call: CreateTasks
    ) -> list[Command]:
        """List the commands that run a named task again, after restoring it if it was deleted. Raises Refused."""
        spec = reader.effective.current
        deleted = reader.desired.deleted
        starts_over = spec.mode == "incremental" and call.force
        commands: list[Command] = []
        if deleted:
            self._check_name_conflict(submission, call.tenant)
            change = self._locator.plan_change(reader, submitted, Home(call.roots, call.origin))
            commands += _build_undelete_commands(reader, submission.specs[0], self._registry, moves=bool(change.move))
            commands += change.commands
        elif starts_over or spec.range != submitted.range:
            commands.append(ReplaceSpec(submission.specs[0], added_generations=int(starts_over)))
        if commands and not call.confirmed:
            require_confirmation(self._list_losses(reader, submitted, commands), confirmed=False)

        start = StartRun(name_run("submit", reader, call.key), force=call.force, awaited=call.awaited)
        if submitted.sites is not None and not deleted and submitted.schedule != MANUAL:
            commands.append(CommandSites("run"))
        commands.append(start)
        # Here the request only ends a cancel. The run is left to upstream tasks, sites, schedule or `collect run`.
        is_started_by_others = submitted.after or submitted.sites is not None or submitted.schedule == MANUAL
        if is_started_by_others or (_has_scheduled_days(submitted, self._registry) and not call.force):
            commands.append(AbandonRun(start.run))
        require_confirmation(list_repeated_days(reader, commands, self._registry), confirmed=call.confirmed)
        return commands

    def _list_losses(self, reader: TaskReader, submitted: TaskSpec, commands: list[Command]) -> list[Loss]:
        """List what the submit would replace of the rows that this task, or a deleted one of its name, has written."""
        places = [describe_endpoint(table) for table in submitted.sink]
        if any(describe_endpoint(table) in places for table in reader.effective.spec.sink):
            return TaskLosses(reader, self._registry).list_losses(commands)
        return []


def _build_undelete_commands(
    reader: TaskReader, spec: bytes, registry: Registry, *, moves: bool = False
) -> list[Command]:
    """Build the commands that restore a deleted task. Unless it can continue, it reads its source from the beginning.

    `moves`: its local paths are now on another host.
    """
    submitted = decode_spec(spec)
    if not moves and _can_continue(reader, submitted, registry):
        return [Undelete(), ReplaceSpec(spec)]

    keeps_rows = not moves and should_keep_rows(reader.effective.spec, submitted, registry)
    return [Undelete(), ReplaceSpec(spec, cursor=None) if keeps_rows else ReplaceSpec(spec, added_generations=1)]


def _can_continue(reader: TaskReader, submitted: TaskSpec, registry: Registry) -> bool:
    """Check whether a task that was pruned from its project returns as the same upsert, and still has its cursor.

    An append does not continue: it may have been renamed, and its successor has then stored the next rows.
    """
    before = reader.effective.spec
    returns_to_project = before.project is not None and submitted.project == before.project
    if not (returns_to_project and before.mode == "incremental" and reader.facts.runs):
        return False
    keys = ("source", "transform", "incremental", "isolated")
    is_same_copy = all(getattr(before, key) == getattr(submitted, key) for key in keys)
    return is_same_copy and not TaskLosses(reader, registry).explain_reload_obstacle(submitted)


def _require_same_batch(entry: SubmissionFacts, submission: Submission, batch: str) -> None:
    """Refuse to submit existing tasks in another batch. A generated batch just leaves them out."""
    if not batch or batch == entry.batch or is_generated_batch(batch):
        return
    if submission.name is None:
        raise _build_key_reused_error()
    raise build_other_batch_error(submission.name, entry.batch)


def build_other_batch_error(task: str, batch: str) -> Refused:
    """Refuse to move a task to another batch. `batch`: the one that it has."""
    belongs = f"belongs to the batch {batch}" if batch else "exists without a batch"
    remedy = "leave out the batch, or submit a new task with another name or none"
    return build_refusal(409, "other-batch", f"task {task} {belongs}, and that cannot change; {remedy}")


def _refuse_conflict(submission: Submission) -> Refused:
    """Refuse a submit whose key or name another request took. If two replicas accept one each at the same moment, each
    learns of the other while it waits for the second disk. If it learns of it later, the task's `warnings` say so.
    """
    if submission.name is None:
        return _build_key_reused_error()
    return build_refusal(
        409,
        "other-spec",
        f"task {submission.name} was submitted with another spec at the same time; read it, and change it with PUT",
    )


def _build_predecessor_error(submission: Submission) -> Refused:
    """Refuse the id of a deleted tenant's task. The new task would inherit its runs, and then be deleted as it was."""
    if submission.name is None:
        return _build_key_reused_error()
    return build_refusal(
        409,
        "name-taken",
        f"a deleted tenant of the same name had a task {submission.name}, which the mesh has not forgotten yet; "
        "give the task or the tenant another name",
    )


def build_deleted_task_error(name: str = "") -> Refused:
    """Refuse a repeated submit whose task was deleted in the meantime. `name`: the name of the task, if it has one.

    The task is not created again, because the request may be a delayed copy of the first one.
    """
    task = f"task {name}" if name else "the task"
    detail = f"{task}, created by this request (Idempotency-Key), has since been deleted"
    return build_refusal(409, "deleted", f"{detail}; to create it again, use another key")


def _build_key_reused_error() -> Refused:
    return build_refusal(409, "key-reused", "this Idempotency-Key was used for another request; use a new key")


def build_name_taken_error(name: str, *, several: bool) -> Refused:
    """Refuse a name. `several`: the new task has `sinks`, and the existing one does not."""
    return build_refusal(
        409,
        "name-taken",
        f"task {name} exists, with {'one sink' if several else 'several sinks'}; "
        f"use another name, or `collect task delete {name}` first, which keeps its rows",
    )


def needs_no_run(spec: TaskSpec, state: str, registry: Registry, *, force: bool) -> bool:
    """Check whether a resubmitted task needs no new run, because it collects new data automatically.

    Neither does a deferred task that still waits for its run.
    """
    if spec.is_deferred and state in ("pending", "paused") and not force:
        return True
    if force or state in TERMINAL:
        return False
    return spec.mode == "incremental" or _has_scheduled_days(spec, registry)


def _has_scheduled_days(spec: TaskSpec, registry: Registry) -> bool:
    """Check whether the schedule of a task loads each day. A run for the time of a submit would load one twice."""
    return spec.is_periodic and loads_days(spec, registry)


def is_same_task(stored: TaskSpec, submitted: TaskSpec) -> bool:
    """Check whether a submit repeats the stored task of its name, and does not try to change it."""
    return strip_range(stored) == strip_range(align_defaults(submitted, stored))


def strip_range(spec: TaskSpec) -> dict[str, Any]:
    """Return the spec for comparison: the same name with another range or project is the same task."""
    fields: dict[str, Any] = msgspec.to_builtins(spec)
    fields.pop("project", None)
    fields.pop("batch", None)  # see `_require_same_batch`
    fields["retry"] = {"attempts": DEFAULT_ATTEMPTS} | fields.get("retry", {})  # a stored task may lack this default
    if spec.range is not None:
        fields["range"] = spec.range.field
    if "source" not in fields:  # a task of steps alone follows its connections too
        return fields | {"steps": [step | {"database": None} for step in fields["steps"]]}
    for table in (fields["source"], *fields["sink"]):
        if "connection" in table:  # a full task follows its connection to another database
            table.update(strip_connection_url(table) | ({"connection_url": ""} if spec.mode == "full" else {}))
    return fields


def _build_other_spec_error(submission: Submission, spec: TaskSpec, submitted: TaskSpec) -> Refused:
    changes = diff_specs(msgspec.to_builtins(spec), msgspec.to_builtins(submitted))
    errors = [
        ProblemItem(pointer=pointer, message=f"the task has {_format_value(now)}", value=redact_value(wanted))
        for pointer, (now, wanted) in changes.items()
    ]
    return build_refusal(
        409,
        "other-spec",
        f"task {submission.name} exists with another spec. If this is a new task, give it another name; to change the "
        "existing one, use `collect task apply FILE` or PUT",
        errors=errors,
    )


def _format_value(value: Any) -> str:
    if value is None:
        return "nothing here"
    return "another value" if (redacted := redact_value(value)) is None else msgspec.json.encode(redacted).decode()


def _explain_missed_home(region: str, *, is_pinned: bool) -> str:
    text = f"the task is stored, but not in its home region {region}, which cannot be reached"
    if is_pinned:
        return f"{text}; it is pinned to that region, so it waits until the region is back"
    return f"{text}; `collect cluster` shows when another region takes over"
