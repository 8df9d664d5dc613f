"""Two regions of real nodes are cut apart, and change the same things."""

from pathlib import Path

import pytest

from tests.scenarios.opposing_changes import OpposingChanges
from tests.scenarios.rights import needs_networks
from tests.support.regions import RegionMesh

pytestmark = [pytest.mark.processes, pytest.mark.root, pytest.mark.core, needs_networks]


async def test_withdrawals_stay_and_all_nodes_list_what_has_lost(tmp_path: Path) -> None:
    async with RegionMesh(tmp_path, {"e1": "eu", "u1": "us"}) as mesh:
        eu, us = mesh.nodes
        changes = OpposingChanges(eu, us)
        await changes.prepare()

        mesh.isolate_region("eu")
        for node in mesh.nodes:
            await mesh.wait_for_view(node, [node])
        await changes.make_changes()
        await us.kill()  # so all that it knows of its changes must come from its disk
        mesh.net.heal()
        await mesh.start_node(us)

        await changes.check_merge(mesh.nodes)
