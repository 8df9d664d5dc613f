"""The typed client of the HTTP API: one method for each operation."""

import asyncio
import contextlib
import logging
import math
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from pathlib import Path
from time import monotonic
from typing import Any, Literal, Unpack
from urllib.parse import quote

import msgspec

from collect_node.client import runs
from collect_node.client.connection import NDJSON, Connection, Query, QueryValue, RequestOptions, T
from collect_node.client.errors import InvalidInput, ProblemError, RunFailed, Unconfirmed, Unreachable, WaitTimeout
from collect_node.client.task_files import TaskInput, keep_project, list_project_losses, list_sink_tasks, load_tasks
from collect_node.schema.access import (
    AccessToken,
    AuditCheck,
    AuditPage,
    CreatedAccessToken,
    IssuedToken,
    JoinKey,
    JoinToken,
    LoginCode,
    LoginStart,
    Revocation,
    Secret,
    SecretChange,
    SessionCode,
    Tenant,
)
from collect_node.schema.alerts import AlertStatus, ReceiverTest, Severity, Silence
from collect_node.schema.backup import BackupStatus, ImportRequest, ImportResult, SettingsBackup, TaskHistory
from collect_node.schema.batches import BatchList, BatchStatus
from collect_node.schema.cluster import (
    Allocation,
    Cluster,
    Conflict,
    Diagnosis,
    Health,
    History,
    Lock,
    MatchCount,
    MeshOverview,
    Node,
    NodeDependents,
    NodePlacement,
    ResourceUse,
    SettingList,
    SettingRevision,
    SettingValue,
)
from collect_node.schema.code import CodeBundle, FunctionList
from collect_node.schema.connections import ConnectionChange, ConnectionInfo, ConnectionSpec, ConnectionTest
from collect_node.schema.connectors import ConnectorDetails, ConnectorRelease, ConnectorStatus
from collect_node.schema.diff import DiffResult
from collect_node.schema.losses import UNCONFIRMED, Loss, describe_losses
from collect_node.schema.results import RunReport, RunResult
from collect_node.schema.sites import Site, SiteInvitation
from collect_node.schema.targets import TargetPage
from collect_node.schema.tasks import (
    BulkSubmitResult,
    Coverage,
    DeadLetterGroup,
    DeadLetterPage,
    DeletionReport,
    EditPlan,
    ErrorEntry,
    FailureSummary,
    LogEntry,
    Problem,
    Run,
    Shard,
    StreamDetail,
    StreamPage,
    SubmitPlan,
    Task,
    TaskExplanation,
    TaskPage,
    VerifyLine,
)

SHARDS_PER_PAGE = 1000
BULK_LINES_PER_TIMEOUT = 500
"""Lines of a bulk submit that even a busy node stores within the client's timeout."""
MAX_BULK_TIMEOUT_FACTOR = 30
BATCH_WAIT_SECONDS = 5
"""For one request of `wait_for_batch`. It stays below the time after which a node counts as silent."""
Duration = str | float
"""A number of seconds, or text such as "10m" or "30d"."""


