"""All that is known of one mesh, and how old each part of it is."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Literal, NamedTuple

import msgspec
from rich.text import Text

from collect_node.schema.batches import BatchStatus
from collect_node.schema.cluster import MeshOverview, Node, NodePlacement, ResourceUse
from collect_node.schema.sites import Site
from collect_node.schema.tasks import Shard, StreamDetail, Task
from tui.model.events import EventLog
from tui.model.formats import parse_time
from tui.model.timeline import EMPTY_TIMELINE, Load, Timeline
from tui.model.ui import Command, Link, Page, TaskBatchRef
from tui.widgets.table import Column

FeedName = Literal["overview", "history", "placement", "tasks", "batches", "limits", "details"]
MAX_OVERVIEW_AGE = 4.5
MAX_LIST_AGE = 10.0
"""Seconds after which data counts as old. Each is longer than the usual time between two answers."""


class PageRow(NamedTuple):
    """One row of a table that the user can select.

    Attributes:
        detail: The text that is shown below the table while the row is selected.
        link: What Enter opens.
        commands: What other keys do, by key.

    """

    cells: tuple[Text, ...]
    detail: str = ""
    link: Link | None = None
    commands: Mapping[str, Command] = MappingProxyType({})


class PageContent(NamedTuple):
    """A table, or else lines of text. If a table has no rows, the `lines` say so."""

    lines: tuple[Text, ...] = ()
    columns: tuple[Column, ...] = ()
    rows: tuple[PageRow, ...] = ()


class LastLoad(NamedTuple):
    """The last load that a node has reported, and the time of that report on the clock of the mesh."""

    load: Load
    at: float


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The latest data from a mesh.

    Attributes:
        last_loads: The last load of each node by its id, also if it no longer answers.
        tasks_of: The `UiState.task_scope` for which `tasks` were fetched, or None before the first answer.
        has_all_tasks: False if the mesh has more tasks for the list than were fetched.
        are_tasks_complete, are_batches_complete: False if a node has not answered for that list.
        batches: The first batches of their list.
        batch: The open batch.
        task, streams, shards: The open task and its parts.
        sites: The sites of the open task, or else all sites, those with problems first.
        page, content: The page that was fetched last, and what it shows.
        url: The node that has sent the overview.
        fetched: When each feed has last answered, in seconds of the watcher's clock.
        errors: Why the last attempt of a feed has failed, for the feeds where it has.

    """

    cluster: MeshOverview | None = None
    last_loads: Mapping[str, LastLoad] = {}
    timeline: Timeline = msgspec.field(default_factory=lambda: EMPTY_TIMELINE)
    placements: tuple[NodePlacement, ...] = ()
    limits: tuple[ResourceUse, ...] = ()
    events: EventLog = EventLog()

    tasks: tuple[Task, ...] = ()
    tasks_of: tuple[TaskBatchRef | None, str | None] | None = None
    has_all_tasks: bool = True
    are_tasks_complete: bool = True
    batches: tuple[BatchStatus, ...] = ()
    are_batches_complete: bool = True

    batch: BatchStatus | None = None
    task: Task | None = None
    streams: tuple[StreamDetail, ...] = ()
    shards: tuple[Shard, ...] = ()
    sites: tuple[Site, ...] = ()
    page: Page | None = None
    content: PageContent = PageContent()

    url: str = ""
    fetched: Mapping[FeedName, float] = {}
    errors: Mapping[FeedName, str] = {}

    @property
    def nodes(self) -> list[Node]:
        return self.cluster.nodes if self.cluster else []

    @property
    def has_sites(self) -> bool:
        return bool(self.cluster and self.cluster.sites)

    @property
    def node_names(self) -> dict[str, str]:
        return {node.id: node.name for node in self.nodes}

    @property
    def trouble(self) -> str | None:
        """Why the mesh does not answer, or None if it does."""
        return self.errors.get("overview")

    def measure_age(self, feed: FeedName, now: float) -> float | None:
        """Return the seconds since a feed has last answered, or None if it never has."""
        return max(0.0, now - self.fetched[feed]) if feed in self.fetched else None

    def is_stale(self, feed: FeedName, now: float) -> bool:
        """Check whether the data of a feed is too old to be shown as current."""
        age = self.measure_age(feed, now)
        if age is None:
            return False
        # If the mesh does not answer, the lists are old too, although their own time is not up yet.
        if feed != "overview" and self.is_stale("overview", now) and age > MAX_OVERVIEW_AGE:
            return True
        return feed in self.errors or age > (MAX_OVERVIEW_AGE if feed == "overview" else MAX_LIST_AGE)

    def estimate_mesh_time(self, now: float) -> float:
        """Return the time on the clock of the mesh, in seconds since 1970. The terminal's clock may be wrong."""
        if self.cluster is None:
            return 0.0
        return parse_time(self.cluster.as_of) + (self.measure_age("overview", now) or 0.0)
