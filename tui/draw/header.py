"""Draws the top of every screen: the tabs, the verdicts on the mesh and on its data, and the age of all figures."""

from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

from rich.text import Text

from collect_node.plurals import format_count
from collect_node.region_status import list_unreachable_regions
from collect_node.schema.cluster import CONFLICTS, MeshOverview
from tui.draw.scene import Scene
from tui.model import members
from tui.model.formats import format_duration, format_number
from tui.model.keys import find_tab, list_tabs
from tui.model.snapshot import Snapshot
from tui.widgets.layout import Lines, choose_fitting, fade_text, fit_text, join_texts, render_plain, spread_texts
from tui.widgets.theme import SYMBOLS

_VERDICT_TONES = {"good": "good", "idle": "quiet", "paused": "held", "warning": "warn", "failed": "bad"}
_VERDICT_TEXTS = {
    "No problems": "Tasks are well",
    "All good": "Data is complete and fresh",
    "Checking": "Checking tasks",
}
"""These labels would seem to be about the mesh too, because they stand beside its verdict."""
_BRAND = Text.assemble((" collect ", "brand"))


class Badge(NamedTuple):
    """A verdict. A narrow screen has the `short` text instead, if there is one, and never the `detail`."""

    tone: str
    text: str
    detail: str = ""
    short: str = ""

    def render(self, *, is_short: bool = False, has_detail: bool = False) -> Text:
        text = self.short if is_short and self.short else self.text
        badge = render_plain(f" {SYMBOLS[self.tone]} {text} ", f"badge.{self.tone}")
        return join_texts([badge, self.detail if has_detail else ""])


class MeshTab(NamedTuple):
    """One of several meshes that are watched. `number` is the key that shows it."""

    number: int
    name: str
    snapshot: Snapshot


def judge_mesh(snapshot: Snapshot, now: float) -> Badge:
    """Say whether the nodes are well. The problems of tasks are left to `judge_data`."""
    cluster = snapshot.cluster
    if cluster is None:
        return Badge("bad", "No answer yet")
    if snapshot.is_stale("overview", now):
        age = format_duration(round(snapshot.measure_age("overview", now) or 0))
        return Badge("bad", f"No answer for {age}", "all figures are old", "No answer")

    present = sum(node.state != "left" for node in cluster.nodes)
    total = max(present, sum(region.nodes for region in cluster.regions))
    answering = sum(members.is_answering(node, cluster) for node in cluster.nodes)
    count = f"{answering} of {format_count(total, 'node')} up"
    if regions := list_unreachable_regions(cluster):
        subject = f"Region {regions[0].name} is" if len(regions) == 1 else f"{len(regions)} regions are"
        short = f"{regions[0].name if len(regions) == 1 else 'Regions'} unreachable"
        return Badge("bad", f"{subject} unreachable", count, short)

    concerns = cluster.health.concerns if cluster.health else []
    of_nodes = [each for each in concerns if not each.id.startswith("alert ") and each.code != CONFLICTS]
    tone = "bad" if any(concern.failing for concern in of_nodes) else "warn"
    if answering < total:
        return Badge(tone, count, short=f"{answering} of {total} up")
    if all(node.paused for node in cluster.nodes):
        return Badge("warn", "All nodes are paused", count, "Nodes paused")
    if of_nodes:
        return Badge(tone, "Mesh is failing" if tone == "bad" else "Mesh needs attention", count, "Check the mesh")
    return Badge("good", "Mesh is healthy", count, "Mesh is well")


def judge_data(cluster: MeshOverview) -> list[Badge]:
    """Say whether the tasks are well, and whether changes have lost in a merge."""
    badges = []
    verdict = cluster.verdict
    # The verdict on the data mentions regions and conflicts if it has nothing else to say. They have their own badges.
    is_about_tasks = verdict is not None and (verdict.tone != "warning" or any(each.tasks for each in verdict.checks))
    if verdict is not None and (is_about_tasks or cluster.tasks.get("partial")):
        label = _VERDICT_TEXTS.get(verdict.label, verdict.label)
        text = verdict.headline if label == "Check your data" else label
        badges.append(Badge(_VERDICT_TONES[verdict.tone], text, short=label))
    if cluster.conflict_count:
        text = f"{format_count(cluster.conflict_count, 'change')} lost in a merge"
        badges.append(Badge("warn", text, short=format_count(cluster.conflict_count, "conflict")))
    return badges


def draw_mesh_tabs(tabs: Sequence[MeshTab], scene: Scene, width: int) -> Text:
    """Draw a tab with the verdict of each mesh."""

    def render_tab(tab: MeshTab, *, has_text: bool) -> Text:
        badges = [
            judge_mesh(tab.snapshot, scene.now),
            *(judge_data(tab.snapshot.cluster) if tab.snapshot.cluster else ()),
        ]
        worst = min(badges, key=lambda badge: {"bad": 0, "warn": 1}.get(badge.tone, 2))
        is_shown = tab.number == scene.ui.mesh + 1
        name = render_plain(f"[{tab.number} {tab.name}]" if is_shown else f"{tab.number} {tab.name}", "strong")
        verdict = f"{SYMBOLS[worst.tone]} {worst.text}" if has_text else SYMBOLS[worst.tone]
        return join_texts([name, render_plain(verdict, worst.tone)])

    long, short = (
        join_texts([render_tab(tab, has_text=has_text) for tab in tabs], "   ") for has_text in (True, False)
    )
    return fit_text(Text.assemble(" ", choose_fitting([long], width - 1) or short), width)


