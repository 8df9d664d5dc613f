"""The HTTP source resumes from the positions that version 3.2.0 has stored."""

import pytest

from tests.plugins.http.paged_api import PAGINGS, Server
from tests.plugins.http.results import list_rows
from tests.plugins.http_server import FakeApi, serve_api


@pytest.fixture
async def api():
    async with serve_api() as server:
        yield server


@pytest.mark.parametrize("paging", ["cursor", "page, total", "relative link", "link object", "link", "Link"])
async def test_a_position_that_version_3_2_has_stored_as_a_pair_is_resumed(api: FakeApi, paging: str) -> None:
    server = Server(PAGINGS[paging], count=45)
    api.handler = server.answer
    first, *_ = await api.collect_batches(records="results")
    assert isinstance(first.end, dict), "that version reads this form too"

    pair = ["needs a version after 3.1.0", first.end]
    later = await api.collect_batches(records="results", resume=pair)
    assert later[0].start == pair
    assert list_rows([first, *later]) == server.rows
