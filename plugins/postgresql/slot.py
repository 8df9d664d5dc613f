"""Creates, checks and drops the replication slot and the publication of a task.

The publication lists its tables. `FOR ALL TABLES` would include those without a replica identity, and PostgreSQL would
then refuse the application's own UPDATE and DELETE on them. A table that becomes unsafe is taken out again: by a
running task when it reads the catalogue, and otherwise when the node measures the slot.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import asyncio
import contextlib
import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from collect_node._plugin.changes import build_stop_alert
from collect_node._plugin.errors import READ_ONLY
from collect_node._plugin.faults import Fault
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.postgresql.catalog import GENERATED_VERSION, PUBLICATION_CHANGED_BY, CatalogTable, read_tables
from plugins.postgresql.standby import FAILOVER_VERSION, STANDBY_VERSION, build_promotion_error
from plugins.sql.database import PLACEHOLDER, Database, Row

MIN_VERSION = 130_000
"""The first version that publishes a partitioned table as one."""
RELEASE_POLLS = 100
POLL_SECONDS = 0.05
"""How long to wait for a slot after its reader was told to end."""
_USE_PUBLICATION = SetOption("source.publication", "collect", 'set publication = "collect"')
_OPTIONS = "publish_via_partition_root = true"


class _ServerSettings(NamedTuple):
    """The row of `_SETTINGS`. `may_create`: the user may create a publication. `user`: quoted."""

    version: int
    wal_level: str
    is_standby: bool
    may_replicate: bool
    may_create: bool
    user: str
    has_free_slot: bool


@dataclasses.dataclass(eq=False)
class ReplicationSlot:
    """The slot `name` and its `publication`. `owns_publication`: the task creates and changes it, not the user."""

    name: str
    publication: str
    owns_publication: bool

    async def require_settings(self, db: Database, tables: Sequence[CatalogTable], others: Sequence[str] = ()) -> None:
        """Raise Permanent with each setting or privilege that the task lacks, and with the problems in `others`."""
        [row] = await db.fetch_rows(_SETTINGS, self.name)
        server = _ServerSettings(*row)
        publication = await db.fetch_rows(_PUBLICATION, self.publication)
        listed = ", ".join(f"ONLY {table.quoted}" for table in tables if table.is_safe_to_publish)
        name = "collect" if self.owns_publication else db.quote_name(self.publication)
        create = f"`CREATE PUBLICATION {name} FOR TABLE {listed or '...'} WITH ({_format_options(server.version)})`"
        must_create = self.owns_publication and not publication
        # A table with a `membership` is in the publication already. Only its owner may add another one.
        may_publish = server.may_create and all(table.is_owned or table.membership is not None for table in tables)

        problems = _list_server_problems(server, create if must_create else "")
        if must_create and not may_publish and not server.is_standby:  # a standby was reported just above
            problems.append(
                f"the user may not publish the tables; let an administrator run {create}, and {_USE_PUBLICATION}"
            )
        if not self.owns_publication and not publication:
            place = " on the primary" if server.is_standby else ""
            problems.append(f"the publication {name} does not exist; run {create}{place}")
        if _omits_changes(publication, tables):
            problems.append(
                f"the publication {name} omits changes; run `ALTER PUBLICATION {name} SET (publish = 'insert, update, "
                f"delete, truncate', {_OPTIONS})`"
            )
        problems += others

        if problems:
            needs_publication = must_create and (server.is_standby or not may_publish)
            raise Permanent(
                f"{db.label}: " + ". Also, ".join(problems),
                code="server",
                fault=Fault(remedies=(_USE_PUBLICATION.name,) if needs_publication else ()),
            )

    async def list_risks(self, db: Database, *, is_temporary: bool) -> list[str]:
        """Name the settings with which a slot can harm the source."""
        [[limit, standbys, lacks_feedback, publishes_new]] = await db.fetch_rows(_RISKS, self.publication)
        risks = []
        if limit == "-1" and not is_temporary:
            risks.append(
                "max_slot_wal_keep_size is unlimited, so the slot can fill the server's disk while no node reads it; "
                "to limit that, run `ALTER SYSTEM SET max_slot_wal_keep_size = '50GB'; SELECT pg_reload_conf()`"
            )
        if "*" in standbys:
            risks.append(
                "synchronous_standby_names has `*`, so commits of the application may wait for this task; name the "
                "standbys there"
            )

        if lacks_feedback:
            risks.append(
                "hot_standby_feedback is off, so a VACUUM on the primary can invalidate the slot on this standby; run "
                "`ALTER SYSTEM SET hot_standby_feedback = on; SELECT pg_reload_conf()`"
            )
        if publishes_new:
            risks.append(
                f"the publication {self.publication} includes tables that are created later, so UPDATE and DELETE will "
                "fail on a new table without a primary key; use a publication that lists its tables"
            )
        return risks

    async def has_publication(self, db: Database) -> bool:
        return bool(await db.fetch_rows(_PUBLICATION, self.publication))

    async def create_publication(self, db: Database) -> None:
        """Create the missing publication, and drop a slot that is older, because that could not decode with it.

        A node that was frozen may arrive here after its successor has created both. They stay then.
        """
        await self.take_over(db)
        await db.execute(_DROP_UNPUBLISHED_SLOT, self.name, self.publication)
        options = _format_options(await _read_version(db))
        try:
            await db.execute(f"CREATE PUBLICATION {db.quote_name(self.publication)} WITH ({options})")
        except Permanent:
            if not await self.has_publication(db):
                raise

    async def update_publication(self, db: Database, tables: Sequence[CatalogTable]) -> dict[str, str]:
        """Publish exactly the given tables that can be followed. Returns the others that are missing, with why."""
        wanted = [table for table in tables if not table.find_problem()]
        problems = {}
        if self.owns_publication:
            for (table,) in await db.fetch_rows(_OTHER_MEMBERS, self.publication, [table.oid for table in wanted]):
                await self._try_alter(db, f"DROP TABLE ONLY {table}")

        for table in (table for table in wanted if table.membership is None):  # not in the publication yet
            if not (self.owns_publication and table.is_owned):
                problems[table.name] = self.explain_unpublished(db, table)
            elif error := await self._try_alter(db, f"ADD TABLE ONLY {table.quoted}"):
                problems[table.name] = f"it could not be published yet: {error}"
        return problems

    async def withdraw_unsafe_tables(self, db: Database) -> list[tuple[str, Fault]]:
        """Remove the tables on which the task's own publication makes statements fail. Returns an alert for each."""
        if not self.owns_publication:
            return []
        alerts = []
        for schema, names in await db.fetch_rows(_MEMBERS, self.publication):
            for table in await read_tables(db, schema, names, self.publication):
                if table.is_safe_to_publish:
                    continue
                action = f"DROP TABLE ONLY {table.quoted}"
                if error := await self._try_alter(db, action):
                    remedy = f"run `ALTER PUBLICATION {self.publication} {action}`"
                    text = f"table {table.name} must leave the publication; {remedy}. The task cannot: {error}"
                    alerts.append((text, Fault(table=table.name)))
                else:
                    alerts.append(build_stop_alert(table.name, table.find_problem()))
        return alerts

    def explain_unpublished(self, db: Database, table: CatalogTable) -> str:
        statement = f"ALTER PUBLICATION {db.quote_name(self.publication)} ADD TABLE ONLY {table.quoted}"
        return f"it is not published; let its owner run `{statement}`"

    async def _try_alter(self, db: Database, action: str) -> CollectError | None:
        """Alter the publication, or return why that is not possible now.

        It waits only briefly for the lock, because the application's DDL queues up behind the request.
        """
        try:
            await db.execute(
                f"SET LOCAL lock_timeout = 1000; ALTER PUBLICATION {db.quote_name(self.publication)} {action}"
            )
        except CollectError as error:
            if error.code not in ("busy", "conflict", "source-missing", "permission", "query", READ_ONLY):
                raise
            return error
        return None

    async def renew_options(self, db: Database) -> None:
        """Set the options of the task's own publication. This also makes the server forget which tables are published.

        Before the releases of May 2025, it could keep ignoring a table that was added during an open transaction.
        """
        if self.owns_publication:
            for (changed_by,) in await db.fetch_rows(_CHANGED_BY, self.publication):
                note = f"COMMENT ON PUBLICATION {db.quote_name(self.publication)} IS '{int(changed_by)}'"
                await self._try_alter(db, f"SET ({_format_options(await _read_version(db))}); {note}")

    async def format_creation(self, db: Database, *, is_temporary: bool, exports: bool) -> str:
        """Return the replication command that creates the slot. Standbys can synchronise it if that is possible."""
        if await _read_version(db) >= FAILOVER_VERSION and not (is_temporary or await db.is_standby()):
            options = f"(SNAPSHOT '{'export' if exports else 'nothing'}', FAILOVER)"
        else:
            options = "EXPORT_SNAPSHOT" if exports else "NOEXPORT_SNAPSHOT"
        temporary = " TEMPORARY" if is_temporary else ""
        return f"CREATE_REPLICATION_SLOT {self.name}{temporary} LOGICAL pgoutput {options}"

    async def take_over(self, db: Database) -> int | None:
        """End the slot's reader, which may be a frozen node. Returns the confirmed position; None if there is no slot.

        Raises Retryable if this is a standby's copy of the primary's slot.
        """
        for _ in range(RELEASE_POLLS):
            rows = await db.fetch_rows(_SLOT, self.name)
            if not rows:
                return None

            [[confirmed, status, reader, is_copy]] = rows
            if is_copy:
                raise build_promotion_error(db)
            if reader is not None:
                with contextlib.suppress(Permanent):  # it is the session of another user
                    await db.execute(f"SELECT pg_terminate_backend({reader})")
                await asyncio.sleep(POLL_SECONDS)
            elif status == "lost":
                await db.execute(_DROP_LOST_SLOT, self.name)
            else:
                return int(confirmed)
        raise Retryable(f"{db.label}: another session is reading the replication slot {self.name}", code="busy")

    async def drop(self, db: Database) -> None:
        """Drop the slot and the task's own publication, if they exist."""
        if await self.take_over(db) is not None:
            await db.execute(_DROP_SLOT, self.name)
        if self.owns_publication:
            await db.execute(f"DROP PUBLICATION IF EXISTS {db.quote_name(self.publication)}")


