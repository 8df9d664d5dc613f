"""Records who did what through the API of this node.

Requests that only read are not recorded. Every change is. Requests that were refused, and all requests of a viewer, are
recorded only up to a rate for each token, and counted beyond it. Otherwise somebody who may change nothing could fill
the log, which then drops its oldest entries.
"""

import asyncio
import re
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

import msgspec
from aiohttp import web

from collect_node.schema.access import AuditEntry
from collect_node.schema.sites import SITE_PATH
from node.api.context import CALLER, CHANGE
from node.api.route import get_route
from node.api.sessions import is_signed_out_page
from node.base.calls import Call, RecordAuditEntry, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.logs import get_logger
from node.core.task_view import format_timestamp
from node.services.audit.chain import AuditChain, LogTampered
from node.spec.problems import MASK, escape_pointer
from plugins.shared.options.credential_names import Certainty, rate_credential
from plugins.shared.options.masking import REQUEST_TABLES, mask_requests
from plugins.shared.options.url_masks import mask_task_part

REFUSED_STATUSES = (401, 403)
READ_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
BURST = 20
INTERVAL = 60.0
"""Of the requests of one token that change nothing, this many are recorded at once, and then one in this many seconds.
That is at most 2 MB a day. Requests without a valid token share one such allowance.
"""
MAX_QUEUED_ENTRIES = 100_000
"""Maximum entries waiting to be written."""
MAX_PATH_LENGTH = 500
"""Maximum characters in the `on` field of an entry."""

log = get_logger(__name__)
MAX_CHANGES = 20
"""Maximum changed values in one entry. A page of 1000 entries must fit into one message between nodes."""
MAX_VALUE_LENGTH = 120
"""Maximum characters in a value or a pointer."""
_IN_URL = re.compile(r"(?<=://)[^/]*(?=@)|(?<=\?).*", re.DOTALL)
"""Matches the user, password and query of a URL, even if they contain spaces."""
_MASKED_OPTIONS = frozenset({*REQUEST_TABLES, "args", "body", "config", "env", "login"})
"""Options that may hold a credential under any name."""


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
        if self.until and entry.at > self.until:
            return False
        if self.refused and entry.status not in REFUSED_STATUSES:
            return False
        return (
            self.who in (None, entry.who)
            and self.operation in (None, entry.operation)
            and self.tenant in (None, entry.tenant)
            and self.on in entry.on
        )


@dataclass
class _Allowance:
    """A token bucket that limits how many requests are recorded.

    `full_at`: when a whole burst is allowed again. `latest`: the last of the requests that were not recorded.
    """

    full_at: float = 0.0
    latest: AuditEntry | None = None

    def take_token(self, now: float) -> bool:
        if self.full_at - now > (BURST - 1) * INTERVAL:
            return False
        self.full_at = max(self.full_at, now) + INTERVAL
        return True


