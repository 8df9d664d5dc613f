"""Fits batches and tables to each other: converts the values, and creates, adds and widens the columns that they need.

`SchemaEvolution` decides, and the table is the stored schema. Batches are fitted just before their commit, and the
commit checks that no other shard has changed the table since. The user learns of a change once it is made.

PostgreSQL cannot change the type of a column that a view reads. Such a column keeps its type while the values fit, as
if `types` named it. The first value that needs the wider type stops the table, so that it is not lost as a dead letter.
"""

import dataclasses
import functools
import math
import re
from collections import Counter
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.text_times import has_zone
from collect_node._data.values import to_json_value
from collect_node._plugin.context import replace_internal
from collect_node._plugin.data import EncodedRows, list_batch_fields
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY, count_duplicate_keys
from collect_node._plugin.evolution import SchemaEvolution, holds_plain_text, transpose_records
from collect_node._plugin.notices import WIDENED_COLUMN, Notice, read_schema_change
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import (
    Batch,
    CollectError,
    Columns,
    Field,
    Permanent,
    RecordError,
    RecordsRefused,
    Retryable,
    Schema,
    Type,
    parse_type,
)
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.shared.tables.scopes import get_scope_type
from plugins.shared.tables.spelling import spell_value, would_lose_spelling
from plugins.sql.coercion import ValueCheck
from plugins.sql.database import TableSchema
from plugins.sql.writing.ownership import TableOwnership
from plugins.sql.writing.schema_manager import AlterRounds, BeforeChange, ColumnValues, SinkPart, index_columns
from plugins.sql.writing.widening import ColumnClaim, Stage, TableClaims

if TYPE_CHECKING:
    import pyarrow as pa

_Checks = dict[str, tuple[str, ValueCheck]]
"""The declaration and the check of each column that needs one, by its folded name."""


def build_scope_key_error(table: str, key: Sequence[str], noun: str) -> Permanent:
    return Permanent(
        f"this {noun} has the key ({', '.join(key)}), but table {table!r} does not, and other {noun}s share that "
        f"table. Give the sink a `key` that suits all {noun}s, and make it the table's primary key; "
        "or choose another table",
        code="schema-changed",
    )


def may_need_spelling(batch: Batch) -> bool:
    """Check whether a batch has values whose type neither a database nor the user has declared."""
    fields = batch.schema.fields
    return not fields or any(field.inferred and not field.native for field in fields) or _has_other_fields(batch)


def _has_other_fields(batch: Batch) -> bool:
    is_from_database = any(field.native for field in batch.schema.fields)
    return not is_from_database and len(list_batch_fields(batch)) > len(batch.schema.fields)


def decode_batch(batch: Batch) -> Batch:
    """Return a batch whose records are a list or `Columns`."""
    return replace(batch, records=batch.records.decode_records()) if isinstance(batch.records, EncodedRows) else batch


def _build_schema(fields: Sequence[Field], *, keeps_not_null: bool) -> Schema:
    if keeps_not_null:
        return Schema(tuple(fields))
    return Schema(tuple(replace(field, nullable=True) for field in fields))


def _read_fraction_digits(declaration: str) -> int:
    """Return the digits of a second that a type such as `timestamp(3)` has; 6 if it names none."""
    match = re.search(r"\((\d)\)", declaration)
    return int(match[1]) if match else 6


def _is_widening(old: Field, new: Field) -> bool:
    if old.type == new.type:  # `timestamp(4)` and `timestamp(6)` are one type
        return old.type.kind in types.TIMED_KINDS and old.native != new.native
    return types.widen_type(old.type, new.type) == new.type


class TablePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The required form of the `table` that a run fills for the user's table `name`.

    Attributes:
        key: The primary key of a new table.
        unique: An existing table needs a unique index on `key`.
        defers_key: A new table gets the types for its key, but not the key itself.
        constrained: A new table gets the source's NOT NULL.
        inherits: A new staging table begins with the columns of the user's table.
        standalone: It also gets their NOT NULL, because it will take the place of that table.
        extra: Columns that no record fills.
        spares_views: A column that a view depends on is not widened while the values fit.
        revises_guesses: The task belongs to a batch, or writes a list as one result; see `TableClaim.GUESSED`.

    """

    name: str
    table: str
    key: tuple[str, ...] = ()
    unique: bool = False
    defers_key: bool = False
    constrained: bool = False
    inherits: bool = True
    standalone: bool = False
    extra: tuple[Field, ...] = ()
    spares_views: bool = False
    revises_guesses: bool = False


class FittedBatch(msgspec.Struct):
    """The `values` of a batch by field, or its Arrow `table`. `changed`: counts values that are not stored exactly.

    `passes_through`: it has neither, because its `EncodedRows` can be written as they are.
    """

    passes_through: bool = False
    values: ColumnValues = {}
    table: "pa.Table | None" = None
    changed: Counter[tuple[str, str]] = msgspec.field(default_factory=Counter)

    def list_fields(self, schema: Schema) -> list[str]:
        """List the fields that have values. `schema`: the schema of the batch."""
        if self.passes_through:
            return list(schema.index_fields())
        return list(self.values) if self.table is None else self.table.column_names


@dataclasses.dataclass(eq=False)
class TableFitter(SinkPart):
    """Fits the batches of one shard. Call it outside of transactions."""

    ownership: TableOwnership

    def __post_init__(self) -> None:
        self._context = self.schemas.context
        self._overrides = {name: parse_type(word) for name, word in self._context.options.types.items()}
        if self.schemas.scope:
            self._overrides[self.schemas.scope.column] = get_scope_type(self.schemas.scope)
        self._viewed_columns: dict[str, set[str]] = {}
        """By table. They are only looked up when a column must grow."""
        self._kept_types: dict[str, Type] = {}
        """The columns that the current batch does not widen, for the sake of a view."""
        self._compact = False
        """The database has refused a table because its rows were too wide."""
        self._widened = self.ownership.widened
        self._known_claims: dict[str, tuple[TableSchema, TableClaims]] = {}
        """By table: its description, and the claims of `widening` that were read after it."""

    async def fit_batch(self, plan: TablePlan, batch: Batch, *, columnar: bool, partial: bool = False) -> FittedBatch:
        """Change the table to hold a batch, and return its converted values.

        `columnar`: the result may be an Arrow table, or `EncodedRows` may stay as they are. `partial`: the records
        lack some fields, so NOT NULL does not apply. Raises RecordsRefused for the records that do not fit.
        """
        self._kept_types = {}
        try:
            return await self._fit_in_rounds(plan, batch, columnar=columnar, partial=partial)
        except RecordsRefused:
            if not self._kept_types:
                raise

        # Either the wider types refuse these records too, or the database now names the view that is in the way.
        self._kept_types = {}
        return await self._fit_in_rounds(replace(plan, spares_views=False), batch, columnar=columnar, partial=partial)

    @property
    def _pinned_types(self) -> dict[str, Type]:
        return self._kept_types | self._overrides

    async def _fit_in_rounds(self, plan: TablePlan, batch: Batch, *, columnar: bool, partial: bool) -> FittedBatch:
        declared = batch.schema
        fields = [await self.schemas.resolve_field(field) for field in declared.fields]

        # Each round fits the batch to the table as it is, and changes the table. The last finds nothing to change.
        rounds = AlterRounds()
        while rounds.begin_round(table := await self.schemas.track_table(plan.table)):
            if table is None:
                self.schemas.assume_missing(plan.table)
            stored = await self._list_stored_fields(plan, table)
            table_claims = await self._read_claims(plan, table, batch)
            claims = table_claims.get(plan.table, ())
            if plan.inherits:
                claims = await self._widened.inherit_claims(table_claims, plan.name, plan.table)
            fields = await self._declare_json_texts(plan, stored, declared, fields)
            if self.schemas.scope:  # the table is shared, such as by the sites of a task
                fields = await self._restrict_scope_fields(plan, table, fields)
            # An append creates no NOT NULL. It keeps that of a table, as when it replays the dead letters of a replace.
            batch = replace(batch, schema=_build_schema(fields, keeps_not_null=plan.constrained or bool(stored)))

            await self._check_unread_guesses(plan, batch, stored, claims)
            notices = list[str]()
            fitted = FittedBatch()
            evolution = await self._create_evolution(plan, batch, stored, claims, fitted, notices, partial=partial)
            checks = self._build_value_checks(stored, batch.schema)
            may_stay_columnar = columnar and not (checks or claims)
            fitted.passes_through = may_stay_columnar and self._can_pass_through(evolution, batch, declared)
            if not fitted.passes_through:
                self._convert_values(evolution, decode_batch(batch), fitted, columnar=may_stay_columnar)

            columns = await self._list_changes(plan, table, evolution.schema.fields, batch.schema, partial=partial)
            columns = [await self._avoid_rounding(plan, column, notices) for column in columns]
            if not (columns or self._lacks_unique_index(plan, table)):
                self._spell_widened_values(batch, stored, claims, fitted)
                self._refuse_coerced_values(batch, fitted.values, checks)
                self._count_dropped_members(stored, declared, fitted)
                if batch.records:
                    evolution.report_columns()
                return fitted

            guessed = [column for column in columns if self._is_guessed(plan, stored, batch.schema, column.name)]
            if kept := await self._find_viewed_types(plan, stored, columns, declared):
                self._kept_types |= kept
                continue

            new_claims = self._plan_claims(plan, table, stored, claims, guessed, batch)
            stale = self._find_stale_claims(plan, table, columns, table_claims)
            store_claims = functools.partial(self._widened.prepare_change, plan.table, table, stale, new_claims)
            if await self._try_change(plan, table, columns, guessed, store_claims, may_fail=rounds.has_more):
                if self.schemas.scope and table is None:
                    await self.schemas.index_scopes(plan.table)
                self._report_changes(plan.name, notices)
                self._report_revised_guesses(plan.name, stored, claims, guessed)

        if self.schemas.scope:
            raise Retryable(
                f"table {plan.name}: other {self.schemas.scope.noun}s are changing its columns", code="conflict"
            )
        raise Permanent(f"table {plan.name}: cannot be made to hold the rows", code="column")

    def _is_guessed(self, plan: TablePlan, stored: Sequence[Field], declared: Schema, name: str) -> bool:
        """Check whether the task's batch or list has chosen the type of a column by its values, or is about to."""
        fold = self.db.fold_case
        if not plan.revises_guesses or fold(name) in map(fold, (*plan.key, *self._overrides)):
            return False
        if any(fold(field.name) == fold(name) and not field.inferred for field in (*declared.fields, *plan.extra)):
            return False
        old = next((column for column in stored if column.name == name), None)
        return old is None or self.ownership.is_guessed(plan.name, old)

    async def _read_claims(self, plan: TablePlan, table: TableSchema | None, batch: Batch) -> TableClaims:
        """Return the claims of `widening` for the tables of a plan, after completing any widening that is under way."""
        if self.schemas.scope or not (plan.revises_guesses or may_need_spelling(batch)):
            return {}
        described, claims = self._known_claims.get(plan.table, (None, {}))
        if table is not None and table is described:
            return claims

        names = {plan.name, plan.table}
        claims = await self.ownership.read_widening_claims(names)
        if await self._widened.finish_widenings(plan.table, claims.get(plan.table, ())):
            claims = await self.ownership.read_widening_claims(names)
        if table is not None:
            self._known_claims[plan.table] = table, claims
        return claims

    async def _check_unread_guesses(
        self, plan: TablePlan, batch: Batch, stored: Sequence[Field], claims: Collection[ColumnClaim]
    ) -> None:
        """Keep a group from storing a value that fits its column, but that would have made a guessed column text.

        A group saves a statement by taking the columns of other tasks for the user's, which convert such a value.
        """
        if self.ownership.reads_other_claims or not (plan.revises_guesses and may_need_spelling(batch)):
            return

        fields = batch.schema.index_fields()
        given = self._index_values(batch)
        endangered = []
        for column in stored:
            field = fields.get(column.name)
            held = self._widened.find_held_type(claims, column)
            if held is None or (field and not field.inferred) or column.name in (*plan.key, *self._overrides):
                continue
            values = [value for value in given.get(self.db.fold_case(column.name), ()) if value != ""]
            if would_lose_spelling(values, field, held):
                endangered.append(column)

        if endangered:
            await self.ownership.check_unread_guesses(plan.name, endangered)

    def _plan_claims(
        self,
        plan: TablePlan,
        table: TableSchema | None,
        stored: Sequence[Field],
        claims: Collection[ColumnClaim],
        guessed: Sequence[Field],
        batch: Batch,
    ) -> list[ColumnClaim]:
        """Return the claims of `widening` for the `guessed` columns that are about to be created or changed."""
        widened = self._widened
        earlier = {column.name: column for column in stored if column.type != types.NULL}
        values = self._index_values(batch) if guessed else {}
        planned = []
        for column in guessed:
            old = earlier.get(column.name)
            given = [value for value in values.get(self.db.fold_case(column.name), ()) if value not in (None, "")]
            if old is not None and old.type.kind == column.type.kind:
                continue

            if widened.hides_zone(column):
                kind = "timestamp" if all(map(has_zone, given)) else "datetime"
                planned.append(widened.build_claim(Stage.HOLDS, column.name, kind))
            elif column.type.kind == "text" and old is not None:
                claim = widened.plan_widening(claims, old)
                if table is None:  # a new staging table has no values to rewrite
                    claim = widened.build_claim(Stage.WIDENED, column.name, claim.kind)
                planned.append(claim)
            elif column.type.kind == "text" and plan.table != plan.name and float in map(type, given):
                # Another task may guess a number meanwhile. By the publish, it is too late to tell 2.0 from "2.0".
                planned.append(widened.build_claim(Stage.WIDENED, column.name, "float64"))
        return planned

    def _find_stale_claims(
        self, plan: TablePlan, table: TableSchema | None, columns: Sequence[Field], claims: TableClaims
    ) -> set[ColumnClaim]:
        """Find the claims that dropped columns have left for those that the user's table is about to get."""
        if plan.table != plan.name:
            return set()
        existing = index_columns(self.db, table)
        added = [column.name for column in columns if self.db.fold_case(column.name) not in existing]
        return self._widened.select_claims(claims.get(plan.name, ()), added)

    def _index_values(self, batch: Batch) -> dict[str, list[Any]]:
        """Return the values of each field as the source has given them, by its folded name."""
        columns = transpose_records(decode_batch(batch).records)
        return {self.db.fold_case(name): values for name, values in columns.items()}

    def _spell_widened_values(
        self, batch: Batch, stored: Sequence[Field], claims: Collection[ColumnClaim], fitted: FittedBatch
    ) -> None:
        """Spell the values for widened columns as their earlier values are spelled. A declared text stays as it is."""
        fold = self.db.fold_case
        declared = {fold(field.name) for field in batch.schema.fields if field.native or not field.inferred}
        earlier_types = {
            fold(column.name): earlier
            for column in stored
            if fold(column.name) not in declared and (earlier := self._widened.find_earlier_type(claims, column))
        }
        if not earlier_types:
            return

        given = self._index_values(batch)
        spelled = {
            name: [spell_value(value, earlier_types[fold(name)]) for value in given[fold(name)]]
            for name in fitted.values
            if fold(name) in earlier_types and fold(name) in given
        }
        fitted.values = {**fitted.values, **spelled}

    async def _find_viewed_types(
        self, plan: TablePlan, stored: Sequence[Field], changes: Sequence[Field], declared: Schema
    ) -> dict[str, Type]:
        """Return the present types of the columns that the source has widened, and that a view depends on."""
        existing = await self.schemas.describe_columns(plan.name) if plan.spares_views else {}
        filled = {column.name: column for column in stored}
        # An inferred field grows only if a value does not fit.
        candidates = {field.name for field in declared.fields if not field.inferred} - self._pinned_types.keys()

        narrow = {}
        for new in changes:
            old = existing.get(self.db.fold_case(new.name))
            if old is None or new.name not in candidates or not _is_widening(old.field, new):
                continue
            # Values are checked against the table that the run fills. A staging table must therefore be as narrow.
            checked = filled.get(new.name) or self._choose_column(Field(new.name, old.value_type), ())
            if checked.native == old.native:
                narrow[new.name] = old.value_type

        if narrow and plan.name not in self._viewed_columns:
            self._viewed_columns[plan.name] = await self.db.catalog.find_viewed_columns(self.schemas.schema, plan.name)
        return {name: kept for name, kept in narrow.items() if name in self._viewed_columns[plan.name]}

    def _lacks_unique_index(self, plan: TablePlan, table: TableSchema | None) -> bool:
        return bool(table and plan.unique and self.schemas.build_unique_index(plan.table, table, plan.key))

    def _report_changes(self, table: str, changes: list[str]) -> None:
        """Tell the user of changed columns. If the sink has several tables, each text names its table."""
        has_several_tables = STREAM_PLACEHOLDER in self._context.options.table
        for text in changes:
            if has_several_tables:
                notice = replace(read_schema_change(text), table=table)
                self._context.internal.report_schema_change(notice.attach(f"table {table}: {text}"))
            else:
                self._context.internal.report_schema_change(text)

    def _report_revised_guesses(
        self, table: str, stored: Sequence[Field], claims: Collection[ColumnClaim], guessed: Sequence[Field]
    ) -> None:
        texts = {column.name for column in guessed if column.type.kind == "text"}
        for old in stored:
            if old.name in texts and old.type.kind != "text":
                self._widened.warn_of_widening(table, claims, old)

    async def _declare_json_texts(
        self, plan: TablePlan, stored: Sequence[Field], declared: Schema, fields: Sequence[Field]
    ) -> list[Field]:
        """Let the user's JSON columns parse the text columns of SQLite, whose types count as inferred."""
        fold = self.db.fold_case
        texts = {fold(field.name) for field in declared.fields if field.native and holds_plain_text(field)}
        parsed = texts & {fold(column.name) for column in stored if column.type.kind == "json"}
        if parsed:
            parsed &= await self.ownership.find_fixed_columns(plan.name)
        return [replace(field, inferred=False) if fold(field.name) in parsed else field for field in fields]

    def _can_pass_through(self, evolution: SchemaEvolution, batch: Batch, declared: Schema) -> bool:
        """Check whether a batch has `EncodedRows` that the table takes as they are.

        `declared`: the schema as the source has it, with the types that this database lacks.
        """
        if not isinstance(batch.records, EncodedRows) or batch.records.encoding != self.db.row_encoding:
            return False
        columns = evolution.match_columns(batch.schema)
        return columns is not None and all(
            self.db.writer.can_pass_through(field, columns[field.name]) for field in declared.fields
        )

    def _convert_values(self, evolution: SchemaEvolution, batch: Batch, fitted: FittedBatch, *, columnar: bool) -> None:
        cast = evolution.cast_table(batch) if columnar else None
        if cast is not None and self.db.takes_tables:
            fitted.table = cast
        else:
            fitted.values = self._list_plain_values(cast, evolution, batch) or evolution.convert_batch(batch)

    def _count_dropped_members(self, stored: Sequence[Field], declared: Schema, fitted: FittedBatch) -> None:
        """Count the JSON texts of a source that repeat a key, if their column keeps only its last value."""
        fold = self.db.fold_case
        binary = {fold(column.name) for column in stored if self.db.writer.is_binary_json(column)}
        if not binary:
            return

        for field in declared.fields:
            # An inferred field of a JSON document was parsed already. Only a database (`native`), a format such as CSV
            # (`null_texts`) or a declared type gives the original text.
            has_texts = field.native or field.null_texts or not field.inferred
            if fold(field.name) not in binary or not has_texts:
                continue
            values = fitted.values.get(field.name, [])
            if fitted.table is not None and field.name in fitted.table.column_names:
                values = fitted.table[field.name].to_pylist()
            if count := count_duplicate_keys(values):
                fitted.changed[field.name, DUPLICATE_KEY] = count  # for an array, the evolution has counted them too

    async def _restrict_scope_fields(
        self, plan: TablePlan, table: TableSchema | None, fields: Sequence[Field]
    ) -> list[Field]:
        """Keep the declarations of one scope from harming the others. Raises Permanent if its key would.

        NOT NULL is ignored. A native type is only used for a new column: a cast to it could change stored values.
        """
        db = self.db
        known = index_columns(self.db, table)
        if table and self._lacks_unique_index(plan, table):
            own = self.schemas.own_rows
            others = f"SELECT 1 FROM {self.schemas.quote_table(plan.table)} WHERE NOT ({own.text}) LIMIT 1"  # noqa: S608
            is_used = self.schemas.list_unique_keys(table) or await db.fetch_rows(others, *own.values)
            if is_used and await self.schemas.is_table_current(plan.table):
                raise build_scope_key_error(plan.name, plan.key, self.schemas.scope.noun)

        restricted = []
        for field in fields:
            old = known.get(db.fold_case(field.name))
            native = field.native
            if native and old and db.editor.restrict_declaration(old.declaration) != native[1]:
                native = db.editor.choose_column(replace(field, native=None)).native
            restricted.append(replace(field, nullable=True, native=native))
        return restricted

    def _build_value_checks(self, stored: Sequence[Field], declared: Schema) -> _Checks:
        """Build the checks for the columns that may change values. None is needed if the source has the same type."""
        fold = self.db.fold_case
        sources = {fold(field.name): field.native for field in declared.fields}
        checks: _Checks = {}
        for column in stored:
            if not column.native or column.native == sources.get(fold(column.name)):
                continue
            if check := self.db.writer.build_value_check(column):
                checks[fold(column.name)] = (column.native[1], check)
        return checks

    def _refuse_coerced_values(self, batch: Batch, columns: ColumnValues, checks: _Checks) -> None:
        """Raise RecordsRefused for the values that the database would round, pad or cut off."""
        if not checks:
            return

        reasons: dict[int, str] = {}
        for name, values in columns.items():
            declaration, is_kept = checks.get(self.db.fold_case(name), ("", None))
            for index, value in enumerate(values):
                if is_kept and value is not None and not is_kept(value):
                    shown = f"{name}: {to_json_value(value)!r:.100}"
                    reasons[index] = f"{shown} would be changed by its column, {declaration:.100}; change the column"

        if reasons:
            raise RecordsRefused(
                [RecordError(batch.records[index], reasons[index], code="type") for index in sorted(reasons)]
            )

    def _list_plain_values(self, cast: "pa.Table | None", evolution: SchemaEvolution, batch: Batch) -> ColumnValues:
        """Return the values of Arrow columns that have their types. Empty if a value needs a closer look."""
        fields = batch.schema.fields
        if cast is None or any(self.db.writer.is_verbatim(evolution.get_column(field.name), field) for field in fields):
            return {}

        values = transpose_records(Columns(cast))
        for name, column in values.items():
            kind = evolution.get_column(name).type.kind
            has_odd_times = kind in ("date", *types.TIMED_KINDS) and str in map(type, column)
            if has_odd_times or (kind in types.FLOAT_KINDS and not all(map(math.isfinite, filter(None, column)))):
                return {}
        return values

    async def _list_stored_fields(self, plan: TablePlan, table: TableSchema | None) -> list[Field]:
        """Return the columns that records fill. A missing staging table will have those of the user's table."""
        inherited = table is None and plan.inherits
        source = await self.schemas.describe_table(plan.name) if inherited else table
        if not source:
            return []

        fields = [column.field for column in source.columns.values() if not column.name.startswith(INTERNAL_PREFIX)]
        if inherited and not plan.standalone:
            return [replace(field, nullable=True) for field in fields]
        return fields

    async def _create_evolution(
        self,
        plan: TablePlan,
        batch: Batch,
        stored: Sequence[Field],
        claims: Collection[ColumnClaim],
        fitted: FittedBatch,
        notices: list[str],
        *,
        partial: bool,
    ) -> SchemaEvolution:
        db = self.db
        declared = batch.schema.index_fields()
        folded = await self.ownership.find_fixed_columns(plan.name)
        fixed = {field.name for field in stored if db.fold_case(field.name) in folded or field.type == types.NULL}
        key = [declared.get(name, Field(name, types.TEXT)) for name in plan.key]
        typed = {field.name: field.type for field in stored}
        is_remade = plan.table != plan.name and not plan.inherits
        replaced = (
            await self.schemas.describe_columns(plan.name) if is_remade and self._context.internal.infers_times else {}
        )

        def count_changed_values(field: str, reason: str, count: int) -> None:
            fitted.changed[field, reason] += count

        def needs_text(column: Field, field: Field | None, values: list[Any]) -> bool:
            if typed.get(column.name) == column.type:
                held = self._widened.find_held_type(claims, column)
            elif self._widened.hides_zone(column):  # it is new, so its first time decides
                held = Type("timestamp" if has_zone(next(filter(None, values), "")) else "datetime")
            else:
                held = column.type
            return held is not None and would_lose_spelling(values, field, held)

        context = replace(self._context, count_changed_values=count_changed_values)
        return SchemaEvolution(
            replace_internal(context, report_schema_change=notices.append),
            Schema(
                tuple(replace(field, nullable=field.nullable or partial or field.name in plan.key) for field in stored)
            ),
            choose_field=lambda field: self._choose_column(field, key),
            on_special=self._require_storable,
            overrides=self._pinned_types,
            fixed=fixed,
            key=plan.key,
            fold_case=db.fold_case,
            is_verbatim=lambda column, field, _values: db.writer.is_verbatim(column, field),
            replaced=[column.field for column in replaced.values()],
            zones=self.schemas.zones,
            is_guessed=lambda name: self._is_guessed(plan, stored, batch.schema, name),
            needs_text=needs_text,
        )

    def _choose_column(self, field: Field, key: Sequence[Field]) -> Field:
        if self.schemas.scope and field.name == self.schemas.scope.column:
            key = key or [field]  # a key gets a collation that tells all names apart
        return self.db.editor.choose_column(field, key, compact=self._compact)

    def _require_storable(self, _: Field, target: Type, value: Any) -> Any:
        if not self.db.writer.can_store_special(target, value):
            raise ValueError(f"{self.db.name} has no such value")
        return value

    async def _list_changes(
        self, plan: TablePlan, table: TableSchema | None, needed: Sequence[Field], declared: Schema, *, partial: bool
    ) -> list[Field]:
        """Return the columns that the table lacks, or must have in another form."""
        db = self.db
        known = index_columns(self.db, table)
        sources = declared.index_fields()
        if table is None:
            return self._list_new_columns(plan, needed, partial=partial)

        fixed = await self.ownership.find_fixed_columns(plan.name)
        wanted = {db.fold_case(column.name): column for column in (*self._list_extra(plan), *needed)}
        changes = []
        for folded, column in wanted.items():
            old = known.get(folded)
            if old is None:
                if column.native:  # otherwise the field has had no value yet
                    changes.append(column)
            elif folded not in fixed and not column.name.startswith(INTERNAL_PREFIX):
                is_key = column.name in plan.key or column.name in table.primary_key
                new = replace(column, nullable=old.nullable if partial or is_key else column.nullable)
                new = self._follow_declaration(new, sources.get(column.name), is_key=is_key)
                if (new.type, new.native, new.nullable) != (old.value_type, old.native, old.nullable):
                    changes.append(new)
        return changes

    def _list_extra(self, plan: TablePlan) -> list[Field]:
        return [self._choose_column(field, ()) for field in plan.extra]

    def _list_new_columns(self, plan: TablePlan, needed: Sequence[Field], *, partial: bool) -> list[Field]:
        """Return the columns of a new table.

        A field without a value gets no column yet, unless it is part of the key or no field has a value.
        """
        # A column has no `native` declaration as long as its field has had no value.
        required = plan.key if any(column.native for column in needed) else [column.name for column in needed]
        key = [Field(name, types.TEXT) for name in plan.key]
        columns = []
        for column in needed:
            if not column.native and column.name not in required:
                continue
            typed = column if column.native else self._choose_column(replace(column, type=types.TEXT), key)
            is_primary_key = plan.constrained and column.name in plan.key
            columns.append(replace(typed, nullable=(column.nullable or partial) and not is_primary_key))

        names = {column.name for column in columns}
        return columns + [column for column in self._list_extra(plan) if column.name not in names]

    def _follow_declaration(self, column: Field, source: Field | None, *, is_key: bool) -> Field:
        """Follow the changes of a source's declaration that its type does not show, such as more members or digits."""
        if source is None or source.name in self._pinned_types or source.type != column.type or column.native is None:
            return column
        wanted = self.db.editor.choose_column(source)
        old = column.native[1]
        new = wanted.native[1] if wanted.native else old

        # An ENUM or a SET whose members differ follows the source if they were only appended. Else it becomes text.
        old_members = old.rpartition(")")[0]
        if old.startswith(("enum(", "set(")) and old_members != new.rpartition(")")[0]:
            grows = new.startswith(old_members + ",")
            chosen = wanted if grows else self.db.editor.choose_column(Field("", types.TEXT))
            return replace(column, native=chosen.native)

        # The source is of the same system, so its declaration, such as `cidr` or `varbinary(4)`, may have changed.
        if column.type.kind in ("text", "binary", "interval") and wanted.native == source.native and not is_key:
            return self._loosen_declaration(column, old, new)

        is_same_time_type = column.type.kind in types.TIMED_KINDS and wanted.type == column.type
        # Whole seconds have no digits to gain, although MySQL's plain `datetime` counts as 6.
        if is_same_time_type and _read_fraction_digits(new) > _read_fraction_digits(old) and column.type.unit != "s":
            return replace(column, native=wanted.native)
        return column

    def _loosen_declaration(self, column: Field, old: str, new: str) -> Field:
        """Replace a declaration such as `cidr` or `varbinary(4)` by a general one if the source no longer has it."""
        old_name, _, old_collation = old.partition(" COLLATE ")
        new_name, _, new_collation = new.partition(" COLLATE ")
        system, general = self.db.editor.choose_column(Field("", column.type)).native or ("", old_name)
        name = old_name if old_name == new_name else general
        gains_characters = new_collation.startswith("utf8mb4") and not old_collation.startswith("utf8mb4")
        collation = new_collation if old_collation and gains_characters else old_collation
        return replace(column, native=(system, f"{name} COLLATE {collation}" if collation else name))

    async def _avoid_rounding(self, plan: TablePlan, column: Field, notices: list[str]) -> Field:
        """Choose a decimal instead of a float if the column has integers that a float cannot hold."""
        for name in dict.fromkeys([plan.table, plan.name] if plan.inherits else [plan.table]):
            if await self.schemas.would_round_integers(name, column):
                exact = self._choose_column(Field(column.name, types.DECIMAL, column.nullable), ())
                widened = Notice(WIDENED_COLUMN, column=column.name)
                for index, text in enumerate(notices):
                    if read_schema_change(text) == widened:  # its text names the float that is not used after all
                        notices[index] = widened.attach(str(exact.type).join(text.rsplit(str(column.type), 1)))
                return exact
        return column

    async def _try_change(
        self,
        plan: TablePlan,
        table: TableSchema | None,
        columns: Sequence[Field],
        guessed: Sequence[Field],
        before_change: BeforeChange,
        *,
        may_fail: bool,
    ) -> bool:
        """Return whether the change was made. If not, another shard was faster, or the columns must be `_compact`."""
        key = plan.key if plan.unique or (table is None and not plan.defers_key) else ()
        if self.schemas.may_alter:
            await self.ownership.claim_types(plan.name, columns, guessed)

        try:
            return await self.schemas.change_table(plan.table, table, columns, key, before_change=before_change)
        except CollectError as error:
            if isinstance(error, Retryable):
                is_final = error.code != "conflict"
            else:
                is_final = error.code in ("column", "schema-changed", "server")
            if is_final or not may_fail:
                raise
            self._compact |= error.code == "value" or "too big" in str(error)
            return False
