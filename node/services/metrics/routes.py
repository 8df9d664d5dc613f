"""/metrics: for Prometheus."""

from aiohttp import web
from prometheus_client.aiohttp import make_aiohttp_handler

from node.api.request import check_parameters
from node.api.route import Route, own_tenant, part
from node.services.metrics.exposition import Exposition


async def metrics(request: web.Request) -> web.StreamResponse:
    """In the text format of Prometheus, or in OpenMetrics if `Accept` asks for it."""
    check_parameters(request)
    return await make_aiohttp_handler(await part(request, Exposition).registry(own_tenant(request)))(request)


ROUTES = (
    Route(
        method="GET",
        path="/metrics",
        handler=metrics,
        name="read_metrics",
        about="The metrics of this node.",
        tag="probes",
        role="viewer",
        scope="tenant",
        answers={200: str},
        answer_media=("text/plain", "application/openmetrics-text"),
    ),
)
