"""The typed client of the HTTP API: one method for each operation."""

import asyncio
import contextlib
import datetime as dt
import logging
import math
import re
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from datetime import timedelta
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
IDEMPOTENCY_KEY = re.compile(r"[!-~]{1,128}")


class AsyncClient(Connection):
    """An asyncio client, which submits, runs and controls the tasks of a mesh. Use it with `async with`.

    If a node does not answer, or cannot serve a request now, the request goes to the next node. A change has the same
    idempotency key in every attempt, so it takes effect only once. If several nodes are known, a change is retried for
    up to 20 seconds, which outlasts a restart of all of them. If the nodes are overloaded, a request waits as long as
    they ask, and is repeated for up to ten minutes.

    You can use one client in several event loops, also in several threads. It keeps separate connections for each loop,
    and closes them when `asyncio.run` ends that loop.

    `run`, `start_run`, `wait` and `diff` learn the other nodes automatically. For other methods to fail over, pass a
    list of URLs, or call `get_cluster` once.

    Changes that other nodes have accepted in the last `X-Collect-Staleness` seconds, a header of each answer, may be
    missing from that answer. The figure grows with the mesh, by up to a second for every five nodes.

    Besides the errors that it lists, every method raises `ProblemError` if the mesh refuses the request, for example
    with status 404 for an unknown task, and `Unreachable` if no node answers.

    Args:
        urls: The URL of one node, or the URLs of several nodes in the order in which to try them. By default, as for
            `collect`, it is `COLLECT_URL`, then the current context, and then `http://127.0.0.1:8700`.
        token: The bearer token. By default it is `COLLECT_TOKEN`, and then that of the context or of
            `collect access login`. Pass an empty string to use none of them. You need no token for a node that the same
            user runs on this host.
        token_file: A file with the token, in place of `token`. It is read again if a node refuses the token.
        context: The name of a context in `~/.config/collect/contexts.toml`.
        timeout: The seconds to wait for the response of one node. The default is 20.
        tls: The TLS settings for `https` URLs. By default, the certificates that the system trusts are accepted.

    Attributes:
        staleness (int | None): The seconds in `X-Collect-Staleness` of the last answer, or `None` if it had none.

    Raises:
        InvalidInput: `urls` is empty, or a URL, the token or the context is invalid.

    Examples:
        ```python
        import asyncio

        from collect_node import AsyncClient

        async def main():
            task = {
                "source": {"plugin": "csv", "path": "orders.csv"},
                "sink": {"plugin": "parquet", "path": "lake/orders"},
            }
            async with AsyncClient() as client:
                tasks = await client.submit(task)
                result = await client.wait(tasks, timeout=600)
            print(result.state, result.records)

        asyncio.run(main())
        ```

    """

    # ---- running tasks

    async def submit(
        self,
        task: TaskInput,
        *,
        key: str | None = None,
        delay: Duration | timedelta | None = None,
        durability: int | None = None,
        force: bool = False,
        yes: bool = False,
    ) -> list[Task]:
        """Submit a task without waiting for it, as `collect submit` does. Submitting a named task again runs it again.

        Args:
            task: The content of a task file as a dict or a `TaskFile`, or the path of such a file.
            key: An idempotency key of 1 to 128 visible ASCII characters, such as `"invoice-17"`. Repeating the call
                with the same key creates nothing new, and returns the same tasks. If a file has several tasks, the
                second one gets the key `KEY#2`, and so on.
            delay: Start the task after this time, such as `"10m"`, a number of seconds or a `timedelta`. The task must
                have no `schedule`. A repeat with the same `key` keeps the start time of the first call.
            durability: The number of disks that must hold a task before the node answers, which is 1 or 2.
            force: Collect everything again, including ranges that were already collected.
            yes: Accept that the call destroys data, such as rows that only the copy still has.

        Returns:
            The tasks, which you can pass to `wait`. There is only one, unless the file has several tasks or several
            `sinks`.

        Raises:
            InvalidInput: The file cannot be read or parsed, or the key is invalid.
            ProblemError: With status 422, if the task is invalid. `problem.errors` lists every error. With status 409,
                if the key was used for another task or another delay.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        specs = load_tasks(task)
        query: Query = {"delay": _format_delay(delay), "durability": durability, "force": force, "yes": yes}
        tasks: list[Task] = []
        for spec, own_key in zip(specs, _derive_keys(key, len(specs)), strict=True):
            if "sinks" in spec:
                tasks += await self.request("POST", "/v1/tasks", list[Task], json=spec, query=query, key=own_key)
            else:
                tasks.append(await self.request("POST", "/v1/tasks", Task, json=spec, query=query, key=own_key))
        return tasks

    async def apply(self, task: TaskInput, *, reload: bool = False, yes: bool = False) -> list[Task]:
        """Create a named task or change it to match a task file, as `collect task apply` does.

        A new task is submitted. An existing task is changed from its next run on, and no run is started.

        Args:
            task: The content of a task file as a dict or a `TaskFile`, or the path of such a file.
            reload: If the change would make the task start over, read all rows again and update them by key instead.
                The other rows of the copy stay.
            yes: Accept that the call destroys data, such as rows that only the copy still has.

        Returns:
            The tasks after the change. There is only one, unless the file has several tasks or several `sinks`.

        Raises:
            InvalidInput: The file cannot be read, or a task has no name. No task was changed.
            ProblemError: With status 422, if the task is invalid. `problem.errors` lists every error.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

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
        due: str | dt.date | None = None,
        tenant: str | None = None,
        on_progress: runs.OnProgress | None = None,
    ) -> RunResult:
        """Start a run of a task, and wait for exactly that run, as `collect run TASK --wait` does.

        Args:
            task: A string is the name or the id of an existing task. A dict, a `TaskFile` or a `Path` is a named task,
                which is first passed to `apply`.
            timeout: The most seconds to wait. By default there is no limit.
            check: If false, a run that has not succeeded is returned too, instead of raising `RunFailed`.
            full_refresh: Forget the cursor, read everything, and replace the copy.
            reload: Read all rows again, and update them by key. The other rows of the copy stay.
            yes: Accept that the call destroys data, such as rows that only the copy still has.
            due: The past day, time or period to run, as for `start_run`.
            tenant: The tenant of a task that is given by its name.
            on_progress: A function that is called with the result so far, about twice a second.

        Returns:
            The state and the counts of the run.

        Raises:
            RunFailed: The run has failed, was cancelled, or has dead letters.
            WaitTimeout: The time is up. The run continues.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        deadline = runs.compute_deadline(timeout)
        tasks = list[Task]()
        if isinstance(task, str):
            tasks = await self.start_run(
                task, full_refresh=full_refresh, reload=reload, yes=yes, due=due, tenant=tenant, timeout=timeout
            )
        else:
            for before, after in await self._apply_tasks(task, reload=reload, yes=yes):
                if before is None and due is None and not runs.is_recurring(after):
                    tasks.append(after)  # the submit has started its first run
                else:
                    tasks += await self.start_run(
                        after.id, full_refresh=full_refresh, reload=reload, yes=yes, due=due, timeout=timeout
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
        due: str | dt.date | None = None,
        tenant: str | None = None,
        timeout: float | None = None,
    ) -> list[Task]:
        """Request a run of a task, without waiting for its end.

        The run begins after any run that is in progress. A paused task begins it when it is resumed.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            full_refresh: Forget the cursor, read everything, and replace the copy.
            reload: Read all rows again, and update them by key. The other rows of the copy stay.
            yes: Accept that the call destroys data, such as rows that only the copy still has.
            streams: Limit a full refresh to these tables.
            targets: For a task with `[targets]`, run only those with these ids.
            accept_sink: Continue although a sink has lost earlier runs, or has runs that this mesh does not know.
            accept_new: Copy the new tables and columns that a mask holds back.
            due: For a task that uses `{due}`, the past day or time to run. A text such as `"2026-12-01..2026-12-31"`
                starts a run for each time of the schedule in that period.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            timeout: The most seconds that a full refresh waits for the run in progress, because it cannot be queued. By
                default there is no limit.

        Returns:
            The task, or one task for each of its `sinks`. Pass them to `wait`.

        Raises:
            WaitTimeout: The time is up, and the full refresh was not started.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        options = {
            "full_refresh": full_refresh,
            "streams": _list_strings(streams),
            "targets": _list_strings(targets),
            "accept_sink": accept_sink,
            "accept_new": accept_new,
            "reload": reload,
        }
        arguments = {key: value for key, value in options.items() if value}
        if due is not None:
            arguments["due"] = due.isoformat() if isinstance(due, dt.date) else due
        deadline = runs.compute_deadline(timeout)
        started = list[Task]()
        await self._learn_nodes()
        for task in await self.find_tasks(ref, tenant=tenant):
            started.append(await self._queue_run(task, arguments, deadline, yes=yes))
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
        """Wait for a run to end. If a node fails, the wait continues through another one.

        Args:
            task: The result of `submit` or `start_run`, to wait for the run that it has started. Or a name or an id, to
                wait until that task ends. A task with `schedule` or `after` never ends, so its run in progress counts,
                or else its last run, or else its first one.
            timeout: The most seconds to wait. By default there is no limit.
            check: If false, a run that has not succeeded is returned too, instead of raising `RunFailed`.
            tenant: The tenant of a task that is given by its name.
            on_progress: A function that is called with the result so far, about twice a second.

        Returns:
            The state and the counts of the run. The counts of several tasks are added up.

        Raises:
            RunFailed: The run has failed, was cancelled, or has dead letters.
            WaitTimeout: The time is up. The run continues.
            InvalidInput: The task runs at sites, so there is no single run to wait for.
            Unreachable: No node has answered for a minute.

        """
        deadline = runs.compute_deadline(timeout)
        await self._learn_nodes()
        if isinstance(task, str):
            tasks = await self.find_tasks(task, tenant=tenant)
        else:
            tasks = [task] if isinstance(task, Task) else list(task)

        async def wait_for(awaited: list[Task]) -> RunResult:
            return await runs.wait_for_runs(
                lambda ref, run: self.get_task(ref, run=run),
                self._request_run_end,
                awaited,
                deadline=deadline,
                on_progress=on_progress,
            )

        if any(task.started_runs for task in tasks):  # the runs of a period go one at a time
            ended = [(await wait_for([single])).tasks[0] for task in tasks for single in runs.split_period(task)]
            result = runs.summarize_runs(ended)
        else:
            result = await wait_for(tasks)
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

    # ---- submitting and checking tasks

    async def submit_task(
        self,
        spec: Any,
        *,
        durability: int | None = None,
        force: bool = False,
        yes: bool = False,
        key: str | None = None,
    ) -> Task:
        """Submit a task that has a single `sink`, without waiting. Submitting a named task again runs it again.

        Args:
            spec: The content of a task file, as a dict.
            durability: The number of disks that must hold a task before the node answers, which is 1 or 2.
            force: Collect everything again, including ranges that were already collected.
            yes: Accept that the call destroys data, such as rows that only the copy still has.
            key: An idempotency key. Repeating the call with the same key creates nothing new, and returns the same
                result.

        Returns:
            The task, which you can pass to `wait`.

        Raises:
            ProblemError: With status 422, if the task is invalid. `problem.errors` lists every error.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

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
        """Submit a task file that has several `sinks`, without waiting for it.

        Args:
            spec: The content of a task file, as a dict.
            durability: The number of disks that must hold a task before the node answers, which is 1 or 2.
            force: Collect everything again, including ranges that were already collected.
            yes: Accept that the call destroys data, such as rows that only the copy still has.
            key: An idempotency key. Repeating the call with the same key creates nothing new, and returns the same
                result.

        Returns:
            One task for each sink, with the name `NAME.SINK`.

        Raises:
            ProblemError: With status 422, if the task is invalid. `problem.errors` lists every error.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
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
        """Submit many tasks in one request. An invalid task does not keep the others from being created.

        A node gets the client's timeout once for every 500 lines, up to 30 times. If the request fails midway, a note
        on the error names the `key` with which a repeated call adds only the missing tasks.

        Args:
            body: JSON Lines with one task on each line, and at most 16 MiB in all.
            batch: The name of the batch that the tasks join. By default a new batch is created.
            durability: The number of disks that must hold a task before the node answers, which is 1 or 2.
            force: Collect everything again, including ranges that were already collected.
            yes: Accept that the call destroys data, such as rows that only the copy still has.
            key: An idempotency key. Repeating the call with the same key creates nothing new, and returns the same
                result.

        Returns:
            The ids of the tasks, the lines that were refused, and the name of the batch.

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

    async def plan_task(self, spec: Any, *, force: bool = False) -> list[SubmitPlan]:
        """Check a task, and report what submitting it would do, without changing anything.

        Args:
            spec: The content of a task file, as a dict.
            force: Plan to collect everything again, including ranges that were already collected.

        Returns:
            One plan, or one for each of the `sinks`.

        Raises:
            ProblemError: With status 422, if the task is invalid. `problem.errors` lists every error.

        """
        return await self.request("POST", "/v1/tasks/plan", list[SubmitPlan], json=spec, query={"force": force})

    async def try_task(self, spec: Any) -> dict[str, Any]:
        """Read the first rows of a task's source on a node, without storing anything.

        Args:
            spec: The content of a task file, as a dict.

        Returns:
            The decoded response to `POST /v1/tasks/try`.

        """
        return await self.request("POST", "/v1/tasks/try", dict[str, Any], json=spec)

    async def apply_task(
        self, spec: dict[str, Any], *, reload: bool = False, yes: bool = False
    ) -> tuple[Task | None, Task]:
        """Replace the task that has the name of a spec, or submit the spec if there is no such task.

        Args:
            spec: The content of a task file with a `name` and a single `sink`, as a dict.
            reload: If the change would make the task start over, read all rows again and update them by key instead.
                The other rows of the copy stay.
            yes: Accept that the call destroys data, such as rows that only the copy still has.

        Returns:
            A pair of the task before the change, which is `None` if it is new, and the task after the change.

        Raises:
            ProblemError: With status 422, if the task is invalid. `problem.errors` lists every error.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        if before := await self.find_task_by_spec(spec):
            spec = keep_project(spec, before.spec)
            return before, await self.replace_task(before.id, spec, if_match=before.revision, reload=reload, yes=yes)
        return None, await self.submit_task(spec, yes=yes)

    async def find_task_by_spec(self, spec: dict[str, Any]) -> Task | None:
        """Internal. Return the task with the name and the tenant of `spec`, if it exists."""
        page = await self.list_tasks(name=spec["name"], tenant=spec.get("tenant", "default"))
        named = (task for task in page.items if task.name == spec["name"])
        return min(named, key=lambda task: task.superseded_by is not None, default=None)

    async def list_edit_losses(self, specs: Iterable[dict[str, Any]], *, reload: bool = False) -> list[Loss]:
        """Internal. List what `apply_task` would destroy in the existing tasks with the names of these specs."""
        losses: list[Loss] = []
        for spec in specs:
            if task := await self.find_task_by_spec(spec):
                edit = await self.plan_edit(task.id, keep_project(spec, task.spec), reload=reload)
                losses += [*edit.losses, *list_project_losses(spec, task.spec, edit.changes)]
        return losses

    async def check_removed_sinks(self, spec: dict[str, Any], label: str = "the task file") -> list[str]:
        """Internal. Return a warning for each sink that is no longer among the `sinks` of `spec`, but keeps running."""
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
        """List the batches, which are named sets of tasks that run once.

        Args:
            tenant: Only the batches of this tenant.
            limit: The most batches to return. The default is 50.

        Returns:
            The status of each batch in `items`, the unfinished ones first, and then the newest.

        """
        return await self._get(BatchList, "batches", tenant=tenant, limit=limit)

    async def get_batch(self, name: str, *, tenant: str | None = None) -> BatchStatus:
        """Read the progress of a batch.

        Args:
            name: The name of the batch.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.

        Returns:
            Its counts, and its failures, rejected rows and warnings by cause.

        """
        return await self._get(BatchStatus, "batches", name, tenant=tenant)

    async def wait_for_batch(
        self,
        name: str,
        *,
        timeout: float | None = None,
        tenant: str | None = None,
        on_progress: Callable[[BatchStatus], object] | None = None,
    ) -> BatchStatus:
        """Wait until all tasks of a batch have ended, whether or not they have succeeded.

        The wait outlasts a failover or a restart of the nodes.

        Args:
            name: The name of the batch.
            timeout: The most seconds to wait. By default there is no limit.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.
            on_progress: A function that is called with the status, about once a second.

        Returns:
            The status of the batch. If the time is up, no error is raised, and its `state` is not `"finished"`.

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
        description: str | None = None,
        sort: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> TaskPage:
        """List one page of the tasks that match all given filters.

        Args:
            state: Only tasks in one of these states, such as `["running", "paused"]`.
            tenant: Only the tasks of this tenant.
            name: Only tasks with this name. Wildcards are allowed, as in `shop-*`.
            last_run: Only tasks whose last run has ended in this state.
            batch: Only tasks of this batch.
            batched: If true, only tasks that are in a batch. If false, only those that are in none.
            error: Only tasks whose last run has ended with this error. It is the `cause` of a failure, or any part of
                the text.
            description: Only tasks whose description contains this text, in any case.
            sort: The field to sort by, such as `"name"`. A leading minus reverses the order, as in `"-records"`.
            limit: The most items on the page, up to 1,000.
            cursor: The `next` of the previous page. By default the first page is returned.

        Returns:
            The tasks in `items`, and the cursor of the following page in `next`.

        """
        filters: Query = {"state": _list_strings(state), "tenant": tenant, "name": name, "last_run": last_run}
        filters = {**filters, "batch": batch, "error": error, "description": description}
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
        """Iterate over all tasks that match all given filters, fetching them page by page.

        If a part of the mesh does not answer, its tasks are missing, and a warning is logged to the logger
        `collect_node`.

        Args:
            state: Only tasks in one of these states, such as `["running", "paused"]`.
            tenant: Only the tasks of this tenant.
            name: Only tasks with this name. Wildcards are allowed, as in `shop-*`.
            batch: Only tasks of this batch.
            error: Only tasks whose last run has ended with this error. It is the `cause` of a failure, or any part of
                the text.

        Yields:
            Each task, with its latest run.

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
        """Read the state of a task.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            run: The id of the run to include. By default it is the latest one.

        Returns:
            The task, with that run and its tables.

        """
        return await self._get(Task, "tasks", ref, tenant=tenant, run=run)

    async def find_tasks(self, ref: str, *, tenant: str | None = None) -> list[Task]:
        """Read a task, or all tasks that a task file with several `sinks` has created.

        Args:
            ref: The name or the id of a task, or the name in a task file with `sinks`.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            A list of the one task, or of the task of each sink.

        """
        try:
            return [await self.get_task(ref, tenant=tenant)]
        except ProblemError as error:
            if not error.problem.type.endswith(":several-sinks"):
                raise
            return [await self.get_task(name, tenant=tenant) for name in error.problem.errors[0].allowed]

    async def explain_task(self, ref: str, *, tenant: str | None = None) -> TaskExplanation:
        """Explain why a task does or does not make progress, as `collect why` does.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The `reasons`, with the most important first, and the nodes that cannot run the task.

        """
        return await self._get(TaskExplanation, "tasks", ref, "why", tenant=tenant)

    # ---- comparing a copy with its source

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
        """Compare the source of a task with its sinks, and wait for the result, as `collect diff` does.

        If another comparison of the task is running, the call waits for its end first.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            quick: Compare values only where the numbers of rows differ.
            repair: Rewrite the rows that differ.
            streams: Compare only these tables. Wildcards are allowed.
            rate: The most rows to read from the source, per second or as a text such as `"50000/s"`.
            site: For a task with `sites`, the name of the only one to compare.
            target: For a task with `[targets]`, the id of the one to compare.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            yes: Repair even if that destroys data, for example because another task has taken the sink over.
            on_progress: A function that is called with the result so far, about twice a second.

        Returns:
            The differences in each table. Check its `state`, because differences raise no error.

        Raises:
            Unconfirmed: A repair would destroy data, and `yes` is false. The tables that this concerns are unchanged.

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
        """Start to compare the source of a task with its sinks, without waiting for the result.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            quick: Compare values only where the numbers of rows differ.
            repair: Rewrite the rows that differ.
            streams: Compare only these tables. Wildcards are allowed.
            rate: The most rows to read from the source, per second or as a text such as `"50000/s"`.
            site: For a task with `sites`, the name of the only one to compare.
            target: For a task with `[targets]`, the id of the one to compare.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            yes: Repair even if that destroys data, for example because another task has taken the sink over.

        Returns:
            The comparison that has started. Pass its `run` to `get_diff`.

        Raises:
            ProblemError: With the code `"running"`, if another comparison of the task has not ended.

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
        """Read the progress or the result of a comparison.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            run: The id of the comparison. By default it is the latest one.
            summary: Leave out the keys of the rows that differ.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The comparison, whose `state` is `"running"` until it has ended.

        """
        return await self._get(DiffResult, "tasks", ref, "diff", run=run, summary=summary, tenant=tenant)

    async def cancel_diff(self, ref: str, *, tenant: str | None = None) -> DiffResult:
        """Cancel the comparison that was last requested for a task, if it is still running.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            That comparison.

        """
        return await self._change("DELETE", DiffResult, "tasks", ref, "diff", tenant=tenant)

    # ---- runs, logs and dead letters

    async def list_runs(self, ref: str, *, tenant: str | None = None) -> list[Run]:
        """List the runs of a task.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The runs that the mesh still keeps, the oldest first.

        """
        return await self._get(list[Run], "tasks", ref, "runs", tenant=tenant)

    async def list_shards(self, ref: str, *, tenant: str | None = None, run: str | None = None) -> list[Shard]:
        """List all shards of a run, which are the parts that nodes read in parallel.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            run: The id of the run. By default it is the latest one.

        Returns:
            Each shard with its state, its node, its position and its counts.

        """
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
        """List some shards of a task's latest run, with a single request.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.

        Returns:
            Up to 1,000 shards, the unfinished ones first.

        """
        return await self._get(list[Shard], "tasks", ref, "shards", by_state=True)

    async def get_streams(self, ref: str, *, tenant: str | None = None) -> list[StreamDetail]:
        """Read the state of each table of a task, over all its runs.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            Each table with its freshness, its number of rows, its columns and its schema changes.

        """
        return await self._get(list[StreamDetail], "tasks", ref, "streams", tenant=tenant)

    async def get_coverage(self, ref: str, *, tenant: str | None = None) -> Coverage:
        """Read how much of its source an incremental task or a range task has collected.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The cursor, and the ranges that are collected, missing, or collected twice.

        """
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
        """Read the log of a task, which has its latest changes, runs and handovers between nodes.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            full: Also include errors, warnings, and the output of plugins, programs and functions on all nodes.
            run: Only entries of the run with this id, or of the last run with `"last"`.
            since: Only entries after this time, which is an age such as `"2h"` or an ISO 8601 timestamp.

        Returns:
            The entries, the newest first.

        """
        return await self._get(list[LogEntry], "tasks", ref, "log", tenant=tenant, full=full, run=run, since=since)

    async def get_report(self, ref: str, *, tenant: str | None = None, run: str | None = None) -> RunReport:
        """Report where the time of a run went.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            run: The id of the run. By default it is the latest one.

        Returns:
            The seconds by stage and by node, the slowest shards, and the errors by cause.

        """
        return await self._get(RunReport, "tasks", ref, "report", tenant=tenant, run=run)

    async def list_errors(self, ref: str, *, tenant: str | None = None) -> list[ErrorEntry]:
        """List the errors of a task.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The failed attempts of its shards, and one entry for each group of equal dead letters.

        """
        return await self._get(list[ErrorEntry], "tasks", ref, "errors", tenant=tenant)

    async def list_dead_letters(
        self, ref: str, *, tenant: str | None = None, cursor: str | None = None, limit: int = 1000
    ) -> DeadLetterPage:
        """List one page of the dead letters of a task, which are the rows that it has rejected.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            cursor: The `next` of the previous page. By default the first page is returned.
            limit: The most dead letters on the page.

        Returns:
            The dead letters in `items`, and the cursor of the following page in `next`.

        """
        return await self._get(DeadLetterPage, "tasks", ref, "dead-letters", tenant=tenant, cursor=cursor, limit=limit)

    async def group_dead_letters(self, ref: str, *, tenant: str | None = None) -> list[DeadLetterGroup]:
        """Group the dead letters of a task by table, column and cause.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The groups with their counts and some examples, the largest group first.

        """
        return await self._get(list[DeadLetterGroup], "tasks", ref, "dead-letters", "causes", tenant=tenant)

    async def list_streams(
        self,
        *,
        search: str | None = None,
        tenant: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> StreamPage:
        """List one page of the tables of all tasks, those with problems first.

        Args:
            search: Words that must all occur in the name of the table, of its task, of its source or of its sinks.
            tenant: Only the streams of this tenant.
            limit: The most items on the page, up to 1,000.
            cursor: The `next` of the previous page. By default the first page is returned.

        Returns:
            The tables in `items`, and the cursor of the following page in `next`.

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
        """List one page of the targets of a task that has `[targets]`.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            state: Only targets in this state, which is `"failed"`, `"gone"`, `"missing"`, `"pending"` or
                `"succeeded"`.
            search: Only targets whose id contains this text.
            sort: `"state"` puts those with problems first, and `"id"` sorts by id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            limit: The most targets on the page.
            cursor: The `next` of the previous page. By default the first page is returned.

        Returns:
            The targets in `items`, and the cursor of the following page in `next`.

        """
        query: Query = {"state": state, "search": search, "sort": sort, "limit": limit, "cursor": cursor}
        return await self._get(TargetPage, "tasks", ref, "targets", tenant=tenant, **query)

    async def format_task(self, spec: Mapping[str, Any]) -> str:
        """Turn the spec of a task back into a task file.

        Args:
            spec: The `spec` of a `Task`.

        Returns:
            The text in TOML, without the addresses that the node has added.

        """
        return str((await self.request("POST", "/v1/tasks/format", dict[str, Any], json=spec))["toml"])

    async def summarize_failures(self) -> FailureSummary:
        """Group the 1,000 tasks that have failed most recently by the cause of their failure.

        Returns:
            The causes in `groups`, the most common first, each with its tasks.

        """
        return await self._get(FailureSummary, "failures")

    async def export_records(
        self, ref: str, file: Path | str, *, tenant: str | None = None, stream: str | None = None
    ) -> None:
        """Download the published rows of a task whose sink writes files, as `collect task export` does.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            file: The local file to write. It is overwritten if it exists.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            stream: The table to download, if the task has several.

        """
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
        """Run, pause, resume, retry, cancel or delete a task, as in `control_task("orders", "pause")`.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            action: `"run"`, `"pause"`, `"resume"`, `"retry"`, `"cancel"` or `"delete"`. Unlike `cancel_run`, `"cancel"`
                also ends the schedule of the task.
            arguments: The options of the action, as in the command of the same name. `"run"` takes `full_refresh` or
                `accept_sink`. `"retry"` takes the keys of a task's `[retry]` table, and replays dead letters if you
                give `dead_letters`, `codes`, `ids` or `letters`.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            if_match: The `revision` of the task that you last read. If it has changed since, the request fails with
                status 412.
            site: For a task with `sites`, run, pause, resume or retry it only at the site with this name.
            yes: Accept that the call destroys data, such as rows that only the copy still has.

        Returns:
            The task after the action, or as it was if it is deleted.

        Raises:
            ProblemError: With status 409, if the state of the task does not allow the action.
            InvalidInput: The action is `"delete"`, and `site` is given.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        if action == "delete":
            if site is not None:
                raise InvalidInput("a task cannot be deleted at one site: pause it there, or change the site's labels")
            return await self.delete_task(ref, tenant=tenant, if_match=if_match, yes=yes)
        options: RequestOptions = {"json": arguments or {}, "if_match": if_match, "query": {"site": site, "yes": yes}}
        return await self._change("POST", Task, "tasks", ref, action, tenant=tenant, **options)

    async def cancel_run(self, ref: str, run: str | None = None, *, tenant: str | None = None) -> Task:
        """Cancel one run of a task. The task keeps its schedule.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            run: The id of the run. By default it is the one in progress.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The task after the change.

        Raises:
            ProblemError: With status 409, if there is no such run, or if it has already ended in another way.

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
        """Apply an action to all tasks that match all given filters.

        Args:
            action: One of the actions of `control_task`, or `"prioritize"`. A `"retry"` of a batch takes only its
                failed and partial tasks, unless you give a `state`.
            arguments: The options of the action. `"prioritize"` takes a priority, as in `{"priority": 9}`.
            state: Only tasks in one of these states, such as `["running", "paused"]`.
            tenant: Only the tasks of this tenant.
            name: Only tasks with this name. Wildcards are allowed, as in `shop-*`.
            last_run: Only tasks whose last run has ended in this state.
            batch: Only tasks of this batch.
            error: Only tasks whose last run has ended with this error. It is the `cause` of a failure, or any part of
                the text.
            all: Must be true if you give no filter, so that a forgotten filter cannot affect every task.
            yes: Accept that the call destroys data, such as rows that only the copy still has.
            on_warning: A function that is called with each warning, for example about a replication slot that could not
                be dropped.

        Returns:
            The number of tasks to which the action was applied.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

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
        """Apply an action to all tasks of a tenant.

        A pause also holds back the tasks that are submitted later. A resume leaves a task paused if it has a pause of
        its own.

        Args:
            tenant: The name of the tenant.
            action: `"run"`, `"pause"`, `"resume"`, `"retry"` or `"cancel"`.
            on_warning: A function that is called with each warning, for example about a node that has not confirmed the
                pause.

        Returns:
            The number of tasks to which the action was applied.

        """
        answer = await self._change("POST", MatchCount, "tenants", tenant, action, json={})
        for warning in answer.warnings:
            on_warning(warning)
        return answer.told

    async def update_task(
        self, ref: str, changes: dict[str, Any], *, tenant: str | None = None, if_match: int | None = None
    ) -> Task:
        """Change the priority, the limits or the retry policy of a task, even while it runs.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            changes: New values for `priority`, `limits` or `retry`, such as `{"limits": {"rate": "50/s"}}`.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            if_match: The `revision` of the task that you last read. If it has changed since, the request fails with
                status 412.

        Returns:
            The task after the change.

        """
        return await self._change("PATCH", Task, "tasks", ref, tenant=tenant, json=changes, if_match=if_match)

    async def plan_edit(self, ref: str, spec: Any, *, tenant: str | None = None, reload: bool = False) -> EditPlan:
        """Report what `replace_task` would do, without changing the task.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            spec: The content of the new task file, as a dict.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            reload: If the change would make the task start over, read all rows again and update them by key instead.
                The other rows of the copy stay.

        Returns:
            The values that would change, whether the task would start over, and the data that would be lost.

        """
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
        """Replace the whole definition of a task, from its next run on.

        A task with change data capture begins that run at once.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            spec: The content of the new task file, as a dict.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            if_match: The `revision` of the task that you last read. If it has changed since, the request fails with
                status 412.
            reload: If the change would make the task start over, read all rows again and update them by key instead.
                The other rows of the copy stay.
            yes: Accept that the call destroys data, such as rows that only the copy still has.

        Returns:
            The task after the change.

        Raises:
            ProblemError: With status 422, if the task is invalid. `problem.errors` lists every error.
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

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
        """Delete a task and its history. Its published rows stay in the sink.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            if_match: The `revision` of the task that you last read. If it has changed since, the request fails with
                status 412.
            keep_slot: Keep its replication slot and its staging tables. By default they are dropped.
            yes: Accept that the call destroys data, such as rows that only the copy still has.

        Returns:
            The task as it was. Its `warnings` say if a replication slot remains.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        return await self._change(
            "DELETE", Task, "tasks", ref, tenant=tenant, if_match=if_match, query={"keep_slot": keep_slot, "yes": yes}
        )

    async def set_cursor(
        self, ref: str, cursor: Any = None, *, streams: Mapping[str, Any] | None = None, tenant: str | None = None
    ) -> Task:
        """Move the cursor of an incremental task, so that its next run continues from another value.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            cursor: The new value of the cursor field, as a JSON value.
            streams: For a task with several tables, the new cursors by table in place of `cursor`, such as
                `{"orders": 1200}`. The other tables keep theirs.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The task after the change.

        """
        body = {"streams": dict(streams)} if streams else {"cursor": cursor}
        return await self._change("PUT", Task, "tasks", ref, "state", json=body, tenant=tenant)

    async def reset_state(self, ref: str, *, tenant: str | None = None, yes: bool = False) -> Task:
        """Make a task forget its cursor and its collected ranges, so that its next run replaces the whole copy.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            yes: Accept that the call destroys data, such as rows that only the copy still has.

        Returns:
            The task after the change.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        return await self._change("DELETE", Task, "tasks", ref, "state", tenant=tenant, query={"yes": yes})

    async def mark_run_normal(
        self, ref: str, *, run: str | None = None, undo: bool = False, tenant: str | None = None
    ) -> Task:
        """Accept an unusual run as normal, so that similar runs raise no anomaly alert.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            run: The id of the run. By default it is the last unusual one.
            undo: Take the mark back.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The task after the change.

        """
        return await self.control_task(ref, "normal", {"run": run, "undo": undo}, tenant=tenant)

    async def backfill_task(self, ref: str, start: Any, end: Any, *, tenant: str | None = None) -> Task:
        """Start a run of a range task that collects whatever is still missing between two bounds.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            start: The lower bound, which is included, such as `"2024-01-01"` or a number.
            end: The upper bound, which is not included.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The task after the request.

        """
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
        """Delete dead letters of a task without delivering them. By default all of them are deleted.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            cause: Only those with this `cause`, as `group_dead_letters` gives it.
            ids: Only those with these ids. An empty list selects none.
            yes: Accept that these rows are lost.

        Returns:
            The task after the change.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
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
        """Add a site, which is a computer that runs tasks behind a firewall, and delivers their rows to the mesh.

        Args:
            name: The name of the site, which sinks get in the column `_site`.
            labels: The labels by which tasks select the site. A site that is added again keeps its labels, unless you
                give others.
            tenant: The tenant whose tasks it runs.
            expires: How long the token is valid, in seconds or as a text such as `"12h"`. The default is 7 days.
            urls: The HTTPS addresses to which the site connects, if they are not those of the nodes.
            replace: Issue a token for a new computer, although the site has already joined. The old computer is refused
                at once.
            yes: With `replace`, accept that the old computer cannot deliver its backlog.

        Returns:
            The invitation, with the token that lets the site join once.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        body = {"name": name, "labels": None if labels is None else dict(labels), "tenant": tenant, "expires": expires}
        more = {"urls": _list_strings(urls), "replace": replace}
        return await self.request("POST", "/v1/sites", SiteInvitation, json=body | more, query={"yes": yes})

    async def list_sites(
        self, *, task: str | None = None, label: Mapping[str, str] | Iterable[str] = (), tenant: str | None = None
    ) -> list[Site]:
        """List the sites that match all given filters.

        Args:
            task: Only sites that run this task. Each of them then lists only this task.
            label: Only sites that have all these labels, given as a dict or as texts in the form `KEY=VALUE`.
            tenant: Only the sites of this tenant.

        Returns:
            The sites, ordered by name.

        """
        pairs = [f"{key}={value}" for key, value in label.items()] if isinstance(label, Mapping) else label
        return await self._get(list[Site], "sites", task=task, label=_list_strings(pairs), tenant=tenant)

    async def get_site(self, name: str) -> Site:
        """Read the state of one site.

        Args:
            name: The name of the site.

        Returns:
            The site, with the state of each of its tasks.

        """
        return await self._get(Site, "sites", name)

    async def relabel_site(self, name: str, labels: Mapping[str, str | None], *, yes: bool = False) -> Site:
        """Change labels of a site, which then starts and stops tasks accordingly.

        Args:
            name: The name of the site.
            labels: The new value of each label that changes. `None` removes a label.
            yes: Accept that the change destroys data, such as the backlog of a task that stops.

        Returns:
            The site after the change.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        return await self._change("PATCH", Site, "sites", name, json={"labels": dict(labels)}, query={"yes": yes})

    async def revoke_site(self, name: str, *, yes: bool = False) -> Site:
        """Refuse the token and the credential of a site from now on. The rows that it has delivered stay.

        Args:
            name: The name of the site.
            yes: Accept that the site cannot deliver its backlog.

        Returns:
            The revoked site.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        return await self._change("DELETE", Site, "sites", name, query={"yes": yes})

    # ---- nodes

    async def get_cluster(self) -> Cluster:
        """Read the state of the mesh. From then on, the client can fail over to all its live nodes.

        Returns:
            The nodes and their load.

        """
        cluster = await self._get(Cluster, "cluster")
        self._add_nodes(cluster.nodes)
        return cluster

    async def get_overview(self, *, timeout: float | None = None) -> MeshOverview:
        """Read the state of the mesh for a dashboard. From then on, the client can fail over to all its live nodes.

        Args:
            timeout: The seconds to wait for one node before the next is asked. By default it is the timeout of the
                client.

        Returns:
            The nodes and their load, the recent throughput, and the problems of tasks.

        """
        overview = await self.request("GET", "/v1/overview", MeshOverview, timeout=timeout or self._timeout)
        self._add_nodes(overview.nodes)
        return overview

    async def get_history(self, span: Literal["hour", "day", "month"] = "hour", *, by_node: bool = False) -> History:
        """Read the past throughput of the mesh.

        Args:
            span: How far to look back.
            by_node: Also give the rows per second of each node.

        Returns:
            The rows, bytes and runs per second of each region, over time.

        """
        return await self._get(History, "history", span=span, by_node=by_node)

    async def list_placements(self) -> list[NodePlacement]:
        """List how the work is spread over the live nodes.

        Returns:
            For each node, its work, where that would move if the node died, and what it has taken over from dead nodes.

        """
        return await self._get(list[NodePlacement], "placement")

    async def get_node_health(self) -> Health:
        """Check the health of one node, which is the first of `urls` that answers.

        Returns:
            The response of that node to `GET /healthz`.

        """
        return await self.request("GET", "/healthz", Health)

    async def diagnose_nodes(self) -> list[Diagnosis]:
        """Check the ports, clocks, disks and versions of all live nodes, as `collect doctor` does.

        Returns:
            One finding for each check, whose `state` is `"good"`, `"warning"` or `"problem"`.

        """
        return await self._get(list[Diagnosis], "doctor")

    async def control_node(self, node: str, action: str) -> Node:
        """Pause or resume a node. A paused node runs no shards, but still stores tasks.

        Args:
            node: The name of the node, its id, or a unique prefix of its id.
            action: `"pause"` or `"resume"`.

        Returns:
            The node after the change.

        """
        return await self._change("POST", Node, "nodes", node, action, json={})

    async def drain_node(self, node: str, *, cancel: bool = False) -> Node:
        """Start to move all work and data away from a node, so that it can be stopped.

        Args:
            node: The name of the node, its id, or a unique prefix of its id.
            cancel: Stop draining, and let the node take work again.

        Returns:
            The node. The call does not wait until it is drained.

        """
        return await self._change("POST", Node, "nodes", node, "drain", json={"cancel": cancel})

    async def list_node_dependents(self, node_id: str) -> NodeDependents:
        """List the tasks that only one node can run, for example because they need its files or its secrets.

        Args:
            node_id: The id of the node.

        Returns:
            The tasks that would have no node without it.

        """
        return await self._get(NodeDependents, "nodes", node_id, "dependents")

    async def forget_node(self, node: str) -> Node:
        """Give up on a dead node, so that other nodes replace its replicas of the data at once.

        Args:
            node: The name of the node, its id, or a unique prefix of its id.

        Returns:
            The node that was forgotten.

        """
        return await self._change("DELETE", Node, "nodes", node)

    async def revoke_node(self, node: str, *, keep_key: bool = False) -> Revocation:
        """Ban a node from the mesh, and rotate the key of the mesh.

        Args:
            node: The name of the node, its id, or a unique prefix of its id.
            keep_key: Do not rotate the key.

        Returns:
            The record of the ban.

        """
        return await self._change("POST", Revocation, "nodes", node, "revoke", json={"keep_key": keep_key})

    async def readmit_node(self, node: str) -> Revocation:
        """Allow a revoked node to join the mesh again.

        Args:
            node: The name of the node, its id, or a unique prefix of its id.

        Returns:
            The record of the ban that was lifted.

        """
        return await self._change("POST", Revocation, "nodes", node, "readmit", json={})

    async def list_revoked_nodes(self) -> list[Revocation]:
        """List the nodes that are banned from the mesh.

        Returns:
            The record of each ban.

        """
        return await self._get(list[Revocation], "revocations")

    async def list_plugins(self) -> list[dict[str, Any]]:
        """List the sources, sinks and transforms of the mesh.

        Returns:
            One dict for each plugin, as in the response to `GET /v1/plugins`, with the JSON Schema of its options.

        """
        return await self._get(list[dict[str, Any]], "plugins")

    async def get_openapi(self) -> dict[str, Any]:
        """Read the description of the HTTP API, which includes the fields of all results.

        Returns:
            The decoded OpenAPI document.

        """
        return await self.request("GET", "/openapi.json", dict[str, Any])

    # ---- settings and tenants

    async def list_settings(self) -> SettingList:
        """List all settings of the mesh.

        Returns:
            Their values, and the revision that each node applies.

        """
        return await self._get(SettingList, "config")

    async def get_setting(self, key: str) -> SettingValue:
        """Read one setting of the mesh.

        Args:
            key: The name of the setting, such as `"limits.concurrency"`.

        Returns:
            Its value, its default and its description.

        """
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
            changes: The new values by key, such as `{"limits.concurrency": 4}`. `None` restores the default.
            expires: Undo the change after this time, in seconds or as a text such as `"10m"`. By default it stays.
            plan: Only report what would happen, and change nothing.
            if_match: The revision of the settings that you last read. If it has changed since, the request fails with
                status 412.

        Returns:
            The new revision of the settings, with its changes.

        """
        body = {"changes": changes, "expires": expires}
        return await self.request(
            "PATCH", "/v1/config", SettingRevision, json=body, query={"plan": plan}, if_match=if_match
        )

    async def roll_back_settings(
        self, revision: int, *, plan: bool = False, if_match: int | None = None
    ) -> SettingRevision:
        """Restore all settings to the values that they had at an earlier revision.

        Args:
            revision: The number of that revision. 0 stands for the defaults.
            plan: Only report what would happen, and change nothing.
            if_match: The revision of the settings that you last read. If it has changed since, the request fails with
                status 412.

        Returns:
            The new revision of the settings, with its changes.

        """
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
        """List the last 100 revisions of the settings.

        Args:
            key: Only revisions that have changed this setting.

        Returns:
            The revisions, the newest first.

        """
        return await self._get(list[SettingRevision], "config", "history", key=key)

    async def list_tenants(self) -> list[Tenant]:
        """List all tenants.

        Returns:
            Each tenant with its quotas and its usage.

        """
        return await self._get(list[Tenant], "tenants")

    async def get_tenant(self, name: str) -> Tenant:
        """Read one tenant.

        Args:
            name: The name of the tenant.

        Returns:
            The tenant with its quotas and its usage.

        """
        return await self._get(Tenant, "tenants", name)

    async def create_tenant(self, name: str, policy: Mapping[str, Any]) -> Tenant:
        """Create a tenant, which has its own tasks, secrets and quotas.

        Args:
            name: The name of the tenant.
            policy: Its quotas and permissions, such as `{"weight": 3, "storage": "50GB"}`. The keys are the fields of
                `collect_node.schema.access.TenantPolicy`.

        Returns:
            The new tenant.

        """
        return await self._change("POST", Tenant, "tenants", name, json=policy)

    async def update_tenant(self, name: str, changes: Mapping[str, Any]) -> Tenant:
        """Change some quotas or permissions of a tenant.

        Args:
            name: The name of the tenant.
            changes: The new values, with the same keys as in `create_tenant`. `None` removes a quota.

        Returns:
            The tenant after the change.

        """
        return await self._change("PATCH", Tenant, "tenants", name, json=changes)

    async def delete_tenant(self, name: str, *, yes: bool = False) -> Tenant:
        """Delete a tenant that has no tasks, together with all that it owns.

        Args:
            name: The name of the tenant.
            yes: Confirm the deletion.

        Returns:
            The tenant that was deleted.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        return await self._change("DELETE", Tenant, "tenants", name, query={"yes": yes})

    # ---- locks, conflicts and shared limits

    async def acquire_lock(
        self, name: str, *, ttl: float = 30.0, holder: str = "", token: int | None = None, tenant: str | None = None
    ) -> Lock:
        """Acquire a lock of the whole mesh without waiting for it, or renew a lock that you hold.

        Args:
            name: The name of the lock.
            ttl: The seconds until the lock expires, unless you renew it.
            holder: A description of you, which other clients see.
            token: To renew the lock, the `token` that you got when you acquired it.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.

        Returns:
            The lock, with the `token` that renews and releases it.

        Raises:
            ProblemError: With status 409, if another client holds the lock, or if the renewal came too late.

        """
        body: dict[str, Any] = {"ttl": ttl, "holder": holder}
        if token is not None:
            body["token"] = token
        return await self._change("PUT", Lock, "locks", name, json=body, tenant=tenant)

    async def get_lock(self, name: str, *, tenant: str | None = None) -> Lock:
        """Read the state of a lock.

        Args:
            name: The name of the lock.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.

        Returns:
            Whether the lock is held, and by whom.

        """
        return await self._get(Lock, "locks", name, tenant=tenant)

    async def release_lock(self, name: str, token: int, *, tenant: str | None = None) -> Lock:
        """Release a lock that you hold.

        Args:
            name: The name of the lock.
            token: The `token` that `acquire_lock` has returned.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.

        Returns:
            The lock after its release.

        """
        return await self._change("DELETE", Lock, "locks", name, tenant=tenant, query={"token": token})

    async def list_conflicts(self) -> list[Conflict]:
        """List the changes that have lost against concurrent changes, as after a partition between regions.

        Returns:
            The conflicts of the last 30 days, the newest first.

        """
        return await self._get(list[Conflict], "conflicts")

    async def dismiss_conflict(self, conflict_id: str) -> Conflict:
        """Remove a conflict from the list on all nodes. The object that it is about stays as it is.

        Args:
            conflict_id: The id of the conflict, from `list_conflicts`.

        Returns:
            The conflict that was removed.

        """
        return await self._change("DELETE", Conflict, "conflicts", conflict_id)

    async def list_resources(self) -> list[ResourceUse]:
        """List the limits of nodes, tenants, tasks and remote systems.

        Returns:
            Each limit, with how much of it is used.

        """
        return await self._get(list[ResourceUse], "resources")

    async def acquire_permit(self, key: str, holder: str, *, ttl: float, tenant: str | None = None) -> Allocation:
        """Take or renew one permit of a concurrency limit, so that your program shares that limit with tasks.

        Args:
            key: The name of the limit, which tasks give as their `rate_key`.
            holder: Your name for the permit, with which you renew and release it.
            ttl: The seconds until the permit expires, unless you renew it.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.

        Returns:
            The permit, which lasts for `expires_in` seconds.

        Raises:
            ProblemError: With status 409, if no permit is free.

        """
        return await self._change(
            "PUT", Allocation, "resources", key, "permits", holder, json={"ttl": ttl}, tenant=tenant
        )

    async def release_permit(self, key: str, holder: str, *, tenant: str | None = None) -> Allocation:
        """Give back a permit of a concurrency limit before it expires.

        Args:
            key: The name of the limit.
            holder: The name that you gave to `acquire_permit`.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.

        Returns:
            The permit that was released.

        """
        return await self._change("DELETE", Allocation, "resources", key, "permits", holder, tenant=tenant)

    # ---- alerts

    async def list_alerts(self) -> list[AlertStatus]:
        """List the alerts of the mesh.

        Returns:
            The open alerts, and those that were resolved in the last day.

        """
        return await self._get(list[AlertStatus], "alerts")

    async def send_alert(
        self, text: str, *, severity: Severity = "warning", tenant: str | None = None, expires: Duration = "1h"
    ) -> AlertStatus:
        """Raise an alert of your own, which goes to the receivers of the mesh.

        Args:
            text: The message.
            severity: `"warning"` or `"critical"`.
            tenant: The tenant that it concerns. By default it concerns the whole mesh.
            expires: The time after which it resolves itself, in seconds or as a text such as `"10m"`.

        Returns:
            The new alert.

        """
        body = {"text": text, "severity": severity, "tenant": tenant, "expires": expires}
        return await self.request("POST", "/v1/alerts", AlertStatus, json=body)

    async def acknowledge_alert(self, alert_id: str) -> AlertStatus:
        """Stop the repeated messages about an alert. Receivers are still told when it is resolved.

        Args:
            alert_id: The id of the alert, from `list_alerts`.

        Returns:
            The alert after the change.

        """
        return await self._change("POST", AlertStatus, "alerts", alert_id, "acknowledge")

    async def resolve_alert(self, alert_id: str) -> AlertStatus:
        """End an alert that was raised with `send_alert`.

        Args:
            alert_id: The id of the alert.

        Returns:
            The alert after the change.

        """
        return await self._change("POST", AlertStatus, "alerts", alert_id, "resolve")

    async def test_receiver(self, name: str) -> ReceiverTest:
        """Send a test message to a receiver of alerts.

        Args:
            name: The name of the receiver, as in the setting `alerts.receivers.NAME`.

        Returns:
            The outcome of the delivery.

        """
        return await self._change("POST", ReceiverTest, "alerts", "receivers", name, "test")

    async def list_silences(self) -> list[Silence]:
        """List the silences, which suppress the messages about some alerts.

        Returns:
            The silences that have not expired.

        """
        return await self._get(list[Silence], "silences")

    async def create_silence(
        self, /, expires: Duration, *, reason: str | None = None, **matchers: str | None
    ) -> Silence:
        """Suppress the messages about matching alerts for a while, as in `create_silence("2h", tasks="shop-*")`.

        Args:
            expires: How long the silence lasts, in seconds or as a text such as `"2h"`.
            reason: A note for other operators.
            **matchers: `alert` is the id of an alert, `rule` the name of a rule, `tenant` the name of a tenant, and
                `tasks` a name or a pattern. An alert must match all that you give. Without any, all alerts are
                silenced.

        Returns:
            The new silence.

        """
        body = {"expires": expires, "reason": reason, **matchers}
        return await self.request("POST", "/v1/silences", Silence, json=body)

    async def end_silence(self, silence_id: str) -> Silence:
        """End a silence before it expires.

        Args:
            silence_id: The id of the silence.

        Returns:
            The silence that was ended.

        """
        return await self._change("DELETE", Silence, "silences", silence_id)

    # ---- tokens and sign-in

    async def create_access_token(
        self, name: str, *, role: str, expires: Duration | None = None, tenant: str | None = None
    ) -> CreatedAccessToken:
        """Create a token for the HTTP API.

        Args:
            name: The person or the program that will use the token.
            role: A `"viewer"` can read, an `"operator"` can also change tasks, and an `"admin"` can do everything.
            expires: How long the token is valid, in seconds or as a text such as `"30d"`. By default it is valid as
                long as the token that creates it.
            tenant: Restrict the token to this tenant.

        Returns:
            The token with its secret value, which cannot be read again later.

        """
        body = {"name": name, "role": role, "expires": expires}
        if tenant:
            body["tenant"] = tenant
        return await self.request("POST", "/v1/access-tokens", CreatedAccessToken, json=body)

    async def list_access_tokens(self) -> list[AccessToken]:
        """List the tokens for the HTTP API.

        Returns:
            The tokens, without their secret values.

        """
        return await self._get(list[AccessToken], "access-tokens")

    async def revoke_access_token(self, name: str) -> list[AccessToken]:
        """Revoke tokens for the HTTP API.

        Args:
            name: The id of one token, or the name of all tokens to revoke.

        Returns:
            The tokens that were revoked.

        """
        return await self._change("DELETE", list[AccessToken], "access-tokens", name)

    async def start_login(self, redirect_uri: str) -> LoginStart:
        """Begin a sign-in with OpenID Connect.

        Args:
            redirect_uri: The URL to which the provider sends the browser back.

        Returns:
            The `url` to open in the browser, the `state` that must come back, and the `verifier` for `finish_login`.

        """
        return await self._get(LoginStart, "login", "start", redirect_uri=redirect_uri)

    async def finish_login(self, code: LoginCode) -> CreatedAccessToken:
        """Complete a sign-in with OpenID Connect.

        Args:
            code: The authorization code that the browser has brought back, with the values from `start_login`.

        Returns:
            A new access token, with its secret value.

        """
        return await self.request("POST", "/v1/login", CreatedAccessToken, json=code)

    async def create_session_code(self) -> SessionCode:
        """Create a code that signs a browser in to the web page of the node at `url`.

        Returns:
            The code, which works only once.

        """
        return await self.request("POST", "/v1/sessions/codes", SessionCode)

    async def create_join_token(self, *, expires: Duration, uses: int) -> IssuedToken:
        """Create a token with which new nodes can join the mesh.

        Args:
            expires: How long the token is valid, in seconds or as a text such as `"1h"`.
            uses: The most nodes that may join with it.

        Returns:
            The token with its secret value.

        """
        return await self.request("POST", "/v1/join-tokens", IssuedToken, json={"expires": expires, "uses": uses})

    async def list_join_tokens(self) -> list[JoinToken]:
        """List the tokens with which nodes can join the mesh.

        Returns:
            The tokens, without their secret values.

        """
        return await self._get(list[JoinToken], "join-tokens")

    async def withdraw_join_token(self, token_id: str) -> JoinToken:
        """Invalidate a join token. Nodes that have already joined with it stay in the mesh.

        Args:
            token_id: The id of the token, from `list_join_tokens`.

        Returns:
            The token that was withdrawn.

        """
        return await self._change("DELETE", JoinToken, "join-tokens", token_id)

    async def rotate_key(self) -> JoinKey:
        """Replace the key of the mesh. Its nodes stay, but old key files and join tokens stop working.

        Returns:
            The `generation` of the new key. The key itself is never returned.

        """
        return await self.request("POST", "/v1/join-key/rotate", JoinKey, json={})

    # ---- connectors and functions

    async def list_connectors(self) -> list[ConnectorStatus]:
        """List the Singer and Airbyte connectors, and the other programs that tasks may run.

        Returns:
            The state of each of them on each live node.

        """
        return await self._get(list[ConnectorStatus], "connectors")

    async def get_connector(self, name: str) -> ConnectorDetails:
        """Describe an installed connector.

        Args:
            name: The name of the connector.

        Returns:
            Its options and the tables that it offers.

        """
        return await self._get(ConnectorDetails, "connectors", name)

    async def install_connector(
        self, name: str, packages: Iterable[str] = (), *, pins: Iterable[str] = ()
    ) -> ConnectorRelease:
        """Install a connector on all nodes that allow its packages.

        The call returns when the first node has installed it, so create the client with a `timeout` of several minutes.
        `list_connectors` shows the progress of the other nodes.

        Args:
            name: The name by which tasks use the connector.
            packages: The packages for pip, with optional versions, such as `tap-github>=1.2`.
            pins: The exact versions of these packages and their dependencies, such as `requests==2.32.3`.

        Returns:
            The packages and the exact versions that the nodes install.

        """
        body = {"packages": _list_strings(packages), "pins": _list_strings(pins)}
        return await self._change("PUT", ConnectorRelease, "connectors", name, json=body)

    async def remove_connector(self, name: str) -> ConnectorRelease:
        """Remove a connector from all nodes on which the mesh has installed it.

        Args:
            name: The name of the connector.

        Returns:
            The record of its packages.

        """
        return await self._change("DELETE", ConnectorRelease, "connectors", name)

    async def list_functions(self) -> FunctionList:
        """List the Python functions that tasks may use as a source or a transform.

        Returns:
            The functions that the nodes allow, and the ids of the code that was sent to them.

        """
        return await self._get(FunctionList, "functions")

    async def send_code(self, bundle: CodeBundle) -> list[str]:
        """Store the code of a Python function on the nodes that were started with `--accept-code`.

        Args:
            bundle: The files of the function.

        Returns:
            The names of the nodes that have stored it.

        """
        return await self._change("PUT", list[str], "code", bundle.compute_id(), json=bundle)

    async def get_code(self, code_id: str) -> CodeBundle:
        """Download code that was sent to the nodes.

        Args:
            code_id: The id that a task has in its option `code`.

        Returns:
            The files of the function.

        """
        return await self._get(CodeBundle, "code", code_id)

    # ---- secrets and connections

    async def list_secrets(self) -> list[Secret]:
        """List the secrets of all live nodes.

        Returns:
            The secrets, without their values.

        """
        return await self._get(list[Secret], "secrets")

    async def store_secret(
        self, name: str, value: str, *, hosts: Iterable[str] | None = None, nodes: Iterable[str] = ()
    ) -> SecretChange:
        """Store a secret, which task files can then name as `{ secret = "NAME" }`.

        Args:
            name: The name of the secret.
            value: Its value.
            hosts: The only hosts to which tasks may send it. By default, a secret that exists keeps its hosts, and a
                new one may go to any. `["*"]` lifts an earlier binding.
            nodes: The names of the only nodes that store it. By default all nodes do.

        Returns:
            The `nodes` that have stored it, and the error of each node that has `failed`.

        """
        body = {"value": value, "hosts": None if hosts is None else _list_strings(hosts)}
        if names := _list_strings(nodes):
            body["nodes"] = names
        return await self._change("PUT", SecretChange, "secrets", name, json=body)

    async def delete_secret(self, name: str) -> SecretChange:
        """Delete a secret on all nodes.

        Args:
            name: The name of the secret.

        Returns:
            The `nodes` that have deleted it, and the error of each node that has `failed`.

        """
        return await self._change("DELETE", SecretChange, "secrets", name)

    async def list_connections(self, *, tenant: str | None = None) -> list[ConnectionInfo]:
        """List the named connections.

        Args:
            tenant: Only the connections of this tenant.

        Returns:
            The connections, without their credentials.

        """
        return await self._get(list[ConnectionInfo], "connections", tenant=tenant)

    async def get_connection(self, name: str, *, tenant: str | None = None) -> ConnectionInfo:
        """Read one named connection.

        Args:
            name: The name of the connection.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.

        Returns:
            The connection, without its credentials.

        """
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
        """Add a named connection, or replace the one that has this name.

        Args:
            name: The name by which tasks use the connection.
            connection: Its URL, which may contain a password, or a `ConnectionSpec` with further options.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.
            same_database: The new address leads to the same database as the old one, so tasks keep their cursors.
            yes: Accept that tasks replace their copies with the rows of another database.

        Returns:
            The connection, the `nodes` that have stored it, and the error of each node that has `failed`.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        body = msgspec.to_builtins(ConnectionSpec(url=connection) if isinstance(connection, str) else connection)
        query: Query = {"tenant": tenant, "same_database": same_database, "yes": yes}
        return await self._change("PUT", ConnectionChange, "connections", name, json=body, query=query)

    async def test_connection(
        self, name: str, *, tenant: str | None = None, streams: bool = False, schema: str | None = None
    ) -> ConnectionTest:
        """Test a named connection, by having every node that may use it connect and sign in.

        Args:
            name: The name of the connection.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.
            streams: Also have one node list the tables, collections or files.
            schema: The database schema whose tables are listed.

        Returns:
            The outcome on each node in `attempts`. Check them, because some may have failed.

        Raises:
            ProblemError: The test has failed on all nodes.

        """
        query: Query = {"tenant": tenant, "streams": streams, "schema": schema}
        return await self._change("POST", ConnectionTest, "connections", name, "test", query=query)

    async def remove_connection(self, name: str, *, tenant: str | None = None, force: bool = False) -> ConnectionChange:
        """Remove a named connection.

        Args:
            name: The name of the connection.
            tenant: The tenant that owns it. A token that belongs to a tenant does not need it.
            force: Remove it even if tasks use it.

        Returns:
            The connection, the `nodes` that have removed it, and the error of each node that has `failed`.

        Raises:
            ProblemError: Unfinished or scheduled tasks use the connection, and `force` is false.

        """
        return await self._change(
            "DELETE", ConnectionChange, "connections", name, tenant=tenant, query={"force": force}
        )

    # ---- the audit log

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
        """Read the newest entries of the audit log that match all given filters.

        Args:
            who: The name of the token that made the request.
            operation: An `operationId` of the OpenAPI description, such as `"delete_task"`.
            on: A part of the request's path, such as the id of a task.
            refused: Only requests that were refused because of their token or role.
            since: The maximum age, such as `"1d"`.
            until: The latest time, as an RFC 3339 timestamp.
            tenant: Only requests with a token of this tenant.
            limit: The most entries to return, up to 1,000.

        Returns:
            One page of entries.

        """
        filters: Query = {"who": who, "operation": operation, "on": on, "refused": refused, "tenant": tenant}
        return await self._get(AuditPage, "audit", **filters, since=since, until=until, limit=limit)

    async def check_audit_logs(self) -> list[AuditCheck]:
        """Check that nobody has altered the audit log of any live node.

        Returns:
            The outcome for each node.

        """
        return [check async for check in self.stream_lines("GET", "/v1/audit/check", AuditCheck, query={})]

    # ---- backup, verification and deletion of data

    async def get_backup_status(self) -> list[BackupStatus]:
        """Read the state of the backup of each live node.

        Returns:
            For each node, how far its backup is behind, and the result of its last drill.

        """
        return await self._get(list[BackupStatus], "backup")

    async def run_backup_drill(self) -> list[BackupStatus]:
        """Test the backups, by having each live node read some tasks back and compare them with its own.

        Returns:
            The state of each node's backup, with the result of this drill.

        """
        return await self.request("POST", "/v1/backup/drill", list[BackupStatus])

    async def restore_settings(self, backup: SettingsBackup) -> list[str]:
        """Merge the settings and the access tokens of a backup into the mesh.

        Args:
            backup: The settings as a backup has stored them.

        Returns:
            The kinds of entries that have changed.

        """
        return await self.request("POST", "/v1/backup/settings", list[str], json=backup)

    async def get_task_history(self, ref: str, *, tenant: str | None = None) -> TaskHistory:
        """Export a task, so that `import_tasks` can create it in another mesh.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.

        Returns:
            The task with its runs, its cursor, its collected ranges and its dead letters.

        """
        return await self._get(TaskHistory, "tasks", ref, "history", tenant=tenant)

    async def import_tasks(self, request: ImportRequest) -> list[ImportResult]:
        """Create tasks from histories that come from a backup or from another mesh.

        Args:
            request: The histories, as `get_task_history` returns them, and the options of the import.

        Returns:
            One result for each task.

        """
        return await self.request("POST", "/v1/imports", list[ImportResult], json=request)

    def verify_data(self, *, repair: bool = False, deep: bool = False) -> AsyncIterator[VerifyLine]:
        """Check the logs, the replicas and the published files of the mesh, as `collect cluster verify` does.

        Args:
            repair: Fix the differences that can be fixed.
            deep: Read every published file, and compare its checksum.

        Yields:
            Lines with the progress or with a `finding`, and finally one with the `summary`.

        """
        return self.stream_lines("POST", "/v1/verify", VerifyLine, query={"repair": repair, "deep": deep})

    async def apply_retention(
        self, *, task: str | None = None, tenant: str | None = None, plan: bool = False
    ) -> list[DeletionReport]:
        """Delete what the retention rules no longer keep, without waiting for their next turn.

        The nodes read every file of the sinks, so create the client with a long `timeout`.

        Args:
            task: Only tasks with this name, id or pattern. By default all tasks are covered.
            tenant: Only the tasks of this tenant.
            plan: Only report what would happen, and change nothing.

        Returns:
            The numbers of runs, rows and dead letters that were deleted, by task.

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
        """Permanently delete some rows, such as those of one person, from sinks and dead letters.

        The nodes read every file of the sinks, so create the client with a long `timeout`.

        Args:
            field: The name of the field by which rows are selected.
            values: The values to erase. They are compared as exact text, so `"7"` finds the number 7, but not `"007"`.
            task: Only tasks with this name, id or pattern. By default all tasks are covered.
            tenant: Only the tasks of this tenant.
            plan: Only report what would happen, and change nothing.
            yes: Confirm the deletion.

        Returns:
            The numbers of rows and dead letters that were deleted, by task. A report has a `problem` if some may
            remain.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
        body = {"field": field, "values": _list_strings(values), "task": task, "plan": plan}
        query: Query = {"tenant": tenant, "yes": yes}
        return await self.request("POST", "/v1/erasures", list[DeletionReport], json=body, query=query)

    async def erase_target(
        self, ref: str, target: str, *, tenant: str | None = None, plan: bool = False, yes: bool = False
    ) -> DeletionReport:
        """Permanently delete the rows, the cursors and the dead letters of one target of a task.

        Args:
            ref: The name of the task, its id, or a unique prefix of its id.
            target: The id of the target.
            tenant: The tenant that owns the task. A token that belongs to a tenant does not need it.
            plan: Only report what would happen, and change nothing.
            yes: Confirm the deletion.

        Returns:
            The numbers of rows and dead letters that were deleted.

        Raises:
            Unconfirmed: The call would destroy data, and `yes` is false. Nothing was changed.

        """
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


def _derive_keys(key: str | None, count: int) -> list[str]:
    """Return an idempotency key for each of `count` tasks, which is random without `key`. Raises InvalidInput."""
    if key is None:
        key = uuid.uuid4().hex
    keys = [key, *(f"{key}#{number}" for number in range(2, count + 1))]
    for each in keys:
        _check_key(each)
    return keys


def _check_key(key: object) -> None:
    if not isinstance(key, str) or not IDEMPOTENCY_KEY.fullmatch(key):
        raise InvalidInput(f"key: {key!r} is not valid; use a string of 1 to 128 ASCII characters without spaces")


def _format_delay(delay: Duration | timedelta | None) -> str | None:
    """Format the parameter `delay`. The node computes the start time, so that a repeat is the same request."""
    if isinstance(delay, timedelta):
        return str(delay.total_seconds())
    return None if delay is None else str(delay)


def _list_strings(values: Iterable[str]) -> list[str]:
    """Take a lone string as one value. Split into characters, "12" would erase the records 1 and 2."""
    return [values] if isinstance(values, str) else list(values)


def _build_path(*segments: str) -> str:
    """Build a path below /v1 from segments, which may contain any character."""
    return "/v1/" + "/".join(quote(segment, safe="") for segment in segments)
