"""Decides whether the log of a server continues at the position of a task."""

from typing import Any, NoReturn

from collect_node._plugin.changes import ChangePosition
from collect_node._plugin.errors import LogAhead
from collect_node.plugin import PluginContext, PositionMoved, Retryable
from plugins.changes.log import Reload, build_gap_error
from plugins.postgresql import catalog as postgresql_catalog
from plugins.postgresql.replication import ReplicationStream, format_lsn
from plugins.postgresql.slot import ReplicationSlot
from plugins.postgresql.standby import build_promotion_error, find_fork
from plugins.sql.database import Database

MAX_PAGE_HEADER = 40
"""Bytes by which the place of the next record of the log may be ahead of the end of the last."""


class ResumeCheck:
    """`reloads`: the tables that must be loaded again although the log continues, by name."""

    def __init__(self, db: Database, stream: ReplicationStream, slot: ReplicationSlot, context: PluginContext) -> None:
        self._db = db
        self._stream = stream
        self._slot = slot
        self._context = context
        self.reloads: dict[str, Reload] = {}

    async def find_gap(self, position: ChangePosition, origin: dict[str, Any], end: int, *, exact: bool) -> str:
        """Say why the log cannot be continued at a position; "" if it can. Raises Retryable if it may be later.

        `origin` and `end` describe the server and its log as they are now. `exact`: the sink has committed `position`.
        """
        db = self._db
        if origin["system"] != position.origin["system"]:
            return "it is another server than in the last run"

        confirmed = await self._slot.take_over(db)
        has_failed_over = origin["timeline"] != position.origin["timeline"]
        is_standby = origin["standby"]
        if confirmed is None:  # the server lacks the slot
            was_standby = bool(position.origin.get("standby"))
            _refuse_other_role(db, was_standby=was_standby, is_standby=is_standby, has_failed_over=has_failed_over)
        gap = await self._cross_fork(position, origin["timeline"]) if has_failed_over else ""
        if gap:
            return gap
        if confirmed is None:
            return self._explain_lost_slot(has_failed_over=has_failed_over, is_standby=is_standby)

        is_log_behind = end + MAX_PAGE_HEADER < position.log
        if is_log_behind and is_standby:
            raise Retryable(
                f"{db.label}: the standby is behind the position of the task; let it catch up with its primary",
                code="unreachable",
            )
        if is_log_behind:
            return "the server was restored from a backup"

        if not await self._slot.has_publication(db):
            return f"the publication {self._slot.publication} was dropped"
        # Unless the shard resumes exactly where the sink has committed, its position may be behind the slot.
        if exact and confirmed > position.log:
            self._refuse_slot_ahead(position)
        return ""

    def _refuse_slot_ahead(self, position: ChangePosition) -> NoReturn:
        """Raise PositionMoved, so that the sink's position is read again. If it stays the same, raise LogAhead."""
        shared = self._context.shared
        key = (ReplicationSlot, self._slot.name)
        if shared is not None and shared.get(key) != position.log:
            shared[key] = position.log  # the slot's last reader may have committed since the sink was opened
            raise PositionMoved(None)

        gap = f"the replication slot {self._slot.name} is ahead of the sink, which may have been restored"
        error = build_gap_error(f"{self._db.label}: {gap}", self._context.refresh)
        raise LogAhead(str(error), code=error.code)

    async def _cross_fork(self, position: ChangePosition, timeline: str) -> str:
        """Say why a position does not lie before the server's `timeline`. If it does, note the tables to load again."""
        origin = position.origin
        fork = await find_fork(self._stream, origin["timeline"], timeline)
        if fork is None:
            return f"the server is on timeline {timeline}, which does not continue timeline {origin['timeline']}"
        if origin.get("standby"):  # it has sent only what it had replayed, also while it changed its timeline
            return ""

        # `delivered`: a part of the next transaction is stored too, so its commit must also precede the fork.
        reached = origin["begun"] + 1 if position.delivered else position.log
        if reached > fork:
            return (
                f"the server has failed over or was restored at {format_lsn(fork)}, but the task had read the old "
                f"primary up to {format_lsn(reached)}. The copy may be the only place that has its last transactions"
            )

        # The log is intact, but what was read from the tables or the catalogue may come from lost transactions.
        ahead = {name for name, lsn in origin.get("fetched", {}).items() if lsn > fork}
        altered = {int(oid) for oid, (lsn, _) in origin.get("earlier", {}).items() if lsn > fork}
        for name, state in position.tables.items():
            if state.version and postgresql_catalog.parse_oid_and_key(state.version)[0] in altered:
                self.reloads[name] = Reload(name, "the server has failed over just after its definition was read")
        loading = {name for name, state in position.tables.items() if state.load}
        for name in (ahead | loading) - self.reloads.keys():
            self.reloads[name] = Reload(name, "the server has failed over while its rows were read", compatible=True)
        return ""

    def _explain_lost_slot(self, *, has_failed_over: bool, is_standby: bool) -> str:
        slot = f"the replication slot {self._slot.name}"
        if is_standby:
            return f"the standby lacks {slot}; a VACUUM invalidates it unless hot_standby_feedback is on"
        if has_failed_over:
            condition = "a standby has it from PostgreSQL 17 on, with sync_replication_slots = on"
            return f"the server has failed over or was restored, and lacks {slot} ({condition})"
        return f"{slot} was dropped, or has exceeded max_slot_wal_keep_size"


def _refuse_other_role(db: Database, *, was_standby: bool, is_standby: bool, has_failed_over: bool) -> None:
    """For a server that lacks the slot, raise Retryable if another server of its cluster probably has it."""
    if is_standby and not was_standby:
        raise build_promotion_error(db)
    if was_standby and not is_standby and not has_failed_over:
        raise Retryable(
            f"{db.label}: the server is the primary, but the task's replication slot is on a standby; "
            "start that standby, or let the URL lead to it",
            code="unreachable",
        )
