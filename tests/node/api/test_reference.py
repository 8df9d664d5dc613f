"""/docs."""

import re
from contextlib import closing
from pathlib import Path

import pytest
from aiohttp import ClientSession

from node.services.page.service import SECURITY_HEADERS
from tests.node.running import RunningNode

pytestmark = pytest.mark.costly


async def test_the_reference_needs_no_token_and_no_other_host(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path)) as node:
        async with ClientSession(node.url) as http, http.get("/docs") as response:
            page = await response.text()
    assert response.headers["Content-Security-Policy"] == SECURITY_HEADERS["Content-Security-Policy"]
    assert "GET</span> <code>/v1/tasks/{id}/log</code>" in page
    assert not re.search(r'<script(?![^>]* src="/page/)|<style| style=|(href|src)="http', page)
    assert set(re.findall('href="#([^"]+)"', page)) <= set(re.findall(' id="([^"]+)"', page))


async def test_the_reference_begins_with_the_control_of_one_task(http: ClientSession) -> None:
    async with http.get("/docs") as response:
        page = await response.text()
    assert re.findall(r">([A-Z]+)</span> <code>([^<]+)</code>", page)[:7] == [
        ("POST", "/v1/tasks"),
        ("GET", "/v1/tasks/{id}"),
        ("GET", "/v1/tasks/{id}/wait"),
        ("POST", "/v1/tasks/{id}/pause"),
        ("POST", "/v1/tasks/{id}/resume"),
        ("POST", "/v1/tasks/{id}/retry"),
        ("POST", "/v1/tasks/{id}/cancel"),
    ]
