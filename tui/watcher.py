"""Polls a mesh over HTTP, and follows its events. The last data stays if a request fails.

Each feed has a loop of its own, so a slow list delays nothing else. A loop starts again when the user needs other data
from it, and when the overview has moved to another node: a request to a node that hangs would otherwise take its whole
timeout.
"""

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Hashable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from http import HTTPStatus
from time import monotonic
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node import AsyncClient, ProblemError, Unreachable
from collect_node.schema.cluster import Event, MeshOverview
from collect_node.schema.tasks import TASK_STATES, Task, TaskPage
from collect_node.site_status import sort_sites
from tui.model import events, members, timeline
from tui.model.formats import parse_time
from tui.model.snapshot import FeedName, LastLoad, PageContent, Snapshot
from tui.model.ui import UiState
from tui.model.work import STATE_GROUPS
from tui.pages import PAGES
from tui.widgets.layout import render_plain

PAGE_SIZE = 1000
"""The most tasks in one answer."""
FIRST_BATCHES = 8
"""The batches that the first screen fetches."""
SCROLL_ROWS = 8
"""A list is fetched again when its cursor has moved by this many rows."""
EARLIER_TASKS = 20
"""The events begin with the last runs of this many tasks."""
RECONNECT_DELAY = 2.0
"""Seconds before reconnecting to the event stream after it ends or fails."""
MIN_NODE_TIMEOUT = 2.0
MAX_NODE_TIMEOUT = 20.0
"""Seconds that a node has for the overview before the next one is asked. It may wait one second for the others."""
MAX_PAUSE = 5.0
PAUSE_FACTOR = 15
"""A list pauses for this multiple of the time that it has taken, so that watching costs a busy mesh little."""

Fields = dict[str, Any]
"""New values for some fields of the snapshot."""


class Feed(NamedTuple):
    """One source of data.

    Attributes:
        pause: The least seconds between an answer and the next request.
        identify: Returns a value that changes if other data is needed, or None if the screen needs none.
        is_paced: Whether a slow answer makes the pause longer.

    """

    pause: float
    identify: Callable[[UiState], Hashable | None]
    fetch: Callable[[UiState], Awaitable[Fields]]
    is_paced: bool = True


