"""Runs the HTTP source again and again, and keeps its cursor and its state as a node does."""

from collections.abc import Callable
from typing import Any

import msgspec
from aiohttp import web

from collect_node._data.ordering import advance_cursor, get_column
from collect_node._plugin.final_state import read_final_state
from collect_node.plugin import Batch, CollectContext, CollectRequest, Record, ShardPlan, Since
from tests.plugins.http_server import NOW, FakeApi


class Runs:
    """An API that selects `rows` by their field `at`, and the runs of one task that reads it.

    Attributes:
        sink: "append", "webhook" with a key, or "table" that upserts.
        stored: The rows that the sink has got in all runs.
        selects: Tells by the request whether a row belongs to the answer. By default it compares `since` as text.

    """

    def __init__(self, api: FakeApi) -> None:
        self.api = api
        api.handler = self._serve_page
        self.rows: list[Record] = []
        self.parents: list[Record] = []
        self.page_size = 3
        self.has_links = True
        self.descends = False
        self.excludes_since = False
        self.selects: Callable[[web.Request, Record], bool] = self._is_from_since

        self.options: dict[str, Any] = {}
        self.sink = "append"
        self.key = ["id"]
        self.has_lag = False
        self.hidden: set[str] = set()
        self.mask_key = ""
        self.start: Any = None
        self.now = NOW
        self.cursor: Any = None
        self.state: dict[str, Any] = {}
        self.stored: list[Record] = []

    def _is_from_since(self, request: web.Request, row: Record) -> bool:
        since = request.query.get("since", "")
        return str(row["at"]) > since or (str(row["at"]) == since and not self.excludes_since)

    async def _serve_page(self, request: web.Request) -> web.Response:
        if request.path == "/parents":
            return web.json_response(self.parents)
        rows = [row for row in self.rows if self.selects(request, row)]
        rows.sort(key=lambda row: row["at"])
        if self.descends:
            rows.reverse()
        if not self.has_links:
            return web.json_response(rows[: self.page_size])
        skip = int(request.query.get("skip", 0))
        end = skip + self.page_size
        link = str(request.url.update_query(skip=end)) if end < len(rows) else None
        return web.json_response({"items": rows[skip:end], "next": link})

    def list_bounds(self) -> list[str]:
        """List the values of `since` with which the last run has asked for a first page."""
        return [request.query.get("since", "") for request in self.api.requests if "skip" not in request.query]

    async def run(self, *, interrupts_after: int | None = None) -> list[Record]:
        """Return the rows of a run. `interrupts_after`: the batches after which a second attempt resumes it."""
        self.api.requests.clear()
        batches = await self._attempt(None)
        if interrupts_after is not None and interrupts_after < len(batches):
            batches = batches[:interrupts_after]
            batches += await self._attempt(msgspec.json.decode(msgspec.json.encode(batches[-1].end)))

        for batch in batches:
            values = get_column(batch.records, "at") if batch.max_cursor is None else [batch.max_cursor]
            self.cursor = advance_cursor(self.cursor, values)
        self.state |= msgspec.json.decode(msgspec.json.encode(read_final_state(batches[-1].end)))
        rows = [row for batch in batches for row in batch.records]
        self.stored += rows
        return rows

    async def _attempt(self, resume: Any) -> list[Batch]:
        keyed = self.sink != "append"
        since = Since(
            "at",
            self.start if self.cursor is None else self.cursor,
            inclusive=keyed or self.cursor is None,
            keyed=keyed,
            has_lag=self.has_lag,
            start=self.start,
            upserts_tables=self.sink == "table",
        )
        paging = {"records": "items", "next": "next"} if self.has_links else {}
        source = await self.api.make_source(**{"params": {"since": "{since}"}, **paging, **self.options})
        internal = msgspec.structs.replace(
            source.context.internal,
            task_key=self.key,
            hides_field=lambda _, name: name in self.hidden,
            read_mask_key=lambda: self.mask_key,
        )
        source.context = msgspec.structs.replace(source.context, clock=lambda: self.now, internal=internal)
        request = CollectRequest(task="t", run="r", mode="incremental", since=since, source_state=self.state)
        context = CollectContext(request=request, shard=ShardPlan(key="0"), resume=resume)
        return [batch async for batch in source.collect(context)]
