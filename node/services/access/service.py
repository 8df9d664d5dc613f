"""/v1/login: sign in with OpenID Connect. The service also tells other members when access tokens were last used."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Annotated

from aiohttp import web
from msgspec.structs import replace

from collect_node.schema.access import CreatedAccessToken, LoginCode, LoginOffer, LoginStart
from collect_node.schema.tasks import Problem
from node.api.context import CALLER, Caller
from node.api.route import get, post
from node.api.signature import Param
from node.base.logs import get_logger
from node.base.problems import Refused
from node.service import Service, ServiceHost
from node.services.access.oidc import PROVIDER, OidcClient
from node.services.access.tokens import TokenManager

USAGE_SYNC_INTERVAL = 2.0
"""Seconds between checks for token uses to report to other members."""

log = get_logger(__name__)


class AccessService(Service):
    tag = "access"
    settings = (PROVIDER,)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._tokens = TokenManager(host)
        self._oidc = OidcClient(host.settings, host.config.network.ca_file)
        self.parts = (self._tokens,)

    def list_owned(self, tenant: str) -> Mapping[str, Sequence[str]]:
        records = self.host.access.list_records(time.time())
        valid = [record for record in records if record.tenant == tenant and record.is_valid(time.time())]
        return {"access tokens": [record.name for record in valid]}

    async def purge_tenants(self, epochs: Mapping[str, int]) -> None:
        active = (record for record in self.host.access.list_records(time.time()) if not record.withdrawn)
        revoked = [
            replace(record, withdrawn=True)
            for record in active
            if record.tenant_epoch < epochs.get(record.tenant or "", 0)
        ]
        if revoked:
            await self.host.share_records(self.host.access, *revoked)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(USAGE_SYNC_INTERVAL)
            if used := self.host.access.list_unshared_uses():
                try:
                    await self.host.share_records(self.host.access, *used)
                except Refused as refused:
                    log.warning("the last use of access tokens was not saved", error=str(refused))

    @get("/v1/login", open=True, answers={200: LoginOffer, 400: Problem})
    async def read_login(self) -> LoginOffer:
        """Get the ways in which people can sign in."""
        return LoginOffer(self.host.settings.get(PROVIDER) is not None)

    @get("/v1/login/start", open=True, problems=(404, 502))
    async def start_login(self, redirect_uri: Annotated[str, Param(required=True)] = "") -> LoginStart:
        """Get the URL at which a browser signs in.

        Args:
            redirect_uri: Where the provider sends the browser afterwards.

        """
        return await self._oidc.begin_login(redirect_uri)

    @post("/v1/login", name="login", open=True, status=201, problems=(404, 409, 502, 503), destroys=False)
    async def finish_login(self, body: LoginCode, request: web.Request) -> CreatedAccessToken:
        """Exchange the code of a sign-in for an access token."""
        provider = self._oidc.get_provider()
        name, rule = await self._oidc.finish_login(provider, body)
        token = await self._tokens.create_token(name, rule.role, provider.expires, tenant=rule.tenant, login=True)
        request[CALLER] = Caller(name, rule.role, rule.tenant)  # for the audit log
        return token
