"""Prepares the user's tables for staged rows, and plans their moves. Deletes unseen and erased rows."""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import functools
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.errors import DestinationNames
from collect_node._plugin.evolution import SPELLED_KINDS
from collect_node._plugin.notices import SCHEMA_CHANGE, Notice
from collect_node._plugin.tables import (
    DELETED_AT,
    OnDelete,
    build_foreign_rows_error,
    build_shared_expiry_error,
    explain_lost_values,
    explain_missed_deletes,
    explain_overwritten_rows,
)
from collect_node.plugin import Erasure, Field, Permanent, Retryable, RunSummary
from plugins.sql.database import (
    EVERY_ROW,
    PLACEHOLDER,
    TIME_KINDS,
    Column,
    Database,
    ForeignKey,
    SqlCondition,
    TableChange,
    TableSchema,
    join_and,
)
from plugins.sql.writing import swap
from plugins.sql.writing.constraints import delete_rows, find_incoming_foreign_keys
from plugins.sql.writing.moves import TableMove
from plugins.sql.writing.newest_rows import (
    track_marked_rows,
)
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import AlterRounds, SchemaManager, index_columns
from plugins.sql.writing.state import POSITIONS, SHARD_COLUMN, STAGED, TABLES, StateTables
from plugins.sql.writing.widening import TableClaims
from plugins.sql.writing.writer import OVERWRITTEN, RUN_COLUMN, build_soft_delete, name_key_table


class ColumnWidened(Retryable):
    """Another task has made a column text after a publish was prepared. It succeeds if it is prepared again."""