def _list_server_problems(server: _ServerSettings, create: str) -> list[str]:
    """Name what keeps the user from replicating. `create`: the statement for a publication that the task must make."""
    problems = []
    if server.version < MIN_VERSION:
        problems.append("it needs PostgreSQL 13 or later")
    if server.is_standby and server.version < STANDBY_VERSION:
        problems.append("the server is a standby, which needs PostgreSQL 16 or later; connect to the primary")
    if server.is_standby and create:
        problems.append(
            f"the server is a standby, so the publication must come from the primary; run {create} there, and set "
            'publication = "collect"'
        )

    if server.wal_level != "logical":
        problems.append(
            f"wal_level is {server.wal_level}; run `ALTER SYSTEM SET wal_level = logical`, and restart the server"
        )
    if not server.may_replicate:
        problems.append(f"the user may not replicate; run `ALTER ROLE {server.user} REPLICATION`")
    if not server.has_free_slot:
        problems.append("all replication slots are taken; drop one, or raise max_replication_slots and restart")
    return problems


def _omits_changes(publication: Sequence[Row], tables: Sequence[CatalogTable]) -> bool:
    """Check whether a publication leaves out a kind of change, or names partitions instead of their table.

    `publication`: the rows of `_PUBLICATION`; none if it does not exist.
    """
    are_ordinary = all(table.kind == "r" for table in tables)
    return not all(is_complete and (via_root or are_ordinary) for is_complete, via_root in publication)


