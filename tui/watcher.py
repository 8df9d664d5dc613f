"""Fetches the state of each mesh over HTTP, and follows its events. Keeps the last state if a node dies."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import datetime
from time import monotonic
from typing import Any

import msgspec

from collect_node import AsyncClient, ProblemError, Unconfirmed, Unreachable
from collect_node.plugin.faults import name_hosts
from collect_node.plurals import format_count
from collect_node.schema.cluster import Cluster
from collect_node.schema.tasks import TASK_STATES, Task
from collect_node.site_status import sort_sites
from tui.pages import MESH_PAGES, SITE_PAGES, TASK_PAGES
from tui.task_batches import list_rate_keys
from tui.view import (
    HISTORY_LENGTH,
    STATE_ORDER,
    Command,
    Snapshot,
    TaskBatchCommand,
    TextPage,
    UiState,
    describe_tasks,
)

PAGE_SIZE = 1000
"""Tasks in one answer, at most."""
FIRST_BATCHES = 8
"""The batches that the first screen fetches, beyond its cursor."""
MAX_EVENTS = 500
EARLIER_TASKS = 20
"""The events begin with the recent runs of this many tasks."""
RECONNECT_DELAY = 2.0
"""Seconds before reconnecting to the event stream after it ends or fails."""


class MeshWatcher:
    """Holds the last snapshot. `clock`: seconds, monotonic. `name`: the mesh's name."""

    def __init__(self, client: AsyncClient, clock: Callable[[], float], name: str = "") -> None:
        self.client = client
        self.clock = clock
        self.name = name
        self.snapshot = Snapshot()
        self.events: deque[str] = deque(maxlen=MAX_EVENTS)

    async def refresh_snapshot(self, ui: UiState | None = None, rows: int = 0) -> None:
        """Fetch the summary, what `ui` needs, and `rows` tasks below its cursor. After an error, the old data stays."""
        try:
            cluster = await self.client.get_cluster()
            visible = await self._fetch_visible_fields(ui, cluster, rows) | {"events": tuple(self.events)} if ui else {}
        except (Unreachable, ProblemError) as error:
            self.snapshot = msgspec.structs.replace(self.snapshot, trouble=str(error))
            return

        self.snapshot = msgspec.structs.replace(
            self.snapshot,
            cluster=cluster,
            history=(*self.snapshot.history, cluster.records_per_s)[-HISTORY_LENGTH:],
            fetched=self.clock(),
            url=self.client.url,
            trouble=None,
            **visible,
        )

    async def _fetch_tasks(self, ui: UiState, cluster: Cluster, rows: int) -> list[Task]:
        """Fetch the tasks. The nodes filter by state, name and tenant.

        They cannot filter by id or steward, so a whole page of tasks is fetched and searched here.
        """
        words = ui.filter.lower().split()
        states = [word for word in words if word in TASK_STATES]
        name = max((word for word in words if word not in states), key=len, default=None)
        # The screen of a node shows only its share of the tasks.
        cursor = ui.cursor if ui.focus == "tasks" else 0
        wanted = (cursor + rows) * (len(cluster.nodes) if ui.screen == "node" else 1)

        by_id = await self._fetch_task_pages(ui, states, name and f"*{name}*", wanted)
        # The word may be a task's id or the name of its steward instead.
        if name and (not by_id or any(name in node.name.lower() for node in cluster.nodes)):
            by_id |= await self._fetch_task_pages(ui, states, None, max(wanted, PAGE_SIZE))
        return list(by_id.values())

    async def _fetch_task_pages(self, ui: UiState, states: list[str], name: str | None, wanted: int) -> dict[str, Task]:
        """Fetch up to `wanted` tasks by id."""
        sort = {"state": None, "name": "name"}.get(ui.sort, f"-{ui.sort}")
        # To sort by state, each group of states is asked for in turn.
        state_groups = [states] if states or sort or ui.cause else STATE_ORDER
        tenant, batch = ui.batch or (ui.tenant, None)

        by_id = dict[str, Task]()
        for state_group in state_groups:
            cursor = None
            while (limit := min(PAGE_SIZE, wanted - len(by_id))) > 0:
                page = await self.client.list_tasks(
                    state=state_group,
                    name=name,
                    tenant=tenant,
                    batch=batch,
                    error=ui.cause,
                    sort=sort,
                    limit=limit,
                    cursor=cursor,
                )
                by_id |= {task.id: task for task in page.items}
                cursor = page.next
                if cursor is None:
                    break
        return by_id

    async def _fetch_visible_fields(self, ui: UiState, cluster: Cluster, rows: int) -> dict[str, Any]:
        """Fetch the fields of the snapshot that are on the screen."""
        if ui.page is not None:
            return {"page": ui.page, "lines": tuple(await self._fetch_page_lines(ui.page))}
        if ui.screen == "sites":
            return {"task": None, "sites": tuple(sort_sites(await self.client.list_sites()))}
        if ui.screen == "batches":
            return await self._fetch_batches(ui, ui.cursor + rows)
        if ui.screen == "task":
            task = await self.client.get_task(ui.ref)
            if task.sites is not None:
                sites = sort_sites(await self.client.list_sites(task=task.id)) if task.sites.count else []
                return {"task": task, "sites": tuple(sites), "streams": (), "shards": ()}
            return {
                "task": task,
                "streams": tuple(await self.client.get_streams(ui.ref)),
                "shards": tuple(await self.client.preview_shards(ui.ref)),
            }
        if ui.screen == "nodes":
            return {}

        fields: dict[str, Any] = {"task": None, "sites": (), "batch": None}
        if ui.batch is not None:
            fields["batch"] = await self.client.get_batch(ui.batch.name, tenant=ui.batch.tenant)
            fields |= await self._fetch_rate_keys(ui.batch.tenant)
        elif ui.screen == "cluster":
            fields |= await self._fetch_batches(ui, FIRST_BATCHES + (ui.cursor if ui.focus == "batches" else 0))
            fields |= await self._fetch_rate_keys(ui.tenant)
        tasks = await self._fetch_tasks(ui, cluster, rows)
        return fields | {"tasks": tuple(tasks), "tasks_of": ui.task_scope}

    async def _fetch_batches(self, ui: UiState, wanted: int) -> dict[str, Any]:
        page = await self.client.list_batches(tenant=ui.tenant, limit=min(PAGE_SIZE, wanted))
        return {"batches": tuple(page.items), "are_batches_complete": page.complete}

    async def _fetch_rate_keys(self, tenant: str | None) -> dict[str, Any]:
        keys = list_rate_keys(await self.client.list_resources(), tenant)
        return {"rate_keys": tuple(use for use in keys if use.backlog)}

    async def _fetch_page_lines(self, page: TextPage) -> list[str]:
        fetch = (TASK_PAGES | SITE_PAGES | MESH_PAGES).get(page.name)
        try:
            return await fetch(self.client, page.ref) if fetch else []
        except ProblemError as error:
            return [str(error)]

    async def send_command(self, command: Command) -> tuple[str, Command | None]:
        """Carry out a command. Returns the message to show, and the part that waits because it would destroy data."""
        if isinstance(command, TaskBatchCommand):
            return await self._control_batch(command)

        losses: dict[str, str] = {}
        message = await self.control_tasks(
            command.action, *command.refs, site=command.site, yes=bool(command.losses), on_loss=losses.__setitem__
        )
        waiting = command._replace(refs=tuple(losses), losses="\n".join(losses.values()))
        return message, waiting if losses else None

    async def _control_batch(self, command: TaskBatchCommand) -> tuple[str, TaskBatchCommand | None]:
        tenant, name = command.batch
        warnings: list[str] = []
        try:
            count = await self.client.control_tasks(
                command.action,
                tenant=tenant,
                batch=name,
                error=command.cause,
                yes=bool(command.losses),
                on_warning=warnings.append,
            )
        except Unconfirmed as error:
            return error.problem.detail, command._replace(losses=error.problem.detail)
        except (ProblemError, Unreachable) as error:
            return f"{name}: {error}", None
        return "; ".join([f"{command.action} {name}: {format_count(count, 'task')}", *warnings]), None

    async def control_tasks(
        self,
        action: str,
        *refs: str,
        site: str | None = None,
        yes: bool = False,
        on_loss: Callable[[str, str], None] = lambda _ref, _text: None,
    ) -> str:
        """Apply an action. Returns the message to show. `on_loss` gets each task that needs `yes`, and the reason."""
        done = []
        refused = []
        for ref in refs:
            try:
                done.append(await self._control_task(action, ref, site, yes=yes))
            except Unconfirmed as error:
                on_loss(ref, error.problem.detail)
                refused.append(error.problem.detail)
            except ProblemError as error:
                refused.append(f"{describe_tasks(self.snapshot, [ref])}: {error}")
            except Unreachable as error:
                refused.append(str(error))
                break

        if len(refs) == 1:
            return (done or refused)[0]
        return "; ".join([f"{action}: {len(done):,} of {format_count(len(refs), 'task')}", *refused[:1]])

    async def _control_task(self, action: str, ref: str, site: str | None, *, yes: bool) -> str:
        key, _, text = action.partition("=")
        if not text:
            task = await self.client.control_task(ref, action, site=site, yes=yes)
            if site:
                return f"{task.name}: {action} requested at {site}"
            state = {"delete": "deleted", "cancel-run": "cancelling the run"}.get(action, task.state)
            return "; ".join([f"{task.name or task.id}: {state}", *task.warnings])

        number_or_text = int(text) if text.isdecimal() else text
        value = None if text == "none" else number_or_text
        task = await self.client.update_task(ref, {"limits": {key: value}} if key == "rate" else {key: value})
        return f"{task.name or task.id}: {action}"

    async def follow_events(self) -> None:
        """Collect events forever, from whichever node answers. The runs that have ended last come first."""
        while True:
            with suppress(Unreachable, ProblemError):
                if not self.events:
                    page = await self.client.list_tasks(sort="-updated", limit=EARLIER_TASKS)
                    self.events.extend(format_earlier_runs(page.items))
                async for event in self.client.stream_events():
                    subject = next(filter(None, map(event.data.get, ("name", "task", "node", "id"))), "")
                    error = name_hosts(event.data.get("error") or "", [event.data.get("host", "")])
                    parts = (time.strftime("%X"), event.kind, subject, event.data.get("state"), error)
                    self.events.append("  ".join(map(str, filter(None, parts))))
            await asyncio.sleep(RECONNECT_DELAY)


def format_earlier_runs(tasks: Sequence[Task]) -> list[str]:
    """Format the recent runs of the tasks as events, oldest first. Runs before today have their date."""
    today = datetime.now().astimezone().date()
    runs = sorted((run.finished_at, task.name or task.id, run.state) for task in tasks for run in task.recent_runs)
    lines = []
    for finished_at, name, state in runs:
        local = datetime.fromisoformat(finished_at).astimezone()
        lines.append(f"{local:{'%X' if local.date() == today else '%Y-%m-%d %X'}}  task  {name}  {state}")
    return lines


class Mesh(msgspec.Struct, frozen=True):
    """How to reach one mesh. `urls`: nodes to try, in this order. `token`: the bearer token, if any."""

    name: str
    urls: tuple[str, ...]
    token: str | None = None


@asynccontextmanager
async def open_watchers(meshes: Sequence[Mesh]) -> AsyncIterator[list[MeshWatcher]]:
    """Yield one watcher per mesh, in the same order."""
    async with AsyncExitStack() as stack:
        yield [
            MeshWatcher(await stack.enter_async_context(AsyncClient(mesh.urls, mesh.token or "")), monotonic, mesh.name)
            for mesh in meshes
        ]
