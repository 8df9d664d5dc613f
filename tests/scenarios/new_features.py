"""The features that version 3.1.0 would misread, as commands for a mesh of two nodes."""

import json
from pathlib import Path
from typing import Any

from tests.scenarios.continuity import EventsApi, TargetsTask, run_task
from tests.scenarios.mesh import Node

PREVIOUS_VERSION = "3.1.0"
LOAD = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}


def write_task(name: str, spec: dict[str, Any]) -> str:
    Path(f"{name}.json").write_text(json.dumps({"name": name, **spec}))
    return f"{name}.json"


def write_function() -> str:
    Path("functions.py").write_text("def keep(row):\n    return row\n")
    return "functions.py:keep"


async def prepare_new_features(first: Node, second: Node, api: EventsApi, targets: TargetsTask) -> list[str]:
    """Write task files into the current folder, and return the arguments of one `collect` for each feature.

    The nodes must accept code, and have the connection `dwh` and each its own root `own`.
    """
    local = LOAD | {"name": "moved", "sink": {"plugin": "jsonl", "path": "own:moved"}}
    await run_task(first, local | {"placement": {"nodes": [first.name]}})

    specs: dict[str, dict[str, Any]] = {
        "code": LOAD | {"transform": [{"plugin": "python", "function": write_function()}]},
        "steps": {"steps": [{"connection": "dwh", "sql": "ANALYZE"}]},
        "project": LOAD | {"project": "shop"},
        "dismiss": LOAD | {"expect": {"dismiss": "rejected"}},
        "endpoints": {
            "source": {"plugin": "http", "url": api.url.removesuffix("/events")},
            "streams": {"listed": {"source": {"url": "/events"}}},
            "sink": {"plugin": "sql", "url": api.sink.url, "table": "{stream}"},
        },
    }
    moved = local | {"placement": {"nodes": [second.name]}}
    return [
        *(f"submit {write_task(name, spec)} --wait --yes" for name, spec in specs.items()),
        f"submit {write_task('manual', LOAD | {'schedule': 'manual'})}",
        f"task apply {write_task('moved', moved)} --yes",
        f"run targets --target {targets.first_target} --reload --wait --yes",
    ]
