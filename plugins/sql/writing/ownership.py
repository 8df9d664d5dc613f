"""Records which parts of a table belong to a task, so that the sink leaves the rest alone.

The table `_collect_owned` holds one row for each claim. Each claim is stored before the change that it describes, and
stays. So shards that work on the same table at the same time agree about it.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import dataclasses
import enum
import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import ClassVar

from collect_node._data.types import INTEGER_RANGES
from collect_node._plugin.evolution import build_twin_error
from collect_node._plugin.notices import as_warning
from collect_node._plugin.tables import DELETED_AT, STREAM_PLACEHOLDER, check_added_values
from collect_node._plugin.time_zones import UTC
from collect_node.plugin import Field, Permanent, SinkHistory
from plugins.shared.tables.defaults import EXACT_KINDS
from plugins.shared.tables.scopes import name_shared_owner
from plugins.sql.database import PLACEHOLDER, Column, Row, SqlCondition, StableStatement, TableSchema
from plugins.sql.writing.schema_manager import SinkPart, index_columns
from plugins.sql.writing.state import CLAIMS_TABLE, PRIMARY_KEYS, TABLES
from plugins.sql.writing.triggers import find_set_columns
from plugins.sql.writing.widening import ALL_WRITERS, TableClaims, WidenedColumns

_FIELDS = PRIMARY_KEYS[CLAIMS_TABLE]


Claims = dict[tuple[str, str], set[str]]
"""(table, kind of claim) -> the columns that have it."""


class TableClaim(enum.StrEnum):
    """What a task has done to a table."""

    OPENED = "opened"
    """It has named the table as a destination."""
    JOINED = "joined"
    """It has begun to upsert into a table that already had rows."""
    SCOPED = "scoped"
    """One of its scopes has opened the table, so the others need not look for other tasks there."""
    INHERITED = "inherited"
    """A scope has found rows of its own, but no claims that tell which of their columns it has written."""
    PUBLISHED = "published"
    """It has published a run into the table, so a later full run may replace the rows."""
    WROTE = "wrote"
    """It has written a column. If a record lacks the field, the column becomes NULL."""
    CREATED = "created"
    """It has created a column, so the sink may widen the column's type."""
    DECLARED = "declared"
    """It has given a column a type. If the column has none of these types, the user has changed it since."""
    GUESSED = "guessed"
    """It has chosen the type of a column by its values. The other tasks of its batch may make that column text."""
    FILLED = "filled"
    """A mirror has stored rows in the table, or in the staging table that the claim names."""
    ERASED = "erased"
    """An erasure or a retention rule has deleted most of its rows."""
    SWEPT = "swept"
    """Its last full run has applied the `on_delete` that the claim names. It ends with a run that has another."""
    TRACKS = "tracks"
    """It records the keys that it writes, for `on_delete`. Other tasks mark those that they overwrite."""
    ALWAYS_TRACKS = "always-tracks"
    """It also records them in its runs without `on_delete`, such as the nights between two weekly runs."""
    UTC_DEFAULT = "utc-default"
    """It has told the user that the default of a column gives the time in UTC."""
    STANDALONE = "standalone"
    """One of its staging tables may take the place of the table; see `swap`. It ends with that table."""


