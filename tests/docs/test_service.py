"""The Python examples of docs/developing.md work in a node."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from node import service
from node.client.client import Client, ProblemError
from node.problems import refuse
from node.services import SERVICES
from tests.docs.blocks import blocks
from tests.node.running import RunningNode, ready
from tests.reference import ROOT


async def test_the_metric_and_the_check(tmp_path: Path) -> None:
    metric, check = blocks(ROOT / "docs" / "developing.md", "python")
    names: dict[str, Any] = {**vars(service), "Sequence": Sequence, "refuse": refuse, "count": 7}
    exec(f"def found():\n    {metric}\n{check}\n    async def metrics(self):\n        return found()", names)
    with closing(RunningNode(tmp_path, services=(*SERVICES, names["SmallTasks"]))) as node:
        node.run(ready(node.app))
        async with Client([node.url]) as client:
            source = {"plugin": "http", "url": "https://example.org/" + "long" * 250}
            with pytest.raises(ProblemError, match="may have 1000 bytes"):
                await client.submit({"source": source, "sink": {"plugin": "discard"}})
        assert "collect_open_files 7" in _metrics(node)


def _metrics(node: RunningNode) -> str:
    with urlopen(Request(f"{node.url}/metrics", headers=node.headers)) as answer:
        return str(answer.read().decode())
