"""Who did what: each node records the requests that it answered, and any node can show all the logs."""

import asyncio
import math
import secrets
import time
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta

from collect_node.schema.access import AuditCheck, AuditPage
from node.api.context import Caller
from node.api.request import PageSize, TenantFilter
from node.api.response import JSON, NDJSON
from node.api.route import get
from node.api.signature import Param
from node.base.calls import Call, ExpireAuditEntries, RecordAuditEntry, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.logs import get_logger
from node.base.problems import Refused, build_parameter_error, build_refusal
from node.core.task_view import format_timestamp
from node.runtime.calls import NoAnswer
from node.service import Service, ServiceHost
from node.services.audit.chain import AuditChain
from node.services.audit.heads import DAY, AuditHead, AuditHeads
from node.services.audit.journal import AuditJournal, ReadAuditEntries
from node.spec.units import parse_duration
from plugins.shared.concurrency import wait_for_event

T = TypeVar("T")

FLUSH_DELAY = 0.2
"""Seconds to collect entries before writing them."""
SHARE_INTERVAL = 60.0
"""Seconds between announcements of this node's head to the other members."""
READ_TIMEOUT = 10.0
VERIFY_TIMEOUT = 60.0
"""Seconds that a node has to answer."""

log = get_logger(__name__)

Age = Annotated[str, Param(shape=Annotated[str, Meta(pattern=r"^[0-9]{1,9} *(ms|s|m|h|d|w)$")])]
Timestamp = Annotated[
    str,
    Meta(pattern=r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]{8,12}Z$"),
    Param(error="is not a timestamp such as 2025-03-01T12:00:00.000Z"),
]


class VerifyAuditLog(Call[tuple[int, str]], name="audit-verify"):
    """Any node -> all nodes: check the hash chain. The answer is the number of entries, and what is wrong, or ""."""


class AuditService(Service):
    tag = "access"
    shared_records = (AuditHeads,)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._journal = AuditJournal(AuditChain(host.data / "audit", host.config.state.audit_retention))
        self._heads = host.get_shared_records(AuditHeads)
        self.parts = (self._journal,)
        self._process = secrets.token_hex(4)
        self._shared: AuditHead | None = None
        self._shared_at = -math.inf
        self.response_hooks = (self._journal.record_request,)

    @get("/v1/audit", role="admin", scope="tenant")
    async def read_audit(
        self,
        tenant: TenantFilter,
        caller: Caller,
        *,
        who: str | None = None,
        operation: str | None = None,
        on: str = "",
        refused: bool = False,
        since: Age | None = None,
        until: Timestamp = "",
        limit: PageSize = 100,
    ) -> AuditPage:
        """List who did what: the newest entries that match. Requests that only read are not recorded.

        Args:
            who: The name of a token.
            operation: The id of an operation, as in this description.
            on: A part of the path, such as the id of a task.
            refused: List only requests that were refused because of their token or role.
            since: The maximum age of the entries, such as 1d.
            until: List only entries up to this time. Pass the first entry's `at` to page back.

        """
        start = "" if since is None else _subtract_age(since)
        if caller.tenant_epoch:  # earlier entries are those of a deleted tenant
            start = max(start, format_timestamp(caller.tenant_epoch))
        call = ReadAuditEntries(
            who=who, operation=operation, on=on, refused=refused, since=start, until=until, tenant=tenant, limit=limit
        )
        entries = []
        missing = {}
        for node, outcome in self._add_dead_nodes(await self.host.collect_outcomes(call, within=READ_TIMEOUT)):
            if isinstance(outcome, Exception):
                missing[node] = str(outcome)
            else:
                entries += [msgspec.structs.replace(entry, node=node) for entry in outcome]
        return AuditPage(entries=sorted(entries, key=lambda entry: entry.at)[-limit:], missing=missing)

    @get("/v1/audit/check", role="admin", answer_media=(JSON, NDJSON))
    async def check_audit(self) -> list[AuditCheck]:
        """Check that the audit logs of all live nodes are unaltered."""
        outcomes = await self.host.collect_outcomes(VerifyAuditLog(), within=VERIFY_TIMEOUT)
        return [
            AuditCheck(node=node, sound=None, reason=str(outcome))
            if isinstance(outcome, Exception)
            else AuditCheck(node=node, sound=not outcome[1], entries=outcome[0], reason=outcome[1])
            for node, outcome in self._add_dead_nodes(outcomes)
        ]

    def _add_dead_nodes(self, outcomes: list[tuple[str, T | Exception]]) -> list[tuple[str, T | Exception]]:
        """Add an error for each dead node, and sort by the names of the nodes."""
        dead = [(node, NoAnswer("it is dead")) for node in self.host.list_dead_nodes()]
        return sorted([*outcomes, *dead], key=lambda pair: pair[0])

    @handles
    async def _record_entry(self, call: RecordAuditEntry) -> None:
        self._journal.record_change(call)

    @handles
    async def _verify_log(self, _: VerifyAuditLog) -> tuple[int, str]:
        return await self._journal.verify_chain(self._heads.get_hashes(self.host.core.me, time.time()))

    @handles
    async def _expire_entries(self, call: ExpireAuditEntries) -> int:
        try:
            return await self._journal.expire_tenant_entries(call.tenant, call.before, plan=call.plan)
        except OSError as error:
            raise build_refusal(507, "disk", f"the audit log cannot be rewritten: {error.strerror}") from None

    async def run(self) -> None:
        try:
            while True:
                # The last head is shared even if no entry follows.
                await wait_for_event(self._journal.waiting, SHARE_INTERVAL)
                await asyncio.sleep(FLUSH_DELAY)
                self._journal.record_skipped_requests()
                await self._journal.flush()
                if read_boottime() - self._shared_at >= SHARE_INTERVAL:
                    await self._share_head()
        finally:
            self._journal.record_skipped_requests(stopping=True)
            await self._journal.flush()
            await self._share_head()

    async def _share_head(self) -> None:
        """Send the last entry's hash to all members, so that nobody can rewrite the log unnoticed.

        An unchanged head is sent again each day, because members forget it after a week.
        """
        chain = self._journal.chain
        head = AuditHead(
            node=f"{self.host.core.me}/{self._process}",
            day=int(time.time() // DAY),
            number=chain.number,
            hash=chain.hash,
        )
        if not chain.number or head == self._shared:
            return
        self._shared_at = read_boottime()
        self._shared = head
        try:
            await self.host.share_records(self._heads, head)
        except Refused as refused:
            log.warning("the head of the audit log was not saved", error=str(refused))


def _subtract_age(age: str) -> str:
    """Return the timestamp that lies `age` before now."""
    try:
        return format_timestamp(max(0, read_wall_ms() - int(parse_duration(age) * 1000)))
    except ValueError as error:
        raise build_parameter_error("since", str(error), value=age[:64]) from None