class RowTransfer:
    """The changes that one publish makes to the user's tables. All but `prepare_tables` need its transaction."""

    def __init__(
        self, db: Database, schemas: SchemaManager, ownership: TableOwnership, names: DestinationNames | None = None
    ) -> None:
        self._names = names or DestinationNames()
        self._db = db
        self._schemas = schemas
        self._ownership = ownership
        self._widened = ownership.widened
        self._staged: dict[str, tuple[str, list[Column]]] = {}
        """A table of the user -> its staging table, and the columns that the task has written there."""
        self.starts_over = False
        self._keys: dict[str, list[str]] = {}
        """A table of the user whose staging table is standalone -> its future primary key."""
        self._redefined: dict[str, TableChange] = {}
        """A table of the user -> its new types and key, which it gets when its old rows are gone."""

    @property
    def redefines_tables(self) -> bool:
        """Whether `prepare_tables` has found a table that needs new types or a new key."""
        return bool(self._redefined)

    async def prepare_tables(self, tables: Sequence[Sequence[str]], *, starts_over: bool) -> None:
        """Find the staged rows. `tables`: pairs of table and staging table. `starts_over`: in a new generation.

        A database that cannot do it later, in the transaction, also changes the user's tables to hold these rows.
        """
        self.starts_over = starts_over
        for name, staging in tables:
            for table in (name, staging):  # a shard of this process may have described them
                self._schemas.forget_table(table)
            staged = await self._schemas.describe_columns(staging) if staging else {}
            written = self._ownership.get_claimed_columns(name, TableClaim.WROTE)
            columns = [column for field, column in staged.items() if field in written]
            if not columns or SHARD_COLUMN not in staged:  # no row can have been staged
                continue

            self._staged[name] = (staging, columns)
            key = swap.read_standalone_key(self._ownership, name, staging)
            if key is not None:
                self._keys[name] = [staged[field].name for field in key if field in staged]

            is_left_to_swap = self._db.swaps_tables and name in self._keys
            if not is_left_to_swap:
                with self._names.blame(name):
                    await self._fit_table(name)

    async def swap_tables(self, *, replaces: bool, whole: bool) -> set[str]:
        """Swap in the standalone staging tables where that is possible, and return the names of these tables.

        `whole`: the publish takes all staged rows, and no more will come. The other tables are changed to hold them.
        """
        if not self._db.swaps_tables:
            return set()

        swapped = set()
        for name, key in self._keys.items():
            may_swap = whole and (replaces or await self._schemas.describe_table(name) is None)
            if await self._ownership.lock_writers(name):  # one of them may have created the table just now
                self._schemas.forget_table(name)
                may_swap = False

            if may_swap and await self._try_swap(name, key):
                swapped.add(name)
                del self._staged[name]
            else:
                with self._names.blame(name):
                    await self._fit_table(name)
        return swapped

    async def _try_swap(self, name: str, key: Sequence[str]) -> bool:
        """Call `swap.try_swap`, and let the claims of `widening` follow the staging table."""
        staging = self._staged[name][0]
        claims = await self._read_claims(name)
        kept = claims[staging] if self.starts_over else await self._widened.inherit_claims(claims, name, staging)
        if not await swap.try_swap(self._ownership, name, staging, key):
            return False
        await self._widened.replace_claims(name, claims[name], kept)
        return True

    def _replaces_types(self, name: str) -> bool:
        """Check whether a table will get the types of its staging table, because the task starts over."""
        is_standalone = name in self._keys
        return self.starts_over and is_standalone and self._ownership.has_claim(name, TableClaim.PUBLISHED)

    async def _fit_table(self, name: str) -> None:
        """Create or change a table of the user to hold its staged rows."""
        staging = self._staged[name][0]
        rounds = AlterRounds()
        while rounds.begin_round(table := await self._schemas.track_table(name)):
            claims = await self._read_claims(name)
            replaces_types = table is not None and self._replaces_types(name)
            if not replaces_types and await self._unite_spellings(name, claims):
                continue

            staged = [column.field for column in self._staged[name][1]]
            if replaces_types:
                await self._plan_redefinition(name, staged)
                await self._widened.replace_claims(name, claims[name], claims[staging])

            columns = staged if table is None else await self._list_changes(name, staged, claims)
            if not columns:
                return

            await self._ownership.claim_types(name, columns)
            described = await self._schemas.describe_table(staging)
            key = described.primary_key if described and not table else ()
            store_claims = functools.partial(self._store_claims, name, table, columns, claims)
            await self._schemas.change_table(name, table, columns, key, before_change=store_claims)
        raise Permanent(f"table {name}: cannot be made to hold the rows", code="column")

    async def _read_claims(self, name: str) -> TableClaims:
        """Return the claims of `widening` for a table and its staging table, whose widenings are then complete."""
        tables = (name, self._staged[name][0])
        if self._schemas.scope:  # it never widens a column to text
            return dict.fromkeys(tables, ())

        claims = await self._widened.read_claims(tables)
        finished = [await self._widened.finish_widenings(table, claims[table]) for table in tables]
        return await self._widened.read_claims(tables) if any(finished) else claims

    async def _store_claims(
        self, name: str, table: TableSchema | None, columns: Sequence[Field], claims: TableClaims
    ) -> None:
        """Store the claims of `widening` for the columns of the user's table that are about to be added or changed."""
        widened = self._widened
        existing = index_columns(self._db, table)
        new = set()
        added = []
        for column in columns:
            old = existing.get(self._db.fold_case(column.name))
            if old is None or (old.value_type.kind == "date" and column.type.kind == "datetime"):
                added.append(column.name)
            elif column.type.kind == "text" and old.value_type.kind != "text" and self._is_guessed(name, old.field):
                new.add(widened.plan_widening(claims[name], old.field))
                widened.warn_of_widening(name, claims[name], old.field)

        new |= widened.select_claims(claims[self._staged[name][0]], added)
        await widened.prepare_change(name, table, widened.select_claims(claims[name], added), new)

    def _is_guessed(self, name: str, column: Field) -> bool:
        """Check whether the task's batch or list has guessed the type of a column."""
        return self._ownership.may_guess_types and self._ownership.is_guessed(name, column)

    async def _unite_spellings(self, name: str, claims: TableClaims) -> bool:
        """Give the staged values and the stored ones the same spelling, in the columns that the table has as text.

        Another task of the batch may have guessed or widened such a column since these rows were staged. Returns
        whether anything has changed.
        """
        if not self._ownership.may_guess_types:
            return False
        widened = self._widened
        staging, columns = self._staged[name]
        existing = await self._schemas.describe_columns(name)
        fixed = await self._ownership.find_fixed_columns(name)

        has_changed = False
        for column in columns:
            folded = self._db.fold_case(column.name)
            stored = existing.get(folded)
            if stored is None or stored.value_type.kind != "text" or folded in fixed:
                continue
            stored_earlier = widened.find_earlier_type(claims[name], stored.field)
            if not (stored_earlier or self._is_guessed(name, stored.field)):
                continue

            staged_earlier = widened.find_earlier_type(claims[staging], column.field)
            if column.value_type.kind in SPELLED_KINDS and self._is_guessed(name, column.field):
                await self._widen_staged_column(name, column.field, claims)
            elif widened.needs_rewrite(stored_earlier, staged_earlier):
                await widened.adopt_spelling(name, stored.name, staged_earlier)
            elif column.value_type.kind == "text" and widened.needs_rewrite(staged_earlier, stored_earlier):
                await widened.adopt_spelling(staging, column.name, stored_earlier)
            else:
                continue
            has_changed = True
        return has_changed

    async def _widen_staged_column(self, name: str, old: Field, claims: TableClaims) -> None:
        """Make a column of the staging table text. The next round of `_fit_table` rewrites its values."""
        staging, columns = self._staged[name]
        known = await self._widened.inherit_claims(claims, name, staging)
        text = self._db.editor.choose_column(Field(old.name, types.TEXT, old.nullable))
        table = await self._schemas.track_table(staging)
        if table is not None and table.columns[old.name].field == old:  # otherwise a shard has just changed it
            store_claim = functools.partial(
                self._widened.store_claims, staging, [self._widened.plan_widening(known, old)]
            )
            await self._schemas.change_table(staging, table, [text], before_change=store_claim)
            self._widened.warn_of_widening(name, known, old)

        changed = await self._schemas.describe_columns(staging)
        self._staged[name] = (staging, [changed[self._db.fold_case(column.name)] for column in columns])

    async def _require_same_spelling(self, name: str) -> None:
        """Raise ColumnWidened if a column has become text since `prepare_tables`, and keep it from becoming text now.

        The database would convert the staged values in its own spelling.
        """
        before = await self._schemas.describe_columns(name)
        await self._db.editor.share_definition(self._schemas.quote_table(name))
        if await self._schemas.is_table_current(name):
            return
        for folded, column in (await self._schemas.describe_columns(name)).items():
            if column.value_type.kind == "text" and folded in before and before[folded].value_type.kind != "text":
                raise ColumnWidened(f"table {name}: another task has just widened {column.name}", code="conflict")

    async def _list_changes(self, name: str, staged: Sequence[Field], claims: TableClaims) -> list[Field]:
        """Return the staged columns that the table lacks, or has in a narrower form."""
        existing = await self._schemas.describe_columns(name)
        changes = []
        for column in staged:
            field = self._db.fold_case(column.name)
            old = existing.get(field)
            if old is None:
                changes.append(column)
            elif self._schemas.scope:  # the table was fitted first, so it is at least as wide
                await self._refuse_rounded_integers(name, old)
            elif name in self._redefined or (old.field == column and not self._widened.hides_zone(column)):
                continue
            elif field not in await self._ownership.find_fixed_columns(name):
                new = await self._widen_column(name, old, column, claims)
                if (new.native, new.nullable) != (old.native, old.nullable):
                    changes.append(new)
        return changes

    async def _refuse_rounded_integers(self, name: str, stored: Column) -> None:
        """Raise Permanent if a column that scopes share has become a float that cannot hold the staged integers."""
        if await self._schemas.would_round_integers(self._staged[name][0], stored.field):
            problem = f"another {self._schemas.scope.noun} has made the column {stored.name} of table {name} a float"
            raise Permanent(f"{problem}, which would round integers; make it a decimal", code="schema-changed")

    async def _widen_column(self, name: str, old: Column, staged: Field, claims: TableClaims) -> Field:
        """Return the form that a column needs for its staged values. Raises Permanent if it would change them."""
        if await self._needs_text(name, staged, old.field, claims):
            return self._db.editor.choose_column(Field(old.name, types.TEXT))

        is_wider = _is_wider(staged, old.field)
        if not is_wider and await self._would_change_values(name, staged, old.field):
            problem = f"another task has made the column {old.name} of table {name} {old.value_type}"
            raise Permanent(f"{problem}, which cannot hold {staged.type}; run again", code="schema-changed")

        field = self._db.fold_case(staged.name)
        nullable = old.nullable or (staged.nullable and field not in await self._list_key_fields(name))
        return replace(staged if is_wider else old.field, name=old.name, nullable=nullable)

    async def _needs_text(self, name: str, staged: Field, stored: Field, claims: TableClaims) -> bool:
        """Check whether a stored column must become text, because only that unites the two types that were guessed."""
        are_guessed = self._is_guessed(name, staged) and self._is_guessed(name, stored)
        if not are_guessed or stored.type.kind not in SPELLED_KINDS or staged.type.kind not in {"text", *SPELLED_KINDS}:
            return False

        # In MySQL, two columns of the same type may hold times with and without a zone.
        staged_claims = await self._widened.inherit_claims(claims, name, self._staged[name][0])
        held = (self._widened.find_held_type(staged_claims, staged), self._widened.find_held_type(claims[name], stored))
        kinds = {each.kind for each in held if each is not None}
        if len(kinds) <= 1:
            return "text" in kinds
        if kinds & {"text", "boolean", "timestamp"}:  # any other common type would change their spelling
            return True
        return not _is_wider(staged, stored) and await self._would_change_values(name, staged, stored)

    async def _would_change_values(self, name: str, staged: Field, stored: Field) -> bool:
        """Check for a column that another task has created or widened since these rows were staged."""
        holds = types.widen_type(stored.type, staged.type) == stored.type
        if holds or not await self._ownership.state.find_other_writer(name):
            return False
        if staged.type.kind in types.INTEGER_RANGES and stored.type in (types.FLOAT64, types.TEXT):
            return await self._schemas.would_round_integers(self._staged[name][0], stored)
        return True

    async def _list_key_fields(self, name: str) -> list[str]:
        table = await self._schemas.describe_table(name)
        return list(map(self._db.fold_case, table.primary_key)) if table else []

    async def _plan_redefinition(self, name: str, staged: Sequence[Field]) -> None:
        """Note the types and the key that a table of the task's own must get, because the task starts over."""
        db = self._db
        new = {self._db.fold_case(column.name): column for column in staged}
        existing = await self._schemas.describe_columns(name)
        fixed = await self._ownership.find_fixed_columns(name)
        keeps_key = await self._list_key_fields(name) == list(map(db.fold_case, self._keys[name]))
        key = None if keeps_key else self._keys[name]

        columns = []
        for field, old in existing.items():
            column = new.get(field) or replace(old.field, nullable=True)  # a column without staged values gets NULL
            if field not in fixed and (column.native, column.nullable) != (old.native, old.nullable):
                columns.append(replace(column, name=old.name))

        if not new.keys() <= existing.keys():
            self._redefined[name] = TableChange(())  # the new columns come first
        elif columns or key is not None:
            await self._ownership.claim_types(name, columns)
            self._redefined[name] = TableChange(columns, key, empty=True)
        else:
            self._redefined.pop(name, None)

    async def list_endangered_columns(self, name: str) -> list[str]:
        """List the columns that somebody else has filled, if a replacement cannot update the table's rows in place."""
        filled = await self._ownership.list_filled_columns(name) if name in self._staged else []
        if not filled or await self._ownership.is_table_shared(name):
            return []

        has_one_key = (await self._schemas.read_write_rules(name)).unique_indexes <= 1
        has_key = bool(self._schemas.list_unique_keys(await self._describe_existing_table(name)))
        return [] if has_key and has_one_key and name not in self._redefined else filled

    async def rebuild_tables(self, shards: SqlCondition) -> None:
        """Give tables their new types in a database that cannot do so in a transaction. Call it before that begins.

        A copy with the new types and the new rows takes the place of the table in one step. The transaction then
        replaces these rows by themselves, so a crash at any point leaves a table that a repeated publish completes.
        """
        db = self._db
        schemas = self._schemas
        if db.transactional_ddl:
            return

        for name, change in list(self._redefined.items()):
            staging, columns = self._staged[name]
            references = [await schemas.find_foreign_keys(name, incoming=incoming) for incoming in (True, False)]
            if any(references) or await db.catalog.read_triggers(schemas.schema, name):
                raise Permanent(
                    f"table {name!r} needs new types or a new key, but has foreign keys or triggers; drop these, "
                    "run the task, and create them again",
                    code="schema-changed",
                )

            if filled := await self._ownership.list_filled_columns(name):
                schemas.context.report(explain_lost_values(f"table {name}", filled))

            new = f"{staging}_new"
            old = f"{staging}_old"
            quoted, copy, gone = map(schemas.quote_table, (name, new, old))
            await db.execute(f"DROP TABLE IF EXISTS {copy}, {gone}")
            await db.execute(f"CREATE TABLE {copy} LIKE {quoted}")
            await schemas.alter_table(new, await self._describe_existing_table(name), change)

            listed = db.quote_columns(column.name for column in columns)
            rows = self._build_staged_from_clause(name, shards)
            await db.execute(f"INSERT INTO {copy} ({listed}) SELECT {listed} {rows}", *shards.values)

            await db.editor.execute_exclusive(f"RENAME TABLE {quoted} TO {gone}, {copy} TO {quoted}")
            await schemas.drop_table(old)
            schemas.forget_table(name)
            del self._redefined[name]

    async def _describe_existing_table(self, name: str) -> TableSchema:
        table = await self._schemas.describe_table(name)
        assert table is not None
        return table

    async def add_missing_keys(self) -> None:
        """Give the tables whose rows were moved the primary keys that their staging tables did not have yet."""
        if not self._db.swaps_tables:
            return
        for name, key in self._keys.items():
            if name in self._staged and await self._ownership.is_own_table(name):
                refusal = await swap.add_primary_key(self._ownership, name, key)
                await swap.report_missing_key(self._ownership, name, key, refusal)

    async def plan_appends(self, shards: SqlCondition, keys: Mapping[str, Sequence[str]] = {}) -> list[TableMove]:
        """Plan to add the staged rows of shards. `shards`: a query for their names. `keys`: of tables to upsert."""
        return [await self._plan_move(name, shards, keys.get(name, ())) for name in self._staged]

    async def plan_partitions(self, shards: SqlCondition, field: str) -> list[TableMove]:
        """Plan to replace the rows that have one of the staged values of a field, which may be NULL."""
        moves = await self.plan_appends(shards)
        for move in moves:
            await self._ownership.lock_writers(move.name)  # or two tasks would each miss the rows of the other
            move.replaces = True
            move.partitions = await self._match_partitions(move, field)
            move.has_other_columns = await self._has_other_columns(move.name)
            move.filled_columns = await self._ownership.list_filled_columns(move.name, move.partitions)

            rows = f"FROM {self._schemas.quote_table(move.name)} WHERE {move.partitions.text}"
            [[count]] = await self._db.fetch_rows(f"SELECT COUNT(*) {rows}", *move.partitions.values)
            await self._ownership.state.record_deletions(move.name, int(count))
        return moves

    async def _match_partitions(self, move: TableMove, field: str) -> SqlCondition:
        db = self._db
        column = (await self._schemas.describe_columns(move.name)).get(db.fold_case(field))
        if column is None or column.name not in move.columns:
            problem = f"replace_by names {field!r}, but the run has no values for such a column of table {move.name!r}"
            raise Permanent(f"{problem}; choose one of {', '.join(move.columns)}", code="field")

        staged = f"staged.{move.columns[column.name].quoted}"
        pairs = [(column.quoted, staged)]
        if column.kind == "text":  # a collation may ignore case
            pairs.append((db.exact_text.format(column.quoted), db.exact_text.format(staged)))

        rows = move.staged
        same = join_and(
            [SqlCondition(f"{old} IN (SELECT DISTINCT {new} {rows.text})", rows.values) for old, new in pairs]
        )
        if await db.fetch_rows(f"SELECT 1 {rows.text} AND {staged} IS NULL LIMIT 1", *rows.values):
            return SqlCondition(f"({same.text} OR {column.quoted} IS NULL)", same.values)
        return same

    async def plan_replacements(
        self, names: Sequence[str], shards: SqlCondition, *, first: bool, keys: Mapping[str, Sequence[str]]
    ) -> list[TableMove]:
        """Plan to replace the rows of these tables by their staged rows, if any. `first`: the task's first publish.

        `keys`: table -> the key of its upsert, which may share a table. It cannot tell its own rows from the others
        there, so it updates the rows with the same key and deletes none.
        """
        moves = []
        existing = [name for name in names if await self._schemas.describe_table(name) is not None]
        for name in existing:
            moves.append(await self._plan_replacement(name, shards, first=first, key=keys.get(name, ())))
        return moves

    async def _plan_replacement(self, name: str, shards: SqlCondition, *, first: bool, key: Sequence[str]) -> TableMove:
        """Plan one move of `plan_replacements`. Raises Permanent if it would delete rows from elsewhere."""
        if key and await self._ownership.is_table_shared(name):
            return await self._plan_move(name, shards, key)

        is_new = first or not self._ownership.has_claim(name, TableClaim.PUBLISHED)
        # With a scope, such as a site, the task can tell its own rows from the others, and replaces only those.
        is_shared = not self._schemas.scope and await self._ownership.state.find_other_writer(name)
        if is_new and is_shared:
            # Every full run replaces the task's earlier rows. It has none here yet, so it joins the other writers.
            return await self._plan_move(name, shards, ())
        if is_new or is_shared:
            with self._names.blame(name):
                await self._check_table_empty(name)

        move = await self._plan_move(name, shards, ())
        move.replaces = True
        move.is_empty = is_new
        move.has_other_columns = name in self._staged and await self._has_other_columns(name)
        move.filled_columns = await self._ownership.list_filled_columns(name) if name in self._staged else []
        if name in self._redefined:
            move.redefine = functools.partial(self._try_redefine_table, name, upserts=bool(key))
        return move

    async def _plan_move(self, name: str, shards: SqlCondition, key: Sequence[str]) -> TableMove:
        if name not in self._staged:
            return TableMove(name=name)
        if self._schemas.context.internal.task_batch:
            await self._require_same_spelling(name)
        return TableMove(
            name=name,
            staging=self._staged[name][0],
            staged=SqlCondition(self._build_staged_from_clause(name, shards), shards.values),
            columns=await self._match_columns(name),
            key=key,
        )

    async def _try_redefine_table(self, name: str, keys: Sequence[ForeignKey], *, upserts: bool) -> bool:
        """Empty a table and give it its new types. Returns False if that is not possible, but the old ones will do."""
        change = self._redefined[name]
        table = await self._describe_existing_table(name)
        if change.key and self._db.swaps_tables and not upserts:
            change = change._replace(key=())  # see `add_missing_keys`

        try:
            with self._names.blame(name):
                async with self._db.savepoint():
                    await delete_rows(self._db, self._schemas.quote_table(name), keys, EVERY_ROW)
                    # Alter it only if there are new types, or a key that may have to be added or dropped.
                    if change.columns or change.key or table.primary_key:
                        await self._schemas.alter_table(name, table, change)
        except Permanent as error:
            old_types_hold = all(_can_hold(table.columns[new.name].field, new) for new in change.columns)
            keeps_key = change.key is None or not table.primary_key
            if error.code not in ("refused", "schema-changed") or not (old_types_hold and keeps_key):
                raise
            text = f"table {name} keeps its wider types, because a view or another table depends on it"
            self._schemas.context.internal.report_schema_change(Notice(SCHEMA_CHANGE, name).attach(text))
            return False
        return True

    async def sweep_missing_rows(self, names: Sequence[str], run: RunSummary, on_delete: OnDelete) -> None:
        """Delete or mark the rows that earlier runs wrote and this run has not seen."""
        key_names = {name: name_key_table(self._ownership, name, run.key) for name in names}
        key_tables = {name: table for name in names if (table := await self._schemas.describe_table(key_names[name]))}
        existing = [name for name in key_tables if await self._schemas.describe_table(name) is not None]
        incoming = await find_incoming_foreign_keys(self._schemas, existing)

        for name, references in reversed(incoming.items()):  # children before their parents
            quoted_name, key_table = map(self._schemas.quote_table, (name, key_names[name]))
            if not self._schemas.scope:
                await self._forget_overwritten_keys(name, key_table)

            key = [column.quoted for column in key_tables[name].columns.values() if column.name != RUN_COLUMN]
            same = " AND ".join(f"{key_table}.{column} = {quoted_name}.{column}" for column in key)
            own = self._schemas.own_rows if self._schemas.scope else EVERY_ROW  # it also applies to the table of keys
            old = join_and([own, SqlCondition(f"{self._db.quote_name(RUN_COLUMN)} <> {PLACEHOLDER}", (run.run,))])
            unseen = SqlCondition(f"EXISTS (SELECT 1 FROM {key_table} WHERE {same} AND {old.text})", old.values)
            where = join_and([own, unseen])

            if on_delete == "delete":
                await delete_rows(self._db, quoted_name, references, where)
            else:
                only = await self._schemas.quote_only(name)
                await self._db.execute(*build_soft_delete(self._db, only, where.text), *where.values)
            await self._db.execute(f"DELETE FROM {key_table} WHERE {old.text}", *old.values)

    async def _forget_overwritten_keys(self, name: str, key_table: str) -> None:
        """Remove the keys that another task has written since from a quoted key table, so that their rows stay."""
        overwritten = f"FROM {key_table} WHERE {self._db.quote_name(RUN_COLUMN)} = '{OVERWRITTEN}'"
        if await self._db.fetch_rows(f"SELECT 1 {overwritten} LIMIT 1"):
            self._schemas.context.report(explain_overwritten_rows(f"table {name!r}"))
            await self._db.execute(f"DELETE {overwritten}")

    async def report_missed_deletes(self, name: str, run: RunSummary, on_delete: OnDelete) -> None:
        """After a sweep, report the rows whose keys were never recorded. They may be anybody's, so they stay."""
        keys = await self._count_live_rows(name_key_table(self._ownership, name, run.key), on_delete)
        if run.records and not keys:  # the source reports its deletes itself
            return
        missed = await self._count_live_rows(name, on_delete) - keys
        if missed > 0:
            context = self._schemas.context
            has_all_keys = self._ownership.has_claim(name, TableClaim.ALWAYS_TRACKS)
            remedy = "" if await self._ownership.is_table_shared(name) else str(context.refresh)
            context.report(explain_missed_deletes(f"table {name!r}", missed, remedy, has_all_keys=has_all_keys))

    async def _count_live_rows(self, name: str, on_delete: OnDelete) -> int:
        if not (columns := await self._schemas.describe_columns(name)):
            return 0
        where = self._schemas.own_rows if self._schemas.scope else EVERY_ROW
        if on_delete == "soft_delete" and DELETED_AT in columns:
            where = join_and([where, SqlCondition(f"{self._db.quote_name(DELETED_AT)} IS NULL", ())])
        statement = f"SELECT COUNT(*) FROM {await self._schemas.quote_only(name)} WHERE {where.text}"
        ((count,),) = await self._db.fetch_rows(statement, *where.values)
        return int(count)

    async def _check_table_empty(self, table: str) -> None:
        if await self._schemas.has_own_rows(table):
            raise build_foreign_rows_error(f"table {table!r} of {self._db.label}")

    async def _has_other_columns(self, name: str) -> bool:
        table = await self._describe_existing_table(name)
        own = self._ownership.get_claimed_columns(name, TableClaim.WROTE)
        own = own | self._ownership.get_claimed_columns(name, TableClaim.CREATED)
        others = {field for field in table.columns if self._db.fold_case(field) not in own}
        return bool(others) and not others.issubset((await self._schemas.read_write_rules(name)).generated)

    async def _match_columns(self, name: str) -> Mapping[str, Column]:
        """Map the names of the table's columns to the staged columns that fill them."""
        known = await self._schemas.describe_columns(name)
        return {known[self._db.fold_case(column.name)].name: column for column in self._staged[name][1]}

    def _build_staged_from_clause(self, table: str, shards: SqlCondition) -> str:
        staging = self._schemas.quote_table(self._staged[table][0])
        return f"FROM {staging} AS staged WHERE staged.{self._db.quote_name(SHARD_COLUMN)} IN ({shards.text})"


