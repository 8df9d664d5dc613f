"""Controls access to the API with access tokens and roles."""

import asyncio

from structlog import get_logger

from node.problems import Refused
from node.runtime.sharing import keep
from node.service import Host, Service
from node.services.access import login_routes, routes
from node.services.access.oidc import PROVIDER, Oidc
from node.services.access.tokens import Tokens

EVERY = 2.0
"""Seconds between checks for token uses to report to other members."""

log = get_logger(__name__)


class Access(Service):
    routes = (*routes.ROUTES, *login_routes.ROUTES)
    settings = (PROVIDER,)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.parts = (
            Tokens(host.access, host.membership, host.quotas),
            Oidc(host.settings, host.config.network.ca_file),
        )

    async def run(self) -> None:
        held, membership = self.host.access, self.host.membership
        while True:
            await asyncio.sleep(EVERY)
            if used := held.unheard():
                try:
                    await keep(membership, lambda enrollment, used=used: enrollment.share(held, *used))  # type: ignore[misc]
                except Refused as refused:
                    log.warning("the last use of access tokens was not saved", error=str(refused))
