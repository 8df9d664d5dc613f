"""What all panels of one frame are drawn from."""

import re
from dataclasses import dataclass
from functools import cached_property

from rich.text import Text

from collect_node.region_status import list_unreachable_regions
from collect_node.schema.cluster import MeshOverview
from tui.model import members
from tui.model.formats import format_duration, join_names
from tui.model.problems import Problem, list_problems
from tui.model.snapshot import FeedName, Snapshot
from tui.model.ui import UiState
from tui.widgets.layout import render_plain
from tui.widgets.theme import Terminal

_WORD = re.compile(r"[\w-]+(?:\.[\w-]+)*")


@dataclass(frozen=True)
class Scene:
    """A snapshot as the user sees it at one moment.

    Attributes:
        now: The time on the watcher's clock, in seconds.

    """

    snapshot: Snapshot
    ui: UiState
    now: float
    terminal: Terminal

    @property
    def cluster(self) -> MeshOverview:
        """The overview. Only the header is drawn before the mesh has answered."""
        assert self.snapshot.cluster is not None
        return self.snapshot.cluster

    @cached_property
    def mesh_time(self) -> float:
        """The time on the clock of the mesh, in seconds since 1970."""
        return self.snapshot.estimate_mesh_time(self.now)

    @cached_property
    def problems(self) -> list[Problem]:
        return list_problems(self.snapshot)

    @cached_property
    def colours(self) -> dict[str, int]:
        """The number of each node's colour, by its id."""
        return members.assign_node_colours(self.cluster)

    @cached_property
    def colours_by_name(self) -> dict[str, int]:
        return {node.name: self.colours[node.id] for node in self.cluster.nodes}

    @cached_property
    def unseen(self) -> str:
        """Names the regions or nodes that may be working, but are missing from all figures. It is "" if none are."""
        if regions := list_unreachable_regions(self.cluster):
            return join_names([region.name for region in regions], "regions")
        return join_names([node.name for node in self.cluster.nodes if members.may_work_unseen(node, self.cluster)])

    def describe_age(self, *feeds: FeedName) -> str:
        """Say how old the data of these feeds is if it is too old, and otherwise return ""."""
        stale = [feed for feed in feeds if self.snapshot.is_stale(feed, self.now)]
        ages = [self.snapshot.measure_age(feed, self.now) or 0.0 for feed in stale]
        return f"{format_duration(round(max(ages)))} old" if ages else ""

    def format_time_since(self, at: float) -> str:
        return format_duration(round(self.mesh_time - at))

    def render_node_name(self, name: str) -> Text:
        colour = self.colours_by_name.get(name)
        return render_plain(name, "" if colour is None else f"name.{colour}")

    def render_sentence(self, sentence: str, style: str = "") -> Text:
        """Render a sentence, with the names of nodes in their colours."""
        text = render_plain(sentence, style)
        for word in _WORD.finditer(text.plain):
            if word[0] in self.colours_by_name:
                text.stylize(f"name.{self.colours_by_name[word[0]]}", *word.span())
        return text
