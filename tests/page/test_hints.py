"""The page shows a node's hints, and a node whose page was only read can still follow them."""

from contextlib import closing
from pathlib import Path

from collect_node import AsyncClient
from node.mesh.membership.hints import ALONE_HINT
from node.mesh.membership.unused import list_uses
from tests.node.running import RunningNode, wait_until_ready
from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab


@NEEDS_BROWSER
async def test_reading_the_hints_leaves_a_node_unused(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path)) as node:
        await wait_until_ready(node.app)
        node.app.host.hints.append(ALONE_HINT)
        async with AsyncClient([node.url]) as client, launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(node.url, client)
            await tab.wait_for_text("--seed HOST")
            await tab.visit("#/mesh")
            await tab.wait_for_text("The nodes share all work")
            await tab.wait_for_text("--seed HOST")
            assert tab.complaints == []
    assert list_uses(node.app.config.node.data_dir) == []