def _is_wider(staged: Field, stored: Field) -> bool:
    """Check whether a column of the user's table can take the type of its staged column."""
    # A column of integers that gets fractions becomes a float, or text if no number can hold both.
    is_mixed = staged.type in (types.FLOAT64, types.TEXT) and stored.type.kind in types.INTEGER_RANGES
    return is_mixed or types.widen_type(stored.type, staged.type) == staged.type


def _can_hold(old: Field, new: Field) -> bool:
    """Check that a column of the `old` form can hold all values of the `new` one."""
    return types.widen_type(old.type, new.type) == old.type and old.nullable >= new.nullable


async def erase_rows(ownership: TableOwnership, erasure: Erasure) -> int:
    """Delete records from the tables, the staging tables and the lists of keys. Returns the number of rows."""
    state = ownership.state
    schemas = ownership.schemas
    field = ownership.db.fold_case(erasure.field)
    tables = await state.select_rows(TABLES, "name, staging")
    if erasure.spares_shared:  # expired rows must not be deleted if they may be another task's
        for name, _ in tables:
            if await state.find_other_writer(name) and field in await schemas.describe_columns(name):
                raise build_shared_expiry_error(f"table {name!r}")

    key_tables = {name_key_table(ownership, name) for name, _ in tables}
    record_tables = {name for row in tables for name in row if name}
    total = 0
    for name in sorted(key_tables | record_tables):
        column = (await schemas.describe_columns(name)).get(field)
        if column is None:
            continue
        count = await _erase_table_rows(ownership, name, column, erasure)
        if name not in key_tables:
            total += count
    return total


