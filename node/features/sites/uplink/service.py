"""Joins the parts of a site. On a node that is not a site, it does nothing."""

import asyncio
from collections.abc import Iterable

from node.base.logs import get_logger
from node.features.sites.protocol.site_tokens import build_client_context
from node.features.sites.uplink.agent import UpstreamAgent
from node.features.sites.uplink.forwarder import Forwarder
from node.features.sites.uplink.link import HttpsLink
from node.features.sites.uplink.startup import accept_token
from node.features.sites.uplink.state import load_state
from node.service import Service, ServiceHost

log = get_logger(__name__)


class UpstreamService(Service):
    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        config = host.config.upstream
        self._state = load_state(host.data, host.secrets.cipher)
        if config.token:
            accept_token(self._state, config.token)
        self._link = HttpsLink(config.proxy)
        self.agent = UpstreamAgent(host, self._link, self._state)
        self.agent.forwarder = self._forwarder = Forwarder(host, self._link, self.agent)
        self.parts = (self._forwarder, self.agent)
        if self._state.name:
            self.agent.note_start()
            self.agent.begin_instance()
            self.agent.announce_assignments()

    def list_warnings(self) -> Iterable[str]:
        return self.agent.list_warnings() if self._state.name else ()

    async def run(self) -> None:
        if not self._state.name:
            return
        config = self.host.config
        allowed = ", ".join(config.upstream.connections) or "none; allow one with --allow-connection NAME"
        log.info("this node is a site", site=self._state.name, allowed_connections=allowed)
        context = build_client_context(self._state.authority, config.upstream.ca_file or config.network.ca_file)
        try:
            async with self._link.open_session(context), asyncio.TaskGroup() as group:
                group.create_task(self.agent.run())
                group.create_task(self._forwarder.run(config.upstream.buffer_size))
        finally:
            self.agent.note_stop()