async def count_free_replication_slots(db: Database) -> int:
    [[free]] = await db.fetch_rows(
        "SELECT current_setting('max_replication_slots')::int - count(*) FROM pg_replication_slots"
    )
    return int(free)


async def _read_version(db: Database) -> int:
    [[version]] = await db.fetch_rows("SELECT current_setting('server_version_num')::int")
    return int(version)


def _format_options(version: int) -> str:
    if version >= GENERATED_VERSION:
        return f"{_OPTIONS}, publish_generated_columns = stored"
    return _OPTIONS


_SETTINGS = f"""
SELECT current_setting('server_version_num')::int, current_setting('wal_level'), pg_is_in_recovery(),
       rolsuper OR rolreplication OR EXISTS (
         SELECT FROM pg_roles WHERE rolname = 'rds_replication' AND pg_has_role(oid, 'USAGE')),
       has_database_privilege(current_database(), 'CREATE'), quote_ident(rolname),
       (SELECT count(*) FROM pg_replication_slots WHERE slot_name <> {PLACEHOLDER}::text)
         < current_setting('max_replication_slots')::int
FROM pg_roles WHERE rolname = current_user"""
_RISKS = f"""
SELECT current_setting('max_slot_wal_keep_size'), current_setting('synchronous_standby_names'),
       pg_is_in_recovery() AND NOT current_setting('hot_standby_feedback')::bool, EXISTS (
  SELECT FROM pg_publication WHERE pubname = {PLACEHOLDER}::text AND (puballtables OR EXISTS (
    SELECT FROM pg_depend WHERE refclassid = pg_publication.tableoid AND refobjid = pg_publication.oid
       AND classid = to_regclass('pg_catalog.pg_publication_namespace'))))"""
