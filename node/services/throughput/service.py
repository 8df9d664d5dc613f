"""/v1/history: the throughput of the mesh over time."""

import time
from typing import Literal

from aiohttp import web

from node.api.request import check_parameters
from node.api.response import json_answer
from node.api.route import Parameter, Route, part
from node.problems import bad_parameter
from node.service import Host, Service
from node.services.throughput.recorder import SPANS, History, Recorder


async def history(request: web.Request) -> web.Response:
    """An hour has steps of five seconds, a day of a minute, and a month of an hour."""
    check_parameters(request, "span")
    if (span := request.query.get("span", "hour")) not in SPANS:
        raise bad_parameter("span", "must be hour, day or month", value=span[:64], allowed=list(SPANS))
    return json_answer(await part(request, Recorder).history(span, time.time()))


class HistoryService(Service):
    routes = (
        Route(
            method="GET",
            path="/v1/history",
            handler=history,
            name="read_history",
            about="Records, bytes and runs per second, by region.",
            tag="mesh",
            role="viewer",
            parameters=(
                Parameter("span", "How far back; by default an hour.", Literal["hour", "day", "month"]),
            ),
            answers={200: History},
        ),
    )

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._recorder = Recorder(host)
        self.parts = (self._recorder,)
        self.calls = {"history-ring": self._recorder.part}

    async def run(self) -> None:
        await self._recorder.run()
