"""The progress of a migration. It is stored in the sink, so that any host can continue the migration or give it up.

The table `_collect_migration` has a row for the record, and one for a request to cut over. Only the session that holds
the lock writes the record.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import hashlib
from typing import Literal, Self

import msgspec

from collect_node._plugin.changes import ChangePosition
from collect_node.plugin import Permanent
from node.commands.migrate.structure.plan import Finding, StructurePlan
from plugins.sql.database import PLACEHOLDER, Database

RECORD_TABLE = "_collect_migration"
RECORD_FORMAT = 2
"""Format 1 lacks `time_zone`. The versions that write it would ignore the zone, and so must not continue format 2."""
_LOCK_KEY = 0x636F6C6C6D696772

MigrationStep = Literal["prepare", "load", "index", "compare", "clean up", "giving up"]
"""The next step. "compare" includes the cut-over. From "clean up" on, the application may be writing to the sink."""
Verdict = Literal["safe to switch", "rows equal", "not safe to switch", "ready", "not ready", "given up", "failed"]


class ComparedTable(msgspec.Struct):
    """A table that was compared with its source.

    `rows`: the number of rows in the source when all of them were last compared.
    """

    name: str
    rows: int


class MigrationReport(msgspec.Struct, kw_only=True):
    """The result of `collect migrate`, which `--output json` prints.

    - `verdict`: "ready" and "not ready" describe a plan that was not carried out. With "failed", see `error`.
      "rows equal" replaces "safe to switch" after a translation, since the application may expect another structure.
    - `problems`: what stands against the switch, or against the plan. `accepted`: the losses that the user has named.
    - `as_of`: the time of the last check for writes to the source.
    - `followed`: that check has used the source's log. Otherwise it has compared checksums of the tables.
    - `pause_seconds`: from the user's word that the application has stopped to the verdict.
    """

    verdict: Verdict = "failed"
    route: str = ""
    tables: list[ComparedTable] = []
    excluded: list[str] = []
    problems: list[Finding] = []
    accepted: list[Finding] = []
    notes: list[Finding] = []
    as_of: str | None = None
    followed: bool = False
    seconds: float = 0.0
    pause_seconds: float | None = None
    omitted_objects_file: str | None = None
    error: str | None = None

    @property
    def has_passed(self) -> bool:
        """Whether the migration is complete, and nothing is known that stands against the switch."""
        return self.verdict in ("safe to switch", "rows equal")

    def list_findings(self, record: "MigrationRecord") -> None:
        """Take the route, the notes and the accepted losses from a record."""
        findings = {finding.name: finding for finding in [*record.caveats, *record.plan.findings]}.values()
        unaccepted = record.list_open_findings()
        self.route = record.plan.route
        self.notes = [finding for finding in record.plan.findings if finding.severity == "note"]
        self.accepted = [finding for finding in findings if finding.severity == "loss" and finding not in unaccepted]


class SuspendedRule(msgspec.Struct, frozen=True, kw_only=True):
    """A foreign key, trigger or rule of the sink, with the statements that take it away and bring it back.

    `validate`: checks the rows after `restore`. `sql_mode`: the SQL mode of a MySQL trigger. `index`: the index on the
    columns of a MySQL foreign key.
    """

    kind: str
    table: str
    name: str
    suspend: str
    restore: str
    validate: str = ""
    sql_mode: str | None = None
    index: str = ""

    @property
    def key(self) -> tuple[str, str, str]:
        return self.kind, self.table, self.name


class MigrationRecord(msgspec.Struct, kw_only=True):
    """One unfinished migration.

    Attributes:
        id: Random. It is part of the names of the replication slot and of the local state.
        source: The address of the source, without credentials.
        publication: The one that the user has named; "" if the migration creates its own.
        time_zone: The zone in which times gain or lose a zone. "" if unknown; see `old_records`.
        definitions: A line for each part of the source's structure, as it was before the plan.
        existing: The statements that would drop the objects which the sink had before the migration.
        created: The same for the objects that the step "prepare" has created.
        unloaded: The tables that the step "load" copies, by their names in the source.
        upserted: The tables that "load" writes by key, without staging them. They were empty before that step.
        stale: The tables that differed at the last verdict. The next call loads them again.
        loads: Counts the times that the step "load" has started over.
        caveats: The losses that the last comparison has found.
        report: The last verdict of the running call.
        validation: What the validation of the foreign keys after the verdict has found. None until it has ended.
        position, checksums: The source's log, and its other tables, at the verdict "safe to switch".

    """

    format: int = RECORD_FORMAT
    id: str
    source: str
    follow: bool
    publication: str = ""
    time_zone: str = ""
    exclude: list[str]
    accept: list[str]
    plan: StructurePlan
    definitions: list[str]
    existing: list[str] = []
    created: list[str] = []
    step: MigrationStep = "prepare"
    suspended: list[SuspendedRule] = []
    unloaded: list[str] = []
    upserted: list[str] = []
    stale: list[str] = []
    loads: int = 0
    caveats: list[Finding] = []
    report: MigrationReport | None = None
    validation: list[Finding] | None = None
    position: ChangePosition | None = None
    checksums: dict[str, str] = {}

    def list_open_findings(self) -> list[Finding]:
        """List the obstacles, and the losses that the user has not accepted."""
        findings = [*self.plan.findings, *self.caveats]
        return msgspec.structs.replace(self.plan, findings=findings).list_open_findings(self.accept)

    @property
    def best_verdict(self) -> Verdict:
        """The verdict if no problem is found."""
        return "rows equal" if self.plan.route == "translated" else "safe to switch"

    @property
    def slot(self) -> str:
        return f"collect_migration_{self.id}"

    @property
    def followed_tables(self) -> list[str]:
        """The tables that are kept up to date from the log."""
        return [table.source for table in self.plan.tables if self.follow and not table.log_gap]


def is_postgresql(db: Database) -> bool:
    return db.name == "PostgreSQL"


class RecordTable:
    """The table of the record in the `schema` of a sink. `db` is also the session that holds the lock."""

    def __init__(self, db: Database, schema: str) -> None:
        self.db = db
        self.schema = schema
        self._quoted = db.quote_name(schema, RECORD_TABLE)

    @classmethod
    async def locate(cls, db: Database) -> Self:
        """Find the table, or choose its place. Raises Permanent if the connection has no schema."""
        place = "database()"
        if is_postgresql(db):
            stored = f"SELECT min(schemaname) FROM pg_tables WHERE tablename = '{RECORD_TABLE}'"
            place = f"coalesce(({stored}), current_schema())::text"
        [[schema]] = await db.fetch_rows(f"SELECT {place}")
        if schema is None:
            remedy = "create the schema public" if is_postgresql(db) else "add the database to the URL"
            raise Permanent(f"{db.label}: there is no schema to create tables in; {remedy}", code="options")
        return cls(db, schema)

    async def try_lock(self) -> bool:
        """Take the lock of this database, which ends with the session. Returns False if another session has it."""
        if is_postgresql(self.db):
            call = f"pg_try_advisory_lock({_LOCK_KEY})"
        else:  # MySQL 9.6 has no function md5
            digest = hashlib.md5(self.schema.encode(), usedforsecurity=False).hexdigest()
            call = f"GET_LOCK('collect-migrate-{digest}', 0)"
        [[is_locked]] = await self.db.fetch_rows(f"SELECT {call}")
        return bool(is_locked)

    async def create(self) -> None:
        columns = f"name varchar(20) PRIMARY KEY, content {self.db.types['text']}"
        await self.db.execute(f"CREATE TABLE IF NOT EXISTS {self._quoted} ({columns}){self.db.table_options}")

    async def drop(self) -> None:
        await self.db.execute(f"DROP TABLE IF EXISTS {self._quoted}")

    async def read_record(self) -> MigrationRecord | None:
        """Return the record; None if there is none. Raises Permanent if another version has written it."""
        if (text := await self._read_row("record")) is None:
            return None
        if msgspec.json.decode(text).get("format") not in (1, RECORD_FORMAT):
            raise Permanent(
                f"{self.db.label}: another version of collect-node has begun a migration here; "
                "finish it or give it up with that version",
                code="state",
            )
        return msgspec.json.decode(text, type=MigrationRecord)

    async def write_record(self, record: MigrationRecord) -> None:
        await self._write_row("record", msgspec.json.encode(record).decode())

    async def is_cutover_requested(self) -> bool:
        return await self._read_row("cutover") is not None

    async def request_cutover(self) -> None:
        await self._write_row("cutover", "")

    async def withdraw_request(self) -> None:
        await self._access_table(f"DELETE FROM {self._quoted} WHERE name = 'cutover'")

    async def _write_row(self, name: str, content: str) -> None:
        await self.db.writer.upsert_row(self._quoted, {"name": name, "content": content}, ["name"])

    async def _read_row(self, name: str) -> str | None:
        rows = await self._access_table(f"SELECT content FROM {self._quoted} WHERE name = {PLACEHOLDER}", name)
        return next(iter(rows), None)

    async def _access_table(self, statement: str, *values: str) -> list[str]:
        """Return the first column of the result. A missing table counts as an empty one."""
        try:
            if values:
                return [row[0] for row in await self.db.fetch_rows(statement, *values)]
            await self.db.execute(statement)
        except Permanent as error:
            if error.code != "source-missing":
                raise
        return []
