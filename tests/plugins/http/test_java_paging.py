"""The page parameters of PageHelper and MyBatis-Plus, whose servers often write numbers as text."""

from typing import Any

import pytest
from aiohttp import web

from plugins.http.source import HttpSource
from tests.plugins.text_reader import Reader, reader

__all__ = ["reader"]


@pytest.mark.parametrize("parameter", ["pageNum", "pageNo", "current"])
@pytest.mark.parametrize("spell", [int, str])
@pytest.mark.parametrize("is_repeated", [False, True])
async def test_pages_of_java_servers_are_found(reader: Reader, parameter: str, spell: Any, is_repeated: bool) -> None:
    rows = [{"id": number} for number in range(17)]

    async def serve(request: web.Request) -> web.Response:
        page = int(request.query.get(parameter, 1))
        data = {"total": spell(len(rows)), "list": rows[7 * page - 7 : 7 * page]}
        if is_repeated:
            data[parameter] = spell(page)
        return web.json_response({"code": 0, "data": data})

    reader.api.handler = serve
    assert await reader.read_records(HttpSource, url=reader.api.build_url("/a")) == rows
