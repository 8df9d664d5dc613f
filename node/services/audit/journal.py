"""Records who did what through the API of this node.

Requests that only read are not recorded. Only a few refused logins per minute are recorded and the rest are
counted, so nobody without a token can fill the disk.
"""

import asyncio
from collections import deque
from collections.abc import Mapping

import msgspec
from aiohttp import web
from structlog import get_logger

from node.api.route import CALLER, CHANGE, route_of
from node.clock import boottime, wall_ms
from node.core.task_view import instant
from node.schema import AuditEntry
from node.services.audit.chain import Chain, Changed
from node.services.audit.changes import changes

REFUSED = (401, 403)
READS = frozenset({"GET", "HEAD", "OPTIONS"})
LOGINS = 20
"""Maximum refused logins recorded per minute."""
MOST = 100_000
"""Maximum entries waiting to be written."""
LONGEST = 500
"""Maximum characters in the `on` field of an entry."""

log = get_logger(__name__)


class Filter(msgspec.Struct, kw_only=True):
    """Selects entries. `who`, `operation`, `tenant`: exact match. `on`: substring. `since`, `until`: timestamps."""

    who: str | None = None
    operation: str | None = None
    on: str = ""
    refused: bool = False
    since: str = ""
    until: str = ""
    tenant: str | None = None
    limit: int = 100

    def matches(self, entry: AuditEntry) -> bool:
        return (
            self.who in (None, entry.who)
            and self.operation in (None, entry.operation)
            and self.tenant in (None, entry.tenant)
            and (not self.until or entry.at <= self.until)
            and self.on in entry.on
            and (not self.refused or entry.status in REFUSED)
        )


class Journal:
    """`chain`: where the entries go. `waiting`: set while some entries are not yet on disk."""

    def __init__(self, chain: Chain) -> None:
        self.chain = chain
        self.waiting = asyncio.Event()
        self._entries: deque[AuditEntry] = deque(maxlen=MOST)
        self._using = asyncio.Lock()
        self._minute, self._logins = 0, 0

    def witness(self, request: web.Request, response: web.StreamResponse) -> None:
        if request.method in READS and response.status not in REFUSED:
            return
        skipped = 0
        if CALLER not in request:
            skipped, recorded = self._count_login()
            if not recorded:
                return
        caller, route = request.get(CALLER), route_of(request)
        entry = AuditEntry(
            at=instant(wall_ms()),
            who=caller.name if caller else None,
            address=request.remote or "",
            operation=route.name if route else request.method[:20],
            on=(response.headers.get("Location") or request.path_qs)[:LONGEST],
            status=response.status,
            skipped=skipped,
            tenant=caller.tenant if caller else None,
            changes=changes(*request[CHANGE]) if CHANGE in request else {},
        )
        self._entries.append(entry)
        self.waiting.set()

    def _count_login(self) -> tuple[int, bool]:
        """The number of logins skipped in the previous minute, and whether to record this one."""
        skipped, minute = 0, int(boottime() // 60)
        if minute != self._minute:
            skipped = max(0, self._logins - LOGINS)
            self._minute, self._logins = minute, 0
        self._logins += 1
        return skipped, self._logins <= LOGINS

    async def write(self) -> None:
        """Write the waiting entries to disk. If that fails, they stay queued."""
        await asyncio.shield(self._write())  # a thread cannot be cancelled, and two must not overlap

    async def _write(self) -> None:
        async with self._using:
            self.waiting.clear()
            entries = list(self._entries)
            self._entries.clear()
            if not entries:
                return
            try:
                await asyncio.to_thread(self.chain.append, entries)
            except OSError as error:
                self._entries.extendleft(reversed(entries))
                log.error("the audit log cannot be written", error=error.strerror, waiting=len(entries))

    async def last(self, wanted: Filter) -> list[AuditEntry]:
        """The newest matching entries, oldest first."""
        await self.write()
        async with self._using:
            return await asyncio.to_thread(self._last, wanted)

    def _last(self, wanted: Filter) -> list[AuditEntry]:
        found: list[AuditEntry] = []
        for entry in self.chain.newest_first():
            if entry.at < wanted.since or len(found) == wanted.limit:
                break
            if wanted.matches(entry):
                found.append(entry)
        return found[::-1]

    async def expire(self, tenant: str, before: str, *, plan: bool) -> int:
        """As `Chain.expire`."""

        async def alone() -> int:
            await self.write()
            async with self._using:
                now = instant(wall_ms())
                return await asyncio.to_thread(self.chain.expire, tenant, before=before, now=now, plan=plan)

        return await asyncio.shield(alone())

    async def verify(self, heads: Mapping[int, str]) -> tuple[int, str]:
        """The number of entries, and what is wrong with them."""
        await self.write()
        async with self._using:
            try:
                return await asyncio.to_thread(self.chain.verify, heads), ""
            except Changed as changed:
                return self.chain.number, str(changed)
