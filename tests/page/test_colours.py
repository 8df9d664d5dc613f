"""The colours of the nodes on the page."""

from pathlib import Path

import pytest

from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.support.live_batches import open_shop

CHOOSE_COLORS = "async (nodes) => (await import('/page/nodes.js')).chooseColors(nodes, ['asia', 'eu', 'us'])"


@NEEDS_BROWSER
@pytest.mark.costly
async def test_a_node_has_its_own_colour_and_above_six_nodes_that_of_its_region(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop, launch_chromium() as browser, new_tab(browser) as tab:
        await tab.sign_in(shop.url, shop.client)
        few = [{"region": "us", "colour": colour} for colour in (4, 0, None, 1, 5, 3)]
        assert await tab.page.evaluate(CHOOSE_COLORS, few) == ["s4", "s0", "s2", "s1", "s5", "s3"]
        many = [*few, {"region": "eu", "colour": 2}]
        assert await tab.page.evaluate(CHOOSE_COLORS, many) == [*["s2"] * 6, "s1"]