async def _erase_table_rows(ownership: TableOwnership, name: str, column: Column, erasure: Erasure) -> int:
    """Count the rows of one table that an erasure selects, and delete them unless it is only a plan."""
    db = ownership.db
    schemas = ownership.schemas
    where = _where_erasure_age(db, column, erasure) if erasure.before else _where_erasure_value(db, column, erasure)
    rows = f"FROM {schemas.quote_table(name)} WHERE {where.text}"
    async with db.transaction():
        [[count]] = await db.fetch_rows(f"SELECT COUNT(*) {rows}", *where.values)
        if count and not erasure.plan:
            await _subtract_erased_rows(db, ownership.state, name, SqlCondition(rows, where.values), int(count))
            async with track_marked_rows(ownership, name):
                if erasure.before:  # retention must not cascade into other tables
                    references = await schemas.find_foreign_keys(name, incoming=True)
                    await delete_rows(db, schemas.quote_table(name), references, where)
                else:
                    await db.execute(f"DELETE {rows}", *where.values)

            keeps_most = await db.fetch_rows(f"SELECT 1 FROM {schemas.quote_table(name)} LIMIT 1 OFFSET {count:d}")
            if not keeps_most:
                await ownership.add_claim(name, TableClaim.ERASED)
    return int(count)


async def _subtract_erased_rows(db: Database, state: StateTables, table: str, rows: SqlCondition, count: int) -> None:
    """Lower the counts that `plugins.sql.writing.verify` checks. Otherwise the erased rows would be collected again."""
    await state.record_deletions(table, count)
    for (run,) in await state.select_rows(TABLES, "run", staging=table):
        column = db.quote_name(SHARD_COLUMN)
        statement = f"SELECT {column}, COUNT(*) {rows.text} GROUP BY {column}"
        for shard, erased in await db.fetch_rows(statement, *rows.values):
            lower = f"UPDATE {{table}} SET records = records - {erased:d} WHERE published = {STAGED}"
            await state.modify_rows(POSITIONS, lower, run=run, shard=shard)


def _where_erasure_value(db: Database, column: Column, erasure: Erasure) -> SqlCondition:
    placeholders = ", ".join(PLACEHOLDER * len(erasure.values))
    return SqlCondition(f"{db.exact_text.format(column.quoted)} IN ({placeholders})", erasure.values)


def _where_erasure_age(db: Database, column: Column, erasure: Erasure) -> SqlCondition:
    if db.typed and column.kind in TIME_KINDS:
        placeholder, value = db.reader.bind_value(column, erasure.before)
        return SqlCondition(f"{column.quoted} < {placeholder}", (value,))
    if db.typed and column.kind != "text":
        raise Permanent(f"column {column.name} is {column.type}; name a field with times", code="options")
    text = db.exact_text.format(column.quoted)
    return SqlCondition(f"{text} LIKE {PLACEHOLDER} AND {text} < {PLACEHOLDER}", ("____-__-__%", erasure.cutoff_day))
