"""A task after a batch starts once, and never early, while nodes die."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import Encoder

from tests.scenarios.mesh import Mesh, fetch_task, submit_task, wait_for_end, wait_until

pytestmark = pytest.mark.processes
PAGES = 12


class Site:
    """Answers a page when `gate` is open. `callbacks`: for each one, the number of pages answered before it."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.answered: set[str] = set()
        self.callbacks: list[int] = []

    async def answer_request(self, request: web.BaseRequest) -> web.Response:
        if request.path == "/callback":
            self.callbacks.append(len(self.answered))
        else:
            await self.gate.wait()
            if request.transport is not None:  # or else its node has died
                self.answered.add(request.path)
        return web.json_response({"id": 1})


async def test_it_starts_once_and_never_early_while_nodes_are_down(tmp_path: Path) -> None:
    site = Site()
    mesh = Mesh(tmp_path)
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.1"]\n')
    async with RawTestServer(site.answer_request) as server, mesh:

        def fetch(path: str) -> dict[str, object]:
            source = {"plugin": "http", "url": str(server.make_url(path)), "timeout": 600}
            return {"source": source, "sink": {"plugin": "discard"}}

        async with mesh.nodes[0].open_client() as client:
            for page in range(PAGES - 1):  # one submit each, so that all nodes steward some
                await client.submit_bulk(Encoder().encode_lines([fetch(f"/{page}")]), batch="pages", durability=2)
        callback = await submit_task(mesh.nodes[0], fetch("/callback") | {"after_batch": "pages"}, durability=2)
        steward = mesh.get_node(callback.steward or "")
        second, third = (node for node in mesh.nodes if node is not steward)

        async def has_reason(text: str) -> bool:
            return text in ((await fetch_task(steward, callback.id)).reason or "")

        await wait_until(lambda: has_reason(f"pages to end: 0 of {PAGES - 1} tasks"), "it waits for the batch")

        # The steward of the callback never hears of the last page, which only the two others store.
        await steward.kill()
        await mesh.wait_until_ready([second, third])
        await submit_task(second, fetch("/last") | {"batch": "pages"}, durability=2)
        await second.kill()
        await third.kill()
        site.gate.set()
        await steward.start()

        async def has_finished_its_pages() -> bool:
            async with steward.open_client() as client:
                return (await client.get_batch("pages")).tasks == {"succeeded": PAGES - 1}

        await wait_until(has_finished_its_pages, "all pages that the lone node knows have ended")
        await wait_until(lambda: has_reason("end: a part of the mesh has not answered"), "it waits for the others")
        assert site.callbacks == []

        await second.start()
        assert (await wait_for_end(steward, callback.id)).state == "succeeded"
        assert site.callbacks == [PAGES]

        # Neither a node that returns without knowing of the run, nor an addition to the batch, starts another one.
        await third.start()
        await mesh.wait_until_ready()
        await submit_task(third, fetch("/later") | {"batch": "pages"})
        next_step = await submit_task(third, fetch("/next") | {"after_batch": "pages"})
        await wait_for_end(third, next_step.id)
        assert site.callbacks == [PAGES]
