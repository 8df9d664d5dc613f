"""/metrics: for Prometheus."""

from aiohttp import web
from prometheus_client.aiohttp import make_aiohttp_handler

from node.api.request import check_parameters, tenant_of
from node.api.route import Parameter, Route, own_tenant, part
from node.services.metrics.exposition import Exposition, registry_of
from node.services.metrics.tasks import TaskMetrics


async def metrics(request: web.Request) -> web.StreamResponse:
    """In the text format of Prometheus, or in OpenMetrics if `Accept` asks for it."""
    check_parameters(request)
    return await make_aiohttp_handler(await part(request, Exposition).registry(own_tenant(request)))(request)


async def task_metrics(request: web.Request) -> web.StreamResponse:
    check_parameters(request, "tenant")
    found = await part(request, TaskMetrics).metrics(tenant_of(request))
    return await make_aiohttp_handler(registry_of(found))(request)


ROUTES = (
    Route(
        method="GET",
        path="/metrics/tasks",
        handler=task_metrics,
        name="read_task_metrics",
        about="The metrics of up to 1000 named tasks that this node schedules.",
        tag="probes",
        role="viewer",
        scope="tenant",
        parameters=(Parameter("tenant", "Only the tasks of this tenant."),),
        answers={200: str},
        answer_media=("text/plain", "application/openmetrics-text"),
    ),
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
