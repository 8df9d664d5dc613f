"""The features that version 3.1.0 would misread, as commands for a mesh of two nodes."""

import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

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


@contextlib.asynccontextmanager
async def serve_numbered_pages(*, rows: int, page_size: int) -> AsyncIterator[str]:
    """Yield the URL of an API whose pages do not mention the next one."""

    async def list_items(request: web.Request) -> web.Response:
        end = int(request.query.get("page", 1)) * page_size
        return web.json_response([{"id": number} for number in range(rows)[end - page_size : end]])

    app = web.Application()
    app.router.add_get("/items", list_items)
    async with TestServer(app, host="127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.port}/items"


def build_differing_tasks(prefix: str, api: str, shop: str, sink: str, *, pinned_to: Node) -> list[dict[str, Any]]:
    """Build the tasks that version 3.1.0 accepts, but runs differently. `api`, `shop` and `sink` are URLs."""
    pages = {
        "name": f"{prefix}-pages",
        "source": {"plugin": "http", "url": api},
        "sink": {"plugin": "sql", "url": sink, "table": f"{prefix}_pages"},
    }
    orders = {
        "name": f"{prefix}-orders",
        "mode": "incremental",
        "incremental": {"field": "version"},
        "source": {"plugin": "sql", "url": shop, "table": "orders"},
        "sink": {"plugin": "sql", "url": sink, "table": f"{prefix}_orders", "key": ["id"], "on_delete": "delete"},
    }
    return [{**spec, "placement": {"nodes": [pinned_to.name]}} for spec in (pages, orders)]