def draw_header(scene: Scene, width: int, *, has_tabs: bool, has_rates: bool) -> Lines:
    """Draw the header.

    Args:
        scene: What to draw.
        width: The width of the screen.
        has_tabs: Whether there is room for the tabs, which get a line of their own.
        has_rates: Whether the header shows the total rates, because the screen has no graphs.

    """
    room = width - 2
    age = _render_age(scene)
    if not has_tabs:
        verdicts = _render_verdicts(scene, room - age.cell_len - 2, brand=_BRAND)
        lines = [spread_texts(verdicts, age, room)]
        if has_rates and scene.snapshot.cluster is not None:
            lines.append(_render_figures(scene, room, has_rates=True))
        return [fit_text(Text.assemble(" ", line), width) for line in lines]

    tabs = join_texts([_BRAND, *_render_tabs(scene)])
    source = Text.assemble(render_plain(f"{urlsplit(scene.snapshot.url).netloc} · ", "quiet"), age)
    first = spread_texts(tabs, choose_fitting([source], room - tabs.cell_len - 2) or age, room)

    least = _render_figures(scene, 0, has_rates=has_rates) if scene.snapshot.cluster else Text()
    verdicts = _render_verdicts(scene, room - least.cell_len - 3)
    figures = (
        _render_figures(scene, room - verdicts.cell_len - 3, has_rates=has_rates) if scene.snapshot.cluster else Text()
    )
    return [fit_text(Text.assemble(" ", line), width) for line in (first, spread_texts(verdicts, figures, room))]


def _render_age(scene: Scene) -> Text:
    age = scene.snapshot.measure_age("overview", scene.now)
    if age is None:
        return Text()
    style = "badge.warn" if scene.snapshot.is_stale("overview", scene.now) else "quiet"
    return render_plain(f"updated {format_duration(round(age))} ago", style)


def _render_tabs(scene: Scene) -> list[Text]:
    current = find_tab(scene.ui)
    concerns = (
        scene.snapshot.cluster.health.concerns if scene.snapshot.cluster and scene.snapshot.cluster.health else []
    )
    alerts = sum(concern.id.startswith("alert ") for concern in concerns)

    tabs = []
    for title in list_tabs(scene.snapshot):
        tab = render_plain(f" {title} ", "badge.accent" if title == current else "quiet")
        if title == "Alerts" and alerts:
            tab.append("! ", "bad")
        tabs.append(tab)
    return tabs


def _render_verdicts(scene: Scene, width: int, brand: Text | None = None) -> Text:
    """Render the badges in the longest form that fits."""
    snapshot = scene.snapshot
    badges = [judge_mesh(snapshot, scene.now)]
    if snapshot.cluster is not None and not snapshot.is_stale("overview", scene.now):
        badges += judge_data(snapshot.cluster)

    # The verdict of the mesh overlooks what only batches and events tell, such as attempts that keep failing.
    has_batch_problem = any(problem.link and problem.link.batch for problem in scene.problems)
    if has_batch_problem:
        badges[1:] = [Badge("warn", "Check a batch") if badge.tone == "good" else badge for badge in badges[1:]]

    long = [badge.render() for badge in badges]
    short = [badge.render(is_short=True) for badge in badges]
    forms = [
        join_texts([brand or "", *(badge.render(has_detail=True) for badge in badges)], "  "),
        join_texts([brand or "", *long]),
        join_texts(long),
        join_texts(short),
    ]
    return choose_fitting(forms, width) or join_texts(short[:2])


def _render_figures(scene: Scene, width: int, *, has_rates: bool) -> Text:
    """Render the rates if they are wanted, and as many counts of tasks as fit."""
    cluster = scene.cluster

    def render_figure(value: float, unit: str, style: str = "strong") -> Text:
        return Text.assemble((format_number(value), style), (f" {unit}", "quiet"))

    rates = []
    if has_rates:
        rates = [render_figure(cluster.records_per_s, "rows/s"), render_figure(cluster.tasks_per_s, "tasks/s")]
    counts = {
        state: render_figure(count, state, "bad" if state == "failed" and count else "strong")
        for state in ("running", "pending", "scheduled", "paused", "failed")
        if (count := cluster.tasks.get(state, 0)) or state in ("running", "failed")
    }
    caveats = [""]
    if scene.unseen or not cluster.complete:
        caveats = [f"without {scene.unseen}:", "at least:"] if scene.unseen else ["at least:"]

    def join_figures(caveat: str) -> Text:
        figures = join_texts([render_plain(caveat, "warn"), *rates, *counts.values()], "   ")
        return fade_text(figures) if scene.describe_age("overview") else figures

    for dropped in ("paused", "scheduled", "failed", "pending", "running"):
        if figures := choose_fitting(map(join_figures, caveats), width):
            return figures
        counts.pop(dropped, None)
    return join_figures(caveats[-1]) if rates else Text()
