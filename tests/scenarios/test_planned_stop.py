"""A node that is stopped or drained lets open requests and function calls end, so that none is made twice."""

import asyncio
import json
import random
import signal
import sys
from collections import Counter

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.scenarios.mesh import LAN_SETUP, Mesh, fetch_cluster, submit_task, wait_for_end, wait_until

pytestmark = pytest.mark.slow

FUNCTIONS = """
import time, urllib.request

def post(url):
    urllib.request.urlopen(url, b"").close()

def once(config):
    post(config["url"])
    yield {"id": 1}

def pages(config, state):
    while state.get("page", 0) < 40:
        state["page"] = state.get("page", 0) + 1
        post(f"{config['url']}{state['page']}")
        yield {"id": state["page"]}
        yield state
"""


class SlowApi:
    """Counts the POSTs to each path. It answers when `may_answer` is set, after up to `seconds`."""

    def __init__(self):
        self.posts = Counter()
        self.may_answer = asyncio.Event()
        self.seconds = 0.0
        self.url = ""

    async def answer(self, request):
        self.posts[request.path] += 1
        await self.may_answer.wait()
        await asyncio.sleep(random.Random(request.path).uniform(0, self.seconds))
        return web.json_response([{"id": 1}])

    async def wait_for_posts(self, count):
        async def has_posts():
            return self.posts.total() >= count

        await wait_until(has_posts, f"the server has {count} requests", 300)

    def build_task(self, number):
        source = {"plugin": "http", "method": "POST", "url": f"{self.url}/orders/{number}", "timeout": 100}
        return {"source": source, "sink": {"plugin": "discard"}, "retry": {"attempts": 1}}

    def list_repeated(self):
        return [path for path, count in self.posts.items() if count > 1]


@pytest.fixture
async def api():
    slow = SlowApi()
    app = web.Application()
    app.router.add_post("/{path:.*}", slow.answer)
    async with TestServer(app) as server:
        slow.url = str(server.make_url("")).rstrip("/")
        yield slow
        slow.may_answer.set()


def build_mesh(folder, names, settings=""):
    mesh = Mesh(folder, names, place=lambda _: LAN_SETUP)
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.0/8"]\n{settings}')
    return mesh


async def submit_posts(node, api, count):
    async with node.open_client() as client:
        for start in range(0, count, 100):  # each submission has a slot of its own
            tasks = map(api.build_task, range(start, min(count, start + 100)))
            await client.submit_bulk("\n".join(map(json.dumps, tasks)).encode(), batch="orders")


async def wait_for_successes(node, count):
    async def has_ended():
        async with node.open_client() as client:
            batch = await client.get_batch("orders")
        return batch if batch.state == "finished" else None

    assert (await wait_until(has_ended, "the batch has ended", 300, 0.5)).tasks == {"succeeded": count}


async def wait_until_stopping(node):
    async def has_said_so():
        return "leaving the mesh" in node.log.read_text()

    await wait_until(has_said_so, "the node is stopping")


@pytest.mark.core
async def test_open_calls_end_and_no_other_begins(tmp_path, api):
    (tmp_path / "work.py").write_text(FUNCTIONS)
    settings = '[resources]\nworkers = 1\nconcurrency = 40\n[exec]\nfunctions = ["work.py:once", "work.py:pages"]\n'
    async with build_mesh(tmp_path, "a", settings) as mesh:
        [node] = mesh.nodes
        functions = []
        for name in ("once", "pages"):
            source = {"plugin": "python", "function": f"work.py:{name}", "config": {"url": f"{api.url}/{name}"}}
            sink = {"plugin": "jsonl", "path": name}
            functions.append(await submit_task(node, {"source": source, "sink": sink}))
        await api.wait_for_posts(2)
        await submit_posts(node, api, 50)
        await api.wait_for_posts(2 + 16)  # the other tasks wait for a connection, or for a place

        node.send_signal(signal.SIGTERM)
        await wait_until_stopping(node)
        await asyncio.sleep(3)  # longer than a stop that cuts the calls off
        assert node.running
        api.may_answer.set()
        assert await node.wait_for_exit() == 0
        assert api.posts.total() == 2 + 16

        await node.start()
        await wait_for_successes(node, 50)
        for task in functions:
            assert (await wait_for_end(node, task.id)).state == "succeeded"
    assert (len(api.posts), api.list_repeated()) == (50 + 1 + 40, [])


@pytest.mark.core
async def test_a_step_and_the_requests_of_a_list_are_not_repeated(tmp_path, api):
    post = tmp_path / "post"
    post.write_text(f"#!{sys.executable}\nimport sys, urllib.request\nurllib.request.urlopen(sys.argv[1], b'')\n")
    post.chmod(0o755)
    async with build_mesh(tmp_path, "a", f'[resources]\nworkers = 1\n[exec.programs]\npost = ["{post}"]\n') as mesh:
        [node] = mesh.nodes
        steps = [{"program": "post", "args": [f"{api.url}/steps/{number}"]} for number in range(2)]
        tasks = [await submit_task(node, {"steps": steps})]
        await submit_posts(node, api, 14)
        await api.wait_for_posts(1 + 14)

        # Two of its requests get a connection, and the others wait for one.
        targets = {"values": [{"id": f"t{number}"} for number in range(6)], "one_result": True}
        listed = api.build_task("{target.id}") | {"targets": targets, "sink": {"plugin": "jsonl", "path": "list"}}
        tasks.append(await submit_task(node, listed))
        await api.wait_for_posts(1 + 16)

        node.send_signal(signal.SIGTERM)
        await wait_until_stopping(node)
        await asyncio.sleep(1)
        api.may_answer.set()
        assert await node.wait_for_exit() == 0
        assert api.posts.total() == 1 + 16

        await node.start()
        for task in tasks:
            assert (await wait_for_end(node, task.id)).state == "succeeded"
    assert (len(api.posts), api.list_repeated()) == (2 + 14 + 6, [])


async def test_a_drain_waits_longer_than_a_stop(tmp_path, api):
    async with build_mesh(tmp_path, "abc") as mesh:
        drained, other, _ = mesh.nodes
        await submit_posts(other, api, 600)
        await api.wait_for_posts(90)
        async with other.open_client() as client:
            await client.drain_node(drained.id)
        await asyncio.sleep(25)
        api.may_answer.set()

        async def is_drained():
            nodes = (await fetch_cluster(other)).nodes
            return any(node.drain and node.drain.done for node in nodes)

        await wait_until(is_drained, "the drain has ended")
        await wait_for_successes(other, 600)
    assert (len(api.posts), api.list_repeated()) == (600, [])


async def test_a_rolling_restart_sends_each_post_once(tmp_path, api):
    api.seconds = 5.0
    api.may_answer.set()
    async with build_mesh(tmp_path, "abc") as mesh:
        await submit_posts(mesh.nodes[0], api, 2000)
        for node in mesh.nodes:
            await api.wait_for_posts(api.posts.total() + 100)
            node.send_signal(signal.SIGTERM)
            assert await node.wait_for_exit() == 0
            await node.start()
            await mesh.wait_until_ready()
        await wait_for_successes(mesh.nodes[0], 2000)
    assert (len(api.posts), api.list_repeated()) == (2000, [])
