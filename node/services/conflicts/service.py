"""/v1/conflicts: lists and dismisses the changes that have lost. Records those that this node finds."""

import asyncio
import contextlib
import time
from collections.abc import Iterable, Iterator, Sequence

from aiohttp import web
from msgspec.structs import replace

from collect_node.plurals import format_count
from collect_node.schema.cluster import CONFLICTS, Concern, Conflict
from gossip.identity import NodeId
from node.api.context import Caller, record_change
from node.api.request import PathId
from node.api.route import delete, get
from node.base.calls import (
    CreatedToken,
    ListConflicts,
    ReadConflictConcern,
    RecordLostSecret,
    RecordNewToken,
    RecordRevocation,
    handles,
)
from node.base.clock import read_wall_ms
from node.base.logs import get_logger
from node.base.problems import Refused, build_not_found, build_refusal
from node.config.setting import TENANT_EPOCHS, TENANTS
from node.core.task_view import format_timestamp
from node.security.setting_history import SettingConflict
from node.service import Service, ServiceHost
from node.services.conflicts import view
from node.services.conflicts.log import RETENTION_MS, ConflictLog, ConflictRecord, RecordedChange, derive_conflict_id
from node.services.conflicts.settings import describe_setting_conflict
from node.services.conflicts.tasks import find_task_conflicts
from node.services.conflicts.tenants import find_deletion_conflict
from node.services.conflicts.tokens import TokenEvent, TokenHistory, find_token_conflicts
from node.spec.tenant_grants import parse_secret_owner
from state.envelope import Writer
from state.facts import CommandFact, SubmitPart
from state.ledger import FactChange
from state.snapshot import parse_submission_id

log = get_logger(__name__)

CHECK_INTERVAL = 1.0
"""Seconds between two searches. A task is examined only after a whole interval without a new command, because the
commands from the other side of a partition arrive one after another.
"""
CONCERN_MS = 86_400_000
"""How long health and alerts mention conflicts after the last new one. Nobody has to resolve them, so that ends."""

SubmissionKey = tuple[int, str]


