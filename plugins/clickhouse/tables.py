"""Prepares staged rows for their destination: a table with the same structure, so that its parts can be moved.

A new column is added to the destination. A wider type is not, because a writer that was frozen could later narrow it
again. The stored rows are copied into the prepared table instead, which then replaces the destination.

A table that scopes share is partitioned by the scope's column. It is never replaced, so its columns keep their types.
"""
# ruff: noqa: S608 -- names are quoted

import asyncio
import dataclasses
import secrets
from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.evolution import build_twin_error
from collect_node._plugin.tables import (
    OwnedByTask,
    build_foreign_rows_error,
    check_added_values,
    explain_lost_values,
    report_unapplied_deletes,
)
from collect_node.plugin import Field, Permanent, PluginContext, Retryable
from collect_node.plurals import format_count
from plugins.clickhouse.columns import (
    MARK,
    Table,
    choose_shared_field,
    describe_tables,
    format_column,
    format_type,
    merge_columns,
    require_nanosecond_range,
)
from plugins.clickhouse.connection import Connection, quote_name, quote_text
from plugins.clickhouse.state import (
    COUNTS,
    DELETED,
    DURABLE,
    LAYOUTS,
    VERSION,
    VERSIONS,
    State,
    StateStore,
    Transfer,
    build_view,
)
from plugins.shared.tables.defaults import EXACT_KINDS, is_constant
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.shared.tables.scopes import is_shared_owner, name_shared_owner


@dataclasses.dataclass
class StagedWrite:
    """The rows that one commit or run has for one table.

    Attributes:
        layout: One of `LAYOUTS`.
        key: The sorting key of a new table. In the layout `VERSIONS` it identifies a row.
        staged: Staging table -> the rest of its `StagedRows`.
        replaces: The stored rows are discarded. With `starts_over`, so are the columns, if the sink has made them.
        continues: The rows are incomplete without the stored ones.
        may_merge: See `TableChange`.
        visible: For a load: the table that it will replace.
        columns: The names of the staged columns, once the transfer is prepared.
        kept: The user's columns, whose values are copied from the replaced rows with the same key.

    """

    name: str
    layout: str
    key: Sequence[str]
    staged: dict[str, tuple[int, int]] = dataclasses.field(default_factory=dict)
    replaces: bool = False
    starts_over: bool = False
    is_load: bool = False
    continues: bool = False
    may_merge: bool = False
    visible: str = ""
    columns: Sequence[str] = ()
    kept: Sequence[str] = ()


async def find_storage(db: Connection, name: str) -> Table | None:
    """Describe the table that stores the rows: the one behind the sink's view, or else the one with this name.

    If scopes share it, `rows` counts those of this scope.
    """
    tables = await describe_tables(db, [layout + name for layout in LAYOUTS])
    for table in tables.values():
        if db.scope and table.partitioned_by == db.scope.column:
            table.rows = await db.count_rows(f"{quote_name(table.name)} WHERE {db.scope_condition}")

    visible = tables.get(name)
    is_own_view = visible is not None and visible.engine == "View" and visible.is_made
    is_load = visible is None and name.startswith(INTERNAL_PREFIX)  # a load has no view
    if not (is_own_view or is_load):
        return visible
    return next((tables[layout + name] for layout in (VERSIONS, COUNTS) if layout + name in tables), None)


def describe_loss(name: str, stored: Table | None, state: State) -> str:
    """Say which rows a table has lost; "" if none."""
    if name not in state.min_rows or (stored is not None and (stored.rows or 0) >= state.min_rows[name]):
        return ""
    if stored is None:
        return f"table {name!r} does not exist"
    return f"table {name!r} has {format_count(stored.rows or 0, 'row')}, but had at least {state.min_rows[name]:,}"


def count_lasting_rows(table: Table) -> int:
    """Return how many rows a table will keep. Merges and TTLs reduce those of other tables than our plain ones."""
    rows = table.rows or 0
    return rows if table.is_made and table.engine == "MergeTree" else min(rows, 1)


def _rank_rows(state: State, order: int) -> int:
    """Return the high half of `VERSION` for a staging table: a later commit wins, and within it a later table."""
    return ((state.number + 1) << 24) + order


