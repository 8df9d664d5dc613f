"""Controls which nodes may be members: join tokens, the join key, revocations."""

from collections.abc import Iterable

from node.service import Host, Metric, Service
from node.services.enrollment import routes
from node.services.enrollment.admission import Admission


class EnrollmentService(Service):
    routes = routes.ROUTES

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.parts = (Admission(host.core.me, host.membership, host.roster, host.ring),)

    async def metrics(self) -> Iterable[Metric]:
        about = "Connections and messages from nodes that are not members."
        return [Metric("collect_strangers_refused_total", "counter", about, self.host.refused())]