class AsyncClient(Connection):
    """An asynchronous client for a mesh of nodes. `Connection` describes the constructor and the failover.

        async with AsyncClient() as client:
            result = await client.wait(await client.submit("orders.toml"))
            print(result.records)

    These arguments have the same meaning in all methods:
        ref: A task: its id, a unique prefix of the id, or its name.
        node: A node: its name, its id, or a unique prefix of the id.
        tenant: The tenant that owns the named task, lock or permit. In a method that selects many items, it is a
            filter. A token that belongs to a tenant does not need it.
        if_match: The `revision` that you last read. If it has changed since, the request fails with status 412.
        plan: Report what would happen, and change nothing.
        yes: Accept that the call destroys data, for example rows that only the copy still has.
        reload: Instead of starting over, read all rows again and update them by key. Other rows of the copy stay.

    Every method can raise:
        Unconfirmed: The call would destroy data, and `yes` was not given. Nothing was changed.
        ProblemError: The mesh refused the request, for example with status 404 for an unknown task.
        Unreachable: No node answered.
    """

    # ---- whole jobs

    async def submit(
        self, task: TaskInput, *, durability: int | None = None, force: bool = False, yes: bool = False
    ) -> list[Task]:
        """Submit a dict, a `TaskFile` or the file at a path, as `collect submit` does. Pass the result to `wait`.

        The result has one task, unless the file has several tasks or several `sinks`. Submitting a named task again
        starts another run. See `submit_task` for the options.
        """
        tasks: list[Task] = []
        for spec in load_tasks(task):
            if "sinks" in spec:
                tasks += await self.submit_with_sinks(spec, durability=durability, force=force, yes=yes)
            else:
                tasks.append(await self.submit_task(spec, durability=durability, force=force, yes=yes))
        return tasks

    async def apply(self, task: TaskInput, *, reload: bool = False, yes: bool = False) -> list[Task]:
        """Make the mesh match a dict, a `TaskFile` or the file at a path, as `collect task apply` does.

        A new task is submitted. An existing task is changed from its next run on, and no run is started.

        Raises:
            InvalidInput: The task has no name. No task was changed.

        """
        return [after for _, after in await self._apply_tasks(task, reload=reload, yes=yes)]

    async def _apply_tasks(self, task: TaskInput, *, reload: bool, yes: bool) -> list[tuple[Task | None, Task]]:
        """Apply all tasks of a file, and return each as it was before (None if it is new) and as it is now."""
        files = load_tasks(task)

        # Find the losses of all tasks first, so that a refusal changes none of them.
        losses: list[Loss] = []
        for file in files:
            if not isinstance(file.get("name"), str):
                raise InvalidInput("the task has no name, so it cannot be found again; add one")
            losses += [loss for plan in await self.plan_task(file) for loss in plan.losses]
        specs = [spec for file in files for spec in list_sink_tasks(file)]
        if reload or not yes:  # a reload may be refused
            losses += await self.list_edit_losses(specs, reload=reload)
        if losses and not yes:
            detail = describe_losses(losses)
            raise Unconfirmed(Problem(type="unconfirmed", title="", status=UNCONFIRMED, detail=detail, losses=losses))

        changes: list[tuple[Task | None, Task]] = []
        for file in files:
            changes += [await self.apply_task(spec, reload=reload, yes=yes) for spec in list_sink_tasks(file)]
            changes[-1][1].warnings += await self.check_removed_sinks(file)
        return changes

    async def run(
        self,
        task: TaskInput,
        *,
        timeout: float | None = None,
        check: bool = True,
        full_refresh: bool = False,
        reload: bool = False,
        yes: bool = False,
        tenant: str | None = None,
        on_progress: runs.OnProgress | None = None,
    ) -> RunResult:
        """Start a run, wait for exactly that run, and return its result, as `collect run TASK --wait` does.

        A string is the name or id of a task. A dict, a `TaskFile` or a `Path` is applied first. See `start_run` and
        `wait` for the other arguments and the exceptions.
        """
        deadline = runs.compute_deadline(timeout)
        tasks = list[Task]()
        if isinstance(task, str):
            tasks = await self.start_run(
                task, full_refresh=full_refresh, reload=reload, yes=yes, tenant=tenant, timeout=timeout
            )
        else:
            for before, after in await self._apply_tasks(task, reload=reload, yes=yes):
                if before is None and not runs.is_recurring(after):
                    tasks.append(after)  # the submit has started its first run
                else:
                    tasks += await self.start_run(
                        after.id, full_refresh=full_refresh, reload=reload, yes=yes, timeout=timeout
                    )
        return await self.wait(tasks, timeout=deadline - monotonic(), check=check, on_progress=on_progress)

    async def start_run(
        self,
        ref: str,
        *,
        full_refresh: bool = False,
        reload: bool = False,
        yes: bool = False,
        streams: Iterable[str] = (),
        targets: Iterable[str] = (),
        accept_sink: bool = False,
        accept_new: bool = False,
        tenant: str | None = None,
        timeout: float | None = None,
    ) -> list[Task]:
        """Request a run of a task, or of the task of each of its `sinks`. Pass the result to `wait`.

        The run begins after any run that is in progress, and a paused task begins it when it is resumed. The options
        are those of `collect run`. A full refresh cannot be queued, so the call waits up to `timeout` seconds for the
        run in progress to end, and then raises WaitTimeout.
        """
        options = {
            "full_refresh": full_refresh,
            "streams": _list_strings(streams),
            "targets": _list_strings(targets),
            "accept_sink": accept_sink,
            "accept_new": accept_new,
            "reload": reload,
        }
        deadline = runs.compute_deadline(timeout)
        started = list[Task]()
        await self._learn_nodes()
        for task in await self.find_tasks(ref, tenant=tenant):
            started.append(
                await self._queue_run(task, {key: value for key, value in options.items() if value}, deadline, yes=yes)
            )
        return started

    async def _queue_run(self, task: Task, arguments: dict[str, Any], deadline: float, *, yes: bool) -> Task:
        while True:
            try:
                return await self.control_task(task.id, "run", {**arguments, "queue": True}, yes=yes)
            except ProblemError as error:
                if error.code != "running":
                    raise
            if monotonic() >= deadline:  # a full refresh cannot be queued
                task.reason = "the full refresh was not started"
                raise WaitTimeout(runs.summarize_runs([task]))
            await asyncio.sleep(runs.POLL_INTERVAL)

    async def wait(
        self,
        task: str | Task | Iterable[Task],
        *,
        timeout: float | None = None,
        check: bool = True,
        tenant: str | None = None,
        on_progress: runs.OnProgress | None = None,
    ) -> RunResult:
        """Wait for a run to end, and return its result. If a node fails, the wait continues through another one.

        Args:
            task: What `submit` or `start_run` returned, to wait for the run that it started. Or a name or id, to wait
                until that task ends. Of a task with a schedule, the run in progress counts, or else the last run, or
                else the first one.
            timeout: The longest wait in seconds. By default there is no limit.
            check: With False, a run that did not succeed is returned too, instead of raising RunFailed.
            tenant: The tenant of a task that is given by name.
            on_progress: Is called with the result so far, about twice a second.

        Raises:
            RunFailed: The run failed, was cancelled, or has dead letters.
            WaitTimeout: The time is up. The run continues.

        """
        deadline = runs.compute_deadline(timeout)
        await self._learn_nodes()
        if isinstance(task, str):
            tasks = await self.find_tasks(task, tenant=tenant)
        else:
            tasks = [task] if isinstance(task, Task) else list(task)
        result = await runs.wait_for_runs(
            lambda ref, run: self.get_task(ref, run=run),
            self._request_run_end,
            tasks,
            deadline=deadline,
            on_progress=on_progress,
        )
        if check and result.state != "succeeded":
            raise RunFailed(result)
        return result

    async def _request_run_end(self, ref: str, run: str | None) -> Task:
        """Return the task when the run has ended, or else well before the client gives up on the node."""
        seconds = max(1, int(min(runs.WAIT_REQUEST_TIME, self._timeout / 2)))
        return await self._get(Task, "tasks", ref, "wait", run=run, timeout=seconds)

    async def _learn_nodes(self) -> None:
        """Learn the other nodes for a failover. If that fails, the next request reports why."""
        with contextlib.suppress(ProblemError, Unreachable, TimeoutError):
            async with asyncio.timeout(runs.GRACE_PERIOD):
                await self.get_cluster()

    # ---- submitting tasks

    async def submit_task(
        self,
        spec: Any,
        *,
        durability: int | None = None,
        force: bool = False,
        yes: bool = False,
        key: str | None = None,
    ) -> Task:
        """Create a task, and return without waiting for it. Submitting a named task again starts another run.

        Args:
            spec: The content of a task file, as a dict.
            durability: How many disks must hold the task before the node answers: 1 or 2.
            force: Collect everything again, including ranges that were already collected.
            yes: Accept that the task starts over, and replaces rows that only its copy still has.
            key: An idempotency key. Repeating the call with the same key returns the same task.

        Raises:
            ProblemError: With status 422 if the spec is invalid. `problem.errors` lists every error.

        """
        query: Query = {"durability": durability, "force": force, "yes": yes}
        return await self.request("POST", "/v1/tasks", Task, json=spec, query=query, key=key)

    async def submit_with_sinks(
        self,
        spec: Any,
        *,
        durability: int | None = None,
        force: bool = False,
        yes: bool = False,
        key: str | None = None,
    ) -> list[Task]:
        """Create one task, named NAME.SINK, for each of the `sinks` of a spec. See `submit_task` for the arguments."""
        query: Query = {"durability": durability, "force": force, "yes": yes}
        return await self.request("POST", "/v1/tasks", list[Task], json=spec, query=query, key=key)

    async def submit_bulk(
        self,
        body: bytes,
        *,
        batch: str | None = None,
        durability: int | None = None,
        force: bool = False,
        yes: bool = False,
        key: str | None = None,
    ) -> BulkSubmitResult:
        """Create many tasks in one request. `body` has one JSON spec on each line, and at most 16 MiB.

        An invalid line is reported in the result and does not block the others. The tasks join `batch`, or else a new
        batch, which the result names. See `submit_task` for the other options.

        A node gets the client's timeout once for every 500 lines, up to 30 times. If the request fails midway, a note
        on the error names the `key` with which a repeated call adds only the missing tasks.
        """
        query: Query = {"batch": batch, "durability": durability, "force": force, "yes": yes}
        path = "/v1/tasks/bulk"
        key = key or uuid.uuid4().hex
        factor = math.ceil(max(1, body.count(b"\n")) / BULK_LINES_PER_TIMEOUT)
        timeout = self._timeout * min(factor, MAX_BULK_TIMEOUT_FACTOR)
        try:
            return await self.request(
                "POST", path, BulkSubmitResult, body=body, media=NDJSON, query=query, key=key, timeout=timeout
            )
        except (Unreachable, ProblemError) as error:
            may_have_stored = (
                isinstance(error, Unreachable) or error.problem.status >= 500 or error.problem.state_changed
            )
            if may_have_stored:
                error.add_note(f"some tasks may be stored; to add only the others, repeat the call with key={key!r}")
            raise

    submit_batch = submit_bulk
    """The former name of `submit_bulk`."""

    async def plan_task(self, spec: Any, *, force: bool = False) -> list[SubmitPlan]:
        """Report what submitting the spec would do. A spec with `sinks` gets one plan for each sink."""
        return await self.request("POST", "/v1/tasks/plan", list[SubmitPlan], json=spec, query={"force": force})

    async def try_task(self, spec: Any) -> dict[str, Any]:
        """Read the first rows of a spec on a node, and store nothing. Returns the answer of `POST /v1/tasks/try`."""
        return await self.request("POST", "/v1/tasks/try", dict[str, Any], json=spec)

    async def apply_task(
        self, spec: dict[str, Any], *, reload: bool = False, yes: bool = False
    ) -> tuple[Task | None, Task]:
        """Replace the task that has the name of `spec`, or submit it. Return it before and after the change."""
        if before := await self.find_task_by_spec(spec):
            spec = keep_project(spec, before.spec)
            return before, await self.replace_task(before.id, spec, if_match=before.revision, reload=reload, yes=yes)
        return None, await self.submit_task(spec, yes=yes)

    async def find_task_by_spec(self, spec: dict[str, Any]) -> Task | None:
        """Return the task with the name and the tenant of `spec`, if it exists."""
        page = await self.list_tasks(name=spec["name"], tenant=spec.get("tenant", "default"))
        named = (task for task in page.items if task.name == spec["name"])
        return min(named, key=lambda task: task.superseded_by is not None, default=None)

    async def list_edit_losses(self, specs: Iterable[dict[str, Any]], *, reload: bool = False) -> list[Loss]:
        """List what `apply_task` would destroy in the existing tasks with the names of these specs."""
        losses: list[Loss] = []
        for spec in specs:
            if task := await self.find_task_by_spec(spec):
                edit = await self.plan_edit(task.id, keep_project(spec, task.spec), reload=reload)
                losses += [*edit.losses, *list_project_losses(spec, task.spec, edit.changes)]
        return losses

    async def check_removed_sinks(self, spec: dict[str, Any], label: str = "the task file") -> list[str]:
        """Return a warning for each sink that is no longer among the `sinks` of `spec`. Its task keeps running."""
        if "sinks" not in spec:
            return []
        page = await self.list_tasks(name=f"{spec['name']}.*", tenant=spec.get("tenant", "default"))
        return [
            f"{task.name} is not in {label}, and stays as it is; `collect task delete {task.name}` removes it"
            for task in page.items
            if task.name is not None and task.name.partition(".")[2] not in spec["sinks"]
        ]

    # ---- batches

    async def list_batches(self, *, tenant: str | None = None, limit: int | None = None) -> BatchList:
        """Return up to `limit` batches, by default 50: the unfinished ones first, and then the newest."""
        return await self._get(BatchList, "batches", tenant=tenant, limit=limit)

    async def get_batch(self, name: str, *, tenant: str | None = None) -> BatchStatus:
        """Return the progress of a batch, with its failures, rejected rows and warnings by cause."""
        return await self._get(BatchStatus, "batches", name, tenant=tenant)

    async def wait_for_batch(
        self,
        name: str,
        *,
        timeout: float | None = None,
        tenant: str | None = None,
        on_progress: Callable[[BatchStatus], object] | None = None,
    ) -> BatchStatus:
        """Wait until all tasks of a batch have ended, whether they have succeeded or not, and return its status.

        After `timeout` seconds it returns too, with a `state` other than "finished". `on_progress` is called with the
        status about once a second. The wait outlasts a failover or a restart.
        """
        deadline = monotonic() + (math.inf if timeout is None else timeout)

        async def wait_at_node() -> BatchStatus:
            seconds = min(1 if on_progress else BATCH_WAIT_SECONDS, max(0.0, deadline - monotonic()))
            return await self._get(BatchStatus, "batches", name, "wait", tenant=tenant, timeout=math.ceil(seconds))

        status = await self.get_batch(name, tenant=tenant)
        async with contextlib.aclosing(runs.poll_mesh(wait_at_node, status)) as answers:
            while True:
                if on_progress is not None:
                    on_progress(status)
                if status.state == "finished" or monotonic() >= deadline:
                    return status
                status, _ = await anext(answers)

    # ---- reading tasks

    async def list_tasks(
        self,
        *,
        state: Iterable[str] = (),
        tenant: str | None = None,
        name: str | None = None,
        last_run: str | None = None,
        batch: str | None = None,
        batched: bool | None = None,
        error: str | None = None,
        sort: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> TaskPage:
        """Return one page of the tasks that match all given filters.

        Args:
            state: Only tasks in one of these states, such as `["running", "paused"]`.
            tenant: Only tasks of this tenant.
            name: Only tasks with this name. Wildcards are allowed: `shop-*`.
            last_run: Only tasks whose last run ended in this state.
            batch: Only tasks of this batch.
            batched: If false, only tasks that are in no batch. If true, only those that are in one.
            error: Only tasks whose last run ended with this error: a cause of failures, or any part of the text.
            sort: The sort key, such as "name". A leading minus reverses the order: "-records".
            limit: The size of the page, at most 1000.
            cursor: The field `next` of the previous page.

        """
        filters: Query = {"state": _list_strings(state), "tenant": tenant, "name": name, "last_run": last_run}
        filters = {**filters, "batch": batch, "error": error}
        if batched is not None:
            filters = {**filters, "batched": "true" if batched else "false"}
        return await self._get(TaskPage, "tasks", **filters, sort=sort, limit=limit, cursor=cursor)

    async def iter_tasks(
        self,
        *,
        state: Iterable[str] = (),
        tenant: str | None = None,
        name: str | None = None,
        batch: str | None = None,
        error: str | None = None,
    ) -> AsyncIterator[Task]:
        """Yield all matching tasks, fetching them page by page. See `list_tasks` for the filters.

        If a part of the mesh does not answer, a warning is logged to the logger `collect_node`.
        """
        states = _list_strings(state)
        cursor = None
        while True:
            page = await self.list_tasks(
                state=states, tenant=tenant, name=name, batch=batch, error=error, limit=1000, cursor=cursor
            )
            if page.partial:
                logging.getLogger("collect_node").warning("%s", page.explain_missing())
            for task in page.items:
                yield task
            if (cursor := page.next) is None:
                return

    async def get_task(self, ref: str, *, tenant: str | None = None, run: str | None = None) -> Task:
        """Return a task, with its state and its latest run, or else the run with the id `run`."""
        return await self._get(Task, "tasks", ref, tenant=tenant, run=run)

    async def find_tasks(self, ref: str, *, tenant: str | None = None) -> list[Task]:
        """Return the task as a list of one. If `ref` names a spec with `sinks`, return the task of each sink."""
        try:
            return [await self.get_task(ref, tenant=tenant)]
        except ProblemError as error:
            if not error.problem.type.endswith(":several-sinks"):
                raise
            return [await self.get_task(name, tenant=tenant) for name in error.problem.errors[0].allowed]

    async def explain_task(self, ref: str, *, tenant: str | None = None) -> TaskExplanation:
        """Explain why a task does or does not make progress."""
        return await self._get(TaskExplanation, "tasks", ref, "why", tenant=tenant)

    async def diff(
        self,
        ref: str,
        *,
        quick: bool = False,
        repair: bool = False,
        streams: Iterable[str] = (),
        rate: str | float | None = None,
        site: str | None = None,
        target: str | None = None,
        tenant: str | None = None,
        yes: bool = False,
        on_progress: Callable[[DiffResult], object] | None = None,
    ) -> DiffResult:
        """Compare the source of a task with its sinks, and return the result, as `collect diff` does.

        If another comparison of the task is running, the call waits for its end first. `on_progress` is called with the
        result so far, about twice a second. See `start_diff` for the other arguments.

        Raises:
            Unconfirmed: A repair would destroy data, and `yes` is not set. The tables that it concerns are unchanged.

        """
        streams = _list_strings(streams)
        await self._learn_nodes()

        # The node refuses a second comparison while one is running.
        while True:
            try:
                started = await self.start_diff(
                    ref,
                    quick=quick,
                    repair=repair,
                    streams=streams,
                    rate=rate,
                    site=site,
                    target=target,
                    tenant=tenant,
                    yes=yes,
                )
                break
            except ProblemError as error:
                if error.code != "running":
                    raise
            await asyncio.sleep(runs.POLL_INTERVAL)

        polls = runs.poll_mesh(lambda: self.get_diff(started.task, run=started.run), started)
        async with contextlib.aclosing(polls) as answers:
            async for result, _ in answers:
                if result.state != "running":
                    break
                if on_progress is not None:
                    on_progress(result)

        losses = result.list_losses() if repair else []
        if losses:
            raise Unconfirmed.from_losses(losses)
        return result

    async def start_diff(
        self,
        ref: str,
        *,
        quick: bool = False,
        repair: bool = False,
        streams: Iterable[str] = (),
        rate: str | float | None = None,
        site: str | None = None,
        target: str | None = None,
        tenant: str | None = None,
        yes: bool = False,
    ) -> DiffResult:
        """Start a comparison, and return without waiting for it. Pass its `run` to `get_diff`.

        Args:
            ref: The task.
            quick: Compare values only where the numbers of rows differ.
            repair: Rewrite the rows that differ.
            streams: Compare only these tables. Wildcards are allowed.
            rate: The most rows to read from the source, such as "50000/s".
            site: For a task with `sites`, compare only this one.
            target: For a task with `[targets]`, the id of the one to compare.
            tenant: The tenant of the task.
            yes: Repair even if that destroys data, for example because another task has taken the sink over.

        """
        body = {"quick": quick, "repair": repair, "streams": _list_strings(streams), "rate": rate, "site": site}
        if target:
            body["target"] = target
        return await self._change(
            "POST", DiffResult, "tasks", ref, "diff", tenant=tenant, json=body, query={"yes": yes}
        )

    async def get_diff(
        self, ref: str, *, run: str | None = None, summary: bool = False, tenant: str | None = None
    ) -> DiffResult:
        """Return the latest comparison of a task, or the one with the id `run`. `summary`: without the keys of rows."""
        return await self._get(DiffResult, "tasks", ref, "diff", run=run, summary=summary, tenant=tenant)

    async def cancel_diff(self, ref: str, *, tenant: str | None = None) -> DiffResult:
        """Cancel the comparison that was last requested for a task, if it is still running."""
        return await self._change("DELETE", DiffResult, "tasks", ref, "diff", tenant=tenant)

    async def list_runs(self, ref: str, *, tenant: str | None = None) -> list[Run]:
        """List the runs of a task, the oldest first."""
        return await self._get(list[Run], "tasks", ref, "runs", tenant=tenant)

    async def list_shards(self, ref: str, *, tenant: str | None = None, run: str | None = None) -> list[Shard]:
        """List all shards of the run with the id `run`, or of the latest run."""
        shards: list[Shard] = []
        while True:
            page = await self._get(
                list[Shard],
                "tasks",
                ref,
                "shards",
                tenant=tenant,
                run=run,
                offset=len(shards) or None,
            )
            shards += page
            if len(page) != SHARDS_PER_PAGE:
                return shards
            run = shards[0].run  # a newer run may start between two pages

    async def preview_shards(self, ref: str) -> list[Shard]:
        """List up to 1000 shards of the latest run, the unfinished ones first."""
        return await self._get(list[Shard], "tasks", ref, "shards", by_state=True)

    async def get_streams(self, ref: str, *, tenant: str | None = None) -> list[StreamDetail]:
        """Return the tables of a task with their freshness, their rows and their schema changes."""
        return await self._get(list[StreamDetail], "tasks", ref, "streams", tenant=tenant)

    async def get_coverage(self, ref: str, *, tenant: str | None = None) -> Coverage:
        """Return the cursor of a task, and the ranges that are collected, missing, or collected twice."""
        return await self._get(Coverage, "tasks", ref, "coverage", tenant=tenant)

    async def get_task_log(
        self,
        ref: str,
        *,
        tenant: str | None = None,
        full: bool = False,
        run: str | None = None,
        since: str | None = None,
    ) -> list[LogEntry]:
        """Return the latest changes, runs and handovers of a task, the newest first.

        With `full`, the log also has errors, warnings, and the output of plugins, programs and functions on all nodes.
        `run`: only this run, by its id or "last". `since`: an age such as "2h", or a time in ISO 8601.
        """
        return await self._get(list[LogEntry], "tasks", ref, "log", tenant=tenant, full=full, run=run, since=since)

    async def get_report(self, ref: str, *, tenant: str | None = None, run: str | None = None) -> RunReport:
        """Report where the time of a run went, and its errors by cause. `run`: its id; by default the latest run."""
        return await self._get(RunReport, "tasks", ref, "report", tenant=tenant, run=run)

    async def list_errors(self, ref: str, *, tenant: str | None = None) -> list[ErrorEntry]:
        """List the failed attempts of a task's shards, and its dead letters grouped by cause."""
        return await self._get(list[ErrorEntry], "tasks", ref, "errors", tenant=tenant)

    async def list_dead_letters(
        self, ref: str, *, tenant: str | None = None, cursor: str | None = None, limit: int = 1000
    ) -> DeadLetterPage:
        """Return up to `limit` rejected rows of a task. `cursor` is the field `next` of the previous page."""
        return await self._get(DeadLetterPage, "tasks", ref, "dead-letters", tenant=tenant, cursor=cursor, limit=limit)

    async def group_dead_letters(self, ref: str, *, tenant: str | None = None) -> list[DeadLetterGroup]:
        """Group the dead letters of a task by table, column and cause, the largest group first."""
        return await self._get(list[DeadLetterGroup], "tasks", ref, "dead-letters", "causes", tenant=tenant)

    async def list_streams(
        self,
        *,
        search: str | None = None,
        tenant: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> StreamPage:
        """Return one page of the tables of all tasks, those with problems first.

        Args:
            search: Words that must all occur in the name of the table, of its task, its source or its sinks.
            tenant: Only tables of this tenant.
            limit: The size of the page, at most 1000.
            cursor: The field `next` of the previous page.

        """
        return await self._get(StreamPage, "streams", search=search, tenant=tenant, limit=limit, cursor=cursor)

    async def list_targets(
        self,
        ref: str,
        *,
        state: str | None = None,
        search: str | None = None,
        sort: str = "state",
        tenant: str | None = None,
        limit: int = 1000,
        cursor: str | None = None,
    ) -> TargetPage:
        """Return one page of the targets of a task: problems first, or with `sort="id"` by id.

        `search` is a part of the id. `cursor` is the field `next` of the previous page.
        """
        query: Query = {"state": state, "search": search, "sort": sort, "limit": limit, "cursor": cursor}
        return await self._get(TargetPage, "tasks", ref, "targets", tenant=tenant, **query)

    async def format_task(self, spec: Mapping[str, Any]) -> str:
        """Return the `spec` of a task as the text of a task file, without the addresses that the node has added."""
        return str((await self.request("POST", "/v1/tasks/format", dict[str, Any], json=spec))["toml"])

    async def summarize_failures(self) -> FailureSummary:
        """Group the 1000 most recently failed tasks by the cause of their failure."""
        return await self._get(FailureSummary, "failures")

    async def export_records(
        self, ref: str, file: Path | str, *, tenant: str | None = None, stream: str | None = None
    ) -> None:
        """Write the published rows of a task, or of one `stream`, to `file`. The file is overwritten."""
        await self.download_file(
            _build_path("tasks", ref, "export"), Path(file), query={"tenant": tenant, "stream": stream}
        )

    # ---- changing tasks

    async def control_task(
        self,
        ref: str,
        action: str,
        arguments: dict[str, Any] | None = None,
        *,
        tenant: str | None = None,
        if_match: int | None = None,
        site: str | None = None,
        yes: bool = False,
    ) -> Task:
        """Apply an action to a task, for example `control_task("orders", "run", {"full_refresh": True})`.

        Args:
            ref: The task.
            action: "run", "pause", "resume", "retry", "cancel" or "delete". "cancel" also ends the task's schedule;
                `cancel_run` does not.
            arguments: The options of the action, as in the command of the same name. "run" takes `full_refresh` or
                `accept_sink`. "retry" takes the keys of a task's `[retry]` table, and replays dead letters if you
                give `dead_letters`, `codes`, `ids` or `letters`.
            tenant: The tenant of the task.
            if_match: The expected revision of the task.
            site: For a task with `sites`: run, pause, resume or retry it only at this site.
            yes: Accept that the action destroys data.

        Raises:
            ProblemError: With status 409 if the state of the task does not allow the action.

        """
        if action == "delete":
            if site is not None:
                raise InvalidInput("a task cannot be deleted at one site: pause it there, or change the site's labels")
            return await self.delete_task(ref, tenant=tenant, if_match=if_match, yes=yes)
        options: RequestOptions = {"json": arguments or {}, "if_match": if_match, "query": {"site": site, "yes": yes}}
        return await self._change("POST", Task, "tasks", ref, action, tenant=tenant, **options)

    async def cancel_run(self, ref: str, run: str | None = None, *, tenant: str | None = None) -> Task:
        """Cancel the run with this id, by default the one in progress. The task keeps its schedule.

        Raises:
            ProblemError: With status 409 if there is no such run, or it has ended otherwise.

        """
        return await self.control_task(ref, "cancel-run", {"run": run}, tenant=tenant)

    async def control_tasks(
        self,
        action: str,
        arguments: dict[str, Any] | None = None,
        *,
        state: Iterable[str] = (),
        tenant: str | None = None,
        name: str | None = None,
        last_run: str | None = None,
        batch: str | None = None,
        error: str | None = None,
        all: bool = False,  # noqa: A002 -- the parameter's name in the API
        yes: bool = False,
        on_warning: Callable[[str], None] = lambda _: None,
    ) -> int:
        """Apply an action of `control_task` to all tasks that match the filters of `list_tasks`. Return their number.

        The further action "prioritize" takes `{"priority": 9}`. "retry" of a `batch` takes only its failed tasks,
        unless you give a `state`.

        Without a filter you must pass `all=True`, so that a forgotten filter cannot affect every task. `on_warning` is
        called with each warning, for example about a replication slot that could not be dropped.
        """
        query: Query = {"state": _list_strings(state), "tenant": tenant, "name": name, "last_run": last_run, "all": all}
        query = {**query, "batch": batch, "error": error}
        answer = await self.request(
            "POST", f"/v1/tasks:{action}", MatchCount, json=arguments or {}, query={**query, "yes": yes}
        )
        for warning in answer.warnings:
            on_warning(warning)
        return answer.told

    async def control_tenant(
        self, tenant: str, action: str, *, on_warning: Callable[[str], None] = lambda _: None
    ) -> int:
        """Run, pause, resume, retry or cancel all tasks of a tenant. Return their number.

        A pause also holds back the tasks that are submitted later. A resume leaves a task paused if it has a pause of
        its own. `on_warning` is called with each warning, for example about a node that has not confirmed the pause.
        """
        answer = await self._change("POST", MatchCount, "tenants", tenant, action, json={})
        for warning in answer.warnings:
            on_warning(warning)
        return answer.told

    async def update_task(
        self, ref: str, changes: dict[str, Any], *, tenant: str | None = None, if_match: int | None = None
    ) -> Task:
        """Change `priority`, `limits` or `retry` of a task, even while it runs: `{"limits": {"rate": "50/s"}}`."""
        return await self._change("PATCH", Task, "tasks", ref, tenant=tenant, json=changes, if_match=if_match)

    async def plan_edit(self, ref: str, spec: Any, *, tenant: str | None = None, reload: bool = False) -> EditPlan:
        """Report what `replace_task` would do with this spec, without changing the task."""
        query: Query = {"reload": reload}
        return await self._change("POST", EditPlan, "tasks", ref, "plan", tenant=tenant, json=spec, query=query)

    async def replace_task(
        self,
        ref: str,
        spec: Any,
        *,
        tenant: str | None = None,
        if_match: int | None = None,
        reload: bool = False,
        yes: bool = False,
    ) -> Task:
        """Replace the whole spec of a task. The new spec applies from the next run.

        A task with change data capture begins that run at once.
        """
        query: Query = {"reload": reload, "yes": yes}
        return await self._change("PUT", Task, "tasks", ref, tenant=tenant, json=spec, if_match=if_match, query=query)

    async def delete_task(
        self,
        ref: str,
        *,
        tenant: str | None = None,
        if_match: int | None = None,
        keep_slot: bool = False,
        yes: bool = False,
    ) -> Task:
        """Delete a task and its history, and return it as it was. Its published rows stay in the sink.

        Without `keep_slot`, its staging tables and replication slot are dropped. A remaining slot causes a warning.
        """
        return await self._change(
            "DELETE", Task, "tasks", ref, tenant=tenant, if_match=if_match, query={"keep_slot": keep_slot, "yes": yes}
        )

    async def set_cursor(
        self, ref: str, cursor: Any = None, *, streams: Mapping[str, Any] | None = None, tenant: str | None = None
    ) -> Task:
        """Move the cursor of an incremental task. Its next run continues from that value.

        For a task with several tables, give `streams` instead, such as `{"orders": 1200}`. Others keep their cursors.
        """
        body = {"streams": dict(streams)} if streams else {"cursor": cursor}
        return await self._change("PUT", Task, "tasks", ref, "state", json=body, tenant=tenant)

    async def reset_state(self, ref: str, *, tenant: str | None = None, yes: bool = False) -> Task:
        """Make a task forget its cursor and coverage. Its next run collects everything and replaces the result."""
        return await self._change("DELETE", Task, "tasks", ref, "state", tenant=tenant, query={"yes": yes})

    async def mark_run_normal(
        self, ref: str, *, run: str | None = None, undo: bool = False, tenant: str | None = None
    ) -> Task:
        """Accept the run with the id `run`, or the last unusual run, so that similar runs raise no anomaly alert."""
        return await self.control_task(ref, "normal", {"run": run, "undo": undo}, tenant=tenant)

    async def backfill_task(self, ref: str, start: Any, end: Any, *, tenant: str | None = None) -> Task:
        """Start a run of a range task that collects what is missing from `start` up to, but not including, `end`."""
        return await self.control_task(ref, "backfill", {"from": start, "to": end}, tenant=tenant)

    async def discard_dead_letters(
        self,
        ref: str,
        *,
        tenant: str | None = None,
        cause: str | None = None,
        ids: Iterable[str] | None = None,
        yes: bool = False,
    ) -> Task:
        """Delete dead letters of a task without delivering them: all, or those with this `cause` or these `ids`."""
        listed = None
        if ids is not None:
            listed = ",".join(_list_strings(ids)) or ","  # an empty list must select none, and not all
        query: Query = {"cause": cause, "ids": listed, "yes": yes}
        return await self._change("DELETE", Task, "tasks", ref, "dead-letters", tenant=tenant, query=query)

    # ---- sites

    async def add_site(
        self,
        name: str,
        *,
        labels: Mapping[str, str] | None = None,
        tenant: str | None = None,
        expires: Duration | None = None,
        urls: Iterable[str] = (),
        replace: bool = False,
        yes: bool = False,
    ) -> SiteInvitation:
        """Add a site, and return the one-time token with which it joins.

        Args:
            name: The name of the site, which sinks get in the column `_site`.
            labels: Select its tasks. A site that is added again keeps its labels unless you give others.
            tenant: The tenant whose tasks it runs.
            expires: How long the token is valid. By default 7 days.
            urls: The HTTPS addresses that the site dials, if they are not those of the nodes.
            replace: Issue a token although the site has joined, for a new computer. The old one is refused at once.
            yes: With `replace`: accept that the old computer cannot deliver its backlog.

        """
        body = {"name": name, "labels": None if labels is None else dict(labels), "tenant": tenant, "expires": expires}
        more = {"urls": _list_strings(urls), "replace": replace}
        return await self.request("POST", "/v1/sites", SiteInvitation, json=body | more, query={"yes": yes})

    async def list_sites(
        self, *, task: str | None = None, label: Mapping[str, str] | Iterable[str] = (), tenant: str | None = None
    ) -> list[Site]:
        """List the sites, by name.

        `task`: only the sites that run this task, each with only that task. `label`: only the sites that have all these
        labels, given as a dictionary or as "KEY=VALUE".
        """
        pairs = [f"{key}={value}" for key, value in label.items()] if isinstance(label, Mapping) else label
        return await self._get(list[Site], "sites", task=task, label=_list_strings(pairs), tenant=tenant)

    async def get_site(self, name: str) -> Site:
        """Get a site, with the state of each of its tasks."""
        return await self._get(Site, "sites", name)

    async def relabel_site(self, name: str, labels: Mapping[str, str | None], *, yes: bool = False) -> Site:
        """Set labels of a site; None removes a label. The site starts and stops tasks accordingly."""
        return await self._change("PATCH", Site, "sites", name, json={"labels": dict(labels)}, query={"yes": yes})

    async def revoke_site(self, name: str, *, yes: bool = False) -> Site:
        """Refuse a site's token and credential from now on. The rows that it has delivered stay."""
        return await self._change("DELETE", Site, "sites", name, query={"yes": yes})

    # ---- nodes

    async def get_cluster(self) -> Cluster:
        """Return the nodes and the load of the mesh. From now on, the client can fail over to all of these nodes."""
        cluster = await self._get(Cluster, "cluster")
        self._add_nodes(cluster.nodes)
        return cluster

    async def get_overview(self, *, timeout: float | None = None) -> MeshOverview:
        """Return the same as `get_cluster`, and also the recent throughput and the problems of tasks.

        Args:
            timeout: Seconds to wait for one node before the next is asked. By default, the timeout of the client.

        """
        overview = await self.request("GET", "/v1/overview", MeshOverview, timeout=timeout or self._timeout)
        self._add_nodes(overview.nodes)
        return overview

    async def get_history(self, span: Literal["hour", "day", "month"] = "hour", *, by_node: bool = False) -> History:
        """Return the rows, bytes and runs per second of each region. With `by_node`, also the rows of each node."""
        return await self._get(History, "history", span=span, by_node=by_node)

    async def list_placements(self) -> list[NodePlacement]:
        """List the work of each live node, where it would move if the node died, and what came from dead nodes."""
        return await self._get(list[NodePlacement], "placement")

    async def get_node_health(self) -> Health:
        """Return the health of the node that answers."""
        return await self.request("GET", "/healthz", Health)

    async def diagnose_nodes(self) -> list[Diagnosis]:
        """Check the ports, clocks, disks and versions of all live nodes."""
        return await self._get(list[Diagnosis], "doctor")

    async def control_node(self, node: str, action: str) -> Node:
        """Apply "pause" or "resume" to a node. A paused node runs no shards, but still stores tasks."""
        return await self._change("POST", Node, "nodes", node, action, json={})

    async def drain_node(self, node: str, *, cancel: bool = False) -> Node:
        """Start moving all work and data away from a node, so that it can be stopped. `cancel` undoes this."""
        return await self._change("POST", Node, "nodes", node, "drain", json={"cancel": cancel})

    async def list_node_dependents(self, node_id: str) -> NodeDependents:
        """List the tasks that no other node can run, for example because they need the files or secrets of this one."""
        return await self._get(NodeDependents, "nodes", node_id, "dependents")

    async def forget_node(self, node: str) -> Node:
        """Give up on a dead node, so that other nodes replace its copies of the data at once."""
        return await self._change("DELETE", Node, "nodes", node)

    async def revoke_node(self, node: str, *, keep_key: bool = False) -> Revocation:
        """Ban a node from the mesh. The key of the mesh is rotated too, unless you pass `keep_key`."""
        return await self._change("POST", Revocation, "nodes", node, "revoke", json={"keep_key": keep_key})

    async def readmit_node(self, node: str) -> Revocation:
        """Allow a revoked node to join again."""
        return await self._change("POST", Revocation, "nodes", node, "readmit", json={})

    async def list_revoked_nodes(self) -> list[Revocation]:
        """List the nodes that are banned from the mesh."""
        return await self._get(list[Revocation], "revocations")

    async def list_plugins(self) -> list[dict[str, Any]]:
        """List the plugins of the mesh, each with the JSON Schema of its options."""
        return await self._get(list[dict[str, Any]], "plugins")

    async def get_openapi(self) -> dict[str, Any]:
        """Return the OpenAPI description of the HTTP API."""
        return await self.request("GET", "/openapi.json", dict[str, Any])

    # ---- settings and tenants

    async def list_settings(self) -> SettingList:
        """List all settings of the mesh, and the revision that each node applies."""
        return await self._get(SettingList, "config")

    async def get_setting(self, key: str) -> SettingValue:
        """Return the value, the default and the description of one setting."""
        return await self._get(SettingValue, "config", key)

    async def change_settings(
        self,
        changes: Mapping[str, Any],
        *,
        expires: Duration | None = None,
        plan: bool = False,
        if_match: int | None = None,
    ) -> SettingRevision:
        """Change settings on all nodes. If one value is invalid, nothing changes.

        Args:
            changes: The new values by key, such as `{"limits.concurrency": 4}`. None restores the default.
            expires: Undo the change after this time.
            plan: Only check the change.
            if_match: The expected revision of the settings.

        """
        body = {"changes": changes, "expires": expires}
        return await self.request(
            "PATCH", "/v1/config", SettingRevision, json=body, query={"plan": plan}, if_match=if_match
        )

    async def roll_back_settings(
        self, revision: int, *, plan: bool = False, if_match: int | None = None
    ) -> SettingRevision:
        """Restore all settings to their values at `revision`. Revision 0 stands for the defaults."""
        body = {"revision": revision}
        return await self.request(
            "POST",
            "/v1/config/rollback",
            SettingRevision,
            json=body,
            query={"plan": plan},
            if_match=if_match,
        )

    async def list_setting_revisions(self, key: str | None = None) -> list[SettingRevision]:
        """List the last 100 revisions of the settings, the newest first. With `key`, only those that changed it."""
        return await self._get(list[SettingRevision], "config", "history", key=key)

    async def list_tenants(self) -> list[Tenant]:
        """List all tenants, with their quotas and usage."""
        return await self._get(list[Tenant], "tenants")

    async def get_tenant(self, name: str) -> Tenant:
        """Return one tenant, with its quotas and usage."""
        return await self._get(Tenant, "tenants", name)

    async def create_tenant(self, name: str, policy: Mapping[str, Any]) -> Tenant:
        """Create a tenant. `policy` has fields of `TenantPolicy`, such as `{"weight": 3, "storage": "50GB"}`."""
        return await self._change("POST", Tenant, "tenants", name, json=policy)

    async def update_tenant(self, name: str, changes: Mapping[str, Any]) -> Tenant:
        """Change the given fields of a tenant's `TenantPolicy`. The value None removes a quota."""
        return await self._change("PATCH", Tenant, "tenants", name, json=changes)

    async def delete_tenant(self, name: str, *, yes: bool = False) -> Tenant:
        """Delete a tenant that has no tasks, with all that it owns. Without `yes`, raises Unconfirmed."""
        return await self._change("DELETE", Tenant, "tenants", name, query={"yes": yes})

    # ---- locks and shared limits

    async def acquire_lock(
        self, name: str, *, ttl: float = 30.0, holder: str = "", token: int | None = None, tenant: str | None = None
    ) -> Lock:
        """Acquire a mesh-wide lock without waiting for it, or renew a lock that you hold.

        Args:
            name: The name of the lock.
            ttl: Seconds until the lock expires, unless you renew it.
            holder: A description of you, which other clients see.
            token: To renew the lock, the `token` that you got when you acquired it.
            tenant: The tenant of the lock.

        Raises:
            ProblemError: With status 409 if another client holds the lock, or if the renewal came too late.

        """
        body: dict[str, Any] = {"ttl": ttl, "holder": holder}
        if token is not None:
            body["token"] = token
        return await self._change("PUT", Lock, "locks", name, json=body, tenant=tenant)

    async def get_lock(self, name: str, *, tenant: str | None = None) -> Lock:
        """Return whether a lock is held, and by whom."""
        return await self._get(Lock, "locks", name, tenant=tenant)

    async def release_lock(self, name: str, token: int, *, tenant: str | None = None) -> Lock:
        """Release a lock. `token` is the one that `acquire_lock` returned."""
        return await self._change("DELETE", Lock, "locks", name, tenant=tenant, query={"token": token})

    async def list_conflicts(self) -> list[Conflict]:
        """List the changes that have lost against concurrent ones in the last 30 days, the newest first."""
        return await self._get(list[Conflict], "conflicts")

    async def dismiss_conflict(self, conflict_id: str) -> Conflict:
        """Remove a conflict from the list on all nodes. The object that it is about stays as it is."""
        return await self._change("DELETE", Conflict, "conflicts", conflict_id)

    async def list_resources(self) -> list[ResourceUse]:
        """List the limits of nodes, tenants, tasks and remote systems, and how much of each is used."""
        return await self._get(list[ResourceUse], "resources")

    async def acquire_permit(self, key: str, holder: str, *, ttl: float, tenant: str | None = None) -> Allocation:
        """Take or renew one permit of the concurrency limit that the tasks with the `rate_key` `key` share.

        `holder` is your name for the permit. It expires after `ttl` seconds. If none is free, the status is 409.
        """
        return await self._change(
            "PUT", Allocation, "resources", key, "permits", holder, json={"ttl": ttl}, tenant=tenant
        )

    async def release_permit(self, key: str, holder: str, *, tenant: str | None = None) -> Allocation:
        """Give back a permit of `acquire_permit` before it expires."""
        return await self._change("DELETE", Allocation, "resources", key, "permits", holder, tenant=tenant)

    # ---- alerts

    async def list_alerts(self) -> list[AlertStatus]:
        """List the open alerts, and those that were resolved in the last day."""
        return await self._get(list[AlertStatus], "alerts")

    async def send_alert(
        self, text: str, *, severity: Severity = "warning", tenant: str | None = None, expires: Duration = "1h"
    ) -> AlertStatus:
        """Raise an alert of your own, about a tenant or the whole mesh. It resolves itself after `expires`."""
        body = {"text": text, "severity": severity, "tenant": tenant, "expires": expires}
        return await self.request("POST", "/v1/alerts", AlertStatus, json=body)

    async def acknowledge_alert(self, alert_id: str) -> AlertStatus:
        """Stop the repeated messages about an alert. Receivers are still told when it is resolved."""
        return await self._change("POST", AlertStatus, "alerts", alert_id, "acknowledge")

    async def resolve_alert(self, alert_id: str) -> AlertStatus:
        """End an alert that was raised with `send_alert`."""
        return await self._change("POST", AlertStatus, "alerts", alert_id, "resolve")

    async def test_receiver(self, name: str) -> ReceiverTest:
        """Send a test message to the receiver in the setting `alerts.receivers.NAME`."""
        return await self._change("POST", ReceiverTest, "alerts", "receivers", name, "test")

    async def list_silences(self) -> list[Silence]:
        """List the silences that are in force."""
        return await self._get(list[Silence], "silences")

    async def create_silence(
        self, /, expires: Duration, *, reason: str | None = None, **matchers: str | None
    ) -> Silence:
        """Suppress the messages about matching alerts for a while: `create_silence("2h", tasks="shop-*")`.

        The matchers are `alert` (an id), `rule`, `tenant` and `tasks`. Without any, all alerts are silenced.
        """
        body = {"expires": expires, "reason": reason, **matchers}
        return await self.request("POST", "/v1/silences", Silence, json=body)

    async def end_silence(self, silence_id: str) -> Silence:
        """End a silence before it expires."""
        return await self._change("DELETE", Silence, "silences", silence_id)

    # ---- tokens, secrets and the audit log

    async def create_access_token(
        self, name: str, *, role: str, expires: Duration | None = None, tenant: str | None = None
    ) -> CreatedAccessToken:
        """Create a token for the API. Only this response contains the token itself.

        Args:
            name: The person or program that will use the token.
            role: "viewer" can read, "operator" can also change tasks, and "admin" can do everything.
            expires: How long the token is valid. By default, as long as the token that creates it.
            tenant: Restrict the token to this tenant.

        """
        body = {"name": name, "role": role, "expires": expires}
        if tenant:
            body["tenant"] = tenant
        return await self.request("POST", "/v1/access-tokens", CreatedAccessToken, json=body)

    async def list_access_tokens(self) -> list[AccessToken]:
        """List the access tokens, without their secret values."""
        return await self._get(list[AccessToken], "access-tokens")

    async def revoke_access_token(self, name: str) -> list[AccessToken]:
        """Revoke the access tokens with this name or id, and return them."""
        return await self._change("DELETE", list[AccessToken], "access-tokens", name)

    async def start_login(self, redirect_uri: str) -> LoginStart:
        """Begin a sign-in with OpenID Connect. The provider will send the browser back to `redirect_uri`."""
        return await self._get(LoginStart, "login", "start", redirect_uri=redirect_uri)

    async def finish_login(self, code: LoginCode) -> CreatedAccessToken:
        """Exchange the authorization code that the browser brought back for an access token."""
        return await self.request("POST", "/v1/login", CreatedAccessToken, json=code)

    async def create_session_code(self) -> SessionCode:
        """Create a single-use code that signs a browser in to the web page of the node at `url`."""
        return await self.request("POST", "/v1/sessions/codes", SessionCode)

    async def create_join_token(self, *, expires: Duration, uses: int) -> IssuedToken:
        """Create a token with which up to `uses` new nodes can join the mesh. It is valid for `expires`."""
        return await self.request("POST", "/v1/join-tokens", IssuedToken, json={"expires": expires, "uses": uses})

    async def list_join_tokens(self) -> list[JoinToken]:
        """List the join tokens, without their secret values."""
        return await self._get(list[JoinToken], "join-tokens")

    async def withdraw_join_token(self, token_id: str) -> JoinToken:
        """Invalidate a join token. Nodes that have joined with it stay in the mesh."""
        return await self._change("DELETE", JoinToken, "join-tokens", token_id)

    async def rotate_key(self) -> JoinKey:
        """Replace the key of the mesh. Members stay, but old key files and join tokens stop working."""
        return await self.request("POST", "/v1/join-key/rotate", JoinKey, json={})

    async def list_connectors(self) -> list[ConnectorStatus]:
        """List the state of each connector and program on each live node."""
        return await self._get(list[ConnectorStatus], "connectors")

    async def get_connector(self, name: str) -> ConnectorDetails:
        """Return the options and the streams of a connector."""
        return await self._get(ConnectorDetails, "connectors", name)

    async def install_connector(
        self, name: str, packages: Iterable[str] = (), *, pins: Iterable[str] = ()
    ) -> ConnectorRelease:
        """Install a connector on all nodes that allow its packages. Give the client a `timeout` of several minutes.

        It returns when the first node has installed it. `list_connectors` shows the progress of the others.
        """
        body = {"packages": _list_strings(packages), "pins": _list_strings(pins)}
        return await self._change("PUT", ConnectorRelease, "connectors", name, json=body)

    async def remove_connector(self, name: str) -> ConnectorRelease:
        """Remove a connector from all nodes on which the mesh has installed it."""
        return await self._change("DELETE", ConnectorRelease, "connectors", name)

    async def list_functions(self) -> FunctionList:
        """List the Python functions that the nodes allow, and the ids of the code that was sent to them."""
        return await self._get(FunctionList, "functions")

    async def send_code(self, bundle: CodeBundle) -> list[str]:
        """Store the code of a function on the nodes with `--accept-code`, and return their names."""
        return await self._change("PUT", list[str], "code", bundle.compute_id(), json=bundle)

    async def get_code(self, code_id: str) -> CodeBundle:
        """Return the files that a task names in its option `code`."""
        return await self._get(CodeBundle, "code", code_id)

    async def list_secrets(self) -> list[Secret]:
        """List the secrets of all live nodes, without their values."""
        return await self._get(list[Secret], "secrets")

    async def store_secret(
        self, name: str, value: str, *, hosts: Iterable[str] | None = None, nodes: Iterable[str] = ()
    ) -> SecretChange:
        """Store a secret on all nodes, or only on `nodes`. If you give `hosts`, tasks can send it only to these."""
        body = {"value": value, "hosts": None if hosts is None else _list_strings(hosts)}
        if names := _list_strings(nodes):
            body["nodes"] = names
        return await self._change("PUT", SecretChange, "secrets", name, json=body)

    async def delete_secret(self, name: str) -> SecretChange:
        """Delete a secret on all nodes."""
        return await self._change("DELETE", SecretChange, "secrets", name)

    async def list_connections(self, *, tenant: str | None = None) -> list[ConnectionInfo]:
        """List the named connections, without their credentials."""
        return await self._get(list[ConnectionInfo], "connections", tenant=tenant)

    async def get_connection(self, name: str, *, tenant: str | None = None) -> ConnectionInfo:
        """Return a named connection, without its credentials."""
        return await self._get(ConnectionInfo, "connections", name, tenant=tenant)

    async def add_connection(
        self,
        name: str,
        connection: ConnectionSpec | str,
        *,
        tenant: str | None = None,
        same_database: bool = False,
        yes: bool = False,
    ) -> ConnectionChange:
        """Add or replace a connection, which may be just a URL. `same_database`: tasks keep their cursors.

        Raises Unconfirmed without `yes` if tasks would replace their copies with the rows of another database.
        """
        body = msgspec.to_builtins(ConnectionSpec(url=connection) if isinstance(connection, str) else connection)
        query: Query = {"tenant": tenant, "same_database": same_database, "yes": yes}
        return await self._change("PUT", ConnectionChange, "connections", name, json=body, query=query)

    async def test_connection(
        self, name: str, *, tenant: str | None = None, streams: bool = False, schema: str | None = None
    ) -> ConnectionTest:
        """Have every eligible node connect and sign in. Raises ProblemError only if all fail; see `attempts`.

        `streams`: have one node list the tables, collections or files.
        """
        query: Query = {"tenant": tenant, "streams": streams, "schema": schema}
        return await self._change("POST", ConnectionTest, "connections", name, "test", query=query)

    async def remove_connection(self, name: str, *, tenant: str | None = None, force: bool = False) -> ConnectionChange:
        """Remove a connection. Without `force`, that is refused while unfinished or scheduled tasks use it."""
        return await self._change(
            "DELETE", ConnectionChange, "connections", name, tenant=tenant, query={"force": force}
        )

    async def read_audit_log(
        self,
        *,
        who: str | None = None,
        operation: str | None = None,
        on: str | None = None,
        refused: bool = False,
        since: str | None = None,
        until: str | None = None,
        tenant: str | None = None,
        limit: int | None = None,
    ) -> AuditPage:
        """Return the newest entries of the audit log that match all given filters.

        Args:
            who: The name of the token that made the request.
            operation: An `operationId` of the OpenAPI description, such as "delete_task".
            on: A part of the request's path, such as the id of a task.
            refused: Only requests that were refused because of their token or role.
            since: The maximum age, such as "1d".
            until: The latest time, as an RFC 3339 timestamp.
            tenant: Only requests with a token of this tenant.
            limit: The maximum number of entries, at most 1000.

        """
        filters: Query = {"who": who, "operation": operation, "on": on, "refused": refused, "tenant": tenant}
        return await self._get(AuditPage, "audit", **filters, since=since, until=until, limit=limit)

    async def check_audit_logs(self) -> list[AuditCheck]:
        """Check that nobody has altered the audit log of any live node."""
        return [check async for check in self.stream_lines("GET", "/v1/audit/check", AuditCheck, query={})]

    # ---- backup, verification and deletion of data

    async def get_backup_status(self) -> list[BackupStatus]:
        """Return how far the backup of each live node is behind, and the result of its last drill."""
        return await self._get(list[BackupStatus], "backup")

    async def run_backup_drill(self) -> list[BackupStatus]:
        """Make each live node read some tasks back from its backup, and compare them with its own."""
        return await self.request("POST", "/v1/backup/drill", list[BackupStatus])

    async def restore_settings(self, backup: SettingsBackup) -> list[str]:
        """Merge the settings and access tokens of a backup into the mesh. Return the kinds of entries that changed."""
        return await self.request("POST", "/v1/backup/settings", list[str], json=backup)

    async def get_task_history(self, ref: str, *, tenant: str | None = None) -> TaskHistory:
        """Return a task with its runs, cursor, coverage and dead letters, in the form that `import_tasks` takes."""
        return await self._get(TaskHistory, "tasks", ref, "history", tenant=tenant)

    async def import_tasks(self, request: ImportRequest) -> list[ImportResult]:
        """Create tasks from histories that come from a backup or another mesh. Return one result for each."""
        return await self.request("POST", "/v1/imports", list[ImportResult], json=request)

    def verify_data(self, *, repair: bool = False, deep: bool = False) -> AsyncIterator[VerifyLine]:
        """Check the logs, replicas and published files of the mesh. Yield progress, findings, and finally a summary.

        `repair` fixes the differences that can be fixed. `deep` reads every published file and compares its checksum.
        """
        return self.stream_lines("POST", "/v1/verify", VerifyLine, query={"repair": repair, "deep": deep})

    async def apply_retention(
        self, *, task: str | None = None, tenant: str | None = None, plan: bool = False
    ) -> list[DeletionReport]:
        """Delete what the retention rules no longer keep. `task` limits this to a name, an id or a pattern.

        The nodes read every file of the sinks, so create the client with a long `timeout`.
        """
        body = {"task": task, "plan": plan}
        return await self.request("POST", "/v1/retention", list[DeletionReport], json=body, query={"tenant": tenant})

    async def erase_records(
        self,
        field: str,
        values: Iterable[str],
        *,
        task: str | None = None,
        tenant: str | None = None,
        plan: bool = False,
        yes: bool = False,
    ) -> list[DeletionReport]:
        """Permanently delete the rows whose `field` equals one of `values` from sinks and dead letters.

        Values are compared as exact text. See `apply_retention` for `task` and the timeout.
        """
        body = {"field": field, "values": _list_strings(values), "task": task, "plan": plan}
        query: Query = {"tenant": tenant, "yes": yes}
        return await self.request("POST", "/v1/erasures", list[DeletionReport], json=body, query=query)

    async def erase_target(
        self, ref: str, target: str, *, tenant: str | None = None, plan: bool = False, yes: bool = False
    ) -> DeletionReport:
        """Permanently delete the rows, the cursors and the dead letters of one target. `plan` only counts them."""
        path = _build_path("tasks", ref, "targets", "erase")
        body = {"target": target, "plan": plan}
        return await self.request("POST", path, DeletionReport, json=body, query={"tenant": tenant, "yes": yes})

    async def _change(
        self, method: str, shape: type[T], *segments: str, tenant: str | None = None, **options: Unpack[RequestOptions]
    ) -> T:
        """Send a request that changes something to the path below /v1 with these segments."""
        options["query"] = {"tenant": tenant, **options.get("query", {})}
        return await self.request(method, _build_path(*segments), shape, **options)

    async def _get(self, shape: type[T], *segments: str, **query: QueryValue) -> T:
        return await self._change("GET", shape, *segments, query=query)


def _list_strings(values: Iterable[str]) -> list[str]:
    """Take a lone string as one value. Split into characters, "12" would erase the records 1 and 2."""
    return [values] if isinstance(values, str) else list(values)


def _build_path(*segments: str) -> str:
    """Build a path below /v1 from segments, which may contain any character."""
    return "/v1/" + "/".join(quote(segment, safe="") for segment in segments)
