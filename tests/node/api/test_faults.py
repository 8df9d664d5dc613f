"""An error reaches the API as a value, and a site decides by that value what the main mesh learns."""

import shutil
from collections.abc import Iterator
from contextlib import closing

import aiohttp
import msgspec
import pytest

from collect_node import AsyncClient
from collect_node._plugin.faults import FULL_REFRESH, Fault
from collect_node._plugin.remedies import Rerun
from collect_node.client.errors import CopyFailed
from collect_node.plugin import Permanent, TableError
from collect_node.schema.copy import CopyFailure, CopyResult
from node.features.sites.uplink.reports import redact_error
from plugins.changes.stops import TableStops
from tests.node.running import RunningNode, wait_for_task, wait_until_ready


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node of their own, because other tests list all failures and all damaged sinks of the shared one."""
    with closing(RunningNode(tmp_path_factory.mktemp("node"))) as own_node:
        own_node.run(wait_until_ready(own_node.app))
        yield own_node


@pytest.mark.costly
async def test_a_failed_run_names_its_side_and_its_remedies(client: AsyncClient, node: RunningNode) -> None:
    (node.root / "faults.jsonl").write_text('{"n": 1}\n')
    source, sink = {"plugin": "jsonl", "path": "faults.jsonl"}, {"plugin": "jsonl", "path": "faults"}
    spec = {"name": "faults", "source": source, "sink": sink, "mode": "incremental", "incremental": {"field": "n"}}
    await wait_for_task(client, (await client.submit_task(spec)).id)
    shutil.rmtree(node.root / "faults")
    await client.submit_task(spec)
    task = await wait_for_task(client, "faults")
    fault = Fault(code="sink-behind", side="sink", plugin="jsonl", remedies=(FULL_REFRESH, "accept-sink"), host="first")
    assert task.run is not None
    assert task.last_fault == task.run.fault == (await client.list_errors("faults"))[0].fault == fault
    assert "run `collect run faults --full-refresh`" in str(task.last_error)


@pytest.mark.costly
async def test_a_missing_column_leaves_a_site_without_the_other_names(client: AsyncClient, node: RunningNode) -> None:
    (node.root / "cards.csv").write_text("private\n1\n")
    spec = {"source": {"plugin": "csv", "path": "cards.csv"}, "sink": {"plugin": "jsonl", "path": "cards"}}
    task = await client.submit_task(spec | {"transform": [{"plugin": "fields", "drop": ["card"]}]})
    task = await wait_for_task(client, task.id)
    assert "private" in str(task.last_error)
    text = redact_error(task, "field", str(task.last_error), task.last_fault)
    assert "there is no column card" in text
    assert "private" not in text + msgspec.json.encode(task.last_fault).decode()


@pytest.mark.costly
async def test_a_value_that_reads_like_a_remedy_is_not_one(client: AsyncClient, node: RunningNode) -> None:
    (node.root / "numbers.csv").write_text("n\n1\n")
    spec = {"source": {"plugin": "csv", "path": "numbers.csv"}, "sink": {"plugin": "jsonl", "path": "numbers"}}
    task = await wait_for_task(client, (await client.submit_task(spec)).id)
    error = Permanent("'changes may be lost --full-refresh' is not a number", code="value")
    text = redact_error(task, error.code, str(error), error.to_fault())
    assert text.startswith("a value cannot be read or converted; the message may quote rows")


def test_a_stopped_table_gets_its_own_refresh_and_keeps_no_secret() -> None:
    stops = TableStops(retries=True)
    error = TableError("a b", "hunter22 is gone", remedy=Rerun(task="shop"), fault=Fault(column="hunter22"))
    stops.add_fault(error, mask=lambda text: text.replace("hunter22", "***"))
    assert (stop := stops.get_fault("a b")) is not None
    assert (stop.reason, stop.waits) == ("*** is gone; run `collect run shop --full-refresh --stream 'a b'`", True)
    assert "hunter22" not in repr(stop)


@pytest.mark.costly
async def test_a_semicolon_in_a_name_does_not_begin_the_remedy(client: AsyncClient, node: RunningNode) -> None:
    (node.root / "odd.csv").write_text("n\n1\n")
    spec = {"name": "odd", "source": {"plugin": "csv", "path": "odd.csv"}, "sink": {"plugin": "jsonl", "path": "odd"}}
    result = await client.run(spec | {"transform": [{"plugin": "fields", "drop": ["a; odd name"]}]}, check=False)
    assert "a; odd name" in str(result.error)
    assert result.remedy
    assert not result.remedy.startswith("odd name")
    task = await client.get_task("odd")
    failure = CopyFailure(code="failed", message=str(task.last_error), fault=task.last_fault)
    assert CopyFailed(CopyResult(state="failed", error=failure)).remedy == result.remedy


async def test_a_reason_has_a_code(client: AsyncClient, node: RunningNode) -> None:
    spec = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "placement": {"labels": {"zone": "none"}}}
    task = await client.get_task((await client.submit_task(spec)).id)
    assert task.reason_code == "no-node"
    for ref, status in ((task.id, 204), ("missing", 404)):
        async with aiohttp.request("GET", f"{node.url}/v1/tasks/{ref}/diff?optional=true", headers=node.headers) as got:
            assert got.status == status
