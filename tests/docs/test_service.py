"""The Python examples of the guides work in a node."""

import textwrap
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.request import Request, urlopen

import pytest
from msgspec import Struct
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from node import service
from node.api.request import PageSize
from node.api.route import get
from node.base.problems import build_refusal
from node.execution.host.shared_rate import TenantResources
from node.services.catalog import SERVICES
from tests.docs.blocks import read_blocks
from tests.node.running import RunningNode, wait_until_ready
from tests.tools.reference import ROOT

pytestmark = pytest.mark.costly


class Note(Struct):
    topic: str
    expired: bool


async def test_the_route_metric_check_and_permit_examples_work_in_a_node(tmp_path: Path) -> None:
    route, metric, check = read_blocks(ROOT / "docs" / "internals" / "extending.md", "python")
    names: dict[str, Any] = {**vars(service), "Sequence": Sequence, "build_refusal": build_refusal, "count": 7}
    names |= {"get": get, "PageSize": PageSize, "Note": Note}
    exec(
        f"def metrics():\n    {metric}\n{check}\n    async def collect_metrics(self):\n        return metrics()",
        names,
    )
    exec(route, names)
    notes = [Note("a", expired=False), Note("a", expired=True), Note("b", expired=False)]
    names["SmallTasks"] = type("Notes", (names["SmallTasks"],), {"list_notes": names["list_notes"], "notes": notes})
    with closing(RunningNode(tmp_path, services=(*SERVICES, names["SmallTasks"]))) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client:
            source = {"plugin": "http", "url": "https://example.org/" + "long" * 250}
            with pytest.raises(ProblemError, match="may have 1000 bytes"):
                await client.submit_task({"source": source, "sink": {"plugin": "discard"}})
            assert await client.request("GET", "/v1/notes/a", list[Note]) == notes[:1]
            await client.request("PUT", "/v1/config/concurrency.geocoder", dict, body=encode({"value": {"max": 1}}))
        assert "collect_open_files 7" in _fetch_metrics(node)
        assert node.run(_count_used_permits(node)) == [1]


async def _count_used_permits(node: RunningNode) -> list[int]:
    """While the example of docs/develop/permits.md asks its target."""
    resources = TenantResources(node.app.driver.rpc.call_local, "default")
    used: list[int] = []

    async def look_up(_: str) -> SimpleNamespace:
        used.extend(use["used"] for use in await resources.status() if use["name"] == "geocoder")
        return SimpleNamespace(status=200)

    (code,) = read_blocks(ROOT / "docs" / "develop" / "permits.md", "python")
    names: dict[str, Any] = {"look_up": look_up, "address": "Rome"}
    exec(f"async def plugin(context):\n{textwrap.indent(code, '    ')}", names)
    await names["plugin"](SimpleNamespace(resources=resources, clock=time.time))
    return used


def _fetch_metrics(node: RunningNode) -> str:
    with urlopen(Request(f"{node.url}/metrics", headers=node.headers)) as answer:
        return str(answer.read().decode())