@dataclasses.dataclass(eq=False)
class TableOwnership(SinkPart):
    """The claims of one task. Call `load_state` or `refresh_claims` first."""

    reads_other_claims: ClassVar[bool] = True
    """Whether `is_guessed` also knows the guesses of the other tasks."""

    task: str
    _claims: Claims = dataclasses.field(default_factory=dict)
    _seen: dict[str, TableSchema | None] = dataclasses.field(default_factory=dict)
    """The description of each table after which the claims were last read."""
    _other_claims: Claims = dataclasses.field(default_factory=dict)
    """The claims of the other writers on columns. Any task may widen a column that one of them has created."""

    @property
    def owner(self) -> str:
        """The task that owns the columns. All scopes of a task own them together."""
        return name_shared_owner(self.task) if self.schemas.scope else self.task

    @property
    def widened(self) -> WidenedColumns:
        return WidenedColumns(self.db, self.state, self.schemas)

    @property
    def may_guess_types(self) -> bool:
        """Whether the task belongs to a batch, or writes a list of targets as one result."""
        return bool(self.schemas.context.internal.task_batch) or self.schemas.context.internal.joins_targets

    async def read_widening_claims(self, tables: Collection[str]) -> TableClaims:
        """See `WidenedColumns.read_claims`."""
        return await self.widened.read_claims(tables)

    async def ensure_claims_table(self) -> None:
        """Create the table of claims if it is missing. Call it outside of transactions."""
        db = self.db
        table = self.state.quoted_claims
        columns = ", ".join(f"{db.quote_name(field)} {db.types['name']}" for field in _FIELDS)
        create = f"CREATE TABLE IF NOT EXISTS {table} ({columns}, PRIMARY KEY ({db.quote_columns(_FIELDS)}))"
        try:
            await db.execute(create + db.table_options)
        except Permanent:  # another shard may have done so at the same moment
            await db.execute(create + db.table_options)

    async def load_state(self) -> SinkHistory:
        """Refresh the claims, and return the history of the task. One statement reads both."""
        history, claims = await self.state.read_history(self._match_claims())
        self._remember_claims(claims)
        return history

    async def refresh_claims(self, only: str = "") -> None:
        """Read the claims that were stored since the last call. `only`: a single table, which is faster."""
        where = self._match_claims(only)
        statement = StableStatement(f"SELECT name, claim, field FROM {self.state.quoted_claims} WHERE {where.text}")
        self._remember_claims(await self.db.fetch_rows(statement, *where.values))

    def _match_claims(self, only: str = "") -> SqlCondition:
        own = f"task IN ({PLACEHOLDER}, {PLACEHOLDER})"
        name = only if STREAM_PLACEHOLDER in self.state.sink_table else self.state.sink_table
        if name:
            return SqlCondition(f"{own} AND name = {PLACEHOLDER}", (self.task, self.owner, name))
        return SqlCondition(own, (self.task, self.owner))

    def _remember_claims(self, rows: Iterable[Row]) -> None:
        for name, claim, field in rows:
            self._claims.setdefault((name, claim), set()).add(field)
            if claim == TableClaim.WROTE:
                self.schemas.note_written_column(name, field)

    async def _select_other_claims(self, name: str, columns: str, *kinds: TableClaim) -> Sequence[Row]:
        """Select from the claims of the other tasks that fill a table. A scope sees none."""
        if self.schemas.scope:
            return ()
        writers = f"SELECT task FROM {self.state.quoted_names[TABLES]} WHERE name = {PLACEHOLDER}"
        statement = StableStatement(
            f"SELECT DISTINCT {columns} FROM {self.state.quoted_claims} "
            f"WHERE task IN ({writers} AND task <> {PLACEHOLDER}) "
            f"AND name = {PLACEHOLDER} AND claim IN ({', '.join(PLACEHOLDER * len(kinds))})"
        )
        return await self.db.fetch_rows(statement, name, self.task, name, *map(str, kinds))

    async def list_deleting_tasks(self, name: str) -> list[str]:
        """List the other tasks whose `on_delete` deletes the rows that they have written last."""
        rows = await self._select_other_claims(name, "task", TableClaim.TRACKS, TableClaim.SWEPT)
        return sorted(task for (task,) in rows)

    async def _refresh_other_claims(self, name: str) -> None:
        kinds = (TableClaim.CREATED, TableClaim.DECLARED, TableClaim.GUESSED)
        for claim, field in await self._select_other_claims(name, "claim, field", *kinds):
            self._other_claims.setdefault((name, claim), set()).add(field)

    def _merge_claims(self, name: str, claim: TableClaim) -> set[str]:
        return self.get_claimed_columns(name, claim) | self._other_claims.get((name, claim), set())

    async def lock_writers(self, name: str) -> bool:
        """Make the other tasks of a table wait at this call until the transaction ends. False: there are none."""
        statement = f"SELECT task FROM {self.state.quoted_names[TABLES]} WHERE name = {PLACEHOLDER} ORDER BY task, run"
        writers = await self.db.fetch_rows(StableStatement(statement + self.db.for_update), name)
        return any(task != self.task for (task,) in writers)

    async def reload_claims(self) -> None:
        """Forget the claims of a transaction that was rolled back."""
        self._claims = {}
        await self.refresh_claims()

    def has_claim(self, name: str, claim: TableClaim) -> bool:
        return (name, claim) in self._claims

    def get_claimed_columns(self, table: str, claim: TableClaim) -> set[str]:
        """Return the columns of a table that have this claim, as `Database.fold_case` spells them."""
        return self._claims.get((table, claim), set())

    def list_written_columns(self, name: str, table: TableSchema | None) -> list[Column]:
        """Return the columns that the task writes, in their order in the table."""
        written = self.get_claimed_columns(name, TableClaim.WROTE)
        return [column for field, column in index_columns(self.db, table).items() if field in written]

    async def add_claim(self, name: str, claim: TableClaim, columns: Iterable[str] = ("",)) -> None:
        """Store a claim on a table, or on some of its columns. It is known only after `refresh_claims`."""
        await self._insert_claims(self._list_new_claims(name, {claim: columns}))

    async def store_claims(self, name: str, claims: Mapping[TableClaim, Iterable[str]]) -> None:
        """Store claims in one statement, and remember them. After a rollback, call `reload_claims`."""
        rows = self._list_new_claims(name, claims)
        await self._insert_claims(rows)
        self._remember_claims(rows)

    def _list_new_claims(self, name: str, claims: Mapping[TableClaim, Iterable[str]]) -> list[Row]:
        """List the table, kind and field of each. They are sorted, so that two shards lock them in the same order."""
        return [
            (name, claim.value, column)
            for claim in sorted(claims)
            for column in sorted(set(map(self.db.fold_case, claims[claim])) - self.get_claimed_columns(name, claim))
        ]

    def build_claim_row(self, name: str, claim: str, column: str) -> dict[str, str]:
        """Build a row of `CLAIMS_TABLE`, for the steps of a large run and for a group."""
        is_shared = claim in (TableClaim.CREATED, TableClaim.DECLARED, TableClaim.SCOPED)
        task = self.owner if is_shared else self.task
        return dict(zip(_FIELDS, (task, name, str(claim), column), strict=True))

    async def _insert_claims(self, rows: Sequence[Row]) -> None:
        if not rows:
            return
        values = [value for row in rows for value in self.build_claim_row(*row).values()]
        placeholders = ", ".join([f"({', '.join(PLACEHOLDER * len(_FIELDS))})"] * len(rows))
        insert = f"INSERT INTO {self.state.quoted_claims} ({', '.join(_FIELDS)}) VALUES {placeholders}"
        await self.db.execute(f"{insert} {self.db.writer.build_upsert_clause(_FIELDS, _FIELDS)}", *values)

    async def drop_staging_table(self, name: str, staging: str) -> None:
        await self.schemas.drop_table(staging)
        await self.forget_staging_table(name, staging)

    async def forget_staging_table(self, name: str, staging: str) -> None:
        if any(claim.startswith(staging) for claim in self.get_claimed_columns(name, TableClaim.STANDALONE)):
            await self.remove_claims(name, TableClaim.STANDALONE, f"{staging} %")
        if self.may_guess_types:
            await self.widened.forget_table(staging)

    async def remove_claims(self, name: str, claim: TableClaim, pattern: str) -> None:
        """Delete the claims of one kind whose field matches a LIKE pattern."""
        where = " AND ".join(f"{field} {'LIKE' if field == 'field' else '='} {PLACEHOLDER}" for field in _FIELDS)
        delete = f"DELETE FROM {self.state.quoted_claims} WHERE {where}"
        await self.db.execute(StableStatement(delete), self.task, name, claim.value, pattern)

    async def record_existing_rows(self, name: str) -> None:
        """Store whether the table has rows before the task's first upsert."""
        if self.has_claim(name, TableClaim.OPENED) or await self.schemas.describe_table(name) is None:
            return
        if await self.db.fetch_rows(f"SELECT 1 FROM {self.schemas.quote_table(name)} LIMIT 1"):
            await self.refresh_claims(name)  # another shard may have written them, but only after it stored `OPENED`
            if not self.has_claim(name, TableClaim.OPENED):
                await self.store_claims(name, {TableClaim.JOINED: [""]})

    async def is_table_shared(self, table: str) -> bool:
        """Tell whether the table may have rows from before this task, or from another task. A scope has its own."""
        if self.schemas.scope:
            return False
        return self.has_claim(table, TableClaim.JOINED) or bool(await self.state.find_other_writer(table))

    async def has_added_values(self, name: str) -> bool:
        """Tell whether the task has created the table, and somebody has filled another column of it since."""
        columns = await self.schemas.describe_columns(name)
        created, written = (self.get_claimed_columns(name, claim) for claim in (TableClaim.CREATED, TableClaim.WROTE))
        others = columns.keys() - created - written - {DELETED_AT}
        added = [self.db.quote_name(columns[field].name) for field in others]
        if not added or next(iter(columns)) not in created:
            return False

        filled = " OR ".join(f"{column} IS NOT NULL" for column in added)
        return bool(await self.db.fetch_rows(f"SELECT 1 FROM {self.schemas.quote_table(name)} WHERE {filled} LIMIT 1"))

    async def list_filled_columns(self, name: str, among: SqlCondition | None = None) -> list[str]:
        """List the columns in which somebody has stored values, and which neither the task nor the database fills."""
        own = self.get_claimed_columns(name, TableClaim.CREATED) | self.get_claimed_columns(name, TableClaim.WROTE)
        columns = await self.schemas.describe_columns(name)
        others = [column.name for field, column in columns.items() if field not in own and field != DELETED_AT]
        filled = await self._select_manual_values(name, others, among)
        return await self._drop_shared_columns(name, filled)

    async def _drop_shared_columns(self, name: str, columns: Sequence[str]) -> list[str]:
        """Leave out the columns that other tasks write. Their values are copies too, and nobody's own work."""
        if not columns:
            return []
        written = {field for (field,) in await self._select_other_claims(name, "field", TableClaim.WROTE)}
        return [column for column in columns if self.db.fold_case(column) not in written]

    async def _select_manual_values(
        self, name: str, columns: Sequence[str], among: SqlCondition | None = None
    ) -> list[str]:
        """Return the columns that have values which the database has not supplied by itself."""
        if not columns:
            return []
        rules = await self.schemas.read_write_rules(name)
        stored = [column for column in columns if column not in rules.generated]
        plain = [column for column in stored if column not in rules.defaulted]
        filled = await self._select_filled_columns(name, plain, among)
        filled += await self._select_edited_columns(name, rules.defaulted.intersection(stored), among)
        if not filled:
            return []

        assigned = set(rules.assigned)
        for _, code in await self.db.catalog.read_triggers(self.schemas.schema, name):
            assigned |= find_set_columns(code, name)
        return [column for column in filled if column.lower() not in assigned]

    async def _select_edited_columns(
        self, name: str, columns: Collection[str], among: SqlCondition | None
    ) -> list[str]:
        """Return the columns that have a constant as their default, and another value in some row."""
        if not columns:
            return []
        defaults = await self.db.catalog.read_constant_defaults(self.schemas.schema, name)
        where = among or self.schemas.own_rows
        rows = f"SELECT 1 FROM {self.schemas.quote_table(name)} WHERE {where.text}"
        edited = []
        for column in (await self.schemas.describe_columns(name)).values():
            if column.name in columns and column.name in defaults and column.field.type.kind in EXACT_KINDS:
                differs = f"{column.quoted} <> {defaults[column.name]}"
                if await self.db.fetch_rows(f"{rows} AND {differs} LIMIT 1", *where.values):
                    edited.append(column.name)
        return edited

    async def _select_filled_columns(
        self, name: str, columns: Sequence[str], among: SqlCondition | None = None
    ) -> list[str]:
        """Return the columns that have values. A scope sees its own rows."""
        where = among or self.schemas.own_rows
        rows = f"SELECT 1 FROM {self.schemas.quote_table(name)} WHERE {where.text}"
        return [
            column
            for column in columns
            if await self.db.fetch_rows(f"{rows} AND {self.db.quote_name(column)} IS NOT NULL LIMIT 1", *where.values)
        ]

    async def take_over_table(self, name: str) -> None:
        """Claim the rows of a table, and the columns that other tasks have created. Needs a transaction."""
        where = f"FROM {self.state.quoted_claims} WHERE name = {PLACEHOLDER} AND task <> {PLACEHOLDER}"
        claims = await self.db.fetch_rows(f"SELECT claim, field {where}", name, ALL_WRITERS)
        await self.db.execute(f"DELETE {where}", name, ALL_WRITERS)
        self._claims.clear()
        for kind in (TableClaim.CREATED, TableClaim.DECLARED, TableClaim.WROTE):
            await self.add_claim(name, kind, [field for claim, field in claims if claim == kind])
        for kind in (TableClaim.OPENED, TableClaim.PUBLISHED):
            await self.add_claim(name, kind)

    async def claim_fields(self, name: str, fields: Collection[str], *, appends: bool, is_mirror: bool) -> None:
        """Store that the task writes these fields, and that it creates those that have no column yet.

        Raises Permanent as `check_added_values` does. `appends`: the run changes no stored row.
        """
        written = self.get_claimed_columns(name, TableClaim.WROTE)
        table = await self.schemas.describe_table(name)
        created = self.get_claimed_columns(name, TableClaim.CREATED)
        needs_no_claim = written if table else written & created
        if needs_no_claim.issuperset(map(self.db.fold_case, fields)):
            return

        self.schemas.check_column_names(name, fields)
        if table is None and not written:
            await self._refuse_case_twin(name)
        missing = set(map(self.db.fold_case, fields)) - set(index_columns(self.db, table))
        takes_existing_columns = self._select_new_fields(name, fields) - missing
        if takes_existing_columns:
            await self._protect_added_values(name, fields, appends=appends, is_mirror=is_mirror)

        await self.store_claims(name, {TableClaim.CREATED: missing, TableClaim.WROTE: fields})

    async def warn_of_utc_defaults(self, name: str, columns: Collection[str]) -> None:
        """Warn once that these columns get UTC from our session, while the server's other clients store local times."""
        noted = self._merge_claims(name, TableClaim.UTC_DEFAULT)
        new = sorted(column for column in columns if self.db.fold_case(column) not in noted)
        if not new or self.db.server_zone == UTC:
            return

        # The user of a shared table is told by only one of its tasks.
        claimed = await self._select_other_claims(name, "field", TableClaim.UTC_DEFAULT)
        noted = self._other_claims.setdefault((name, TableClaim.UTC_DEFAULT), set())
        noted.update(field for (field,) in claimed)
        new = [column for column in new if self.db.fold_case(column) not in noted]

        await self.store_claims(name, {TableClaim.UTC_DEFAULT: new})
        for column in new:
            self.schemas.context.report(
                as_warning(
                    f"the default of {name}.{column} gives the time in UTC, not in the server's zone "
                    f"{self.db.server_zone}; give the column a type with a time zone, or name the zone in its default"
                )
            )

    def _select_new_fields(self, name: str, fields: Iterable[str]) -> set[str]:
        """Return the fields that the task has not written. A column that the scopes created may be new to this one."""
        known = self.get_claimed_columns(name, TableClaim.WROTE)
        created = set() if self.schemas.scope else self.get_claimed_columns(name, TableClaim.CREATED)
        return set(map(self.db.fold_case, fields)) - known - created

    async def _protect_added_values(
        self, name: str, fields: Collection[str], *, appends: bool, is_mirror: bool
    ) -> None:
        """Apply `check_added_values` to the existing columns that the task is about to write for the first time.

        An append does not record whether a table of the user had rows before it.
        """
        if self.schemas.scope and not self.has_claim(name, TableClaim.WROTE):
            await self._record_inherited_rows(name)
        await self.refresh_column_claims(name)

        has_written = self.has_claim(name, TableClaim.WROTE)
        overwrites = has_written and self.has_claim(name, TableClaim.PUBLISHED) and not appends
        if self.schemas.scope:
            is_own = has_written and not self.has_claim(name, TableClaim.INHERITED)
        else:
            is_own = (overwrites or await self.is_own_table(name)) and not await self.is_table_shared(name)
        if not (is_own or overwrites):  # a first upsert is meant to overwrite; an append changes no stored row
            return

        new = self._select_new_fields(name, fields) - {DELETED_AT}
        columns = [column.name for field, column in (await self.schemas.describe_columns(name)).items() if field in new]
        manual = await self._select_manual_values(name, columns)
        if filled := await self._select_filled_columns(name, columns) if overwrites else manual:
            await self.refresh_claims(name)  # another shard may have begun to write them
            filled = [column for column in filled if self._select_new_fields(name, [column])]

            # A mirror, or a table that the task has created, protects the user's column despite rows from elsewhere.
            if not (is_own or self.schemas.scope) and (is_mirror or await self.is_own_table(name)):
                manual = await self._drop_shared_columns(name, manual)
                is_own = True
            defaulted = set(columns) - set(manual)
            check_added_values(f"table {name}", filled, self.schemas.context.report, is_own=is_own, defaulted=defaulted)

    async def _record_inherited_rows(self, name: str) -> None:
        if await self._select_filled_columns(name, [self.schemas.scope.column]):
            await self.refresh_claims(name)  # another shard may have written them, but only after it stored `WROTE`
            if not self.has_claim(name, TableClaim.WROTE):
                await self.add_claim(name, TableClaim.INHERITED)

    async def _refuse_case_twin(self, name: str) -> None:
        """Raise Permanent if the user has a table whose name differs only in case.

        A database file cannot have both tables, so there the table of another task counts too.
        """
        is_file = bool(self.schemas.context.options.parsed_url.path)
        claimed = f"SELECT 1 FROM {self.state.quoted_claims} WHERE name = {PLACEHOLDER} LIMIT 1"
        schema, _ = self.db.locate_table(self.schemas.schema, name)
        await self.schemas.ensure_schema(name)

        for other in (self.schemas.name_sibling(name, table) for table in await self.db.catalog.list_tables(schema)):
            is_twin = other != name and other.casefold() == name.casefold()
            if is_twin and (is_file or not await self.db.fetch_rows(claimed, other)):
                raise build_twin_error("table", name, other)

    async def claim_types(self, name: str, columns: Sequence[Field], guessed: Sequence[Field] = ()) -> None:
        """Store that the task is about to give these columns their types, of which it has `guessed` some."""
        created = self._merge_claims(name, TableClaim.CREATED)
        existing = await self.schemas.describe_columns(name)
        changed = [existing[field].field for column in columns if (field := self.db.fold_case(column.name)) in existing]
        own = [column for column in (*columns, *changed) if self.db.fold_case(column.name) in created]
        guesses = list(map(self._describe_guess, guessed))
        if self.schemas.context.internal.joins_targets:  # `is_guessed` needs no claim for a list
            guesses = []
        await self.store_claims(name, {TableClaim.DECLARED: map(self._describe_type, own), TableClaim.GUESSED: guesses})

    def is_guessed(self, name: str, column: Field) -> bool:
        """Tell whether the task's batch or list has guessed the type of a column. Call `find_fixed_columns` first."""
        if (
            self.schemas.context.internal.joins_targets
        ):  # a list is a single task, so it has created all columns that it guessed
            return self.db.fold_case(column.name) in self.get_claimed_columns(name, TableClaim.CREATED)
        return self._describe_guess(column) in self._merge_claims(name, TableClaim.GUESSED)

    async def check_unread_guesses(self, name: str, columns: Sequence[Field]) -> None:
        """Do nothing. Without `reads_other_claims`, check that the batch has guessed none of these columns."""

    def _describe_guess(self, column: Field) -> str:
        batch = hashlib.blake2b(self.schemas.context.internal.task_batch.encode(), digest_size=6).hexdigest()
        return f"{self._describe_type(column)} {batch}"

    def _describe_type(self, column: Field) -> str:
        """Return digests of the name and of the type. Either may be too long for a claim."""
        parts = (self.db.fold_case(column.name), str(column.type))
        return " ".join(hashlib.blake2b(part.encode(), digest_size=6).hexdigest() for part in parts)

    async def find_fixed_columns(self, name: str) -> set[str]:
        """Find the columns whose type the user has chosen. The sink never changes these."""
        table = await self.schemas.describe_table(name)
        if table is not None and table is not self._seen.get(name):
            await self.refresh_column_claims(name)
        return self._select_fixed_columns(name, table)

    async def refresh_column_claims(self, name: str) -> None:
        """Read the claims after the description of a table, so that they cover all its columns."""
        table = await self.schemas.describe_table(name)
        await self.refresh_claims(name)
        is_new_description = table is not self._seen.get(name)
        self._seen[name] = table
        if is_new_description and self._select_fixed_columns(name, table):
            await self._refresh_other_claims(name)

    def _select_fixed_columns(self, name: str, table: TableSchema | None) -> set[str]:
        created = self._merge_claims(name, TableClaim.CREATED)
        declared = self._merge_claims(name, TableClaim.DECLARED)
        typed_columns = {claim.split()[0] for claim in declared}

        def has_own_type(column: Column) -> bool:
            claim = self._describe_type(column.field)
            has_declared_type = claim.split()[0] in typed_columns
            return claim in declared if has_declared_type else not _has_narrow_type(column)

        columns = index_columns(self.db, table)
        return {field for field, column in columns.items() if field not in created or not has_own_type(column)}

    async def is_own_table(self, name: str) -> bool:
        """Tell whether the task has created the table. The user can only have added columns after the first one."""
        first = next(iter(await self.schemas.describe_columns(name)), None)
        fixed = await self.find_fixed_columns(name)
        return first in self.get_claimed_columns(name, TableClaim.CREATED) - fixed


def _has_narrow_type(column: Column) -> bool:
    """Tell whether the type is narrower than the sink's general types, such as `smallint` or `varchar(20)`."""
    stored = column.value_type
    return stored.length is not None or (stored.kind in INTEGER_RANGES and stored.kind != "int64")
