"""A credential that a task has as plain text, under an unknown name, reaches neither log of a node."""

from pathlib import Path

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import RawTestServer

from collect_node import ProblemError
from tests.scenarios.mesh import Mesh, wait_for_end
from tests.support.waiting import wait_until

MARKER = "9f3c1ab77d04e5fa6b21"
FUNCTION = f"""
import logging

def run(row):
    logging.getLogger("library").warning("retrying /rates?a={MARKER}")
    return row
"""


async def quote_request(request: web.BaseRequest) -> web.Response:
    return web.Response(status=404, text=f"unknown: {' '.join(request.query.values())} {request.headers['Team']}")


@pytest.mark.processes
@pytest.mark.core
async def test_the_logs_keep_no_parameters_or_headers(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, ["a"])
    settings = '[network]\nallow = ["127.0.0.1/32"]\n[exec]\nfunctions = ["noisy.py:run"]\n'
    mesh.config.write_text(mesh.config.read_text() + settings)
    (tmp_path / "noisy.py").write_text(FUNCTION)
    (node,) = mesh.nodes
    async with RawTestServer(quote_request) as server, mesh, node.open_client() as client, ClientSession() as stranger:
        url = str(server.make_url(f"/firms?a={MARKER}a"))
        source = {"plugin": "http", "url": url, "params": {"b": f"{MARKER}b"}, "headers": {"Team": f"{MARKER}c"}}
        task = {"source": source, "sink": {"plugin": "discard"}}
        with pytest.raises(ProblemError, match="404"):
            await client.try_task(task)
        await client.submit_task(task)
        transform = [{"plugin": "python", "function": "noisy.py:run"}]
        noisy = await client.submit_task({**task, "source": {"plugin": "bench", "records": 1}, "transform": transform})
        async with stranger.get(f"{node.url}/v1/tasks?limit=5&a={MARKER}") as response:
            assert response.status == 401
        await wait_for_end(node, noisy.id)
        await wait_until(lambda: "run failed" in node.log.read_text(), "the failure is logged")
        audit = str(await client.read_audit_log())
        run_log = str(await client.get_task_log(noisy.id, full=True))
    log = node.log.read_text()
    assert MARKER not in audit + log + run_log
    assert "/source/headers/Team" in audit
    assert "/v1/tasks?limit=5&a=***" in audit
    assert "retrying /rates?***" in run_log
