"""The Python examples of docs/developing.md work in a node."""

import textwrap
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
    exec(f"{check}\n    def metrics(self):\n{textwrap.indent(metric, ' ' * 8)}", names)
    with closing(RunningNode(tmp_path, services=(*SERVICES, names["SmallSubmits"]))) as node:
        node.run(ready(node.app))
        async with Client([node.url]) as client:
            with pytest.raises(ProblemError, match="1000 tasks at once"):
                await client.submit_batch(
                    b'{"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}\n' * 1001
                )
        assert "collect_open_files 7" in _metrics(node)


def _metrics(node: RunningNode) -> str:
    with urlopen(Request(f"{node.url}/metrics", headers=node.headers)) as answer:
        return str(answer.read().decode())