def _match_filled(field: Field) -> str:
    """Return the condition that a column has another value than an insert gives it by itself."""
    name = quote_name(field.name)
    return (
        f"{name} IS NOT NULL" if field.nullable else f"toString({name}) != toString(defaultValueOfArgumentType({name}))"
    )


def _require_types(stored: Table, fields: Sequence[Field], noun: str) -> None:
    """Raise Permanent if another scope has added a column whose type cannot hold the staged values."""
    columns = stored.schema.index_fields()
    for field in fields:
        column = columns[field.name].type
        if types.widen_type(column, field.type) != column:
            raise Permanent(
                f"the field {field.name!r} is {field.type}, but another {noun} has created its column as {column}; "
                "change the column, or name a type in the sink's `types` and load the table again",
                code="schema-changed",
            )


def refuse_user_table(name: str, stored: Table | None) -> None:
    """Raise Permanent if an upsert would have to put its view in the place of a table that the user has created."""
    if stored is not None and stored.name == name and not stored.is_made:
        raise Permanent(
            f"table {name!r} was not created by an upsert, which needs a view in its place; "
            "choose another table, drop it, or load it without a key",
            code="table-taken",
        )


@dataclasses.dataclass
class TablePreparer:
    """Prepares the tables of one task."""

    db: Connection
    store: StateStore
    context: PluginContext
    turns: Counter[str] = dataclasses.field(default_factory=Counter)
    """How often the current commit has asked for the turn at each table."""

    async def claim_table(self, write: StagedWrite, stored: Table | None, *, only_checks: bool = False) -> bool:
        """Make it the task's turn at a table. Raises Permanent if it must not write there.

        Returns whether another task may have changed the table since `stored` was described.
        """
        if self.context.scope and not write.is_load:
            await self._claim_for_scopes(write, stored)
            return False

        if write.layout:
            refuse_user_table(write.name, stored)
        if stored is not None and not write.starts_over:
            self._check_structure(write, stored)
        if write.is_load:
            return False

        owners = StateStore(self.db, "", write.name)
        owner = await owners.read_state()

        # `unfenced`: earlier owners that may still commit. `is_shared`: the table has rows of other writers.
        has_turn = owner.identity == self.store.task and not owner.unfenced
        if has_turn and not owner.is_shared:
            return False

        if stored is None:
            await self._refuse_case_twin(write.name)
        elif stored.rows != 0:
            self._spare_foreign_rows(write, stored, owner.identity)
            if has_turn or not (owner.identity or write.layout):  # an append never rewrites a table of the user
                return True

        if not only_checks:
            await self._take_turn(write.name, owners, owner)
            await self.claim_table(write, await find_storage(self.db, write.name))  # for the next step
        return True

    def _spare_foreign_rows(self, write: StagedWrite, stored: Table, owner: str) -> None:
        """Make a write keep the rows of other writers. Raises Permanent if it cannot do without replacing them."""
        if is_shared_owner(owner):
            raise OwnedByTask(f"table {write.name!r}", owner, remedy="choose another table")
        if write.replaces and not write.may_merge:
            raise build_foreign_rows_error(f"table {write.name!r}")
        if write.replaces and self.context.options.on_delete == "delete":
            report_unapplied_deletes(self.context, f"table {write.name!r}")
        write.replaces = False
        write.starts_over = False
        self._check_structure(write, stored)

    async def _take_turn(self, name: str, owners: StateStore, owner: State) -> None:
        """Take the next of two steps: name this task in the table's state, or fence the tasks that were named before.

        A transfer may rewrite the whole table. So it is valid only if no other task commits after it was prepared.
        """
        if owner.identity != self.store.task:
            await asyncio.sleep(secrets.SystemRandom().uniform(0, 2 ** self.turns[name] - 1))  # let the other commit
            self.turns[name] += 1
            owner = await owners.read_state()
            unfenced = sorted({*owner.unfenced, owner.identity} - {"", self.store.task})
            owner = replace(owner, identity=self.store.task, unfenced=unfenced, is_shared=True)
        else:
            for task in owner.unfenced:
                await StateStore(self.db, task, name).fence_writers()
            owner.unfenced = []

        if not owner.unfenced:
            stored = await find_storage(self.db, name)
            owner.is_shared = stored is not None and stored.rows != 0
        lost = [] if owner.is_shared else await self.store.list_other_writers()
        if await owners.commit_state(owner):  # so none of them has written since the table was found empty
            for store, state in lost:
                await store.forget_rows(state)

    async def _refuse_case_twin(self, name: str) -> None:
        """Raise Permanent if the user has a table whose name differs only in case."""
        is_twin = f"lowerUTF8(name) = lowerUTF8({quote_text(name)}) AND name != {quote_text(name)}"
        query = f"SELECT name FROM system.tables WHERE database = currentDatabase() AND comment != '{MARK}'"
        if twins := await self.db.fetch_rows(f"{query} AND {is_twin}"):
            raise build_twin_error("table", name, twins[0][0])

    async def _claim_for_scopes(self, write: StagedWrite, stored: Table | None) -> None:
        """Reserve a new table for the scopes of this task. Raises Permanent if it is somebody else's."""
        owners = StateStore(self.db, "", write.name)
        shared = name_shared_owner(self.store.task)
        owner = await owners.read_state()
        while owner.identity != shared and stored is None:
            await self._refuse_case_twin(write.name)
            await owners.commit_state(replace(owner, identity=shared))
            owner = await owners.read_state()

        if stored is not None and (owner.identity != shared or stored.partitioned_by != self.context.scope.column):
            raise Permanent(
                f"table {stored.name!r} was not created by the {self.context.scope.noun}s of this task; "
                "choose another table, or drop it",
                code="table-taken",
            )
        if stored is not None:
            self._check_structure(write, stored)

    def _check_structure(self, write: StagedWrite, stored: Table) -> None:
        if not stored.engine.endswith("MergeTree"):
            reason = f"has the engine {stored.engine}, but the sink needs one of the MergeTree family"
        elif stored.name != write.layout + write.name:
            reason = "was not created by an upsert, which needs a view" if write.layout else "is the view of an upsert"
        elif write.layout == VERSIONS and set(stored.schema.key) != set(write.key):
            reason = f"has the key {', '.join(stored.schema.key)}, not {', '.join(write.key)}"
        else:
            return
        raise Permanent(f"table {write.name!r} {reason}; choose another table, or drop it", code="table-taken")

    async def prepare_transfer(self, write: StagedWrite, state: State) -> tuple[Transfer, int] | None:
        """Fill a new table. Also returns the `min_rows` after its transfer. None: there is no column."""
        stored = await find_storage(self.db, write.name)
        staged = await describe_tables(self.db, write.staged)
        if write.continues and not write.replaces:
            loss = describe_loss(write.name, stored, state)
            if loss:
                raise Permanent(loss, remedy=("to load it again, ", self.context.refresh), code="sink-behind")

        if await self.claim_table(write, stored):  # another task may have written there
            stored = await find_storage(self.db, write.name)
            if stored and stored.name != write.name:  # our versions must rank above its; see `_rank_rows`
                query = f"SELECT toUInt64(bitShiftRight(max({VERSION}), 88)) FROM {quote_name(stored.name)}"
                [[newest]] = await self.db.fetch_rows(query)
                state = replace(state, number=max(state.number, int(newest)))

        write.columns = sorted({name for table in staged.values() for name in table.native})
        await self._protect_added_values(write.visible or write.name, write.columns, state)
        write.kept = await self.choose_kept_columns(write, stored, list(staged.values()), state)
        if self.context.scope and not write.is_load:
            return await self.prepare_partition(write, list(staged.values()), state)

        # An upsert (`layout`) never writes into a table of the user, so its columns are the sink's too.
        has_own_columns = stored is not None and (stored.is_made or write.layout)
        if write.starts_over and staged and has_own_columns:
            stored = None  # the table is made anew
        return await self._prepare_table(write, stored, staged, state)

    async def _prepare_table(
        self, write: StagedWrite, stored: Table | None, staged: dict[str, Table], state: State
    ) -> tuple[Transfer, int] | None:
        """Do the work of `prepare_transfer` for a table that no scopes share."""
        fields = self._choose_columns(write, stored, list(staged.values()))
        if not fields:
            return None
        transfer = await self._create_prepared_table(write, stored, fields)
        for order, name in enumerate(write.staged):
            await self._copy_staged_rows(write, staged.get(name), transfer, fields, _rank_rows(state, order))

        prepared = (await describe_tables(self.db, [transfer.prepared])).get(transfer.prepared)
        if prepared is None:
            raise Retryable(f"rows that were prepared for table {write.name!r} are missing", code="sink-lost")
        kept = 0 if transfer.replaces or stored is None else min(state.min_rows.get(write.name, 0), stored.rows or 0)
        return transfer, count_lasting_rows(replace(prepared, rows=(prepared.rows or 0) + kept))

    async def _create_prepared_table(self, write: StagedWrite, stored: Table | None, fields: list[Field]) -> Transfer:
        """Create the table of a transfer. If a column changes its type, the table gets the stored rows too."""
        name = self.store.name_table()
        if stored is None:
            transfer = Transfer(name, write.name, write.layout, replaces=True, is_load=write.is_load)
            await self._create_table(transfer, fields, write.key)
            return transfer

        old = stored.schema.index_fields()
        changed = [field for field in fields if old.get(field.name, field) != field]
        added = [field for field in fields if field.name not in old]
        replaces = write.replaces or bool(changed)
        layout = stored.name.removesuffix(write.name)
        transfer = Transfer(name, write.name, layout, replaces, [] if replaces else added, write.is_load)

        if any(field.name in stored.schema.key for field in changed):  # a column of the sorting key cannot be modified
            await self._create_table(transfer, fields, write.key or stored.schema.key)
        else:
            await self._copy_structure(transfer.prepared, stored, added, changed)
        if changed and not write.replaces:
            await self._copy_rows(stored, transfer, fields, VERSION, "1")
        return transfer

    async def _protect_added_values(self, name: str, columns: Sequence[str], state: State) -> None:
        """Apply `check_added_values` to the new columns. Into a table with rows from elsewhere, it only appends."""
        new = set(columns) - set(state.written.get(name, columns))
        if not new or (stored := await find_storage(self.db, name)) is None:
            return
        filled = await self._list_filled_columns(stored, [field for field in stored.schema.fields if field.name in new])
        owner = name_shared_owner(self.store.task) if self.context.scope else self.store.task
        if filled and await StateStore(self.db, "", name).is_only_writer(owner):
            fields = [field for field in stored.schema.fields if field.name in filled]
            defaulted = set(filled).difference(await self._list_manual_columns(stored, fields))
            check_added_values(f"table {name!r}", filled, self.context.report, is_own=True, defaulted=defaulted)

    async def _list_manual_columns(self, stored: Table, fields: Sequence[Field]) -> list[str]:
        """List those of the columns that have values which no DEFAULT has supplied. Only a constant shows that."""
        manual = await self._list_filled_columns(
            stored, [field for field in fields if field.name not in stored.defaulted]
        )
        own = f" AND {self.db.scope_condition}" if self.context.scope else ""
        for field in fields:
            default = stored.defaulted.get(field.name, "")
            if field.type.kind in EXACT_KINDS and is_constant(default):
                differs = f"{quote_name(field.name)} != CAST({default}, {quote_text(stored.native[field.name])})"
                if await self.db.count_rows(f"{quote_name(stored.name)} WHERE {differs}{own}"):
                    manual.append(field.name)
        return manual

    async def _list_filled_columns(self, stored: Table, fields: Sequence[Field]) -> list[str]:
        """List those of the columns that have values. A scope sees its own rows."""
        own = f" AND {self.db.scope_condition}" if self.context.scope else ""
        return [
            field.name
            for field in fields
            if await self.db.count_rows(f"{quote_name(stored.name)} WHERE {_match_filled(field)}{own}")
        ]

    async def choose_kept_columns(
        self, write: StagedWrite, stored: Table | None, staged: Sequence[Table], state: State
    ) -> list[str]:
        """Return the user's columns whose values replaced rows keep by key. Raises Doubt if any would be lost."""
        # `state.written` lacks the table before the task's first write, when the user's columns cannot be told from its
        # own.
        if stored is None or not (write.replaces and staged and write.name in state.written):
            return []
        own = {*state.written[write.name], *stored.computed, *(name for table in staged for name in table.native)}
        others = [field for field in stored.schema.fields if field.name not in own]
        if others and await self._can_match_rows(write, stored, staged):
            return [field.name for field in others]

        if filled := await self._list_manual_columns(stored, others):
            self.context.report(explain_lost_values(f"table {write.name!r}", filled))
        return []

    async def _can_match_rows(self, write: StagedWrite, stored: Table, staged: Sequence[Table]) -> bool:
        """Check that the stored columns stay, and that the key finds at most one stored row for each staged one."""
        is_remade = write.layout or self.context.scope or (write.starts_over and stored.is_made)
        has_key = all(name in stored.native and name in part.native for name in write.key for part in staged)
        if is_remade or not (write.key and has_key):
            return False
        key = ", ".join(map(quote_name, write.key))
        duplicates = f"(SELECT 1 FROM {quote_name(stored.name)} GROUP BY {key} HAVING count() > 1)"
        return not await self.db.count_rows(duplicates)

    async def prepare_partition(
        self, write: StagedWrite, sources: list[Table], state: State
    ) -> tuple[Transfer, int] | None:
        """Like `prepare_transfer`, for a shared table. `sources`: the tables of `write.staged`, or a finished load."""
        if (stored := await self._extend_shared_table(write, sources)) is None:
            return None

        fields = list(stored.schema.fields)
        partition = self.context.scope.value
        transfer = Transfer(self.store.name_table(), write.name, write.layout, write.replaces, partition=partition)
        await self._copy_structure(transfer.prepared, stored, [], [])

        for order, name in enumerate(write.staged):
            staged = next((table for table in sources if table.name == name), None)
            await self._copy_staged_rows(write, staged, transfer, fields, _rank_rows(state, order))
        if not write.staged:
            for loaded in sources:
                await self._copy_rows(loaded, transfer, fields, VERSION, "1")

        rows = await self.db.count_rows(transfer.prepared)
        transfer.empties = write.replaces and not rows
        kept = 0 if write.replaces else min(state.min_rows.get(write.name, 0), stored.rows or 0)
        return transfer, count_lasting_rows(replace(stored, rows=rows + kept))

    async def _extend_shared_table(self, write: StagedWrite, sources: list[Table]) -> Table | None:
        """Create the table and its view, and add the columns of the sources. Other scopes may be doing the same."""
        needed = [field for table in sources for field in table.schema.fields]
        required = (self.context.scope.column, *write.key) if write.layout else (self.context.scope.column,)
        columns = {
            field.name: choose_shared_field(replace(field, nullable=field.name not in required)) for field in needed
        }
        name = write.layout + write.name
        turn = f"{self.db.database} {write.name} columns"

        # Each round takes one step, and then looks at the table again.
        while (stored := await find_storage(self.db, write.name)) or columns:
            await self.claim_table(write, stored)
            if stored is None:
                await self._create_table(
                    Transfer(quote_name(name), "", write.layout, partition=self.context.scope.value),
                    list(columns.values()),
                    write.key,
                )
            elif added := [
                replace(field, nullable=True) for field in columns.values() if field.name not in stored.native
            ]:
                additions = ", ".join(f"ADD COLUMN IF NOT EXISTS {format_column(field)}" for field in added)
                await self.db.execute(f"ALTER TABLE {quote_name(name)} {additions}", query_id=turn)
            elif not write.layout or await self._has_current_view(write.name, stored):
                _require_types(stored, needed, self.context.scope.noun)
                return stored

            if write.layout:
                await self.claim_table(write, (await describe_tables(self.db, [name])).get(name))
                await self.db.execute(build_view(write.name, write.layout), query_id=turn)
        return None

    async def _has_current_view(self, name: str, stored: Table) -> bool:
        view = (await describe_tables(self.db, [name])).get(name)
        return view is not None and view.native.keys() >= stored.native.keys() - stored.computed

    def _choose_columns(self, write: StagedWrite, stored: Table | None, staged: list[Table]) -> list[Field]:
        """Return the columns for the stored and the staged rows. A table of the user only gets further ones."""
        fields = list(stored.schema.fields) if stored else []
        for table in staged:
            if stored is None or stored.is_made:
                fields = merge_columns(fields, table.schema.fields)
            else:
                known = {field.name for field in fields}
                fields = [
                    *fields,
                    *(replace(field, nullable=True) for field in table.schema.fields if field.name not in known),
                ]

        if stored is not None and not stored.is_made:
            # `is_made`: the sink has created the table. In that of the user, the key keeps its definition too.
            return fields
        return [
            replace(field, nullable=False) if write.layout and field.name in write.key else field for field in fields
        ]

    async def _create_table(self, transfer: Transfer, fields: list[Field], key: Sequence[str]) -> None:
        columns = list(map(format_column, fields))
        if transfer.layout:
            columns += [f"{VERSION} UInt128", f"{DELETED} UInt8"]
        engine = f"ReplacingMergeTree({VERSION}, {DELETED})" if transfer.layout == VERSIONS else "MergeTree"
        order = [quote_name(name) for name in key if any(field.name == name for field in fields)]
        shared, partition = (
            ("IF NOT EXISTS", f"PARTITION BY {self.context.scope.column}") if transfer.partition else ("", "")
        )
        await self.db.execute(
            f"CREATE TABLE {shared} {transfer.prepared} ({', '.join(columns)}) ENGINE = {engine} {partition} "
            f"ORDER BY ({', '.join(order)}) SETTINGS allow_nullable_key = 1, {DURABLE} COMMENT '{MARK}'"
        )

    async def _copy_structure(self, name: str, stored: Table, added: list[Field], changed: list[Field]) -> None:
        await self.db.execute(f"CREATE TABLE {name} AS {quote_name(stored.name)}")
        alterations = [f"ADD COLUMN {format_column(field)}" for field in added]
        for field in changed:
            column = format_column(field)
            if not column.endswith("'"):  # it has no comment, so an earlier one must go
                column += " COMMENT ''"
            alterations.append(f"MODIFY COLUMN {column}")
        if alterations:
            await self.db.execute(f"ALTER TABLE {name} {', '.join(alterations)}")

    async def _copy_staged_rows(
        self, write: StagedWrite, staged: Table | None, transfer: Transfer, fields: list[Field], rank: int
    ) -> None:
        """Copy the committed rows of a staging table, with the values of `write.kept` from the rows they replace."""
        count, end = write.staged[staged.name] if staged else (0, 0)
        where = f"{VERSION} < {end}"
        if staged is None or await self.db.count_rows(f"{staged.name} WHERE {where}") != count:
            raise Retryable(f"rows that were staged for table {write.name!r} are missing", code="sink-lost")

        version = f"bitShiftLeft(toUInt128({rank}), 64) + {VERSION}"
        if count and write.kept:
            key = ", ".join(map(quote_name, write.key))
            old = f"(SELECT {key}, {', '.join(map(quote_name, write.kept))} FROM {quote_name(write.name)}) AS old"
            join = f"LEFT JOIN {old} USING ({key})"
            await self._copy_rows(staged, transfer, fields, version, where, join=f"SEMI {join}", joined=write.kept)
            await self._copy_rows(staged, transfer, fields, version, where, join=f"ANTI {join}")
        elif count:
            await self._copy_rows(staged, transfer, fields, version, where)

    async def _copy_rows(
        self,
        source: Table,
        transfer: Transfer,
        fields: list[Field],
        version: str,
        where: str,
        *,
        join: str = "",
        joined: Sequence[str] = (),
    ) -> None:
        """Insert rows of a table into the prepared one. `joined`: the columns taken from the table of the `join`."""
        values = {VERSION: version, DELETED: DELETED} if transfer.layout else {}
        values |= {name: name for name in map(quote_name, joined)}

        floats = {field.name for field in fields if field.type == types.FLOAT64}
        precise = {field.name for field in fields if format_type(field.type).startswith("DateTime64(9")}
        for field in source.schema.fields:
            name = quote_name(field.name)
            if field.name in precise and field.type.unit != "ns":
                remedy = "name a type with microseconds, or text, in the sink's `types`, and load the table again"
                await require_nanosecond_range(self.db, source, field.name, remedy)

            # A float holds large integers only approximately. `accurateCast` fails instead of rounding them.
            may_round = field.name in floats and field.type.kind in ("int64", "uint64")
            if field.name not in source.computed:
                values[name] = f"accurateCast({name}, 'Nullable(Float64)')" if may_round else name

        await self.db.execute(
            f"INSERT INTO {transfer.prepared} ({', '.join(values)}) "
            f"SELECT {', '.join(values.values())} FROM {quote_name(source.name)} {join} WHERE {where}"
        )
