"""How soon each view is ready in a mesh of three with a million finished tasks: `make bench ONLY=page`."""

import asyncio
import tempfile
import time
from pathlib import Path
from statistics import median

from msgspec.json import encode

from collect_node import AsyncClient
from tests.page.browser import BrowserTab, launch_chromium, new_tab
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_until
from tests.support.page_tasks import RARE_SCHEDULE, make_spec, run_task, write_csv

TASKS, BATCH = 1_000_000, 20_000
LINE = encode({"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}) + b"\n"
VIEWS = {"": "Differ from source", "tasks": "Next page", "mesh": "Drain", "alerts": "Receivers"}


async def main(folder: Path) -> None:
    async with Mesh(folder, place=lambda _: LAN_SETUP) as mesh, mesh.nodes[0].open_client() as client:

        async def have_all_ended() -> bool:
            return (await client.get_cluster()).tasks.get("succeeded") == TASKS

        for _ in range(TASKS // BATCH):
            await client.submit_bulk(LINE * BATCH)
        await wait_until(have_all_ended, "all tasks have ended", 600, 1)
        async with launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(mesh.nodes[0].url, client)
            for view, text in VIEWS.items():
                seconds = []
                for _ in range(5):
                    await tab.page.goto("about:blank")
                    began = time.monotonic()
                    await tab.page.goto(f"{mesh.nodes[0].url}/#/{view}")
                    await tab.page.get_by_text(text).first.wait_for()
                    seconds.append(time.monotonic() - began)
                print(f"#/{view:8} median {median(seconds):.2f} s, best {min(seconds):.2f} s")
            await time_one_failure(tab, client, mesh.root)


async def time_one_failure(tab: BrowserTab, client: AsyncClient, root: Path) -> None:
    """One failing task among all the others must take the green away, and the page must name it."""
    await tab.visit("#/")
    await tab.page.locator(".health[data-state=good]").wait_for()
    write_csv(root / "needle.csv", 1)
    await client.submit_task(make_spec("needle", "needle.csv", **RARE_SCHEDULE))
    (root / "needle.csv").unlink()
    await run_task(client, "needle")
    began = time.monotonic()
    for what, selector in (("turns the header red", ".health[data-state=failed]"), ("is named", ".problem a.name")):
        await tab.page.locator(selector).first.wait_for()
        print(f"one failing task {what} after {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        asyncio.run(main(Path(made)))
