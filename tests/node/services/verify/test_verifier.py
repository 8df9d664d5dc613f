"""What a verification says about a node that answers only some of its questions."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import Client
from collect_node.schema.tasks import Finding, VerifySummary
from gossip.identity import NodeId
from node.cli.app import run
from node.execution.roots import FolderRoots
from node.problems import refuse
from node.services.verify.verifier import Verifier
from plugins.registry import Registry
from tests.node.core.harness import member
from tests.node.running import RunningNode, over
from tests.node.runtime.alone import LoneNode
from tests.node.transport.kit import until
from tests.node.wire import Wire

A, B = NodeId("a"), NodeId("b")


async def busy(_call: object) -> Any:
    raise refuse(503, "busy", "node b is busy")


async def verified(folder: Path, *refused: str) -> tuple[list[Finding], VerifySummary]:
    """Verify two nodes with the same data. Node b refuses these operations."""
    wire = Wire()
    node = LoneNode(folder, wire=wire)
    node.start()
    node.core.members({one: member(one) for one in (A, B)}, 1.0, 1)
    verifier = Verifier(node.core, node.driver, Registry(), FolderRoots({}))
    node.driver.rpc.serve(verifier.calls)
    wire.join(B, {**verifier.calls, **{name: verifier.calls[name]._replace(answer=busy) for name in refused}})
    lines = [line async for line in verifier.run(repair=False, deep=False)]
    await node.driver.close()
    assert lines[-1].summary is not None
    return [line.finding for line in lines if line.finding], lines[-1].summary


async def test_two_equal_nodes_have_no_findings(tmp_path: Path) -> None:
    findings, summary = await verified(tmp_path)
    assert findings == []
    assert summary.nodes == 2


@pytest.mark.parametrize("operation", ["verify-slots", "verify-batches"])
async def test_a_node_that_refuses_a_comparison_is_unchecked(tmp_path: Path, operation: str) -> None:
    (finding,), summary = await verified(tmp_path, operation)
    assert (finding.kind, finding.node, summary.unchecked, summary.differences) == ("unchecked", "b", 1, 0)
    assert "was not compared in " in finding.what
    assert finding.what.endswith("it could not be asked: node b is busy")


async def test_sinks_and_nodes_that_were_not_checked_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def verify() -> tuple[int, str]:
        return await asyncio.to_thread(run, ["verify", "--deep", "--url", node.url]), capsys.readouterr().out

    source = {"plugin": "bench", "records": 3}
    with closing(RunningNode(tmp_path, "one")) as node:
        async with Client([node.url]) as client:
            for name in "abcdefg":
                sink = {"plugin": "sqlite", "path": f"{name}.db", "table": "rows"}
                await over(client, (await client.submit_task({"name": name, "source": source, "sink": sink})).id)
        code, out = await verify()
        assert (code, "all sound" in out) == (3, False)
        assert "sqlite sinks were not checked: a, b, c, d, e and 2 more" in out

        with closing(RunningNode(tmp_path, "two", join=node.token)) as other:
            node.run(until(lambda: other.app.me in node.app.core.leases.maps.members, "two votes"))
        node.run(until(lambda: other.app.me not in node.app.core.ownership.live(), "two is gone"))
        assert "node two is down or cannot be reached" in (await verify())[1]
