"""The API of the benchmark. `GET /KIND/NUMBER` answers at once with a list of one small record, except for these kinds:

document  30 fields, some of them null, nested or missing
envelope  a list of one record, inside an object with a total
object    one record, without a list
rows      30 records
retry     fails once
mixed     a document after a delay; 5 % of the URLs are dead, and 5 % fail once
faulty    2 % of the URLs are dead, and 0.5 % answer 503 once
"""

import asyncio
import random
import socket
from typing import Any

import uvloop
from aiohttp import web

DEAD_URL_STEP = 50
"""Of the kind `faulty`, the multiples of this number answer 404."""


def count_records(kind: str, number: int) -> int:
    if kind == "mixed" and number % 20 == 0:
        return 0
    if kind == "faulty" and number % DEAD_URL_STEP == 0:
        return 0
    return 30 if kind == "rows" else 1


def _build_record(kind: str, number: int, draw: random.Random) -> dict[str, Any]:
    record: dict[str, Any] = {"id": str(number), "note": "x" * draw.randrange(100, 300), "email": "a@example.org"}
    if kind in ("document", "mixed"):
        record |= {f"number{index}": draw.randrange(10**6) for index in range(10)}
        record |= {f"text{index}": f"word {draw.random()}" for index in range(10)}
        record |= {"price": draw.choice([10, 9.99]), "updated_at": "2026-03-01T10:00:00Z", "deleted_at": None}
        record |= {"tags": ["a", "b"][: number % 3], "seller": {"id": number % 97, "name": "Shop"}}
        record |= {f"optional{index}": index for index in range(6) if draw.random() < 0.5}
    return record


def serve_api(listener: socket.socket) -> None:
    failed_paths: set[str] = set()

    async def get_item(request: web.Request) -> web.Response:
        return web.json_response([{"id": request.match_info["id"], "note": "x" * 200, "email": "a@example.org"}])

    async def get_records(request: web.Request) -> web.Response:
        kind = request.match_info["kind"]
        number = int(request.match_info["number"])
        draw = random.Random(number)
        record = _build_record(kind, number, draw)
        if kind == "mixed":  # the median is 0.5 s, and a fifth takes over 1 s
            await asyncio.sleep(min(draw.lognormvariate(-0.7, 0.8), 3))

        fails_once = (
            kind == "retry" or (kind == "mixed" and number % 20 == 1) or (kind == "faulty" and number % 200 == 199)
        )
        if fails_once and request.path not in failed_paths:
            failed_paths.add(request.path)
            return web.Response(status=503 if kind == "faulty" else 500)
        records = [record | {"id": f"{number}-{index}"} for index in range(count_records(kind, number))]
        if kind == "envelope":
            return web.json_response({"data": records, "meta": {"total": 1, "next": None}})
        if kind == "object":
            return web.json_response(records[0])
        return web.json_response(records) if records else web.Response(status=404)

    app = web.Application()
    app.router.add_get("/items/{id}", get_item)
    app.router.add_get("/{kind}/{number}", get_records)
    web.run_app(app, sock=listener, print=None, access_log=None, backlog=2048, loop=uvloop.new_event_loop())
