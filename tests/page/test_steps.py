"""How the page shows and edits a task of steps alone."""

from pathlib import Path

import pytest

from collect_node.schema.connections import ConnectionSpec
from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.scenarios.mesh import Mesh, wait_for_end

pytestmark = [pytest.mark.slow, NEEDS_BROWSER]


async def test_the_views_name_the_steps_instead_of_a_source(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh, mesh.nodes[0].open_client() as client:
        await client.add_connection("dwh", ConnectionSpec(url="sqlite:dwh.db", allow_sql=True))
        await client.run({"name": "models", "schedule": "manual", "steps": [{"connection": "dwh", "sql": "ANALYZE"}]})

        async with launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(mesh.nodes[0].url, client)
            for view in ("tasks", "tasks/models", "tasks/models/runs", "tasks/models/log", "tasks/models/definition"):
                await tab.visit(f"#/{view}")
                await tab.wait_for_text("SQL on dwh")
                await tab.wait_for_text("Manual")
                assert "0 rows" not in await tab.read_text()
            for view in ("", "tables", "connections/dwh"):
                await tab.visit(f"#/{view}")
            await tab.wait_for_text("models")

            await tab.visit("#/tasks/models/edit")
            await tab.click("Review the change")
            await tab.wait_for_text("already has this definition")
            assert tab.complaints == []


async def test_the_output_of_a_failed_step_keeps_its_lines(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, ["a"])
    mesh.config.write_text(f'{mesh.config.read_text()}[exec.programs]\nsh = ["sh", "-c"]\n')
    step = {"program": "sh", "args": ["echo 'one `model'; echo 'a | b'; exit 1"]}
    async with mesh, mesh.nodes[0].open_client() as client:
        task = await client.submit_task({"name": "models", "steps": [step], "retry": {"attempts": 1}})
        await wait_for_end(mesh.nodes[0], task.id)

        async with launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(mesh.nodes[0].url, client)
            for view in ("tasks/models", ""):
                await tab.visit(f"#/{view}")
                assert await tab.page.locator("samp").first.inner_text() == "one `model\na ¦ b"
            assert tab.complaints == []
