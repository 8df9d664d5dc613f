"""A task on a node continues a sink whose identity has no name or no provenance, as version 3.1.0 has stored it."""

import pytest

from collect_node import Unconfirmed
from tests.integration.deleting_tasks import read_numbers, submit_task
from tests.integration.one_row_shop import TABLE, Shop, shop
from tests.integration.repeated_runs import Job, job, node, root, run_sqlite
from tests.plugins.databases import query_sqlite
from tests.scenarios.mesh import wait_for_end

__all__ = ["job", "node", "root", "shop"]
pytestmark = pytest.mark.slow


@pytest.mark.processes
async def test_the_refusal_of_a_sink_has_the_name_that_the_mesh_knows(shop: Shop) -> None:
    assert await shop.submit("old", TABLE | {"mode": "append"}) == ""
    assert await shop.submit("new", TABLE | {"mode": "append"}) == ""
    as_in_3_1 = "UPDATE _collect_identities SET identity = json_remove(identity, '$.name')"
    query_sqlite(shop.mesh.root / "out.db", as_in_3_1)

    task = await shop.client.get_task("new")
    await shop.client.replace_task("new", task.spec | {"sink": TABLE | {"mode": "replace"}}, yes=True)
    await wait_for_end(shop.mesh.nodes[0], task.id)
    assert "belongs to task old;" in await shop.run("new", yes=True)


async def test_the_history_of_an_older_version_needs_a_confirmed_reload(job: Job, postgresql: str) -> None:
    shop = await submit_task(job, postgresql, 3)
    forget = "UPDATE _collect_identities SET identity = json_remove(identity, '$.provenance')"
    run_sqlite(job.root / f"{job.name}.db", forget)
    shop.run("DELETE FROM t WHERE n = 1")
    held = await job.run()
    assert (held.state, "may be a history" in str(held.error)) == ("partial", True)
    with pytest.raises(Unconfirmed):
        await job.run(reload=True)
    assert read_numbers(job) == [1, 2, 3]

    await job.client.control_task(job.name, "run", {"reload": True}, yes=True)
    assert not (await job.run(queue=True)).warnings
    assert read_numbers(job) == [2, 3]