class AuditJournal:
    """Records requests and changes in the audit log.

    `chain`: where the entries go. `waiting`: set while some entries are not yet on disk.
    """

    def __init__(self, chain: AuditChain) -> None:
        self.chain = chain
        self.waiting = asyncio.Event()
        self._entries: deque[AuditEntry] = deque(maxlen=MAX_QUEUED_ENTRIES)
        self._lock = asyncio.Lock()
        self._allowances = defaultdict[tuple[str | None, str | None], _Allowance](_Allowance)

    def record_request(self, request: web.Request, response: web.StreamResponse) -> None:
        if request.method in READ_METHODS and response.status not in REFUSED_STATUSES:
            return
        if request.method in READ_METHODS and is_signed_out_page(request, response):
            return
        if request.path.startswith(SITE_PATH):  # sites report all the time; their enrollment has an entry of its own
            return

        caller = request.get(CALLER)
        route = get_route(request)
        operation = route.name if route else request.method[:20]
        subject = response.headers.get("Location") or _describe_path(request)
        changes = diff_for_audit(*request[CHANGE]) if CHANGE in request else {}
        entry = AuditEntry(
            at=format_timestamp(read_wall_ms()),
            who=caller.name if caller else None,
            address=request.remote or "",
            operation=operation,
            on=subject[:MAX_PATH_LENGTH],
            status=response.status,
            tenant=caller.tenant if caller else None,
            changes=changes,
        )

        # A request that changes nothing is recorded only within the allowance of its token, and counted beyond it.
        if caller is None or caller.role == "viewer" or 400 <= response.status < 500:
            allowance = self._allowances[entry.tenant, entry.who]
            entry.skipped = 0 if allowance.latest is None else allowance.latest.skipped + 1
            allowance.latest = None if allowance.take_token(read_boottime()) else entry
            if allowance.latest is not None:
                return
        self._entries.append(entry)
        self.waiting.set()

    def record_change(self, change: RecordAuditEntry) -> None:
        timestamp = format_timestamp(read_wall_ms())
        self._entries.append(
            AuditEntry(at=timestamp, who=change.who, address="", operation=change.operation, on=change.on, status=200)
        )
        self.waiting.set()

    def record_skipped_requests(self, *, stopping: bool = False) -> None:
        """Record the last skipped request of each token that is allowed one again, so that its count is not lost."""
        now = read_boottime()
        for key, allowance in list(self._allowances.items()):
            if allowance.latest is not None and (stopping or allowance.take_token(now)):
                self._entries.append(msgspec.structs.replace(allowance.latest, at=format_timestamp(read_wall_ms())))
                allowance.latest = None
            elif allowance.full_at < now:
                del self._allowances[key]

    async def flush(self) -> None:
        """Write the waiting entries to disk. If that fails, they stay queued."""
        await asyncio.shield(self._write_entries())  # a thread cannot be cancelled, and two must not overlap

    async def _write_entries(self) -> None:
        async with self._lock:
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

    @handles
    async def read_latest(self, wanted: ReadAuditEntries) -> list[AuditEntry]:
        """Return the newest matching entries, oldest first."""
        await self.flush()
        async with self._lock:
            return await asyncio.to_thread(self._find_latest_entries, wanted)

    def _find_latest_entries(self, query: ReadAuditEntries) -> list[AuditEntry]:
        entries: list[AuditEntry] = []
        for entry in self.chain.iter_newest_entries():
            if entry.at < query.since or len(entries) == query.limit:
                break
            if query.matches(entry):
                entries.append(_mask_entry(entry))
        return entries[::-1]

    async def expire_tenant_entries(self, tenant: str, before: str, *, plan: bool) -> int:
        """Delete old entries of a tenant, as `AuditChain.expire_tenant_entries` does."""

        async def expire_under_lock() -> int:
            await self.flush()
            async with self._lock:
                return await asyncio.to_thread(
                    self.chain.expire_tenant_entries,
                    tenant,
                    before=before,
                    now=format_timestamp(read_wall_ms()),
                    plan=plan,
                )

        return await asyncio.shield(expire_under_lock())

    async def verify_chain(self, heads: Mapping[int, str]) -> tuple[int, str]:
        """Return the number of entries, and what is wrong with them."""
        await self.flush()
        async with self._lock:
            try:
                return await asyncio.to_thread(self.chain.verify, heads), ""
            except LogTampered as error:
                return self.chain.number, str(error)


def _mask_entry(entry: AuditEntry) -> AuditEntry:
    """Mask the URLs in a stored entry. It may be older than the rule, and the hash chain forbids rewriting it."""
    changes = {
        pointer: (_mask_urls(pointer, before), _mask_urls(pointer, after))
        for pointer, (before, after) in entry.changes.items()
    }
    return msgspec.structs.replace(entry, changes=changes)


def _mask_urls(pointer: str, value: Any) -> Any:
    return mask_task_part(pointer.split("/")[1:], value)


def _describe_path(request: web.Request) -> str:
    """Return the path and the query. Only the operation's own parameters keep their values: they say what it did."""
    route = get_route(request)
    known = {parameter.name for parameter in route.parameters} if route else set()
    query = [(name, mask_requests(value) if name in known else MASK) for name, value in request.query.items()]
    return str(request.rel_url.with_query(query))


def diff_for_audit(before: Any, after: Any) -> dict[str, tuple[Any, Any]]:
    """Map each JSON pointer that changed to (value before, value after), without credentials."""
    old, new = (dict(_walk_leaves(msgspec.to_builtins(value), "")) for value in (before, after))
    changed = (pointer for pointer in old | new if old.get(pointer) != new.get(pointer))
    return {
        pointer[:MAX_VALUE_LENGTH]: (_mask_value(pointer, old.get(pointer)), _mask_value(pointer, new.get(pointer)))
        for pointer in islice(changed, MAX_CHANGES)
    }


def _walk_leaves(value: Any, pointer: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict | list | tuple):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _walk_leaves(inner, f"{pointer}/{escape_pointer(str(key))}")
    else:
        yield pointer, value


def _mask_value(pointer: str, value: Any) -> Any:
    *parents, name = pointer.split("/")
    if value is not None and _MASKED_OPTIONS.intersection([*parents, name]):
        return MASK
    if isinstance(value, int) and value.bit_length() > 63:  # calls between nodes cannot carry it
        value = str(value)
    if not isinstance(value, str):
        return value
    value = _mask_urls(pointer, value)
    text = mask_requests(_IN_URL.sub(MASK, value) if "://" in value or name == "url" else value)[:MAX_VALUE_LENGTH]
    return MASK if rate_credential(name, text, in_request=True) >= Certainty.LIKELY else text
