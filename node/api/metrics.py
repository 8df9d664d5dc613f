"""Counts the answers of the API and their latency for Prometheus. A route has series from its first request on."""

import math
import time
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import accumulate

from aiohttp import web
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from node.api.context import RECEIVED_AT
from node.api.route import PATH_VARIABLE, Route, get_route

BUCKETS = (0.01, 0.1, 0.25, 1.0, 5.0, math.inf)
"""Upper bounds in seconds, among them the target of 100 ms. Each costs a series for every route."""


class _RouteCounts:
    def __init__(self) -> None:
        self.statuses = Counter[int]()
        self.buckets = [0] * len(BUCKETS)
        self.seconds = 0.0


class RequestMetrics(Collector):
    def __init__(self) -> None:
        self._routes = defaultdict[Route | None, _RouteCounts](_RouteCounts)

    def record_request(self, request: web.Request, response: web.StreamResponse) -> None:
        route = get_route(request)
        counts = self._routes[route]
        counts.statuses[response.status] += 1

        is_stream = response.prepared  # any other answer is sent after the hooks
        if route is None or route.long_poll or is_stream:
            return
        seconds = time.perf_counter() - request[RECEIVED_AT]
        counts.buckets[bisect_left(BUCKETS, seconds)] += 1
        counts.seconds += seconds

    def collect(self) -> Iterable[Metric]:
        about = "Requests that the API has answered."
        requests = CounterMetricFamily("collect_api_requests_total", about, labels=("route", "status"))
        about = "Time until the API has its answer, without long polls and streams."
        latency = HistogramMetricFamily("collect_api_request_duration_seconds", about, labels=("route",))
        bounds = [*map(str, BUCKETS[:-1]), "+Inf"]

        for route, counts in self._routes.items():
            name = _name_route(route)
            for status, count in counts.statuses.items():
                requests.add_metric((name, str(status)), count)
            if any(counts.buckets):
                latency.add_metric((name,), list(zip(bounds, accumulate(counts.buckets), strict=True)), counts.seconds)
        return requests, latency


def _name_route(route: Route | None) -> str:
    """Return a label such as "POST /v1/tasks/{id}/pause". It has nothing that a client chose."""
    if route is None:
        return "other"
    path = PATH_VARIABLE.sub(lambda match: match[2] if match[1] == "action" else f"{{{match[1]}}}", route.path)
    return f"{route.method} {path}"
