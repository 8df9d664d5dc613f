"""Who did what: each node records the requests that it answered, and any node can show all the logs."""

import asyncio
import contextlib
import math
import secrets
import time
from typing import Any

import msgspec
from structlog import get_logger

from node.clock import boottime
from node.problems import Refused, refuse
from node.runtime.sharing import keep
from node.service import Host, Service
from node.services.audit import routes
from node.services.audit.chain import Chain
from node.services.audit.heads import DAY, AuditHead, AuditHeads
from node.services.audit.journal import Filter, Journal
from node.services.audit.logs import AuditLogs

PAUSE = 0.2
"""Seconds to collect entries before writing them."""
SHARE_EVERY = 60.0
"""Seconds between announcements of this node's head to the other members."""

log = get_logger(__name__)


class AuditService(Service):
    routes = routes.ROUTES
    commons = (AuditHeads,)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._journal = Journal(Chain(host.data / "audit", host.config.state.audit_retention))
        self._process = secrets.token_hex(4)
        self._shared: AuditHead | None = None
        self._shared_at = -math.inf
        self.parts = (AuditLogs(host),)
        self.witnesses = (self._journal.witness,)
        self.calls = {"audit-read": self._read, "audit-verify": self._verify, "audit-expire": self._expire}

    async def _read(self, arguments: dict[str, Any]) -> Any:
        return msgspec.to_builtins(await self._journal.last(msgspec.convert(arguments, Filter)))

    async def _verify(self, _: dict[str, Any]) -> tuple[int, str]:
        return await self._journal.verify(self.host.shared(AuditHeads).of(self.host.core.me, time.time()))

    async def _expire(self, arguments: dict[str, Any]) -> int:
        try:
            return await self._journal.expire(
                arguments["tenant"], arguments["before"], plan=arguments["plan"]
            )
        except OSError as error:
            raise refuse(507, "disk", f"the audit log cannot be rewritten: {error.strerror}") from None

    async def run(self) -> None:
        try:
            while True:
                with contextlib.suppress(TimeoutError):  # the last head is shared even if no entry follows
                    async with asyncio.timeout(SHARE_EVERY):
                        await self._journal.waiting.wait()
                await asyncio.sleep(PAUSE)
                self._journal.release_skipped()
                await self._journal.write()
                if boottime() - self._shared_at >= SHARE_EVERY:
                    await self._share_head()
        finally:
            self._journal.release_skipped(stopping=True)
            await self._journal.write()
            await self._share_head()

    async def _share_head(self) -> None:
        """Send the last entry's hash to all members, so that nobody can rewrite the log unnoticed.

        An unchanged head is sent again each day, because members forget it after a week.
        """
        chain, heads = self._journal.chain, self.host.shared(AuditHeads)
        node, day = f"{self.host.core.me}/{self._process}", int(time.time() // DAY)
        head = AuditHead(node=node, day=day, number=chain.number, hash=chain.hash)
        if not chain.number or head == self._shared:
            return
        self._shared, self._shared_at = head, boottime()
        try:
            await keep(self.host.membership, lambda enrollment: enrollment.share(heads, head))
        except Refused as refused:
            log.warning("the head of the audit log was not saved", error=str(refused))
