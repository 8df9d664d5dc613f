"""An API that pages and wraps its rows in each of the usual ways."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from tests.plugins.http.results import Rows


@dataclass(frozen=True)
class Paging:
    """What a parameter counts, and what a page says beside its rows, given the next value and the total."""

    parameter: str
    unit: str
    describe: Callable[[Any, int], dict[str, Any]]
    in_headers: bool = False


ENVELOPES: dict[str, Callable[[Rows, dict[str, Any]], Any]] = {
    "bare": lambda rows, _: rows,
    "results": lambda rows, beside: {"results": rows, "warnings": [{"text": "old version"}], **beside},
    "meta": lambda rows, beside: {"data": rows, "included": [{"id": "x"}] * 40, "meta": beside},
    "own name": lambda rows, beside: {"ok": True, "members": rows, **beside},
    "remarks": lambda rows, beside: {"issues": rows, "warningMessages": [], **beside},
    "slice": lambda rows, beside: {"content": rows, "number": 7, "numberOfElements": len(rows), **beside},
    "nested": lambda rows, beside: {"response": {"docs": rows, **beside}, "errors": []},
    "embedded": lambda rows, beside: {"_embedded": {"orders": rows}, "pagination": beside},
    "table": lambda rows, beside: {"columns": ["id", "n"], "rows": [list(row.values()) for row in rows], **beside},
}
PAGINGS = {
    "Link": Paging("x", "token", lambda to, _: {"Link": f'<?x={to}>; rel="next"'} if to else {}, in_headers=True),
    "link": Paging("x", "page", lambda to, _: {"links": {"next": to and f"/items?x={to}"}}),
    "link object": Paging("x", "token", lambda to, _: {"next_page": to and {"uri": f"/items?x={to}"}}),
    "relative link": Paging("$x", "offset", lambda to, _: {"@odata.nextLink": f"items?$x={to}"} if to else {}),
    "pageToken": Paging("pageToken", "token", lambda to, _: {"nextPageToken": to} if to else {}),
    "cursor": Paging("cursor", "token", lambda to, _: {"next_cursor": to or ""}),
    "start_cursor": Paging("start_cursor", "token", lambda to, _: {"next_cursor": to, "has_more": bool(to)}),
    "after": Paging("after", "token", lambda to, _: {"pageInfo": {"endCursor": to or "z", "hasNextPage": bool(to)}}),
    "token header": Paging("cursor", "token", lambda to, _: {"X-Next-Cursor": to or ""}, in_headers=True),
    "continuation": Paging("xcontinue", "token", lambda to, _: {"continue": {"xcontinue": to}} if to else {}),
    "next number": Paging("page", "page", lambda to, _: {"next_page": to}),
    "next offset": Paging("offset", "offset", lambda to, _: {"next": to}),
    "last id": Paging("starting_after", "id", lambda to, _: {"has_more": bool(to)}),
    "page, flag": Paging("page", "page", lambda to, _: {"has_more": bool(to)}),
    "page, total": Paging("page", "page", lambda _, total: {"count": total}),
    "page, header": Paging("page", "page", lambda _, total: {"X-Total-Count": str(total)}, in_headers=True),
    "page, no hint": Paging("page", "page", lambda *_: {}),
    "offset, no hint": Paging("offset", "offset", lambda *_: {}),
    "skip": Paging("skip", "offset", lambda _, total: {"total": total}),
    "startAt": Paging("startAt", "offset", lambda _, total: {"total": total}),
}


@dataclass
class Server:
    """`past_end`: how it answers a page number beyond the last one."""

    paging: Paging
    envelope: str = "results"
    count: int = 25
    size: int = 10
    first_page: int = 1
    rejects_unknown: bool = False
    past_end: str = "empty"
    rows: Rows = field(init=False, repr=False)

    def __post_init__(self) -> None:
        ids = random.Random(self.count).sample(range(1000, 9999), self.count)
        self.rows = [{"id": number, "n": index} for index, number in enumerate(ids)]

    def name_position(self, start: int) -> Any:
        if self.paging.unit == "id":
            return self.rows[start - 1]["id"]
        return {"page": start // self.size + self.first_page, "offset": start, "token": f"/t{start}"}[self.paging.unit]

    def find_start(self, value: str) -> int:
        if self.paging.unit == "id":
            return [row["id"] for row in self.rows].index(int(value)) + 1
        if self.paging.unit == "page":
            return max(int(value) - self.first_page, 0) * self.size
        return int(value.removeprefix("/t"))

    async def answer(self, request: web.Request) -> web.Response:
        sent = await request.json() if request.method != "GET" else request.query
        if self.rejects_unknown and set(sent) - {self.paging.parameter}:
            return web.json_response({"error": "unknown parameter"}, status=400)

        start = self.find_start(str(sent[self.paging.parameter])) if self.paging.parameter in sent else 0
        if start and start >= self.count and self.paging.unit == "page":
            if self.past_end == "404":
                return web.json_response({"detail": "Invalid page."}, status=404)
            start = {"empty": start, "first": 0, "last": (self.count - 1) // self.size * self.size}[self.past_end]

        end = start + self.size
        beside = self.paging.describe(self.name_position(end) if end < self.count else None, self.count)
        document = ENVELOPES[self.envelope](self.rows[start:end], {} if self.paging.in_headers else beside)
        return web.json_response(document, headers=beside if self.paging.in_headers else {})