class ConflictService(Service):
    tag = "mesh"
    shared_records = (ConflictLog, TokenHistory)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._log = host.get_shared_records(ConflictLog)
        self._tokens = host.get_shared_records(TokenHistory)
        self._recorded_settings: Sequence[SettingConflict] = ()
        self._changed: set[SubmissionKey] = set()
        """The submissions that have got a command since the last search."""
        self._deleted_tenants: set[str] = set()
        """The names whose tenants were deleted, and have not been created again."""
        host.core.listeners.append(self._on_facts_changed)

    # ---- finding conflicts

    def _on_facts_changed(self, slot: int, changes: list[FactChange], _author: Writer) -> None:
        for key, fact in changes:
            is_contested = isinstance(fact, SubmitPart) and (fact.name or fact.tenant in self._deleted_tenants)
            may_conflict = is_contested or isinstance(fact, CommandFact)
            if may_conflict and (submission := parse_submission_id(key)):
                self._changed.add((slot, submission))

    async def run(self) -> None:
        # This node may have stopped before it had recorded what it found.
        waiting = {
            (slot, name)
            for slot, ledger in self.host.core.replicator.ledgers.items()
            for name, entry in ledger.submissions.items()
            if entry.command_names or entry.conflicting_submits
        }
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            self._follow_tenant_deletions()
            quiet = waiting - self._changed
            waiting = self._changed
            self._changed = set()

            conflicts = [*self._find_setting_conflicts(), *self._find_token_conflicts()]
            for slot, submission in sorted(quiet):
                conflicts += self._find_task_conflicts(slot, submission)
                await asyncio.sleep(0)
            await self._record_conflicts(conflicts)

    def _follow_tenant_deletions(self) -> None:
        """Have the submissions of a tenant examined once this node has learned of its deletion."""
        settings = self.host.settings
        deleted = {name for name in settings.get_all_values(TENANT_EPOCHS) if settings.get(TENANTS, name) is None}
        if news := deleted - self._deleted_tenants:
            for slot, ledger in self.host.core.replicator.ledgers.items():
                self._changed.update((slot, name) for name, entry in ledger.submissions.items() if entry.tenant in news)
        self._deleted_tenants = deleted

    def _find_setting_conflicts(self) -> Iterator[ConflictRecord]:
        settings = self.host.settings
        conflicts = settings.conflicts
        if conflicts is self._recorded_settings:
            return
        self._recorded_settings = conflicts
        for conflict in conflicts:
            if record := describe_setting_conflict(conflict, settings.find_setting(conflict.key)):
                yield record

    def _find_task_conflicts(self, slot: int, submission: str) -> Iterator[ConflictRecord]:
        ledger = self.host.core.replicator.ledgers.get(slot)
        if ledger is not None and submission not in ledger.submissions:
            with contextlib.suppress(Refused):  # it is damaged, and the check of the archive reports that
                ledger = self.host.driver.compactor.read_archived(slot, submission)
        if ledger is None or submission not in ledger.submissions:
            return
        yield from find_task_conflicts(ledger, submission)
        if conflict := find_deletion_conflict(ledger.submissions[submission], self.host.settings):
            yield conflict

    def _find_token_conflicts(self) -> list[ConflictRecord]:
        """Return the conflicts of tokens that are still valid. Conflicts of other tokens dismiss themselves."""
        records = []
        for token, record in find_token_conflicts(self._tokens.list_records(time.time())):
            is_over = self._has_ended(token)
            if not is_over or self._log.get(record.key) is not None:
                records.append(replace(record, dismissed=is_over))
        return records

    def _has_ended(self, token: CreatedToken) -> bool:
        """Check whether an access token is revoked or has expired. Any other may have admitted a node or a site."""
        now = time.time()
        return any(known.id == token.id and not known.is_valid(now) for known in self.host.access.list_records(now))

    @handles
    async def _record_new_token(self, call: RecordNewToken) -> None:
        await self._share_token_event(TokenEvent(token=call.creator, author=call.author, created=call.token))

    @handles
    async def _record_revocation(self, call: RecordRevocation) -> None:
        await self._share_token_event(self._tokens.draft_revocation(call.token, call.author))

    async def _share_token_event(self, event: TokenEvent) -> None:
        with contextlib.suppress(Refused):  # the change of the token itself reports a full disk
            await self.host.share_records(self._tokens, event)

    @handles
    async def _record_lost_secret(self, call: RecordLostSecret) -> None:
        name, is_connection, _ = call.name.partition("@")
        owner = parse_secret_owner(call.name)
        record = ConflictRecord(
            id=derive_conflict_id(call.name, call.lost),
            kind="connection" if is_connection else "secret",
            name=name,
            tenant=owner if is_connection or owner in self.host.quotas.tenants else None,
            kept=RecordedChange(action=call.kept_action, author=call.kept),
            lost=RecordedChange(action="stored it", author=call.lost),
        )
        await self._record_conflicts([record])

    async def _record_conflicts(self, conflicts: Iterable[ConflictRecord]) -> None:
        """Share the conflicts that are new, and those about which this node knows more than their record."""
        now_ms = read_wall_ms()
        news: dict[str, ConflictRecord] = {}
        for conflict in conflicts:
            record = replace(conflict, kept=self._locate_change(conflict.kept), lost=self._locate_change(conflict.lost))
            known = news.get(record.id) or self._log.get(record.key)
            if known is not None:
                merged = known.merge(replace(record, found_ms=known.found_ms))
                if merged != known:
                    news[record.id] = merged
            elif now_ms < record.lost.author.at_ms + RETENTION_MS:
                news[record.id] = replace(record, found_ms=now_ms, last_found_ms=now_ms)
                log.warning("a change has lost", conflict=record.id, summary=view.summarize_conflict(record))

        if news:
            with contextlib.suppress(Refused):  # the members have them, and a full disk has an alert of its own
                await self.host.share_records(self._log, *news.values())

    def _locate_change(self, change: RecordedChange) -> RecordedChange:
        """Add the name and the region of the author's node, which may have left when somebody reads the list."""
        node = NodeId(change.author.node)
        entry = self.host.roster.get_entry(node)
        name = entry.name if entry and entry.name else node
        return replace(change, node_name=name, region=self.host.core.map_node_regions().get(node, change.region))

    # ---- showing them

    def _list_visible_records(self, role: str, tenant: str | None) -> list[ConflictRecord]:
        """List the conflicts that a token may see, the newest first."""
        now_ms = read_wall_ms()
        epoch = self.host.settings.get_tenant_epoch(tenant)
        records = [
            record
            for record in self._log.list_records(now_ms / 1000)
            if not record.dismissed
            and now_ms < record.found_ms + RETENTION_MS
            and view.may_see(record, role, tenant)
            and min(record.kept.author.at_ms, record.lost.author.at_ms) >= epoch  # else it is of a deleted tenant
        ]
        return sorted(records, key=lambda record: (-record.found_ms, -record.lost.author.at_ms, record.id))

    @handles
    async def _list_conflicts(self, call: ListConflicts) -> list[Conflict]:
        records = self._list_visible_records(call.role, call.tenant)
        return [view.describe_conflict(record, call.role, call.tenant) for record in records]

    @get("/v1/conflicts", role="viewer", scope="tenant")
    async def list_conflicts(self, caller: Caller) -> list[Conflict]:
        """List the changes that have lost against concurrent ones in the last 30 days, the newest first.

        This happens if both sides of a network partition change the same thing. The mesh has decided each conflict.
        """
        return await self._list_conflicts(ListConflicts(caller.role, caller.tenant))

    @delete("/v1/conflicts/{id}", role="operator", scope="tenant", problems=(404, 503), destroys=False)
    async def dismiss_conflict(self, conflict: PathId, caller: Caller, request: web.Request) -> Conflict:
        """Remove a conflict from the list. This needs the right to change the object, which stays as it is."""
        visible = self._list_visible_records(caller.role, caller.tenant)
        record = next((record for record in visible if record.id == conflict), None)
        if record is None:
            raise build_not_found(f"there is no conflict {conflict[:64]!r}; `collect cluster` lists them")
        if not view.may_dismiss(record, caller.role, caller.tenant):
            admin = "an admin of the whole mesh" if record.kind in view.MESH_KINDS else "an admin"
            raise build_refusal(403, "role", f"only {admin} can dismiss a conflict of a {record.kind}; ask one of them")

        await self.host.share_records(self._log, replace(record, dismissed=True))
        record_change(request, {"conflict": view.summarize_conflict(record)}, None)
        return view.describe_conflict(record, caller.role, caller.tenant)

    def list_concerns(self, tenant: str | None) -> Iterable[Concern]:
        """Give only the number, because a receiver of alerts may not be allowed to see what has changed."""
        records = self._list_visible_records("admin", tenant)
        if records and read_wall_ms() < records[0].found_ms + CONCERN_MS:
            changes = format_count(len(records), "change has", "changes have")
            yield Concern(
                id=CONFLICTS,
                what=f"{changes} lost a conflict with a concurrent change",
                effect="all nodes agree on the result",
                remedy="`collect cluster --conflicts` shows what was kept",
                since=format_timestamp(records[0].found_ms),
                tenant=tenant,
                code=CONFLICTS,
            )

    @handles
    async def _read_concern(self, _: ReadConflictConcern) -> Concern | None:
        return next(iter(self.list_concerns(None)), None)