_MEMBERS = f"""
SELECT nspname::text, array_agg(relname::text)
FROM pg_publication JOIN pg_publication_rel ON pg_publication.oid = prpubid
JOIN pg_class ON pg_class.oid = prrelid JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE pubname = {PLACEHOLDER}::text GROUP BY 1"""
_PUBLICATION = f"""
SELECT pubinsert AND pubupdate AND pubdelete AND pubtruncate, pubviaroot FROM pg_publication
WHERE pubname = {PLACEHOLDER}::text"""
_CHANGED_BY = f"SELECT {PUBLICATION_CHANGED_BY} FROM pg_publication WHERE pubname = {PLACEHOLDER}::text"
_OTHER_MEMBERS = f"""
SELECT prrelid::regclass::text FROM pg_publication_rel JOIN pg_publication ON pg_publication.oid = prpubid
WHERE pubname = {PLACEHOLDER}::text AND prrelid <> ALL({PLACEHOLDER}::oid[])"""
_DROP_SLOT = f"""
SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
WHERE slot_name = {PLACEHOLDER}::text AND database = current_database() AND plugin = 'pgoutput'"""
# The server checks these conditions, because what a node has read may be outdated when its next statement arrives.
_DROP_LOST_SLOT = f"{_DROP_SLOT} AND wal_status = 'lost'"
_DROP_UNPUBLISHED_SLOT = f"{_DROP_SLOT} AND NOT EXISTS (SELECT FROM pg_publication WHERE pubname = {PLACEHOLDER}::text)"
_SLOT = f"""
SELECT confirmed_flush_lsn - '0/0', wal_status, active_pid,
       pg_is_in_recovery() AND to_jsonb(slot) ->> 'synced' = 'true'
FROM pg_replication_slots AS slot
WHERE slot_name = {PLACEHOLDER}::text AND database = current_database() AND plugin = 'pgoutput'"""
