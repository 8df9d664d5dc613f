"""Serves the metrics of all services to Prometheus. Add a new metric to `metrics()` of the service that knows it."""

from node.service import Host, Service
from node.services.metrics import routes
from node.services.metrics.exposition import Exposition
from node.services.metrics.tasks import TaskMetrics


class Metrics(Service):
    routes = routes.ROUTES

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.parts = (Exposition(host.services), TaskMetrics(host))