class MeshWatcher:
    """Keeps the snapshot of one mesh up to date.

    Attributes:
        clock: Returns monotonic seconds.
        rows: The number of tasks that the screen can show.
        on_change: Is called whenever a feed has changed the snapshot.

    """

    def __init__(self, client: AsyncClient, clock: Callable[[], float], name: str = "") -> None:
        self.client = client
        self.clock = clock
        self.name = name
        self.snapshot = Snapshot()
        self.rows = 50
        self.on_change: Callable[[], None] = lambda: None

        self._ui: UiState | None = None
        self._loops: dict[str, tuple[Hashable, asyncio.Task[None]]] = {}
        self._group: asyncio.TaskGroup | None = None
        self._node_timeout = MAX_NODE_TIMEOUT
        self._feeds: dict[FeedName, Feed] = {
            "overview": Feed(1.0, lambda _: "always", self._fetch_overview, is_paced=False),
            "history": Feed(600.0, lambda _: "always", self._fetch_history),
            "placement": Feed(30.0, self._identify_placement, self._fetch_placement),
            "tasks": Feed(2.0, self._identify_tasks, self._fetch_tasks),
            "batches": Feed(2.0, self._identify_batches, self._fetch_batches),
            "limits": Feed(3.0, self._identify_limits, self._fetch_limits),
            "details": Feed(1.0, self._identify_details, self._fetch_details),
        }

    async def refresh_snapshot(self, ui: UiState | None = None, rows: int = 0) -> None:
        """Fetch the overview once, and then all that `ui` shows, with `rows` tasks below its cursor."""
        self.rows = rows or self.rows
        await self._refresh_feed("overview", ui or UiState())
        if ui is not None and self.snapshot.trouble is None:
            needed = [
                name for name, feed in self._feeds.items() if name != "overview" and feed.identify(ui) is not None
            ]
            await asyncio.gather(*(self._refresh_feed(name, ui) for name in needed))

    # ---- the loops

    async def run(self) -> None:
        """Poll the mesh until this is cancelled."""
        async with asyncio.TaskGroup() as self._group:
            self._restart_loops()
            await asyncio.Event().wait()

    def show(self, ui: UiState | None, *, is_changed: bool = False) -> None:
        """Follow what the user looks at.

        Args:
            ui: The state of the screen, or None if it shows another mesh.
            is_changed: Whether the user has changed the mesh, so that the lists must be fetched at once.

        """
        if ui is not None and self._ui is not None and self._identify_details(ui) != self._identify_details(self._ui):
            self._drop_details(ui)
        self._ui = ui
        if is_changed:
            for name in ("tasks", "batches", "limits", "details"):
                self._stop_loop(name)
        self._restart_loops()

    def _restart_loops(self) -> None:
        """Run a loop for each feed that is needed. A loop goes on if it would ask the same node for the same data."""
        if self._group is None:
            return
        url = self.snapshot.url
        self._run_loop("overview", "always", lambda: self._poll_feed("overview"))
        self._run_loop("events", url or None, self.follow_events)

        for name, feed in self._feeds.items():
            if name != "overview":
                query = feed.identify(self._ui) if self._ui is not None and url else None
                self._run_loop(name, None if query is None else (url, query), functools.partial(self._poll_feed, name))

    def _run_loop(self, name: str, query: Hashable | None, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a loop, unless it runs with this `query` already. With None, only stop it."""
        if name in self._loops and self._loops[name][0] != query:
            self._stop_loop(name)
        if query is not None and name not in self._loops and self._group is not None:
            self._loops[name] = query, self._group.create_task(run())

    def _stop_loop(self, name: str) -> None:
        if name in self._loops:
            _, task = self._loops.pop(name)
            task.cancel()

    async def _poll_feed(self, name: FeedName) -> None:
        feed = self._feeds[name]
        while True:
            started = monotonic()
            await self._refresh_feed(name, self._ui or UiState())
            self.on_change()
            if name == "overview":
                self._restart_loops()

            pause = feed.pause
            if name in self.snapshot.errors:
                pause = min(pause, MAX_PAUSE)
            elif feed.is_paced:
                pause = max(pause, min(MAX_PAUSE, PAUSE_FACTOR * (monotonic() - started)))
            await asyncio.sleep(pause)

    async def _refresh_feed(self, name: FeedName, ui: UiState) -> None:
        try:
            fields = await self._feeds[name].fetch(ui)
        except (Unreachable, ProblemError) as error:
            self._update(errors={**self.snapshot.errors, name: str(error)})
        else:
            errors = {feed: error for feed, error in self.snapshot.errors.items() if feed != name}
            self._update(**fields, errors=errors, fetched={**self.snapshot.fetched, name: self.clock()})

    def _update(self, **fields: Any) -> None:
        self.snapshot = replace(self.snapshot, **fields)

    def _read_mesh_time(self) -> float:
        return self.snapshot.estimate_mesh_time(self.clock())

    # ---- the mesh

    async def _fetch_overview(self, _: UiState) -> Fields:
        started = monotonic()
        timeout = self._node_timeout
        self._node_timeout = min(MAX_NODE_TIMEOUT, 2 * timeout)  # if no node answers in time, all may just be slow
        overview = await self.client.get_overview(timeout=timeout)
        seconds = (monotonic() - started) % timeout  # without the time that nodes have let pass
        self._node_timeout = min(MAX_NODE_TIMEOUT, max(MIN_NODE_TIMEOUT, 2.5 * seconds))
        return self._apply_overview(overview) | {"url": self.client.url}

    def _apply_overview(self, overview: MeshOverview) -> Fields:
        before = self.snapshot
        at = parse_time(overview.as_of)
        known = {node.id: before.last_loads[node.id] for node in overview.nodes if node.id in before.last_loads}
        last_loads = known | {node.id: LastLoad(node.load, at) for node in overview.nodes if node.load}

        unseen = (node.id for node in overview.nodes if members.may_work_unseen(node, overview))
        missing = [last_loads[node].load for node in unseen if node in last_loads]
        changes = events.compare_clusters(before.cluster, overview, at) if before.cluster else []
        return {
            "cluster": overview,
            "last_loads": last_loads,
            "timeline": timeline.add_overview(before.timeline, overview, missing),
            "events": before.events.add_entries(changes),
        }

    async def _fetch_history(self, _: UiState) -> Fields:
        assert self.snapshot.cluster is not None
        if self.snapshot.cluster.tenant is None:  # a tenant may not read the history of the mesh
            history = await self.client.get_history(by_node=True)
            return {"timeline": timeline.add_history(self.snapshot.timeline, history)}
        return {"timeline": timeline.add_total_rows(self.snapshot.timeline, self.snapshot.cluster)}

    def _identify_placement(self, ui: UiState) -> Hashable | None:
        """The placement changes only with the members and their slots, and takes the nodes long to work out."""
        if len(self.snapshot.nodes) < 2 or ui.screen not in ("cluster", "nodes", "node"):
            return None
        return tuple((node.id, node.state == "dead", bool(node.load), node.slots) for node in self.snapshot.nodes)

    async def _fetch_placement(self, _: UiState) -> Fields:
        placements = tuple(await self.client.list_placements())
        before = self.snapshot
        if "placement" not in before.fetched:
            return {"placements": placements}
        changes = events.compare_placements(before.placements, placements, before.node_names, self._read_mesh_time())
        return {"placements": placements, "events": before.events.add_entries(changes)}

    def _identify_limits(self, ui: UiState) -> Hashable | None:
        return "all" if ui.screen in ("cluster", "batch") and ui.page is None else None

    async def _fetch_limits(self, _: UiState) -> Fields:
        return {"limits": tuple(await self.client.list_resources())}

    # ---- batches and tasks

    def _count_wanted_rows(self, ui: UiState) -> int:
        cursor = ui.cursor if ui.focus == "work" and ui.page is None else 0
        return cursor // SCROLL_ROWS * SCROLL_ROWS + self.rows

    def _identify_batches(self, ui: UiState) -> Hashable | None:
        if ui.screen == "batches" and ui.page is None:
            return ui.tenant, self._count_wanted_rows(ui)
        # The problems of batches are also shown above the nodes, and on their own page.
        shows_problems = ui.page.name == "warnings" if ui.page else ui.screen in ("cluster", "nodes")
        return (ui.tenant, FIRST_BATCHES) if shows_problems else None

    async def _fetch_batches(self, ui: UiState) -> Fields:
        wanted = self._count_wanted_rows(ui) if ui.screen == "batches" else FIRST_BATCHES
        page = await self.client.list_batches(tenant=ui.tenant, limit=min(PAGE_SIZE, wanted))
        before = self.snapshot
        changes = events.compare_batches(before.batches, page.items, self._read_mesh_time())
        log = before.events.add_entries(changes) if "batches" in before.fetched else before.events
        return {"batches": tuple(page.items), "are_batches_complete": page.complete, "events": log}

    def _identify_tasks(self, ui: UiState) -> Hashable | None:
        if ui.page is not None or ui.screen not in ("cluster", "tasks", "node", "batch"):
            return None
        return ui.screen, ui.task_scope, ui.filter, ui.sort, ui.tenant, self._count_wanted_rows(ui)

    async def _fetch_tasks(self, ui: UiState) -> Fields:
        """Fetch the tasks. The nodes filter by state, name and tenant.

        They cannot filter by id or steward, so a whole page of tasks is fetched for those, and searched here.
        """
        words = ui.filter.lower().split()
        states = [word for word in words if word in TASK_STATES]
        name = max((word for word in words if word not in states), key=len, default=None)
        # The screen of a node shows only its share of the tasks.
        wanted = self._count_wanted_rows(ui) * (len(self.snapshot.nodes) if ui.screen == "node" else 1)

        pages = await self._fetch_task_pages(ui, states, name and f"*{name}*", wanted)
        is_found = any(page.items for page in pages)
        if name and (not is_found or any(name in node.name.lower() for node in self.snapshot.nodes)):
            pages += await self._fetch_task_pages(ui, states, None, max(wanted, PAGE_SIZE))

        tasks = {task.id: task for page in pages for task in page.items}
        return {
            "tasks": tuple(tasks.values()),
            "tasks_of": ui.task_scope,
            "has_all_tasks": len(tasks) < wanted and not any(page.next for page in pages),
            "are_tasks_complete": not any(page.partial for page in pages),
        }

    async def _fetch_task_pages(self, ui: UiState, states: list[str], name: str | None, wanted: int) -> list[TaskPage]:
        """Fetch about `wanted` tasks. To sort them by state, each group of states is asked for in turn."""
        sort = {"state": None, "name": "name"}.get(ui.sort, f"-{ui.sort}")
        groups: Sequence[Sequence[str]] = [states] if states or sort or ui.cause else STATE_GROUPS

        pages: list[TaskPage] = []
        for group in groups:
            left = wanted - sum(len(page.items) for page in pages)
            if "failed" in group:  # failing tasks are listed first, even if more tasks run than fit the screen
                left = max(left, wanted // 2)
            cursor = None
            while left > 0:
                limit = min(PAGE_SIZE, left)
                page = await self._list_tasks(ui, state=group, name=name, sort=sort, limit=limit, cursor=cursor)
                pages.append(page)
                cursor = page.next
                left = left - limit if cursor else 0
        return pages

    async def _list_tasks(self, ui: UiState, **query: Any) -> TaskPage:
        """List the tasks of the open batch or cause, or else those that are in no batch."""
        tenant, batch = ui.batch or (ui.tenant, None)
        if not ui.lists_batched_tasks:
            return await self.client.list_tasks(tenant=tenant, batched=False, **query)
        return await self.client.list_tasks(tenant=tenant, batch=batch, error=ui.cause, **query)

    # ---- the open task, batch or page

    def _identify_details(self, ui: UiState) -> Hashable | None:
        if ui.page is not None:
            return ui.page if ui.page.name in PAGES else None
        return (ui.screen, ui.ref, ui.batch) if ui.screen in ("task", "batch", "sites") else None

    def _drop_details(self, ui: UiState) -> None:
        """Forget the place that the user has left, so that its old data is not taken for current on a return."""
        snapshot = self.snapshot
        task = snapshot.task if snapshot.task is not None and snapshot.task.id == ui.ref else None
        errors = {feed: error for feed, error in snapshot.errors.items() if feed != "details"}
        self._update(task=task, batch=None, page=None, errors=errors)

    async def _fetch_details(self, ui: UiState) -> Fields:
        if ui.page is not None:
            try:
                content = await PAGES[ui.page.name](self.client, ui.page)
            except ProblemError as error:
                content = PageContent((render_plain(str(error), "warn"),))
            return {"page": ui.page, "content": content}
        if ui.screen == "sites":
            return {"task": None, "sites": tuple(sort_sites(await self.client.list_sites()))}

        try:
            if ui.screen == "task":
                return await self._fetch_task(await self.client.get_task(ui.ref))
            assert ui.batch is not None
            return {"batch": await self.client.get_batch(ui.batch.name, tenant=ui.batch.tenant)}
        except ProblemError as error:
            if error.problem.status == HTTPStatus.NOT_FOUND:  # it was deleted, and the screen then shows the error
                others = tuple(each for each in self.snapshot.batches if (each.tenant, each.name) != ui.batch)
                self._update(task=None, batch=None, batches=others)
            raise

    async def _fetch_task(self, task: Task) -> Fields:
        if task.sites is not None:
            sites = sort_sites(await self.client.list_sites(task=task.id)) if task.sites.count else []
            return {"task": task, "sites": tuple(sites), "streams": (), "shards": ()}
        streams = await self.client.get_streams(task.id)
        shards = await self.client.preview_shards(task.id)
        return {"task": task, "sites": (), "streams": tuple(streams), "shards": tuple(shards)}

    # ---- events

    async def fetch_earlier_events(self) -> None:
        """Begin the log of events with the last runs, unless it has begun. Raises ProblemError, Unreachable."""
        if self.snapshot.events.since is None and self.snapshot.cluster is not None:
            page = await self._list_tasks(UiState(), sort="-updated", limit=EARLIER_TASKS)
            tasks = [task for task in page.items if not task.batch]
            log = events.record_earlier_runs(self.snapshot.events, tasks, self.snapshot.cluster)
            self._update(events=log._replace(since=self._read_mesh_time()))

    async def follow_events(self) -> None:
        """Record events until this is cancelled, from whichever node answers."""
        while True:
            if self.snapshot.events.since is not None:
                self._update(events=self.snapshot.events._replace(has_gaps=True))
            with suppress(Unreachable, ProblemError):
                await self.fetch_earlier_events()
                async for event in self.client.stream_events():
                    self._record_event(event)
            await asyncio.sleep(RECONNECT_DELAY)

    def _record_event(self, event: Event) -> None:
        cluster = self.snapshot.cluster
        if event.kind != "member" or cluster is None:
            self._update(events=events.record_event(self.snapshot.events, event, self._read_mesh_time()))
            return

        # The overview would report a death too, but it waits a second for a node that hangs. Only the overview can
        # tell whether a node of another region is dead or cut off.
        region = members.find_own_region(cluster)
        died = event.data.get("node") if event.data.get("state") == "dead" else None
        if any(node.id == died and node.state != "dead" and node.region == region for node in cluster.nodes):
            nodes = [
                replace(node, state="dead", load={}, since=None) if node.id == died else node for node in cluster.nodes
            ]
            after = replace(cluster, nodes=nodes)
            changes = events.compare_clusters(cluster, after, self._read_mesh_time())
            self._update(cluster=after, events=self.snapshot.events.add_entries(changes))
            self.on_change()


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
