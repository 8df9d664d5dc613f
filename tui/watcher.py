"""Fetches the state of each mesh over HTTP, and follows its events. Keeps the last state if a node dies."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from time import monotonic
from typing import Any

import msgspec

from collect_node import Client, ProblemError, Unreachable
from collect_node.schema.cluster import Cluster
from collect_node.schema.tasks import TASK_STATES, Task
from tui.pages import OF_MESH, OF_TASK
from tui.view import HISTORY, RANKS, Looking, Page, Snapshot, named

PAGE = 1000
"""Tasks in one answer, at most."""
EVENTS = 500
RETRY = 2.0
"""Seconds before reconnecting to the event stream after it ends or fails."""


class Watcher:
    """Holds the last snapshot. `clock`: seconds, monotonic. `name`: the mesh's name."""

    def __init__(self, client: Client, clock: Callable[[], float], name: str = "") -> None:
        self.client = client
        self.clock = clock
        self.name = name
        self.snapshot = Snapshot()
        self.events: deque[str] = deque(maxlen=EVENTS)

    async def refresh(self, looking: Looking, rows: int) -> None:
        """Fetch what `looking` needs, and `rows` tasks below the cursor. If no node answers, the old data stays."""
        try:
            cluster = await self.client.get_cluster()
            shown = await self._shown(looking, cluster, rows)
        except (Unreachable, ProblemError) as error:
            self.snapshot = msgspec.structs.replace(self.snapshot, trouble=str(error))
            return
        self._hear(cluster, events=tuple(self.events), **shown)

    async def glance(self) -> None:
        """Fetch only the summary of a mesh that is not on the screen."""
        try:
            self._hear(await self.client.get_cluster())
        except (Unreachable, ProblemError) as error:
            self.snapshot = msgspec.structs.replace(self.snapshot, trouble=str(error))

    def _hear(self, cluster: Cluster, **more: Any) -> None:
        self.snapshot = msgspec.structs.replace(
            self.snapshot,
            cluster=cluster,
            history=(*self.snapshot.history, cluster.records_per_s)[-HISTORY:],
            fetched=self.clock(),
            url=self.client.url,
            trouble=None,
            **more,
        )

    async def _tasks(self, looking: Looking, cluster: Cluster, rows: int) -> tuple[list[Task], bool]:
        """The nodes filter by state, name and tenant, and sort. Also returns whether they had too many to sort all.

        They cannot filter by id or steward, so a whole page of tasks is fetched and searched here.
        """
        words = looking.filter.lower().split()
        states = [word for word in words if word in TASK_STATES]
        name = max((word for word in words if word not in states), key=len, default=None)
        wanted = (looking.cursor + rows) * (len(cluster.nodes) if looking.place == "node" else 1)
        found, unsorted = await self._listed(looking, states, name and f"*{name}*", wanted)
        if name and (not found or any(name in node.name.lower() for node in cluster.nodes)):
            found |= (await self._listed(looking, states, None, max(wanted, PAGE)))[0]
        return list(found.values()), unsorted

    async def _listed(
        self, looking: Looking, states: list[str], name: str | None, wanted: int
    ) -> tuple[dict[str, Task], bool]:
        sort = {"state": None, "name": "name"}.get(looking.sort, f"-{looking.sort}")
        found, unsorted = dict[str, Task](), False
        for some in [states] if states or sort else RANKS:
            cursor = None
            while (limit := min(PAGE, wanted - len(found))) > 0:
                page = await self.client.list_tasks(
                    state=some, name=name, tenant=looking.tenant, sort=sort, limit=limit, cursor=cursor
                )
                found |= {task.id: task for task in page.items}
                cursor, unsorted = page.next, unsorted or page.unsorted
                if cursor is None:
                    break
        return found, unsorted

    async def _shown(self, looking: Looking, cluster: Cluster, rows: int) -> dict[str, Any]:
        """The fields of the snapshot that are on the screen."""
        if looking.page is not None:
            return {"page": looking.page, "lines": tuple(await self._lines(looking.page))}
        if looking.place == "task":
            return {
                "task": await self.client.get_task(looking.ref),
                "shards": tuple(await self.client.preview_shards(looking.ref)),
            }
        tasks, unsorted = await self._tasks(looking, cluster, rows)
        return {"tasks": tuple(tasks), "unsorted": unsorted, "task": None}

    async def _lines(self, page: Page) -> list[str]:
        fetch = (OF_TASK | OF_MESH).get(page.name)
        try:
            return await fetch(self.client, page.ref) if fetch else []
        except ProblemError as error:
            return [str(error)]

    async def control(self, action: str, *refs: str) -> str:
        """Carry out a `Control`. Returns the message to show."""
        done, refused = [], []
        for ref in refs:
            try:
                done.append(await self._control(action, ref))
            except ProblemError as error:
                refused.append(f"{named(self.snapshot, [ref])}: {error}")
            except Unreachable as error:
                refused.append(str(error))
                break
        if len(refs) == 1:
            return (done or refused)[0]
        return "; ".join([f"{action}: {len(done):,} of {len(refs):,} tasks", *refused[:1]])

    async def _control(self, action: str, ref: str) -> str:
        key, _, text = action.partition("=")
        if not text:
            task = await self.client.control_task(ref, action)
            return f"{task.name or task.id}: {'deleted' if action == 'delete' else task.state}"
        number_or_text = int(text) if text.isdecimal() else text
        value = None if text == "none" else number_or_text
        task = await self.client.update_task(ref, {"limits": {key: value}} if key == "rate" else {key: value})
        return f"{task.name or task.id}: {action}"

    async def follow(self) -> None:
        """Collect events forever, from whichever node answers."""
        while True:
            try:
                async for event in self.client.stream_events():
                    what = next(filter(None, map(event.data.get, ("name", "task", "node", "id"))), "")
                    told = (time.strftime("%X"), event.kind, what, *map(event.data.get, ("state", "error")))
                    self.events.append("  ".join(map(str, filter(None, told))))
            except (Unreachable, ProblemError):
                pass
            await asyncio.sleep(RETRY)


class Mesh(msgspec.Struct, frozen=True):
    """`urls`: nodes to try, in this order. `token`: the bearer token, if any."""

    name: str
    urls: tuple[str, ...]
    token: str | None = None


@asynccontextmanager
async def watchers(meshes: Sequence[Mesh]) -> AsyncIterator[list[Watcher]]:
    """One watcher per mesh, in the same order."""
    async with AsyncExitStack() as stack:
        yield [
            Watcher(await stack.enter_async_context(Client(mesh.urls, mesh.token)), monotonic, mesh.name)
            for mesh in meshes
        ]
