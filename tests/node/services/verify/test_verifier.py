"""What a verification says about a node that answers only some of its questions."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.tasks import Finding, VerifySummary
from gossip.identity import NodeId
from node.base.calls import find_handlers
from node.base.problems import build_refusal
from node.commands.cli.app import run_command
from node.execution.host.roots import FolderRoots
from node.services.verify.verifier import Verifier
from plugins.catalog.registry import Registry
from tests.node.core.harness import make_member
from tests.node.running import RunningNode, wait_for_task
from tests.node.runtime.alone import LoneNode
from tests.node.wire import FakeRpcNetwork
from tests.support.waiting import wait_until

A, B = NodeId("a"), NodeId("b")


async def refuse_as_busy(_call: object) -> Any:
    raise build_refusal(503, "busy", "node b is busy")


async def verify_two_nodes(folder: Path, *refused: str) -> tuple[list[Finding], VerifySummary]:
    """Verify two nodes with the same data. Node b refuses these operations."""
    wire = FakeRpcNetwork()
    node = LoneNode(folder, wire=wire)
    node.start()
    node.core.update_members({node_id: make_member(node_id) for node_id in (A, B)}, 1.0, 1)
    verifier = Verifier(node.core, node.driver, Registry(), FolderRoots({}))
    node.driver.rpc.register_operations(find_handlers(*verifier.parts))
    wire.add_node(
        B,
        {
            **find_handlers(*verifier.parts),
            **{name: find_handlers(*verifier.parts)[name]._replace(answer=refuse_as_busy) for name in refused},
        },
    )
    lines = [line async for line in verifier.run(repair=False, deep=False)]
    await node.driver.close()
    assert lines[-1].summary is not None
    return [line.finding for line in lines if line.finding], lines[-1].summary


async def test_two_equal_nodes_have_no_findings(tmp_path: Path) -> None:
    findings, summary = await verify_two_nodes(tmp_path)
    assert findings == []
    assert summary.nodes == 2


@pytest.mark.parametrize("operation", ["verify-slots", "verify-batches"])
async def test_a_node_that_refuses_a_comparison_is_unchecked(tmp_path: Path, operation: str) -> None:
    (finding,), summary = await verify_two_nodes(tmp_path, operation)
    assert (finding.kind, finding.node, summary.unchecked, summary.differences) == ("unchecked", "b", 1, 0)
    assert "was not compared in " in finding.what
    assert finding.what.endswith("it could not be asked: node b is busy")


@pytest.mark.costly
async def test_sinks_and_nodes_that_were_not_checked_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def verify() -> tuple[int, str]:
        return await asyncio.to_thread(
            run_command, ["cluster", "verify", "--deep", "--url", node.url]
        ), capsys.readouterr().out

    source = {"plugin": "bench", "records": 3}
    with closing(RunningNode(tmp_path, "one")) as node:
        async with AsyncClient([node.url]) as client:
            for name in "abcdefg":
                sink = {"plugin": "sqlite", "path": f"{name}.db", "table": "rows"}
                await wait_for_task(
                    client, (await client.submit_task({"name": name, "source": source, "sink": sink})).id
                )
        code, out = await verify()
        assert (code, "all sound" in out) == (3, False)
        assert "sqlite sinks were not checked: a, b, c, d, e and 2 more" in out

        with closing(RunningNode(tmp_path, "two", join=node.token)) as other:
            node.run(wait_until(lambda: other.app.me in node.app.core.leases.electorates.members, "two votes"))
        node.run(wait_until(lambda: other.app.me not in node.app.core.ownership.get_live_nodes(), "two is gone"))
        assert "node two is down or cannot be reached" in (await verify())[1]
