"""The time zone of a task's table, while a mesh is upgraded and afterwards."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from collect_node import AsyncClient, ProblemError
from node.cli.app import run_command as collect
from node.terminal.failures import OK
from tests.node.copy.test_servers import create_database, run_psql
from tests.node.copy.test_time_zones import LOCAL_ORDERS, LOCAL_TIMES, ORDERS, SHANGHAI, create_zoned_database
from tests.node.running import RunningNode, wait_for_task, wait_until_ready

pytestmark = [pytest.mark.slow, pytest.mark.processes]


async def test_a_table_that_was_begun_in_a_mixed_mesh_keeps_utc(
    postgresql: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = create_zoned_database(postgresql, SHANGHAI, ORDERS)
    copy = create_database(postgresql, LOCAL_ORDERS)
    spec = {
        "name": "orders",
        "mode": "incremental",
        "incremental": {"field": "id"},
        "source": {"plugin": "sql", "url": shop, "table": "orders"},
        "sink": {"plugin": "sql", "url": copy, "table": "orders"},
    }

    with contextlib.closing(RunningNode(tmp_path, settings={"network.allow": "127.0.0.1"})) as node:
        node.run(wait_until_ready(node.app))
        outdated = ["old"]
        monkeypatch.setattr(node.app.health, "_list_outdated_nodes", lambda _: outdated)
        node.app.core.scheduler.outdated_nodes = outdated

        async with AsyncClient([node.url]) as client:
            with pytest.raises(ProblemError, match="upgrade old"):
                await client.submit_task({**spec, "data_timezone": SHANGHAI})
            await client.submit_task(spec)
            first = await wait_for_task(client, "orders")

            outdated.clear()
            run_psql(shop, "INSERT INTO orders VALUES (401, now())")
            assert await asyncio.to_thread(collect, ["run", "orders", "--url", node.url]) == OK
            second = await wait_for_task(client, "orders")

    assert run_psql(copy, LOCAL_TIMES) == run_psql(shop, f"SET TimeZone = UTC; {LOCAL_TIMES}")
    assert first.run is not None
    assert second.run is not None
    assert ["data_timezone" in text for text in first.run.warnings] == [True]
    assert not second.run.warnings
