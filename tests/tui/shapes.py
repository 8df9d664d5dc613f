"""Builds API responses for the tests of the live view."""

from typing import Any

from collect_node.schema.cluster import Concern, MeshHealth, MeshOverview, Node
from collect_node.schema.tasks import RecordCounts, Run, Shard, Task
from tui.model.events import Entry, EventLog
from tui.model.formats import parse_time
from tui.model.snapshot import Snapshot


def make_node(name: str, **overrides: Any) -> Node:
    base: dict[str, Any] = {
        "id": f"id-{name}",
        "name": name,
        "state": "alive",
        "region": "local",
        "zone": "",
        "addresses": {"http": "http://127.0.0.1:8700"},
        "load": {"cpu": 0.5, "rss": 64 * 2**20, "running": 2, "queued": 3, "records_per_s": 1500.0},
        "slots": 1365,
        "version": "0.1.0",
        "boot": 1,
        "plugins": {"csv": "1"},
    }
    return Node(**{**base, **overrides})


def make_cluster(**overrides: Any) -> MeshOverview:
    base: dict[str, Any] = {
        "id": "mesh",
        "node": "id-n1",
        "nodes": [make_node("n2", state="dead", ready=False), make_node("n1")],
        "slots": 4096,
        "tasks": {"running": 2, "failed": 1},
        "tasks_per_s": 10.0,
        "records_per_s": 120_000.0,
        "backlog": 600,
        "history": [0.0, 50.0, 100.0],
        "history_step": 5.0,
        "as_of": "2026-01-01T00:00:00Z",
    }
    return MeshOverview(**{**base, **overrides})


def make_health(warnings: list[str]) -> MeshHealth:
    """Return the health of a mesh whose services have these warnings."""
    concerns = [Concern(id=f"warning {number}", what=text) for number, text in enumerate(warnings)]
    return MeshHealth(state="impaired", summary="", concerns=concerns)


def make_task(key: str, state: str = "running", **overrides: Any) -> Task:
    run = Run(
        id="r1",
        state=state,
        progress=0.25,
        rate=1234.0,
        eta_s=75.0,
        records=RecordCounts(read=5000, written=4000, dead=3),
        shards={"running": 1},
    )
    base: dict[str, Any] = {
        "id": f"local-{key}",
        "name": key,
        "tenant": "default",
        "region": "local",
        "mode": "full",
        "priority": 5,
        "state": state,
        "reason": None,
        "revision": 1,
        "created_at": "2026-01-01T00:00:00Z",
        "updated_at": "2026-01-01T00:00:00Z",
        "next_run_at": None,
        "steward": "id-n1",
        "spec": {},
        "run": run,
        "as_of": "2026-01-01T00:00:00Z",
    }
    return Task(**{**base, **overrides})


def make_shard(key: str, state: str = "running", **overrides: Any) -> Shard:
    base: dict[str, Any] = {
        "id": key,
        "run": "r1",
        "state": state,
        "node": "id-n1",
        "token": [1, "id-n1", 1],
        "attempt": 1,
        "from_": 0,
        "to": 100,
        "position": 50,
        "records": RecordCounts(written=7),
        "error": None,
    }
    return Shard(**{**base, **overrides})


def make_snapshot(**overrides: Any) -> Snapshot:
    base: dict[str, Any] = {
        "cluster": make_cluster(),
        "tasks": (
            make_task("weather"),
            make_task("flights", "failed", reason="no such file"),
            make_task("planes", "paused"),
        ),
        "tasks_of": (None, None),
        "events": EventLog((Entry(parse_time("2026-01-01T00:00:00Z"), "good", "weather succeeded again."),)),
        "fetched": dict.fromkeys(("overview", "tasks", "batches", "limits", "details"), 100.0),
        "url": "http://127.0.0.1:8700",
    }
    return Snapshot(**{**base, **overrides})
