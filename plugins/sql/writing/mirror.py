"""Keeps tables equal to those of a source that captures changes; see `collect_node._plugin.changes`.

One transaction stores the changes of all tables, and the position. If they do not fit into memory, the transaction
stays open, and takes them in parts. A table cannot be changed then, because MySQL would commit. So the transaction is
rolled back, the table is changed, and the shard reads these changes again.

A load fills a staging table, as a full run does, and has the place of the run in the state tables. Its swap is the
publish of such a run. If deleted rows are kept, the swap marks them instead.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
import graphlib
from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node._plugin.changes import CHANGE, Alteration, ChangeStep
from collect_node._plugin.data import MAX_VERIFIED_ROWS
from collect_node._plugin.errors import DestinationNames
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.runs import require_position
from collect_node._plugin.tables import (
    STREAM_PLACEHOLDER,
    OnDelete,
)
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Columns,
    Permanent,
    Position,
    PositionMoved,
    RecordError,
    RecordsRefused,
    Retryable,
    SinkContext,
)
from plugins.shared.tables.scopes import build_lost_rows_error
from plugins.sql.database import EVERY_ROW, PLACEHOLDER, SqlCondition, TableSequence
from plugins.sql.writing.alterations import TableEditor
from plugins.sql.writing.moves import RowMover
from plugins.sql.writing.net_changes import MOVED_ROWS, ChangeWriter, NetChanges, RowMove, Truncation
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import SinkPart
from plugins.sql.writing.sequences import advance_sequences
from plugins.sql.writing.state import COUNTS, NEW_CHECKPOINT, PUBLISHED, TABLES, build_table_row
from plugins.sql.writing.transfer import RowTransfer
from plugins.sql.writing.triggers import move_past_triggers
from plugins.sql.writing.unique_values import MirrorWriter
from plugins.sql.writing.verify import SqlVerifier
from plugins.sql.writing.writer import MAX_REFUSALS, RefusedWrite, TableWrite, have_current_types, name_staging_table

MAX_RECORDS = 60_000
MAX_BYTES = 32 << 20
"""What the mirror holds in memory: more than one window of the log."""
MAX_COUNTED_ROWS = 1000
"""The rows that a commit of a scope counts in each table that it has changed."""


class _Output(NamedTuple):
    """A table of the user, and the load whose staging table stands for it; "" for the table itself."""

    name: str
    load: str


_Step = tuple[ChangeWriter, NetChanges | Batch]
"""Changes; or a page of the table, or the action "truncate"."""
_Refusals = list[tuple[ChangeWriter, RefusedWrite]]
_Writes = list[tuple[ChangeWriter, list[TableWrite]]]


def _is_truncation(step: NetChanges | Batch) -> bool:
    return bool(isinstance(step, Batch) and step.change and step.change.action)


@dataclasses.dataclass(eq=False)
class Mirror(SinkPart):
    """The tables of one shard."""

    ownership: TableOwnership
    context: SinkContext
    on_delete: OnDelete

    def __post_init__(self) -> None:
        self._editor = TableEditor(self.db, self.state, self.schemas, self.ownership)
        self._writers: dict[_Output, ChangeWriter] = {}
        self._steps: dict[_Output, list[_Step]] = {}
        self._swaps: dict[str, ChangeStep] = {}
        self._begun: dict[str, str] = {}
        """A table -> the load that the next commit begins."""
        self._names = DestinationNames()
        self._parents: dict[str, list[str]] = {}
        """A table -> the quoted names of the tables that it refers to."""
        self._sequences: dict[str, list[TableSequence]] = {}
        """A table -> the sequences that each commit advances."""
        self._transaction: contextlib.AsyncExitStack | None = None
        self._held = 0
        """The records in memory."""
        self._changes = self._size = 0
        """The number and the bytes of the changes among them."""
        self._stored = 0
        """The records that the shard has stored."""

    @property
    def is_full(self) -> bool:
        """Whether the changes in memory must be written.

        Pages of loads do not count. A window has only a few, and the next page may need a new staging table.
        """
        return self._changes >= MAX_RECORDS or self._size >= MAX_BYTES

    async def add_batch(self, name: str, batch: Batch) -> None:
        """Keep a batch for the table `name` until the next commit. Raises RecordError."""
        step = batch.change
        assert step is not None
        self._names.add_table(name, batch.stream)
        if step.action == "begin":
            self._begun[name] = step.load
            return
        if step.action == "swap":
            self._swaps[name] = step
            return

        # The only action that is left is "truncate".
        output = _Output(name, step.load)
        key = await self._find_stored_key(self._name_table(output)) if step.action else batch.schema.key
        writer = await self._choose_writer(output, step, key)
        steps = self._steps.setdefault(output, [])

        records = batch.records
        is_page = isinstance(records, Columns) or not records or records[0].get(CHANGE) == "read"
        if step.action or is_page:
            steps.append((writer, replace(batch)))
        else:
            self._add_changes(steps, writer, batch)
        self._held += len(records)

    def _add_changes(self, steps: list[_Step], writer: ChangeWriter, batch: Batch) -> None:
        """Merge changes into the last step if it has changes with the same schema. Otherwise they begin a new step."""
        last = steps[-1][1] if steps else None
        changes = last if isinstance(last, NetChanges) and last.schema == batch.schema else NetChanges(batch.schema)
        try:
            changes.add_records(batch.records)
        except (KeyError, TypeError):
            writer.validate_records(batch.records)  # raises a RecordError for the record without a usable key
            raise

        if changes is not last:
            steps.append((writer, changes))
        self._changes += len(batch.records)
        self._size += batch.bytes

    def _name_table(self, output: _Output) -> str:
        if not output.load:
            return output.name
        return name_staging_table(self.schemas, self.context.task, output.load, output.name)

    async def _choose_writer(self, output: _Output, step: ChangeStep, key: Sequence[str]) -> ChangeWriter:
        """Return the writer of an output. A new one is created at first, and whenever the key has changed."""
        writer = self._writers.get(output)
        if writer is not None and tuple(writer.context.key) == tuple(key):
            return writer

        await self._require_table(output)
        keyless_mode = "replace" if output.load else "append"
        mode = "upsert" if key else keyless_mode
        stores_change_fields = self.on_delete != "delete" or CHANGE in await self.schemas.describe_columns(output.name)
        writer = self._writers[output] = MirrorWriter(
            self.db,
            self.state,
            self.schemas,
            self.ownership,
            replace(self.context, run=output.load or self.context.run, key=tuple(key), mode=mode),
            staged=bool(output.load),
            replaces=bool(output.load),
            table_per_stream=STREAM_PLACEHOLDER in self.state.sink_table,
            on_delete=self.on_delete,
            starts_over=bool(output.load) and self._replaces_rows(step),
            stores_change_fields=stores_change_fields,
        )
        return writer

    def _replaces_rows(self, step: ChangeStep) -> bool:
        return step.refreshes or self.on_delete == "delete"

    async def _require_table(self, output: _Output) -> None:
        """Raise Permanent if a table that had rows is gone. The changes alone would make an incomplete one."""
        table = self._name_table(output)
        had_rows = self.db.fold_case(table) in self.ownership.get_claimed_columns(output.name, TableClaim.FILLED)
        if had_rows and await self.schemas.describe_table(table) is None:
            raise Permanent(
                f"table {table!r} of {self.db.label} has been dropped, so the copy of {output.name!r} is incomplete",
                remedy=("to load it again, ", self.schemas.context.refresh),
                code="sink-behind",
            )

    async def _find_stored_key(self, table: str) -> Sequence[str]:
        described = await self.schemas.describe_table(table)
        return next(iter(self.schemas.list_unique_keys(described)), ()) if described else ()

    # ---- the commit

    async def store_changes(self, expected: Position, to: Checkpoint | None) -> None:
        """Write what is in memory, and commit with the checkpoint `to` if there is one. Raises what a commit does."""
        try:
            transfers = await self._prepare_swaps()
            refused = await self._write_steps(expected, search=False)
            if refused:
                refused = await self._write_steps(expected, search=True)
            if refused:
                describe = self.db.writer.describe_refusal
                raise RecordsRefused(
                    [RecordError(write.records[0], describe(error), code=error.code) for write, error in refused]
                )

            self._stored += self._held
            for output in self._steps:
                await self._claim_rows(output)
                if not output.load:
                    with self._names.blame(output.name):
                        await self._advance_sequences(output.name)
            if to is not None:
                await self._commit_transaction(to, transfers)
        except (RecordError, RecordsRefused) as error:
            raise self._discard_records([error] if isinstance(error, RecordError) else error.errors) from None
        except BaseException:
            await self.roll_back()
            raise

        for writer in self._writers.values():
            writer.report_changed_values()
            writer.copies = []
        self._steps = {}
        self._swaps = {}
        self._held = 0
        self._changes = 0
        self._size = 0

    async def _write_steps(self, expected: Position, *, search: bool) -> list[RefusedWrite]:
        """Write all steps, or none if rows are refused. `search`: find each of these; see `ShardWriter.write`."""
        was_open = self._transaction is not None  # it has earlier parts, which a refusal must not undo
        if was_open:
            writes = await self._prepare_without_ddl(columnar=not search)
            await self.db.execute("SAVEPOINT collect_part")
        else:
            writes = await self._prepare_writes(columnar=not search)
            await self._begin_transaction(expected)

        refusals = await self._apply_writes(writes, search=search)
        if not refusals:
            mover = next((writer for writer, part in writes if RowMove in map(type, part)), None)
            if mover:
                await mover.drop_scratch_table(MOVED_ROWS)
        elif was_open:
            await self.db.execute("ROLLBACK TO SAVEPOINT collect_part")
        else:
            await self.roll_back()

        if was_open:
            await self.db.execute("RELEASE SAVEPOINT collect_part")
        return [refusal for _, refusal in refusals]

    async def _apply_writes(self, writes: _Writes, *, search: bool) -> _Refusals:
        """Apply the writes, and return the refused ones. Without `search`, it stops at the first refusal."""
        refusals: _Refusals = []
        for writer, part in writes:
            with self._names.blame(part[0].name if part else ""):
                refusals += [(writer, refusal) for refusal in await writer.write(part, search=search)]
            if refusals and not search:
                break

        if search:
            refusals = await self._retry_refusals(refusals)
            if await self._write_without_references(refusals):
                refusals = await self._retry_refusals(refusals)
        return refusals

    async def _retry_refusals(self, refusals: _Refusals) -> _Refusals:
        """Repeat the refused writes for as long as one succeeds. A row may have needed one of another table."""
        while 0 < len(refusals) < MAX_REFUSALS:
            before = refusals
            refusals = []
            for writer, old in before:
                with self._names.blame(old.write.name):
                    refusals += [(writer, again) for again in await writer.write([old.write], search=True)]
            if len(refusals) == len(before):
                break
        return refusals

    async def _write_without_references(self, refusals: _Refusals) -> bool:
        """Store refused rows with NULL in their optional foreign keys, because new rows may refer to each other.

        Returns whether it has stored any. Their writes must then succeed too, or the transaction must be rolled back.
        """
        if len(refusals) >= MAX_REFUSALS:
            return False

        has_stored = False
        for writer, (write, _) in refusals:
            # Only an upsert into the user's table qualifies: its repetition then fills in the foreign keys.
            if writer.staged or write.deleted or not writer.context.key:
                continue

            keys = await self.schemas.find_foreign_keys(write.name, incoming=False)
            referring = {column for key in keys for column in key.columns}
            optional = [
                field for field, column in write.columns.items() if column.nullable and column.name in referring
            ]
            nulls = {field: [None] for field in optional if field in write.values and field not in writer.context.key}
            if nulls and not await writer.write([replace(write, values={**write.values, **nulls})], search=True):
                has_stored = True
        return has_stored

    async def _prepare_without_ddl(self, *, columnar: bool) -> _Writes:
        """Prepare the writes within the open transaction. Raises Retryable if a table had to be changed for them."""
        self.schemas.may_alter = False
        try:
            loads = [output for output in self._steps if output.load]
            staging_tables = [await self.schemas.describe_table(self._name_table(output)) for output in loads]
            if all(staging_tables):
                return await self._prepare_writes(columnar=columnar)
        except Permanent as error:
            if error.code != "column":
                raise
        finally:
            self.schemas.may_alter = True

        # Change the tables outside of the transaction, so that the next attempt finds them ready.
        await self.roll_back()
        await self.ownership.reload_claims()
        with contextlib.suppress(RecordError, RecordsRefused):
            await self._prepare_writes(columnar=columnar)
        reason = "a table had to be changed within a large transaction, which is therefore read again"
        raise Retryable(f"{self.db.label}: {reason}", after=0, give_up_after=3600, code="conflict")

    async def _prepare_writes(self, *, columnar: bool) -> _Writes:
        """Make the tables fit, and return the writes in an order that foreign keys allow."""
        first: _Writes = []
        rest: _Writes = []
        for output in await self._order_outputs():
            with self._names.blame(output.name):
                writes = await self._prepare_output(output, columnar=columnar)
            if writes:
                first_writer, first_part = writes[0]
                if first_part and first_part[0].deleted:  # children are deleted before their parents
                    first.insert(0, (first_writer, [first_part.pop(0)]))
            rest += [(writer, part) for writer, part in writes if part]
        return first + rest

    async def _prepare_output(self, output: _Output, *, columnar: bool) -> _Writes:
        """Make the table of an output fit its steps, and return the writes for each step."""
        steps = self._steps[output]
        is_truncated = any(_is_truncation(step) for _, step in steps)
        if self.schemas.scope and not (output.load or is_truncated):
            await self._require_scope_rows(output.name)

        while True:
            for writer, _ in steps:
                writer.forget_changed_values()
            writes = [
                (writer, await self._prepare_step(output, writer, step, columnar=columnar)) for writer, step in steps
            ]

            # A later step may have changed the type of a column. Then the earlier ones are converted again.
            now = await self.schemas.describe_columns(self._name_table(output))
            if all(have_current_types(part, now) for _, part in writes):
                return writes

    async def _prepare_step(
        self, output: _Output, writer: ChangeWriter, step: NetChanges | Batch, *, columnar: bool
    ) -> list[TableWrite]:
        name = output.name
        await writer.open_destination(name)
        if isinstance(step, NetChanges):
            return await writer.prepare_changes(name, step)
        if _is_truncation(step):
            await self._require_own_rows(output)
            await self.schemas.track_table(self._name_table(output))
            return [Truncation(name, [], {}, deleted=True)]
        return await writer.prepare_page(name, step, columnar=columnar)

    async def _require_scope_rows(self, name: str) -> None:
        """Raise Permanent if the scope had rows in the table, and all of them are gone."""
        has_rows = await self.schemas.describe_table(name) and await self.schemas.has_own_rows(name)
        if not has_rows and any(rows > 0 for (rows,) in await self.state.select_rows(COUNTS, "min_rows", name=name)):
            raise build_lost_rows_error(name, self.schemas.scope.noun, self.schemas.context.refresh)

    async def _require_own_rows(self, output: _Output) -> None:
        if not output.load and await self.ownership.is_table_shared(output.name):
            raise Permanent(
                f"the source has emptied its table with TRUNCATE, but table {output.name!r} of {self.db.label} also "
                "has rows from elsewhere",
                remedy=("delete the rows of this task there, and ", self.schemas.context.refresh),
                code="table-taken",
            )

    async def _order_outputs(self) -> list[_Output]:
        """Return the outputs with steps, so that a table precedes those that refer to it."""
        outputs = {self.schemas.quote_table(self._name_table(output)): output for output in self._steps}
        if len(outputs) > 1:
            for name, load in self._steps:
                if not load and name not in self._parents and await self.schemas.describe_table(name):
                    keys = await self.schemas.find_foreign_keys(name, incoming=False)
                    self._parents[name] = [key.parent for key in keys]

        graph = {quoted: set(self._parents.get(output.name, ())) - {quoted} for quoted, output in outputs.items()}
        try:
            return [outputs[quoted] for quoted in graphlib.TopologicalSorter(graph).static_order() if quoted in outputs]
        except graphlib.CycleError:
            return list(outputs.values())

    async def _begin_transaction(self, expected: Position) -> None:
        self._transaction = contextlib.AsyncExitStack()
        await self._transaction.enter_async_context(self.db.transaction())
        await self.state.check_fence(self.context)
        stored = await self.state.read_checkpoint(self.context.run, self.context.shard) or NEW_CHECKPOINT
        require_position(stored.position, expected)
        self._stored = stored.committed_records or 0
        await self.db.writer.make_constraints_immediate()

    async def _claim_rows(self, output: _Output) -> None:
        table = self._name_table(output)
        is_known = self.db.fold_case(table) in self.ownership.get_claimed_columns(output.name, TableClaim.FILLED)
        if not is_known and await self.schemas.describe_table(table):
            await self.ownership.add_claim(output.name, TableClaim.FILLED, [table])
            await self.ownership.refresh_claims(output.name)

    async def _advance_sequences(self, name: str) -> None:
        """Advance the sequences of a table's indexed columns. For the others, each commit would read all rows."""
        table = None if name in self._sequences else await self.schemas.describe_table(name)
        if table:
            indexed = {*table.key[:1], *(column for index in table.indexes for column in index.columns[:1])}
            sequences = await self.db.catalog.read_sequences(self.schemas.schema, name)
            self._sequences[name] = [sequence for sequence in sequences if sequence.column in indexed]
        await advance_sequences(self.db, self.schemas, name, self._sequences.get(name, ()))

    async def _commit_transaction(self, to: Checkpoint, transfers: Sequence[tuple[RowTransfer, list[str]]]) -> None:
        """Swap in the finished loads, store the checkpoint and commit. Then drop what the swaps have left over."""
        stale = dict[str, list[str]]()
        for transfer, names in transfers:
            loaded = {name: set(await self.schemas.describe_columns(self._name_staging(name))) for name in names}
            await self._swap_tables(transfer, names)
            if transfer.starts_over:
                for name in names:
                    stale[name] = await self._list_stale_columns(name, loaded[name])

        if self.schemas.scope:
            await self._record_scope_counts()
        checkpoint = Checkpoint(to.position, self._stored)
        await self.state.write_checkpoint(self.context.run, self.context.shard, checkpoint, PUBLISHED)

        # Where DROP TABLE would commit, it must wait until the transaction has ended.
        if self.db.transactional_ddl:
            await self._drop_staging_tables()
        await self._end_transaction()
        if not self.db.transactional_ddl:
            await self._drop_staging_tables()

        for name, columns in stale.items():
            for column in columns:
                await self._editor.drop_column(name, column)

    async def _record_scope_counts(self) -> None:
        """Count the rows of the scope in each table that this commit swaps or changes; see `_require_scope_rows`."""
        verifier = SqlVerifier(self.db, self.state, self.schemas)
        changed = {output.name for output in self._steps if not output.load}
        for name in sorted(changed.union(self._swaps)):
            await verifier.raise_count(name, MAX_VERIFIED_ROWS if name in self._swaps else MAX_COUNTED_ROWS)

    async def _end_transaction(self) -> None:
        transaction = self._transaction
        self._transaction = None
        assert transaction is not None
        await transaction.aclose()

    async def roll_back(self) -> None:
        """End the open transaction, if there is one."""
        transaction = self._transaction
        self._transaction = None
        if transaction is not None:
            with contextlib.suppress(CollectError):
                await transaction.__aexit__(PositionMoved, PositionMoved(None), None)

    def _discard_records(self, errors: Sequence[RecordError]) -> RecordsRefused:
        """Remove refused records from the steps. The errors may name the copies that the writers have made."""
        writers = {writer for steps in self._steps.values() for writer, _ in steps}
        pairs = (pair for writer in writers for copies in writer.copies for pair in zip(*copies, strict=True))
        originals = {id(copy): record for copy, record in pairs}
        refused = {}
        for error in errors:
            record = originals.get(id(error.record), error.record)
            refused[id(record)] = RecordError(record, error.reason, code=error.code)

        for writer, step in (step for steps in self._steps.values() for step in steps):
            writer.copies = []
            if isinstance(step, NetChanges):
                step.discard_records(refused)
            elif any(id(record) in refused for record in step.records):
                step.records = [record for record in step.records if id(record) not in refused]
        self._held -= len(refused)
        return RecordsRefused(list(refused.values()))

    # ---- alterations

    async def alter_table(self, expected: Position, name: str, new_name: str, alteration: Alteration) -> None:
        """Do what `AltersMirrors.alter_mirror` says for the table `name`, which is then called `new_name`."""
        self._forget_table(name)
        if alteration.changes_rows:
            await self._editor.require_alterable(name, alteration, keeps_deleted=self.on_delete != "delete")

        try:
            await self._begin_transaction(expected)  # another attempt may have taken over
            await self.roll_back()

            await self._editor.change_names(name, new_name, alteration)
            writer = await self._choose_writer(_Output(new_name, ""), ChangeStep(), alteration.schema.key)
            await writer.prepare_page(new_name, Batch("", [], None, None, schema=alteration.schema), columnar=False)
            if alteration.filled:
                statement = await writer.prepare_fill(new_name, alteration.schema, alteration.filled)
                await self._begin_transaction(expected)
                await self.db.execute(statement.text, *statement.values)
                await self._end_transaction()
                writer.report_changed_values()
        except (RecordError, RecordsRefused) as error:
            raise Permanent(f"table {name} cannot store the default", code="value") from error
        finally:
            await self.roll_back()
            self._forget_table(new_name)

    # ---- swaps

    async def _prepare_swaps(self) -> list[tuple[RowTransfer, list[str]]]:
        """Return a transfer for the tables whose rows are replaced, and one for those whose rows are merged."""
        groups: dict[bool, list[str]] = {}
        for name, step in self._swaps.items():
            with self._names.blame(name):
                await self._require_table(_Output(name, step.load))
            await self.ownership.refresh_claims(name)
            if await self._find_stored_key(self._name_staging(name)):
                # Rows from elsewhere are safe, because an upsert has claimed `JOINED`.
                async with self.db.transaction():
                    await self.ownership.add_claim(name, TableClaim.PUBLISHED)
                await self.ownership.refresh_claims(name)
            merges = not self._replaces_rows(step) and bool(await self._find_stored_key(name))
            groups.setdefault(merges, []).append(name)

        transfers = []
        for merges, names in groups.items():
            transfer = RowTransfer(self.db, self.schemas, self.ownership, self._names)
            await transfer.prepare_tables([(name, self._name_staging(name)) for name in names], starts_over=not merges)
            if not (merges or self.db.transactional_ddl):
                await self._protect_added_values(transfer, names)
            await transfer.rebuild_tables(self._shards)
            transfers.append((transfer, names))
        return transfers

    async def _protect_added_values(self, transfer: RowTransfer, names: Sequence[str]) -> None:
        """Raise Permanent if a load would empty a column that somebody has added."""
        for name in names:
            with self._names.blame(name):
                if columns := await transfer.list_endangered_columns(name):
                    raise Permanent(
                        f"the new load of table {name} would delete the values that somebody has stored in "
                        f"{', '.join(columns)}; save them in another table, and set them to NULL",
                        code="column",
                    )

    def _name_staging(self, name: str) -> str:
        return self._name_table(_Output(name, self._swaps[name].load))

    @property
    def _shards(self) -> SqlCondition:
        return SqlCondition(PLACEHOLDER, (self.context.shard,))

    async def _swap_tables(self, transfer: RowTransfer, names: Sequence[str]) -> None:
        """Replace the rows of these tables by those of their loads, or merge them and mark the missing rows."""
        keys = {name: await self._find_stored_key(self._name_staging(name)) for name in names}
        mover = RowMover(self.db, self.schemas)
        if transfer.starts_over:
            swapped = await transfer.swap_tables(replaces=True, whole=True)
            await self._protect_added_values(transfer, names)
            moves = await transfer.plan_replacements(sorted(set(names) - swapped), self._shards, first=False, keys=keys)
            for gap in await move_past_triggers(mover, moves):
                self.schemas.context.report(gap)
            await transfer.add_missing_keys()
        else:
            await transfer.swap_tables(replaces=False, whole=False)
            await mover.move_rows(await transfer.plan_appends(self._shards, keys))

        for name in names:
            if await self.ownership.is_table_shared(name):
                await self.schemas.context.alert(
                    f"table {name} also has rows from elsewhere, so its load has deleted none. Rows that the source "
                    f"no longer had at that time stay; {Phrase('compare')} finds them. A later delete in the source "
                    "applies to the row with that key, whoever wrote it last"
                )
            elif not transfer.starts_over:
                await self._mark_missing_rows(name, keys[name])
            await self._record_swap(name)

    async def _mark_missing_rows(self, name: str, key: Sequence[str]) -> None:
        table, staging = map(self.schemas.quote_table, (name, self._name_staging(name)))
        same = " AND ".join(f"{staging}.{column} = {table}.{column}" for column in map(self.db.quote_name, key))
        missing = SqlCondition(f"NOT EXISTS (SELECT 1 FROM {staging} WHERE {same})") if key else EVERY_ROW
        await (await self._choose_writer(_Output(name, ""), ChangeStep(), key)).remove_rows(name, missing)

    def _forget_table(self, name: str) -> None:
        self._writers = {output: writer for output, writer in self._writers.items() if output.name != name}
        self._parents.pop(name, None)
        self._sequences.pop(name, None)
        self.schemas.forget_table(name)

    async def _record_swap(self, name: str) -> None:
        self._forget_table(name)
        await advance_sequences(self.db, self.schemas, name)
        for claim in (TableClaim.OPENED, TableClaim.PUBLISHED):
            await self.ownership.add_claim(name, claim)
        await self.state.upsert_row(build_table_row(self.context.run, name))
        await self.state.record_deletions(name, MAX_VERIFIED_ROWS)
        await self._claim_rows(_Output(name, ""))

    async def _list_stale_columns(self, name: str, loaded: Collection[str]) -> list[str]:
        """List the columns that the task has created, and that the source no longer has."""
        if not loaded or self.schemas.scope or await self.ownership.is_table_shared(name):
            return []
        own = self.ownership.get_claimed_columns(name, TableClaim.WROTE) - await self.ownership.find_fixed_columns(name)
        columns = await self.schemas.describe_columns(name)
        return [column.name for field, column in columns.items() if field in own and field not in loaded]

    async def _drop_staging_tables(self) -> None:
        """Drop the staging tables of the swapped tables, and of loads that were given up."""
        current = self._begun | dict.fromkeys(self._swaps, "")
        self._begun = {}
        for name, load in current.items():
            for run, staging in await self.state.select_rows(TABLES, "run, staging", name=name):
                if staging and run != load:
                    await self.ownership.drop_staging_table(name, staging)
                    await self.state.modify_rows(TABLES, "DELETE FROM {table} WHERE 1 = 1", run=run, name=name)
