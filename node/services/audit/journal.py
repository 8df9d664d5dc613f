"""Records who did what through the API of this node.

Requests that only read are not recorded. Every change is. Requests that were refused, and all requests of a viewer, are
recorded only up to a rate for each token, and counted beyond it. Otherwise somebody who may change nothing could fill
the log, which then drops its oldest entries.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec
from aiohttp import web
from structlog import get_logger

from collect_node.schema.access import AuditEntry
from node.api.context import CALLER, CHANGE
from node.api.route import route_of
from node.calls import Call
from node.clock import boottime, wall_ms
from node.core.task_view import instant
from node.services.audit.chain import Chain, Changed
from node.services.audit.changes import changes

REFUSED = (401, 403)
READS = frozenset({"GET", "HEAD", "OPTIONS"})
BURST, INTERVAL = 20, 60.0
"""Of the requests of one token that change nothing, this many are recorded at once, and then one in this many seconds.
That is at most 2 MB a day. Requests without a valid token share one such allowance.
"""
MOST = 100_000
"""Maximum entries waiting to be written."""
LONGEST = 500
"""Maximum characters in the `on` field of an entry."""

log = get_logger(__name__)


class ReadAuditEntries(Call[list[AuditEntry]], name="audit-read", kw_only=True):
    """Any node -> all nodes: list the newest entries that match, oldest first.

    `who`, `operation`, `tenant`: exact match. `on`: substring. `since`, `until`: timestamps.
    """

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


@dataclass
class _Allowance:
    """`full_at`: when a whole burst is allowed again. `latest`: the last of the requests that were not recorded."""

    full_at: float = 0.0
    latest: AuditEntry | None = None

    def take(self, now: float) -> bool:
        if self.full_at - now > (BURST - 1) * INTERVAL:
            return False
        self.full_at = max(self.full_at, now) + INTERVAL
        return True


class Journal:
    """`chain`: where the entries go. `waiting`: set while some entries are not yet on disk."""

    def __init__(self, chain: Chain) -> None:
        self.chain = chain
        self.waiting = asyncio.Event()
        self._entries: deque[AuditEntry] = deque(maxlen=MOST)
        self._using = asyncio.Lock()
        self._allowances = defaultdict[tuple[str | None, str | None], _Allowance](_Allowance)

    def witness(self, request: web.Request, response: web.StreamResponse) -> None:
        if request.method in READS and response.status not in REFUSED:
            return
        caller, route = request.get(CALLER), route_of(request)
        entry = AuditEntry(
            at=instant(wall_ms()),
            who=caller.name if caller else None,
            address=request.remote or "",
            operation=route.name if route else request.method[:20],
            on=(response.headers.get("Location") or request.path_qs)[:LONGEST],
            status=response.status,
            tenant=caller.tenant if caller else None,
            changes=changes(*request[CHANGE]) if CHANGE in request else {},
        )
        if caller is None or caller.role == "viewer" or 400 <= response.status < 500:
            allowance = self._allowances[entry.tenant, entry.who]
            entry.skipped = 0 if allowance.latest is None else allowance.latest.skipped + 1
            allowance.latest = None if allowance.take(boottime()) else entry
            if allowance.latest is not None:
                return
        self._entries.append(entry)
        self.waiting.set()

    def release_skipped(self, *, stopping: bool = False) -> None:
        """Record the last skipped request of each token that is allowed one again, so that its count is not lost."""
        now = boottime()
        for key, allowance in list(self._allowances.items()):
            if allowance.latest is not None and (stopping or allowance.take(now)):
                self._entries.append(msgspec.structs.replace(allowance.latest, at=instant(wall_ms())))
                allowance.latest = None
            elif allowance.full_at < now:
                del self._allowances[key]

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

    async def last(self, wanted: ReadAuditEntries) -> list[AuditEntry]:
        """The newest matching entries, oldest first."""
        await self.write()
        async with self._using:
            return await asyncio.to_thread(self._last, wanted)

    def _last(self, wanted: ReadAuditEntries) -> list[AuditEntry]:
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
