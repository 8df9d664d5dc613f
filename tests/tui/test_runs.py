"""An operator's first questions on a small terminal: when and where tasks run, and how the nodes are."""

import asyncio
import re
import shutil
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from collect_node import AsyncClient
from collect_node._plugin.faults import Fault
from collect_node.schema.cluster import Concern
from collect_node.schema.tasks import AvoidedHost, RecentRun, TaskEndpoint
from plugins.shared.concurrency import cancel_and_wait
from tests.node.running import RunningNode, wait_until_ready
from tests.scenarios.mesh import wait_until
from tests.support.live_view import render_lines
from tests.tui.shapes import make_cluster, make_health, make_node, make_snapshot, make_task
from tui.draw.header import MeshTab
from tui.model.snapshot import Snapshot
from tui.model.ui import Page, UiState
from tui.watcher import MeshWatcher

LOAD = {"cpu": 0.5, "running": 2, "disk_free": 3 * 2**29, "disk_total": 2**36, "failed_jobs": 7}
NODES = [make_node(f"worker-{number}", load=LOAD, reason="a long reason " * 20) for number in range(3)]
TASK = make_task(
    "orders-to-warehouse",
    hosts=["worker-1", "worker-2"],
    source=TaskEndpoint(plugin="sql", system="PostgreSQL", place="shop"),
    sinks=[TaskEndpoint(plugin="parquet", system="Parquet", place="lake")],
    next_run_at="2026-01-01T06:00:00Z",
    recent_runs=[RecentRun("failed", "2025-12-31T20:00:00Z", 0), RecentRun("succeeded", "2025-12-31T23:55:00Z", 9)],
    avoided_hosts=[
        AvoidedHost(
            host="worker-0",
            node="id-worker-0",
            error="no route",
            fault=Fault(),
            failed_at="",
            succeeded_on=["worker-1"],
        )
    ],
)
SNAPSHOT = make_snapshot(
    cluster=make_cluster(
        nodes=NODES,
        health=make_health([f"warning {number} " * 20 for number in range(6)]),
        hints=[Concern(id="other", what="another mesh", remedy="join it")] * 3,
    ),
    tasks=(TASK,),
)


def render_words(snapshot: Snapshot, ui: UiState, *, width: int = 80, tabs: int = 0) -> str:
    lines = render_lines(snapshot, ui, width=width, height=24, several=[MeshTab(1, "mesh", snapshot)] * tabs)
    assert len(lines) <= 24
    return " ".join(" ".join(lines).split())


@pytest.mark.parametrize("width", [80, 100, 120, 150, 170, 220])
def test_a_task_shows_its_host_and_runs_at_every_width(width: int) -> None:
    words = render_words(SNAPSHOT, UiState(), width=width)
    assert "2 nodes" in words
    assert "avoids worker-0: no route" in render_words(SNAPSHOT, UiState(screen="tasks"), width=width)

    words = render_words(replace(SNAPSHOT, task=TASK), UiState(screen="task", ref=TASK.id), width=width)
    assert "on worker-1, worker-2" in words
    assert "✗▪ last 5 min ago next run in 6 h" in words
    assert "avoids worker-0: no route" in words


@pytest.mark.parametrize("ui", [UiState(), UiState(focus="members")])
def test_warnings_and_notes_hide_none_of_three_nodes(ui: UiState) -> None:
    words = render_words(SNAPSHOT, ui, tabs=2)
    assert len(re.findall(r"worker-\d alive [^■]*50% 1.5 GB 1,365 2 ", words)) == 3
    assert render_words(SNAPSHOT, ui, width=100, tabs=2).count("50% 1.5 GB 1,365 2 7 ") == 3
    assert "+8 in :warnings" in words


def test_a_view_has_the_warnings_that_the_header_omits() -> None:
    assert "warning 5" in render_words(SNAPSHOT, UiState(page=Page("warnings"), cursor=5))


def test_a_node_shows_the_tasks_that_avoid_it() -> None:
    words = render_words(SNAPSHOT, UiState(screen="node", ref="id-worker-0"))
    assert "1.5 GB free of 64 GB" in words
    assert "7 in the last hour; orders-to-warehouse: no route" in words


@pytest.mark.slow
@pytest.mark.core
async def test_a_real_mesh_names_the_host_of_each_run_and_error(tmp_path: Path) -> None:
    small = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
    on_oslo = {**small, "placement": {"nodes": ["oslo"]}}
    scheduled = {**on_oslo, "schedule": "0 6 29 2 *"}
    specs: dict[str, Mapping[str, object]] = {
        "small": small,
        "good": scheduled,
        "bad": {**scheduled, "source": {"plugin": "csv", "path": "gone.csv"}, "retry": {"attempts": 1}},
        "busy": {**on_oslo, "source": {"plugin": "bench", "records": 10**6}, "limits": {"rate": 10}},
    }
    with (
        closing(RunningNode(tmp_path, "berlin")) as berlin,
        closing(RunningNode(tmp_path, "oslo", join=berlin.token)) as oslo,
    ):
        await wait_until_ready(berlin.app, oslo.app)
        async with AsyncClient(oslo.url) as submitter, AsyncClient(berlin.url) as client:
            watcher = MeshWatcher(client, lambda: 100.0)

            async def wait_for_screen(ui: UiState, *patterns: str) -> None:
                async def is_shown() -> bool:
                    await watcher.refresh_snapshot(ui, rows=24)
                    words = render_words(watcher.snapshot, ui)
                    return all(re.search(pattern, words) for pattern in patterns)

                await wait_until(is_shown, f"the screen shows {patterns}")

            ids = {name: (await submitter.submit_task({**spec, "name": name})).id for name, spec in specs.items()}
            for name in ("good", "bad"):
                await client.control_task(name, "run")

            await wait_for_screen(
                UiState(),
                r"small . succeeded wrote [\d,]+ rows? ■ (berlin|oslo)",
                r"good . healthy next run in \S+ \w+[^■]*■ oslo",
                r"bad . failing on oslo: ",
                r"busy . running [^■]*■ oslo",
                r"berlin alive [^■]*B [^■]* 0 [\d.]+ ■",
                r"oslo alive [^■]*B [^■]* 1 [\d.]+ ",
            )
            assert {node.load["disk_total"] for node in watcher.snapshot.nodes} == {shutil.disk_usage(tmp_path).total}
            await wait_for_screen(UiState(screen="task", ref=ids["good"]), "on oslo", r"▪ last \S+ s ago next run in")
            await wait_for_screen(UiState(screen="task", ref=ids["bad"]), "on oslo: ", r"✗ last \S+ s ago next run in")
            for page in ("runs", "failures", "errors", "why"):
                await wait_for_screen(UiState(page=Page(page, ids["bad"])), "on oslo: ")
            await check_that_events_name_the_host(watcher)


async def check_that_events_name_the_host(watcher: MeshWatcher) -> None:
    async def has_event() -> bool:
        """Check for a repeated failure, because the first entry comes from the last run and not from an event."""
        if (await watcher.client.get_task("bad")).state == "scheduled":  # the stream may have begun after the last run
            await watcher.client.control_task("bad", "run")
        return any(entry.text.startswith("bad failed on oslo (") for entry in watcher.snapshot.events.entries)

    following = asyncio.create_task(watcher.follow_events())
    try:
        await wait_until(has_event, "an event names the host", every=0.3)
    finally:
        await cancel_and_wait(following)
